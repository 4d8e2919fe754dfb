"""Detection of clients that disconnect during a blocking query or a stream.

One task watches all such connections. A reader task per blocking query would double the number of tasks.
"""

import select
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import trio


class Departures:
    """The poller for client disconnects on one server. `run` must be running for them to be detected."""

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._scopes: dict[int, trio.CancelScope] = {}

    @contextmanager
    def watch(self, descriptor: int) -> Iterator[trio.CancelScope]:
        """Open a scope that is cancelled when the peer closes its side of the socket or the connection fails."""
        with trio.CancelScope() as scope:
            self._scopes[descriptor] = scope
            self._epoll.register(descriptor, select.EPOLLRDHUP | select.EPOLLONESHOT)
            try:
                yield scope
            finally:
                del self._scopes[descriptor]
                with suppress(OSError):  # a closed socket is already unregistered
                    self._epoll.unregister(descriptor)

    async def run(self) -> None:
        """Cancel the scopes of disconnected clients, until this task is cancelled."""
        while True:
            await trio.lowlevel.wait_readable(self._epoll)
            for descriptor, _ in self._epoll.poll(0):
                self._scopes[descriptor].cancel()

    def close(self) -> None:
        """Close the poller. Call it after all connections have ended."""
        self._epoll.close()
