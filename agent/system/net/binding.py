"""Listening on an address that the host does not have yet, such as that of a VPN that is down.

With IP_FREEBIND, a socket starts to receive as soon as its address appears, so nothing has to be bound again. Only
expected addresses get that option, so that a mistyped one is still an error.
"""

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

_IP_FREEBIND: Final = 15  # ip(7); it applies to IPv6 sockets too

_expected: Final[list[str]] = []


@contextmanager
def expecting_address(address: str) -> Iterator[None]:
    """Let this process listen on `address` even while the host does not have it."""
    _expected.append(address)
    try:
        yield
    finally:
        _expected.remove(address)


def bind(sock: socket.socket, host: str, port: int) -> None:
    """Bind a socket to a present or expected address of this host. Raises OSError."""
    if host in _expected:
        sock.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
    sock.bind((host, port))


def listen_tcp(host: str, port: int, backlog: int) -> socket.socket:
    """Return a listening socket, which accepts only the IP version of `host`. Raises OSError."""
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if sock.family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        bind(sock, host, port)
        sock.listen(backlog)
    except BaseException:
        sock.close()
        raise
    return sock
