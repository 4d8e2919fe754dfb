"""Connections for health checks. They are never reused, since a check must prove that connecting works."""

import contextlib
import copy
import errno
import os
import socket
import ssl
from collections.abc import Awaitable, Callable, Sequence
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address
from typing import NamedTuple

import trio

from agent.system.net.addresses import Address
from agent.system.net.external_tls import external_context
from mesh.model.check import CheckDefinition

type IpNetwork = IPv4Network | IPv6Network
type NewSocket = Callable[[socket.AddressFamily], Awaitable[socket.socket]]  # raises OSError
type NewContext = Callable[[], ssl.SSLContext]  # returns a client context that trusts the host's CAs


class Guard(NamedTuple):
    """Limits on the addresses that one run of a check may connect to.

    `watches` is a function that returns True if connections to a port need authorization. `objection` is a function
    that returns why a connection to an address is denied, or "" if it is allowed. `exempt` is an address that is always
    allowed.
    """

    watches: Callable[[int], bool]
    objection: Callable[[Address], str]
    exempt: Address | None = None


class Connector:
    """A helper that opens TCP and TLS connections for health checks, and caches the TLS contexts between runs."""

    def __init__(self, forbidden: Sequence[IpNetwork] = (), new_context: NewContext = external_context) -> None:
        """Create a connector that never connects to the `forbidden` networks, even through a host name."""
        self._forbidden = forbidden
        self._new_context = new_context
        self._contexts: dict[tuple[bool, str], ssl.SSLContext] = {}
        self._guard: Guard | None = None
        self._new_socket: NewSocket | None = None

    def inside(self, new_socket: NewSocket) -> Connector:
        """Return a copy of this connector that connects in another network namespace, with these TCP sockets."""
        connector = copy.copy(self)
        connector._new_socket = new_socket
        return connector

    def guarded(self, guard: Guard) -> Connector:
        """Return a copy of this connector that connects only to the addresses that `guard` allows."""
        connector = copy.copy(self)
        connector._guard = guard
        return connector

    async def connect(
        self, address: Address, *, tls: CheckDefinition | None = None, protocol: str = ""
    ) -> trio.abc.Stream:
        """Open a TCP connection to `address` and return the stream.

        If `tls` is given, the connection uses TLS with that check definition's settings, and offers `protocol` by ALPN.

        The caller must set a timeout and close the stream (`trio.aclose_forcefully`). Raises OSError, ssl.SSLError or
        trio.BrokenResourceError.
        """
        stream = await _connect(await self.allowed(address), self._new_socket)
        if tls is None:
            return stream
        try:
            context = await self._context(verify=not tls.tls_skip_verify, protocol=protocol)
            name = tls.tls_server_name or address[0]
            encrypted = trio.SSLStream(stream, context, server_hostname=name, https_compatible=True)
            await encrypted.do_handshake()
        except BaseException:
            await trio.aclose_forcefully(stream)
            raise
        return encrypted

    async def reach(self, address: Address) -> None:
        """Test that `address` accepts TCP connections, by connecting and closing. Raises OSError if it does not."""
        address = await self.allowed(address)
        sock = await _open_socket(address, self._new_socket)
        if sock is None:
            await trio.aclose_forcefully(await trio.open_tcp_stream(*address))
        else:
            sock.close()

    async def allowed(self, address: Address) -> Address:
        """Verify that a check may connect to `address`, and return the address to use. Raises OSError if it may not.

        If forbidden networks are configured, a host name is replaced by the IP address that was verified. A second DNS
        lookup could otherwise return a forbidden address.
        """
        (host, port), guard = address, self._guard
        is_watched = guard is not None and guard.watches(port)
        if not (self._forbidden or is_watched) or (guard is not None and address == guard.exempt):
            return address
        found = await trio.socket.getaddrinfo(host, port, type=trio.socket.SOCK_STREAM)
        for *_, resolved in found:
            if guard is not None and (objection := guard.objection((str(resolved[0]), port))):
                raise OSError(objection)
        if not self._forbidden:
            return address  # keep the name, so that all of its addresses are tried
        target = str(found[0][4][0])
        if any(_effective_address(target) in network for network in self._forbidden):
            raise OSError(f"{target} is in forbidden_check_networks of this agent")
        return target, port

    async def _context(self, *, verify: bool, protocol: str) -> ssl.SSLContext:
        context = self._contexts.get((verify, protocol))
        if context is None:
            # Loading the system's certificates takes tens of milliseconds, so use a thread.
            context = await trio.to_thread.run_sync(self._new_context)
            if not verify:
                context.check_hostname = False
                context.verify_mode = ssl.CERT_NONE
            if protocol:
                context.set_alpn_protocols([protocol])
            self._contexts[verify, protocol] = context
        return context


def _effective_address(address: str) -> IPv4Address | IPv6Address:
    """Return the IP address that a connection to `address` really reaches.

    An IPv4-mapped IPv6 address becomes the IPv4 address, and 0.0.0.0 or :: becomes the loopback address.
    """
    found = ip_address(address.partition("%")[0])
    if isinstance(found, IPv6Address) and found.ipv4_mapped is not None:
        found = found.ipv4_mapped
    if found.is_unspecified:  # connects to loopback
        return ip_address("127.0.0.1" if found.version == 4 else "::1")
    return found


async def _connect(address: Address, new_socket: NewSocket | None) -> trio.SocketStream:
    sock = await _open_socket(address, new_socket)
    if sock is None:
        return await trio.open_tcp_stream(*address)
    return trio.SocketStream(trio.socket.from_stdlib_socket(sock))


async def _open_socket(address: Address, new_socket: NewSocket | None) -> socket.socket | None:
    """Return a socket connected to `address`, or None for a host name in the agent's own network namespace."""
    if new_socket is not None:
        *others, last = await trio.socket.getaddrinfo(*address, type=trio.socket.SOCK_STREAM)
        for family, *_, resolved in others:
            with contextlib.suppress(OSError):
                return await _establish(await new_socket(family), (str(resolved[0]), address[1]))
        return await _establish(await new_socket(last[0]), (str(last[4][0]), address[1]))
    try:
        version = ip_address(address[0]).version
    except ValueError:
        return None
    return await _establish(socket.socket(socket.AF_INET if version == 4 else socket.AF_INET6), address)


async def _establish(sock: socket.socket, address: Address) -> socket.socket:
    try:
        sock.settimeout(0.0)
        failed = sock.connect_ex(address)
        if failed == errno.EINPROGRESS:
            failed = sock.connect_ex(address)  # a local connection is usually established by now
        if failed == errno.EALREADY:
            await trio.lowlevel.wait_writable(sock)
            failed = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if failed not in (0, errno.EISCONN):
            raise OSError(failed, os.strerror(failed))
    except BaseException:
        sock.close()
        raise
    return sock
