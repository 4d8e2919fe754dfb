"""Socket binding for gossip and DNS, and host name resolution."""

import errno
import os
import socket

import trio

from agent.system.net.addresses import Address, join_address, split_address
from agent.system.net.binding import bind
from mesh.errors import ConfigError, Unreachable

# The kernel buffers datagrams while the event loop is busy.
_RECEIVE_BUFFER_BYTES = 2 * 1024 * 1024
_BIND_ATTEMPTS = 10


def bind_sockets(
    host: str, port: int, *, backlog: int, purpose: str, remedy: str
) -> tuple[socket.socket, socket.socket]:
    """Return a UDP socket and a listening TCP socket on the same port. If `port` is 0, a free port is chosen.

    Raises ConfigError if binding fails. The message includes the address, `purpose` (the name of the protocol, such as
    "DNS") and `remedy` (advice for the operator).
    """
    for attempt in range(_BIND_ATTEMPTS):
        try:
            tcp = _bound_socket(host, port, socket.SOCK_STREAM)
        except OSError as error:
            failure = _bind_failure(host, port, "TCP", purpose, error)
            raise ConfigError(f"{failure}; {remedy}") from error
        bound_port = tcp.getsockname()[1]
        try:
            udp = _bound_socket(host, bound_port, socket.SOCK_DGRAM)
        except OSError as error:
            tcp.close()
            # A free TCP port may be in use for UDP. With port 0, try another.
            if port == 0 and error.errno == errno.EADDRINUSE and attempt + 1 < _BIND_ATTEMPTS:
                continue
            failure = _bind_failure(host, bound_port, "UDP", purpose, error)
            raise ConfigError(f"{failure}; {remedy}") from error
        tcp.listen(backlog)
        return udp, tcp
    raise AssertionError("unreachable: the last attempt returns or raises")


def _bound_socket(host: str, port: int, kind: socket.SocketKind) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    created = socket.socket(family, kind)
    try:
        if kind == socket.SOCK_STREAM:
            # A restarted agent gets its port back while old connections are in TIME_WAIT.
            created.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        else:
            created.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER_BYTES)
        created.settimeout(0)
        bind(created, host, port)
    except BaseException:
        created.close()
        raise
    return created


def _bind_failure(host: str, port: int, kind: str, purpose: str, error: OSError) -> str:
    what = os.strerror(error.errno) if error.errno else str(error)
    where = f"{join_address((host, port))} ({kind})"
    return f"cannot listen for {purpose} on {where}: {what}"


async def resolve(address: str, *, default_port: int, timeout_s: float) -> list[Address]:
    """Resolve `host`, `host:port` or `[v6]:port` to a list of (IP address, port) pairs.

    Raises Unreachable if the address is malformed, does not resolve, or takes longer than `timeout_s` to resolve.
    """
    endpoint = split_address(address, default_port=default_port)
    if endpoint is None:
        raise Unreachable(f"{address!r} is not host, host:port or [v6]:port")
    host, port = endpoint
    try:
        with trio.fail_after(timeout_s):
            found = await trio.socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        reason = getattr(error, "strerror", None) or error
        raise Unreachable(f"the name does not resolve ({reason}); check its spelling and its DNS record") from error
    except trio.TooSlowError as error:
        raise Unreachable("the name did not resolve in time") from error
    return list(dict.fromkeys((str(info[4][0]), int(info[4][1])) for info in found))
