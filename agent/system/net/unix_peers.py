"""The process at the other end of a Unix socket."""

import socket
import struct
from typing import NamedTuple, Protocol

_CREDENTIALS = struct.Struct("iII")  # struct ucred


class _Socket(Protocol):
    def getsockopt(self, level: int, optname: int, buflen: int, /) -> bytes: ...


class UnixPeer(NamedTuple):
    """A process ID and its user ID."""

    pid: int
    user: int


def peer_of(sock: _Socket) -> UnixPeer:
    """Return the process that connected, or that listens. This needs Linux."""
    pid, user, _ = _CREDENTIALS.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
    return UnixPeer(pid, user)
