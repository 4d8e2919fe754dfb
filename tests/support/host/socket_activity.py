"""Whether the kernel is still carrying bytes to or from this process's sockets.

Even on loopback, bytes can arrive well after `send` has returned. A busy kernel defers packets, and TCP holds bytes
back for pacing, for a delayed ACK or until a retransmission. Bytes that wait only for their reader are not in transit.
"""

import os
import select
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from functools import cache

import msgspec
import pytest

from tests.support.host.deadlines import DEADLINE_S

NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST, _INET_DIAG_INFO = 4, 20, 1, 2
_TCP_LISTEN = 10
_REQUEST = struct.Struct("=IHH8x BBBxi 4s16s16s4xq")  # nlmsghdr and inet_diag_req_v2
_RESPONSE = struct.Struct("=4xH10x xB54xI12x")  # nlmsghdr and inet_diag_msg
_TCP_INFO = struct.Struct("=4xB19xI100xQ8xI52xQQ12xI")  # as of Linux 5.4
_BACKOFF_MAX = 1  # after more timeouts than this, the test is dropping packets on purpose


class _End(msgspec.Struct, frozen=True):  # positional: in the order of the kernel's fields
    """One end of a TCP connection."""

    unread_bytes: int
    backoff: int
    unacknowledged_segments: int
    received_bytes: int
    unsent_bytes: int
    sent_bytes: int
    resent_bytes: int
    send_window_bytes: int


def _is_sending(sender: _End | None, receiver: _End | None) -> bool:
    if sender is None or sender.backoff > _BACKOFF_MAX:
        return False
    if sender.unsent_bytes and sender.send_window_bytes:
        return True
    written_bytes = sender.sent_bytes - sender.resent_bytes + sender.unsent_bytes
    return receiver is not None and not receiver.unread_bytes and written_bytes > receiver.received_bytes


def _needs_ack_to_write(sock: socket.SocketType, end: _End | None) -> bool:
    if end is None or not end.unacknowledged_segments or end.backoff > _BACKOFF_MAX:
        return False
    writable = select.poll()
    writable.register(sock, select.POLLOUT)
    return not writable.poll(0)


def _connections(descriptors: set[str]) -> Iterator[tuple[socket.SocketType, tuple, tuple]]:
    for descriptor in descriptors:
        with suppress(OSError):  # it is no socket, or not connected
            sock = socket.SocketType(fileno=int(descriptor))
            try:
                if sock.proto == socket.IPPROTO_TCP and sock.family in (socket.AF_INET, socket.AF_INET6):
                    yield sock, sock.getsockname(), sock.getpeername()
            finally:
                sock.detach()


class SocketActivity:
    """A view of the process's sockets. It opens its own descriptors once, because some tests count or exhaust them."""

    def __init__(self) -> None:
        try:
            self._diagnosis = socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, NETLINK_SOCK_DIAG)
        except OSError as error:  # as under gVisor
            pytest.skip(f"the simulated clock needs the kernel's sock_diag: {error}")
        self._folder = os.open("/proc/self/fd", os.O_RDONLY)
        self._marker = socket.socket(type=socket.SOCK_DGRAM)
        self._marker.bind(("127.0.0.1", 0))
        self._marker.connect(self._marker.getsockname())
        self._marker.settimeout(DEADLINE_S)

    def descriptors(self) -> set[str]:
        """Return the numbers of the open descriptors."""
        with suppress(OSError):  # none is left, and listing needs one
            os.close(listing := os.dup(self._folder))
            return set(os.listdir(self._folder)) - {str(listing)}
        return set()

    def is_busy(self, descriptors: set[str]) -> bool:
        """Return whether one of these will become ready although no task acts."""
        self._marker.send(b"")
        self._marker.recv(1)  # loopback keeps the order of a CPU's packets, so the deferred ones have arrived too
        ends = {}
        for sock, local, remote in _connections(descriptors):
            if (local, remote) not in ends:
                ends |= {way: self._describe(sock.family, *way) for way in ((local, remote), (remote, local))}
            ours, theirs = ends[local, remote], ends[remote, local]
            if _is_sending(ours, theirs) or _is_sending(theirs, ours) or _needs_ack_to_write(sock, ours):
                return True
        return False

    def _describe(self, family: int, local: tuple, remote: tuple) -> _End | None:
        """Look up an end by its addresses. That also finds one that is closed, or not yet accepted."""
        header = (_REQUEST.size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST)
        query = (family, socket.IPPROTO_TCP, 1 << _INET_DIAG_INFO - 1, -1)
        addresses = (socket.inet_pton(family, address[0]) for address in (local, remote))
        self._diagnosis.send(_REQUEST.pack(*header, *query, struct.pack("!HH", local[1], remote[1]), *addresses, -1))
        response = self._diagnosis.recv(4096)
        kind, state, unread_bytes = _RESPONSE.unpack_from(response.ljust(_RESPONSE.size))
        offset = _RESPONSE.size
        while kind == _SOCK_DIAG_BY_FAMILY and state != _TCP_LISTEN and offset < len(response):
            length, attribute = struct.unpack_from("=HH", response, offset)
            if attribute == _INET_DIAG_INFO and length - 4 >= _TCP_INFO.size:
                return _End(unread_bytes, *_TCP_INFO.unpack_from(response, offset + 4))
            offset += (length + 3) & ~3
        return None


socket_activity = cache(SocketActivity)
