"""The socket on the host at which the CNI plugin calls. `plugin.c` describes the messages.

An upgrade runs two CNI processes on a node. The one whose socket is at the path is in charge: only that one changes
rules and files. The other keeps serving its own agent.
"""

import logging
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from agent.system.netns import protocol
from agent.system.netns.broker import bind_private
from mesh.errors import MeshError, ProtocolError
from mesh.kubernetes.cni.messages import PodRef

_LOG = logging.getLogger("mesh.cni")

REQUESTS_MAX: Final = 256  # further ones wait in the backlog
REQUEST_S: Final = 55.0  # the plugin waits for 60 s
_REQUEST_BYTES_MAX: Final = 1024
_RESPONSE_CHARACTERS_MAX: Final = 500  # the plugin reads 2,047 bytes
_ACCEPT_PAUSE_S: Final = 0.1

# It receives the command, the pod and the descriptor of its network namespace, which it must not close.
Handler = Callable[[str, PodRef, int], Awaitable[None]]


class PluginSocket:
    """The server for the plugin. Only root can connect."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._inode = 0
        self._accepting = trio.CancelScope()
        self._slots = trio.Semaphore(REQUESTS_MAX)

    def is_in_charge(self) -> bool:
        """Return whether the plugin's calls reach this process."""
        with suppress(OSError):
            return self._path.stat().st_ino == self._inode
        return False

    def is_served(self) -> bool:
        """Return whether any process listens at the path."""
        try:
            protocol.connect(str(self._path)).close()
        except (ConnectionRefusedError, FileNotFoundError):
            return False
        except BlockingIOError:
            pass  # its backlog is full
        return True

    def take_charge(self, nursery: trio.Nursery, handler: Handler) -> None:
        """Replace the socket at the path atomically, so that no call fails. Raises ConfigError."""
        listener = bind_private(self._path, 0)
        self._inode = self._path.stat().st_ino
        self._accepting.cancel()
        self._accepting = trio.CancelScope()
        nursery.start_soon(self._accept, listener, self._accepting, nursery, handler)

    async def _accept(
        self, listener: socket.socket, scope: trio.CancelScope, nursery: trio.Nursery, handler: Handler
    ) -> None:
        with listener, scope:
            while True:
                await trio.lowlevel.wait_readable(listener)
                await self._slots.acquire()
                try:
                    nursery.start_soon(self._serve, listener.accept()[0], handler)
                except OSError as error:
                    self._slots.release()
                    _LOG.warning("cannot accept a call of the CNI plugin: %s", error.strerror)
                    await trio.sleep(_ACCEPT_PAUSE_S)

    async def _serve(self, sock: socket.socket, handler: Handler) -> None:
        descriptors: list[int] = []
        response = f"Mesh did not set up the pod within {REQUEST_S:g} s"
        with sock:
            try:
                with trio.move_on_after(REQUEST_S):
                    await trio.lowlevel.wait_readable(sock)
                    request, descriptors, _, _ = socket.recv_fds(sock, _REQUEST_BYTES_MAX, 1)
                    fields = request.decode(errors="replace").split("\0")
                    if len(fields) < 4 or not descriptors:
                        raise ProtocolError("the request is incomplete")
                    await handler(fields[0], PodRef(fields[1], fields[2], fields[3]), descriptors[0])
                    response = "ok"
            except (MeshError, OSError) as error:
                response = f"Mesh cannot set up the pod: {error}"
            finally:
                protocol.close_all(descriptors)
                self._slots.release()
            with suppress(OSError):  # the runtime has given up
                sock.send(response[:_RESPONSE_CHARACTERS_MAX].encode(), socket.MSG_NOSIGNAL)
