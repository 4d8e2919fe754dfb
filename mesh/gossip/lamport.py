"""Lamport clocks (Lamport 1978), and the window that deduplicates Serf's events and queries."""

from collections.abc import Hashable, Iterator

import msgspec

# Half of the 64-bit range, which leaves room to increment after witnessing any valid time.
LAMPORT_MAX = 2**63
# Serf's replay window: a message that is further behind the clock is ignored.
EVENT_WINDOW = 512
# The maximum number of distinct events or queries stored per Lamport time.
_SEEN_PER_TIME_MAX = 64


class Clocks(msgspec.Struct, frozen=True):
    """The values of a member's three Lamport clocks: for joins and leaves, for user events, and for queries.

    They are saved so that the clocks can continue after a restart.
    """

    members: int = 0
    events: int = 0
    queries: int = 0


class LamportClock:
    """A Lamport clock: a counter that orders messages across nodes without relying on wall-clock time."""

    def __init__(self) -> None:
        self._time = 1

    @property
    def time(self) -> int:
        return self._time

    def increment(self) -> int:
        self._time = min(self._time + 1, LAMPORT_MAX)
        return self._time

    def witness(self, time: int) -> None:
        """Advance this clock beyond `time`, a Lamport time from a received message. The clock never goes back."""
        self._time = min(max(self._time, time + 1), LAMPORT_MAX)


class SeenWindow[Seen: Hashable]:
    """A record of recently received Serf events or queries, used to discard duplicates.

    The window covers the last 512 Lamport times. Older messages are treated as duplicates.
    """

    def __init__(self) -> None:
        self.clock = LamportClock()
        self._earliest = 0
        self._seen: dict[int, dict[Seen, None]] = {}

    def ignore_before(self, time: int) -> None:
        """Treat all messages with a Lamport time before `time` as duplicates.

        A joining node uses this to ignore the events that were fired before it joined.
        """
        self._earliest = max(self._earliest, time)

    def resume(self, time: int) -> None:
        """Restore the Lamport clock to the saved `time` after a restart, and treat older messages as duplicates."""
        self.clock.witness(time - 1)
        self.ignore_before(time)

    def is_new(self, time: int, identity: Seen) -> bool:
        """Record a received message, and return True if it should be processed.

        `time` is the message's Lamport time, and `identity` distinguishes messages with the same time. Return False for
        a duplicate, for a message older than the window, or if 64 messages with this time are already recorded. The
        local Lamport clock advances beyond `time` in every case.
        """
        self.clock.witness(time)
        if time < self._oldest():
            return False
        if len(self._seen) > 2 * EVENT_WINDOW:
            self._seen = {key: seen for key, seen in self._seen.items() if key >= self._oldest()}
        seen = self._seen.setdefault(time, {})
        if identity in seen or len(seen) >= _SEEN_PER_TIME_MAX:
            return False
        seen[identity] = None
        return True

    def newest_first(self) -> Iterator[tuple[int, tuple[Seen, ...]]]:
        """Yield each Lamport time in the window with its messages, newest first."""
        for time in sorted(self._seen, reverse=True):
            if time >= self._oldest():
                yield time, tuple(self._seen[time])

    def _oldest(self) -> int:
        return max(self._earliest, self.clock.time - EVENT_WINDOW)
