"""Polling of idle connections for new requests.

One task polls all idle connections and handles their requests inline, many per scheduler turn. Only a request that must
wait (a write, a blocking query, an incomplete body) is handed to its connection's own task, because waking that task
costs more than most responses.
"""

import os
import select
import time
from collections import deque
from collections.abc import Callable, Coroutine
from enum import Enum

import trio

EVENTS_AT_ONCE = 64
TURN_S = 0.002  # then yield to gossip, Raft and other tasks, even if more requests are ready


class PollResult(Enum):
    """The result of polling a connection for data: none arrived, all was handled, more may be ready, or it ended."""

    NOTHING = "no data was received"
    ALL = "all received data was handled"
    SOME = "more data may be ready; poll again after the other connections"
    END = "the connection has ended"


type Rest = Coroutine[object, object, None]
"""A coroutine for the part of a request that has to wait."""
type Look = Callable[[], PollResult | Rest]
"""A callback that reads a connection's available data and handles at most one request. It never blocks or raises."""


class _Sleeper:
    __slots__ = ("look", "rest", "task")

    def __init__(self, task: trio.lowlevel.Task, look: Look) -> None:
        self.task = task
        self.look = look
        self.rest: Rest | None = None


class IdlePoller:
    """The poller for one server's idle connections. `run` must be running for requests to be detected."""

    def __init__(self, clock: Callable[[], float] = time.perf_counter) -> None:
        self._clock = clock
        self._epoll = select.epoll()
        self._alarm = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._epoll.register(self._alarm, select.EPOLLIN | select.EPOLLET)
        self._sleeps = False
        self._asleep: dict[int, _Sleeper] = {}
        self._ready: deque[tuple[int, int]] = deque()
        self.now = 0.0
        """Trio's clock at the start of this turn. It is cached because reading the clock costs as much as a request."""

    def add(self, descriptor: int) -> None:
        """Register a socket before its first `wait`. Closing the socket unregisters it."""
        self._epoll.register(descriptor, select.EPOLLIN | select.EPOLLRDHUP | select.EPOLLET)

    async def wait(self, descriptor: int, look: Look) -> Rest | None:
        """Suspend a connection's task while the callback `look` handles incoming data on the socket `descriptor`.

        If `look` returns a coroutine because a request has to wait, return that coroutine for the calling task to
        await. Return None when the connection has ended.
        """
        self.now = trio.current_time()
        while (found := look()) is not PollResult.NOTHING:  # edge-triggered: earlier data raises no new event
            if found is PollResult.END:
                return None
            if not isinstance(found, PollResult):
                return found
            await trio.lowlevel.checkpoint()
            self.now = trio.current_time()
        sleeper = self._asleep[descriptor] = _Sleeper(trio.lowlevel.current_task(), look)

        def abort(_: object) -> trio.lowlevel.Abort:
            del self._asleep[descriptor]
            return trio.lowlevel.Abort.SUCCEEDED

        await trio.lowlevel.wait_task_rescheduled(abort)
        return sleeper.rest

    def look_soon(self, descriptor: int) -> None:
        """Make the poller call a connection's data callback soon, even if its socket has no new data."""
        self._ready.append((descriptor, select.EPOLLIN))
        if self._sleeps:
            self._sleeps = False
            os.eventfd_write(self._alarm, 1)

    async def run(self) -> None:
        """Poll the connections until cancelled."""
        while True:
            if self._ready:
                await trio.lowlevel.checkpoint()
            else:
                self._sleeps = True
                try:
                    await trio.lowlevel.wait_readable(self._epoll)
                finally:
                    self._sleeps = False  # also on cancellation, so that `look_soon` does not write to a closed eventfd
            self._take_turn()

    def _take_turn(self) -> None:
        """Handle requests from the connections that have data, for up to 2 ms, without yielding to the scheduler.

        The sockets are polled again as long as more than one connection had data. Yielding to the scheduler between two
        requests would take more time than handling a request.
        """
        ready, is_busy = self._ready, True
        self.now = trio.current_time()
        until = self._clock() + TURN_S
        while is_busy:
            ready.extend(self._epoll.poll(0, EVENTS_AT_ONCE))
            is_busy = len(ready) > 1  # a single client sends nothing until it has read its response
            for _ in range(len(ready)):  # one request per connection, even if it pipelined more
                self._handle_event(*ready.popleft())
                if self._clock() > until:
                    return

    def _handle_event(self, descriptor: int, mask: int) -> None:
        sleeper = self._asleep.get(descriptor)
        if sleeper is None:
            return  # the connection's task is busy and polls again when done
        found = sleeper.look()
        if found is PollResult.END or not isinstance(found, PollResult):
            del self._asleep[descriptor]
            sleeper.rest = None if isinstance(found, PollResult) else found
            trio.lowlevel.reschedule(sleeper.task)
        elif found is PollResult.SOME or (
            found is PollResult.ALL and mask != select.EPOLLIN
        ):  # the client also hung up
            self._ready.append((descriptor, mask))

    def close(self) -> None:
        """Close the poller. Call it after all connections have ended."""
        self._epoll.close()
        os.close(self._alarm)
