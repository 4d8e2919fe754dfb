"""An HTTP/2 server that can be frozen, and a client that sends PINGs."""

import contextlib
import socket

import h2.config
import h2.connection
import h2.events
import h2.exceptions
import trio

from mesh.http.head import RequestHead
from mesh.http2 import frames
from tests.agent.dataplane.http2_client import Client

GRPC = (b"content-type", b"application/grpc")
PING = frames.frame_head(8, frames.PING, 0, 0) + b"12345678"
PING_ACK = frames.frame_head(8, frames.PING, frames.ACK, 0)


class Application:
    """An HTTP/2 server that responds only to calls of /quick."""

    def __init__(self, nursery, address, port=8080):
        self.listener = socket.create_server((address, port))
        self.listener.setblocking(False)
        self.connections, self.resets, self.events = 0, 0, []
        self.connections_max = float("inf")
        self.streams_max = 100  # on each connection
        self._running = trio.Event()
        self._sockets = []
        self.thaw()
        nursery.start_soon(self._accept, nursery)

    def freeze(self):
        self._running = trio.Event()

    def thaw(self):
        self._running.set()

    def stop_listening(self):
        trio.lowlevel.notify_closing(self.listener)
        self.listener.close()

    async def send_goaway(self, first=0):
        """Begin the graceful end of the open connections from the one at position `first`, as at their maximum age."""
        sockets, self._sockets = self._sockets[first:], self._sockets[:first]
        for sock in sockets:
            with contextlib.suppress(OSError):
                await sock.send(frames.goaway_frame(frames.WINDOW_BYTES_MAX, frames.NO_ERROR))
        await trio.sleep(0.1)

    def count(self, kind):
        return sum(isinstance(event, kind) for event in self.events)

    async def _accept(self, nursery):
        with contextlib.suppress(trio.ClosedResourceError):
            while self.connections < self.connections_max:
                await trio.lowlevel.wait_readable(self.listener)
                await self._running.wait()
                self.connections += 1
                nursery.start_soon(self._serve, trio.socket.from_stdlib_socket(self.listener.accept()[0]))

    async def _serve(self, sock):
        peer = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
        peer.initiate_connection()
        peer.update_settings({frames.MAX_CONCURRENT_STREAMS: self.streams_max})
        self._sockets.append(sock)
        with sock:
            try:
                while data := await sock.recv(65536):
                    await self._running.wait()
                    for event in peer.receive_data(data):
                        self.events.append(event)
                        if isinstance(event, h2.events.RequestReceived) and (b":path", b"/quick") in event.headers:
                            with contextlib.suppress(h2.exceptions.StreamClosedError):
                                peer.send_headers(event.stream_id, [(b":status", b"200"), GRPC])
                                peer.send_data(event.stream_id, bytes(5))
                    await sock.send(peer.data_to_send())
            except OSError:
                self.resets += 1


class KeepaliveClient(Client):
    async def ping(self, times=1, wait_s=0.1):
        """Return how many replies have arrived on the connection after the wait."""
        self.frames.send_control(PING * times)
        await self.flush()
        await trio.sleep(wait_s)
        return self.replies

    async def call(self, path, *headers):
        stream = self.frames.begin(RequestHead(b"POST", path, None, b"api", (GRPC, *headers)))
        self.frames.end(stream)
        await self.flush()
        await trio.sleep(0.06)
        return stream

    @property
    def replies(self):
        return self.heard.count(PING_ACK)
