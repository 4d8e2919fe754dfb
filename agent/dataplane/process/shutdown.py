"""The order in which a worker closes its listeners before it exits."""

import math

import trio

from agent.dataplane.control import (
    Count,
    Drain,
    Stats,
)
from agent.dataplane.tables import SPANS_TIMEOUT_S, Tables

DRAIN_TIMEOUT_S = 10.0  # after a signal, or after the loss of the agent
DRAIN_IDLE_S = 1.0
OUTBOUND_LAST_S = 2.0  # the end of a drain is reserved for outbound requests to finish
DRAIN_CHECK_INTERVAL_S = 0.02
RETAINED_CHECK_INTERVAL_S = 1.0  # without a deadline, a drain can last for weeks
LAST_READING_S = 12.0  # the agent reads the metrics every 10 s
DEFAULT_DRAIN = Drain(deadline_s=DRAIN_TIMEOUT_S, idle_s=DRAIN_IDLE_S)


class Shutdown:
    """The drain of one worker. `draining` is True once it has begun."""

    def __init__(self, tables: Tables) -> None:
        self.draining = False
        self._tables = tables
        self._drain = DEFAULT_DRAIN
        self._requested = trio.Event()
        self._changed = trio.Event()
        self._unread: set[object] = {Stats, Count}  # the requests that have not been served since the last connection

    @property
    def is_requested(self) -> bool:
        return self._requested.is_set()

    @property
    def is_over(self) -> bool:
        """True once no call can change the counters any more."""
        return self.draining and not (self._tables.open_connections or self._tables.listening())

    def was_read(self, request: object) -> None:
        """Record the reply to a request that arrived while `is_over` was true."""
        self._unread.discard(type(request))

    def request(self, drain: Drain | None = None) -> None:
        """Start to drain. If `drain` is given, it replaces a drain that is in progress."""
        self._requested.set()
        if drain is not None:
            self._drain = drain
            self._changed.set()

    async def run(self) -> None:
        """Wait for `request`, then drain until no connection is open or the deadline has passed.

        Inbound listeners close first, because the application may still need to call other services.
        """
        await self._requested.wait()
        self.draining = True
        while True:
            began = trio.current_time()
            self._changed = trio.Event()
            drain = self._drain
            deadline = began + drain.deadline_s
            self._tables.drain(idle_s=drain.idle_s, inbound_only=drain.outbound_s > 0)
            with trio.move_on_at(deadline):
                if drain.outbound_s > 0:
                    with trio.move_on_at(deadline - OUTBOUND_LAST_S):
                        await self._wait_inbound_closed(began + drain.outbound_s)
                    if not self._changed.is_set():
                        self._tables.drain(idle_s=drain.idle_s)
                interval_s = RETAINED_CHECK_INTERVAL_S if math.isinf(deadline) else DRAIN_CHECK_INTERVAL_S
                while self._tables.open_connections and not self._changed.is_set():
                    await self._pause(interval_s)
            if drain.awaits_reading and not self._changed.is_set():
                await self._wait_for_reading()
            if not self._changed.is_set():
                return

    async def _wait_for_reading(self) -> None:
        if self._tables.open_connections:
            self._tables.abort_all()  # the deadline has passed, and these calls count as failed
        with trio.move_on_after(LAST_READING_S):
            while self._unread and not self._changed.is_set():
                await self._pause()

    async def export_rest(self) -> None:
        """Send the last spans and logs to the providers."""
        with trio.move_on_after(SPANS_TIMEOUT_S):
            while self._tables.exports.is_pending:
                self._tables.exports.flush()
                await trio.sleep(DRAIN_CHECK_INTERVAL_S)

    async def _wait_inbound_closed(self, earliest: float) -> None:
        while self._tables.has_outbound and not self._changed.is_set():
            if trio.current_time() >= earliest and not self._tables.open_inbound:
                return
            await self._pause()

    async def _pause(self, seconds: float = DRAIN_CHECK_INTERVAL_S) -> None:
        """Sleep briefly. A new drain ends the pause, because the agent expects closed listeners by its next reply."""
        with trio.move_on_after(seconds):
            await self._changed.wait()
