"""A Unix socket at which a small program waits for a privileged process, to hold the start or the stop of a workload.

A request is one packet of fields that NUL separates, and may have a descriptor attached. The response is "ok" or an
error message.
"""

import logging
import socket
import struct
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
import trio

from agent.system.error_isolation import isolate_request
from agent.system.netns import protocol
from agent.system.netns.broker import bind_private
from mesh.errors import MeshError

_LOG = logging.getLogger("mesh.netns")

REQUESTS_MAX: Final = 256  # further ones wait in the backlog
REQUEST_S: Final = 55.0
_REQUEST_BYTES_MAX: Final = 65_536
_RESPONSE_CHARACTERS_MAX: Final = 500  # the programs read 2,047 bytes
_ACCEPT_PAUSE_S: Final = 0.1
_CREDENTIALS: Final = struct.Struct("iII")  # struct ucred


class Request(msgspec.Struct, frozen=True, kw_only=True):
    """A request of the process `pid`. Its handler must not close the descriptors."""

    command: str
    arguments: tuple[str, ...]
    pid: int
    descriptors: tuple[int, ...] = ()


RequestHandler = Callable[[Request], Awaitable[None]]


class RequestSocket:
    """The server. Only root can connect. A handler's error is the response, after `error_prefix`."""

    def __init__(self, path: Path, error_prefix: str, timeout_s: float = REQUEST_S) -> None:
        self._path = path
        self._timeout_s = timeout_s
        self._error_prefix = error_prefix
        self._inode = 0
        self._accepting = trio.CancelScope()
        self._slots = trio.Semaphore(REQUESTS_MAX)

    def is_in_charge(self) -> bool:
        """Return whether the requests reach this process."""
        with suppress(OSError):
            return self._path.stat().st_ino == self._inode
        return False

    def is_served(self) -> bool:
        """Return whether any process listens at the path."""
        try:
            protocol.connect(str(self._path)).close()
        except ConnectionRefusedError, FileNotFoundError:
            return False
        except BlockingIOError:
            pass  # its backlog is full
        return True

    def listen(self, nursery: trio.Nursery, handler: RequestHandler) -> None:
        """Replace the socket at the path atomically, so that no request fails. Raises ConfigError."""
        listener = bind_private(self._path, 0)
        self._inode = self._path.stat().st_ino
        self._accepting.cancel()
        self._accepting = trio.CancelScope()
        nursery.start_soon(self._accept, listener, self._accepting, nursery, handler)

    async def _accept(
        self, listener: socket.socket, scope: trio.CancelScope, nursery: trio.Nursery, handler: RequestHandler
    ) -> None:
        with listener, scope:
            while True:
                await trio.lowlevel.wait_readable(listener)
                await self._slots.acquire()
                try:
                    nursery.start_soon(self._serve, listener.accept()[0], handler)
                except OSError as error:
                    self._slots.release()
                    _LOG.warning("cannot accept a connection at %s: %s", self._path, error.strerror)
                    await trio.sleep(_ACCEPT_PAUSE_S)

    async def _serve(self, sock: socket.socket, handler: RequestHandler) -> None:
        descriptors: list[int] = []
        response = f"{self._error_prefix}: timed out after {self._timeout_s:g} s"
        with sock:
            try:
                with trio.move_on_after(self._timeout_s):
                    await trio.lowlevel.wait_readable(sock)
                    data, descriptors, _, _ = socket.recv_fds(sock, _REQUEST_BYTES_MAX, 1)
                    command, *rest = data.decode(errors="replace").split("\0")
                    peer = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
                    pid = _CREDENTIALS.unpack(peer)[0]
                    request = Request(command=command, arguments=tuple(rest), pid=pid, descriptors=tuple(descriptors))
                    with isolate_request(f"request {command}", "handling it"):
                        await handler(request)
                    response = "ok"
            except (MeshError, OSError) as error:
                response = f"{self._error_prefix}: {error}"
            finally:
                protocol.close_all(descriptors)
                self._slots.release()
            with suppress(OSError):  # the program has given up
                sock.send(response[:_RESPONSE_CHARACTERS_MAX].encode(), socket.MSG_NOSIGNAL)
