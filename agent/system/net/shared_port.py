"""A TCP port on which several protocols listen, each on its own addresses.

Linux does not let one socket listen on `0.0.0.0` and another on `127.0.0.1` with the same port. The sockets are
therefore shared, and a connection goes to the handlers that listen on its local address.
"""

import contextlib
from collections.abc import Awaitable, Callable, Collection
from ipaddress import ip_address
from typing import Final

import trio

from agent.system.net.batch_listener import BatchListener
from agent.system.net.binding import listen_tcp

BACKLOG: Final = 1024

Handler = Callable[[trio.SocketStream, bytes], Awaitable[None]]
"""A function that serves and closes a connection, given the bytes that were already read from it. It must not raise."""


class SharedPort:
    """The listening sockets of one port. The handler that was added last gets a connection first."""

    def __init__(self) -> None:
        self.number = 0
        """The port, or 0 before the first `add`."""
        self._handlers: list[tuple[Collection[str], Handler]] = []
        self._listeners: dict[str, BatchListener] = {}
        self._changed = trio.Event()

    def add(self, hosts: Collection[str], port: int, handler: Handler) -> None:
        """Listen on more IP addresses. `port` is used only by the first call. Raise OSError, and change nothing."""
        former = set(self._listeners)
        wanted = former.union(hosts)
        needed = {host for host in wanted if not any(other != host and _covers(other, host) for other in wanted)}
        try:
            self._listen(needed, self.number or port)
        except OSError:
            self._listen(former, self.number)
            raise
        self._handlers.insert(0, (hosts, handler))

    def _listen(self, hosts: set[str], port: int) -> None:
        self._changed.set()
        for host in self._listeners.keys() - hosts:
            self._listeners.pop(host).close()
        for host in sorted(hosts - self._listeners.keys()):
            listener = self._listeners[host] = BatchListener(listen_tcp(host, port, BACKLOG))
            port = listener.socket.getsockname()[1]
        self.number = port if hosts else 0

    def close(self) -> None:
        """Close the listening sockets."""
        self._listen(set(), 0)

    async def run(self) -> None:
        """Serve connections until cancelled."""
        async with trio.open_nursery() as connections:
            while True:
                self._changed = trio.Event()
                async with trio.open_nursery() as accepting:
                    for listener in self._listeners.values():
                        accepting.start_soon(self._accept, listener, connections)
                    await self._changed.wait()
                    accepting.cancel_scope.cancel()

    async def _accept(self, listener: BatchListener, connections: trio.Nursery) -> None:
        with contextlib.suppress(trio.ClosedResourceError):
            while listener.socket.fileno() >= 0:
                connections.start_soon(self.dispatch, (await listener.accept_patiently())[0], b"")

    async def dispatch(self, stream: trio.SocketStream, received: bytes, skipping: Handler | None = None) -> None:
        """Serve or close a connection. A handler passes on one of another protocol, with itself as `skipping`."""
        local = stream.socket.getsockname()[0]
        for hosts, handler in self._handlers:
            if handler != skipping and any(_covers(host, local) for host in hosts):
                await handler(stream, received)
                return
        stream.socket.close()


def _covers(bound: str, address: str) -> bool:
    """Return True if a socket that is bound to `bound` receives the connections to `address`."""
    own, other = ip_address(bound), ip_address(address)
    return own == other or (own.is_unspecified and own.version == other.version)
