"""Passing of sockets to another process along with control frames (SCM_RIGHTS, unix(7)).

A listening socket that is open in two processes has one accept queue. The socket and its queue survive until the last
process closes it. This lets one worker take over from another without losing a connection.
"""

import array
import socket
from collections import deque
from collections.abc import Sequence

import trio

from mesh.errors import ProtocolError

SOCKETS_PER_FRAME_MAX = 128  # Linux sends at most 253 with one message
_UNCLAIMED_MAX = 2 * SOCKETS_PER_FRAME_MAX  # received sockets that no frame has claimed yet
_READ_BYTES = 65536
_ANCILLARY_BYTES = socket.CMSG_SPACE(253 * array.array("i").itemsize)


class DescriptorStream(trio.abc.ReceiveStream):
    """The byte stream of a Unix socket. Sockets that arrive with it are queued in order for `take`."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self._socket = stream.socket
        self._stream = stream
        self._received: deque[socket.socket] = deque()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Return bytes, or none at EOF. Raises like a SocketStream, and ProtocolError for too many descriptors."""
        try:
            data, ancillary, flags, _ = await self._socket.recvmsg(
                max_bytes or _READ_BYTES, _ANCILLARY_BYTES, socket.MSG_CMSG_CLOEXEC
            )
        except trio.ClosedResourceError:
            raise
        except OSError as error:
            raise trio.BrokenResourceError(str(error)) from error
        for level, kind, content in ancillary:
            if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
                self._keep(content)
        if flags & socket.MSG_CTRUNC or len(self._received) > _UNCLAIMED_MAX:
            raise ProtocolError("a message between agent and proxy worker carried too many file descriptors")
        return data

    def _keep(self, content: bytes) -> None:
        numbers = array.array("i")
        numbers.frombytes(content[: len(content) - len(content) % numbers.itemsize])
        for number in numbers:
            sock = socket.socket(fileno=number)
            sock.settimeout(0)
            self._received.append(sock)

    def take(self, count: int) -> tuple[socket.socket, ...]:
        """Return the next `count` sockets, which the caller then owns. Raises ProtocolError if fewer arrived."""
        if count > len(self._received):
            raise ProtocolError(
                f"a worker control message lists {count} sockets, but only {len(self._received)} arrived"
            )
        return tuple(self._received.popleft() for _ in range(count))

    async def send(self, data: bytes, sockets: Sequence[socket.socket] = ()) -> None:
        """Send a frame, with copies of the sockets attached to its first byte. Raises like a SocketStream."""
        if sockets:
            assert len(sockets) <= SOCKETS_PER_FRAME_MAX
            numbers = array.array("i", [sock.fileno() for sock in sockets])
            authorizer = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, numbers.tobytes())]
            try:
                sent = await self._socket.sendmsg([data], authorizer)
            except trio.ClosedResourceError:
                raise
            except OSError as error:
                raise trio.BrokenResourceError(str(error)) from error
            data = data[sent:]
        if data:
            await self._stream.send_all(data)

    def discard(self) -> None:
        """Close the received sockets that were never taken."""
        while self._received:
            self._received.popleft().close()

    async def aclose(self) -> None:
        """Close the stream and the received sockets that were never taken."""
        self.discard()
        await self._stream.aclose()
