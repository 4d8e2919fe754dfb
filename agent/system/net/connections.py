"""Termination of other processes' TCP connections in this network namespace, as `ss --kill` does it."""

import socket
import struct
from contextlib import suppress
from ipaddress import IPv6Address, ip_address
from typing import Final

from agent.system.net.netlink import attributes, command, query

_SOCK_DIAG: Final = 4  # this and the following constants and structs are from sock_diag(7)
_BY_FAMILY, _DESTROY = 20, 21
_OPEN: Final = sum(1 << state for state in (1, 2, 3, 4, 5, 8))  # all states in which data can still be sent or received
_REQUEST = struct.Struct("=BBxxI48s")  # inet_diag_req_v2: family, protocol, states, socket ID
_SOCKET = struct.Struct("=4x48s20x")  # inet_diag_msg: the socket ID
_ENDS = struct.Struct("4x16s16s12x")  # of a socket ID: the local and the remote address
_MARK: Final = 15  # INET_DIAG_MARK


def reset_connections(except_mark: int) -> int:
    """Reset the connections with other hosts whose sockets lack the mark, and return their number.

    It needs CAP_NET_ADMIN. Raises OSError, for example if the kernel lacks CONFIG_INET_DIAG_DESTROY.
    """
    count = 0
    for family, size in ((socket.AF_INET, 4), (socket.AF_INET6, 16)):
        for message in query(_SOCK_DIAG, _BY_FAMILY, _REQUEST.pack(family, socket.IPPROTO_TCP, _OPEN, b"")):
            (identity,) = _SOCKET.unpack_from(message)
            local, remote = (one[:size] for one in _ENDS.unpack(identity))
            is_marked = attributes(message[_SOCKET.size :]).get(_MARK) == struct.pack("=I", except_mark)
            if not (is_marked or local == remote or _is_loopback(remote)):
                with suppress(FileNotFoundError):  # it has closed meanwhile
                    command(_SOCK_DIAG, _DESTROY, _REQUEST.pack(family, socket.IPPROTO_TCP, _OPEN, identity))
                    count += 1
    return count


def _is_loopback(packed: bytes) -> bool:
    address = ip_address(packed)
    return ((address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address).is_loopback
