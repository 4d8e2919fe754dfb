"""Steering of all new connections on an address to its oldest listening socket, so that the others can be closed.

Closing a socket resets its backlog and its unfinished handshakes. Sockets that share an address can have a BPF program
that returns the index of the socket for each connection. The kernel falls back to its hash for an invalid index.
"""

import ctypes
import errno
import socket
import struct
from contextlib import suppress

_ATTACH, _DETACH = 51, 68  # SO_ATTACH_REUSEPORT_CBPF and SO_DETACH_REUSEPORT_BPF
_RETURN_CONSTANT = 0x06
_INVALID_INDEX = 0xFFFFFFFF


def steer(sock: socket.socket, index: int = 0) -> None:
    """Send the new connections on this socket's address to one of its sockets. Raises OSError."""
    program = ctypes.create_string_buffer(struct.pack("HBBI", _RETURN_CONSTANT, 0, 0, index))
    sock.setsockopt(socket.SOL_SOCKET, _ATTACH, struct.pack("HP", 1, ctypes.addressof(program)))


def spread(sock: socket.socket) -> None:
    """Undo `steer`, if any process has called it for this address."""
    try:
        sock.setsockopt(socket.SOL_SOCKET, _DETACH, 0)
    except OSError as error:
        if error.errno != errno.ENOENT:
            with suppress(OSError):  # the system has no such programs
                steer(sock, _INVALID_INDEX)  # Linux before 5.3 cannot detach a program
