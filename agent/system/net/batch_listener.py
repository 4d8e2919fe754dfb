"""A TCP listener that accepts pending connections in batches.

`trio.SocketListener` accepts one connection per event loop iteration, and iterations are long on a busy server. With
Trio's listener, the last of 200 simultaneous clients waited 1.8 s for a response, and the last of 1,000 waited a
minute.
"""

import errno
import logging
import math
import socket
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio

from agent.system.net.spare_descriptors import refill_spares, with_spares

_LOG = logging.getLogger("mesh.agent")

ACCEPTS_MAX = 128  # per iteration, so that a flood cannot starve established connections
ACCEPT_PAUSE_S = 0.1  # after accept fails for lack of file descriptors or memory
LOG_AGAIN_S = 10.0
_EXHAUSTED = frozenset((errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS))


def _stream_of(connection: socket.socket) -> trio.SocketStream:
    return trio.SocketStream(trio.socket.from_stdlib_socket(connection))


class BatchListener(trio.abc.Listener[trio.SocketStream]):
    """A TCP listener that accepts up to 128 pending connections at a time. Only one task may call `accept`.

    Closing the listener closes its socket.
    """

    def __init__(self, sock: socket.socket) -> None:
        sock.settimeout(0.0)
        self.socket = sock
        self._accepted: deque[trio.SocketStream] = deque()
        self._logged_at = -math.inf

    async def accept(self) -> trio.SocketStream:
        """Return the next incoming connection. If one is left from the last batch, return it without yielding to Trio.

        Raises OSError if descriptors or memory are exhausted, and ClosedResourceError if the listener is closed.
        """
        while not self._accepted:
            await trio.lowlevel.wait_readable(self.socket)
            self._accept_waiting()
        return self._accepted.popleft()

    async def accept_patiently(self, spares_kept: int | None = None) -> tuple[trio.SocketStream, bool]:
        """Return the next connection and whether it may have a spare descriptor. Log and outlast any exhaustion.

        Spares are used only if `spares_kept` is given, and that many are left for other uses. The caller must call
        `refill_spares` after it has closed such a connection.
        """
        while True:
            try:
                return await self.accept(), False
            except OSError as error:
                self._log_exhaustion(error)
            if spares_kept is not None:
                with suppress(OSError):
                    return _stream_of(with_spares(self.socket.accept, kept=spares_kept)[0]), True
            await trio.sleep(ACCEPT_PAUSE_S)

    def _log_exhaustion(self, error: OSError) -> None:
        if trio.current_time() >= self._logged_at + LOG_AGAIN_S:
            self._logged_at, name = trio.current_time(), self.socket.getsockname()
            text = "cannot accept connections on %s: %s; raise the limit of open files (LimitNOFILE or ulimit -n)"
            _LOG.warning(text, f"port {name[1]}" if isinstance(name, tuple) else name, error.strerror)

    async def serve(self, handler: Callable[[trio.SocketStream], Awaitable[None]]) -> None:
        """Run `handler` in a task for each connection, and close it afterwards. Close the listener when cancelled."""

        async def handle(stream: trio.SocketStream) -> None:
            async with stream:
                await handler(stream)

        async with self, trio.open_nursery() as nursery:
            while True:
                nursery.start_soon(handle, (await self.accept_patiently())[0])

    def _accept_waiting(self) -> None:
        refill_spares()  # before a client takes the descriptor that a spare has left
        for _ in range(ACCEPTS_MAX):
            try:
                connection, _address = self.socket.accept()
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno not in _EXHAUSTED:
                    continue  # Linux reports here that a pending connection has already failed
                if self._accepted:
                    return  # a later call raises the error
                raise
            self._accepted.append(_stream_of(connection))

    def close(self) -> None:
        """Close the socket and any connections that `accept` has not returned yet."""
        if self.socket.fileno() >= 0:
            trio.lowlevel.notify_closing(self.socket)
            self.socket.close()
        while self._accepted:
            self._accepted.popleft().socket.close()

    async def aclose(self) -> None:
        """Close the socket and any connections that `accept` has not returned yet."""
        self.close()
        await trio.lowlevel.checkpoint()
