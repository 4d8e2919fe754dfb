"""HTTP/2 framing for the gRPC client, and an application that responds to every call with a message of 1 KiB.

Both do as little as possible, because they share the cores with the proxies. They ignore the peer's flow-control
windows, which the few small messages in flight cannot fill.
"""

import select
import socket
import struct
import sys

import hpack

DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_FRAME = struct.Struct(">IBI")  # the length and the type, the flags, the stream


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    """Encode a frame."""
    return _FRAME.pack(len(payload) << 8 | kind, flags, stream) + payload


def message(size: int) -> bytes:
    """Return an uncompressed gRPC message."""
    return struct.pack(">BI", 0, size) + b"x" * size


OPENING = frame(SETTINGS, 0, 0) + frame(WINDOW_UPDATE, 0, 0, (2**31 - 2**16).to_bytes(4))


class FrameReader:
    """A reader of one socket's frames, which acknowledges SETTINGS and PING."""

    def __init__(self, sock: socket.socket, skipped: int = 0) -> None:
        self.sock = sock
        self._data, self._at = b"", skipped

    def read(self) -> list[tuple[int, int, int, bytes]]:
        """Return the type, flags, stream and payload of each new frame. Raise ConnectionError at the end."""
        received = self.sock.recv(262144)
        if not received:
            raise ConnectionError("the connection was closed")
        data, at, frames = self._data + received, self._at, []
        while at + _FRAME.size <= len(data):
            word, flags, stream = _FRAME.unpack_from(data, at)
            kind, end = word & 0xFF, at + _FRAME.size + (word >> 8)
            if end > len(data):
                break
            payload, at = data[at + _FRAME.size : end], end
            if kind in (SETTINGS, PING) and not flags & ACK:
                self.sock.sendall(frame(kind, ACK, 0, payload if kind == PING else b""))
            frames.append((kind, flags, stream, payload))
        self._data, self._at = data[at:], max(0, at - len(data))
        return frames


class ServerConnection:
    """The application's end of a connection. As in grpc-go, the first response adds its headers to HPACK's table."""

    def __init__(self, sock: socket.socket) -> None:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.sendall(OPENING)
        self.reader = FrameReader(sock, len(PREFACE))
        encoder = hpack.Encoder()
        fields = ({":status": "200", "content-type": "application/grpc"}, {"grpc-status": "0", "grpc-message": ""})
        self._next, self._later = ([encoder.encode(one) for one in fields] for _ in range(2))
        self._body = message(1024)

    def serve(self) -> None:
        frames = []
        for kind, flags, stream, _ in self.reader.read():
            if kind in (DATA, HEADERS) and flags & END_STREAM:
                (head, trailers), self._next = self._next, self._later
                frames += (frame(HEADERS, END_HEADERS, stream, head), frame(DATA, 0, stream, self._body))
                frames.append(frame(HEADERS, END_HEADERS | END_STREAM, stream, trailers))
        if frames:
            self.reader.sock.sendall(b"".join(frames))


def serve(address: str, port: int) -> None:
    """Run the application until the process is ended."""
    listener, poller = socket.create_server((address, port), backlog=1024), select.epoll()
    poller.register(listener, select.EPOLLIN)
    connections: dict[int, ServerConnection] = {}
    while True:
        for descriptor, _ in poller.poll():
            try:
                if descriptor == listener.fileno():
                    sock = listener.accept()[0]
                    connections[sock.fileno()] = ServerConnection(sock)
                    poller.register(sock, select.EPOLLIN)
                else:
                    connections[descriptor].serve()
            except ConnectionError:
                if descriptor in connections:
                    connections.pop(descriptor).reader.sock.close()


if __name__ == "__main__":
    serve(sys.argv[1], int(sys.argv[2]))
