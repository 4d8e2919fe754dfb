"""Fair scheduling of one socket: its read size, and when it is moved to the reactor's costly lane."""

import socket
from typing import Final

from agent.dataplane.io.reactor import READABLE, Reactor
from agent.dataplane.io.timed import Timed

READ_BYTES: Final = 128 * 1024  # per read, so that one busy connection cannot starve the rest
READ_BYTES_FIRST: Final = 16 * 1024  # until the data has proved cheap to process
READ_BYTES_MIN: Final = 4 * 1024  # if the data is expensive to process
# bytes per ordinary event's time, below which reads shrink; bodies need a tenth of that time, tiny chunks double
EVENT_BYTES: Final = 1000
SHARE: Final = 1 / 100  # of the worker's time for long events; a connection that takes more is deprioritized
SHARE_EVENTS: Final = 75  # burst allowance in ordinary events, enough for a first request and its connections


class Watched(Timed):
    """A socket that the reactor watches. This base class is independent of the data that is read."""

    __slots__ = ("_full_bytes", "_interest", "_paid_at", "_read_bytes", "_suspended", "closed", "descriptor")

    def __init__(self, reactor: Reactor, sock: socket.socket) -> None:
        super().__init__(reactor, sock)
        self.descriptor = sock.fileno()
        self.closed = False
        self._interest = READABLE
        self._suspended = False
        self._read_bytes = READ_BYTES_FIRST  # the current read size
        self._full_bytes = 0  # the size of the last read if it filled the buffer, otherwise 0
        self._paid_at = 0.0  # the time at which the long events so far fit within its share

    def _set_interest(self, interest: int) -> None:
        if interest != self._interest:
            self._interest = interest
            self._report_anew()

    def _suspend(self) -> None:
        """Stop all events, including hang-ups."""
        if not (self._suspended or self.closed):
            self._suspended = True
            self.reactor.suspend(self.descriptor)

    def _report_anew(self) -> None:
        """Register the event mask again, which makes the reactor recheck the socket's readiness."""
        if not (self._suspended or self.closed):
            self.reactor.modify(self.descriptor, self._interest)

    def took_long(self, seconds: float) -> None:
        """Charge a long event: shrink the read size if the data was expensive, and enforce the connection's share."""
        if seconds * EVENT_BYTES > self.reactor.usual_s * self._full_bytes > 0.0:
            self._read_bytes = max(READ_BYTES_MIN, self._read_bytes // 2)
        now = self.reactor.now
        self._paid_at = max(self._paid_at, now) + seconds / SHARE
        if self._paid_at - now > SHARE_EVENTS * self.reactor.usual_s / SHARE:
            self._let_others_go_first()

    def _read_was_full(self, began: float) -> None:
        """Double the read size after a full read, if that read was processed quickly."""
        if self._read_bytes > READ_BYTES_FIRST:  # the previous read was full too, so many more may follow
            self._let_others_go_first()
        if (self.reactor.time() - began) * EVENT_BYTES <= self.reactor.usual_s * self._full_bytes:
            self._read_bytes = min(READ_BYTES, self._read_bytes * 2)  # otherwise `took_long` decides by CPU time

    def _let_others_go_first(self) -> None:
        """Move the socket to the costly lane until several consecutive events are quick."""
        if not (self.closed or self._suspended):
            self.reactor.register_costly(self.descriptor, self._interest)

    def forgive(self) -> None:
        """Restore normal priority, and at least the initial read size."""
        self._read_bytes = max(self._read_bytes, READ_BYTES_FIRST)
        if not (self.closed or self._suspended):
            self.reactor.leave_lane(self.descriptor)
