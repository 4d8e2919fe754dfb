"""Cheap per-connection deadlines.

A request passes through several waits, each with its own timeout. A cancel scope around each wait took a third of the
time of a write. Instead, each connection has one scope for its lifetime and only stores its current deadline. One task
sleeps until the earliest deadline and cancels the overdue scopes.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager

import trio

_PAUSE_S = 0.05  # minimum time between scans triggered by an earlier deadline


class Deadline:
    """The timeout of one connection. Its cancel scope is cancelled when the time in the attribute `at` has passed."""

    __slots__ = ("_owner", "at", "is_overdue", "scope")

    def __init__(self, owner: Deadlines, scope: trio.CancelScope) -> None:
        self._owner = owner
        self.scope = scope
        self.at = math.inf
        self.is_overdue = False

    def set(self, at: float) -> None:
        """Set the deadline of the current wait, on Trio's clock."""
        self.at = at
        if at < self._owner.next_look:
            self._owner.look_sooner()


class Deadlines:
    """The deadlines of one server's connections, enforced by `run`."""

    def __init__(self) -> None:
        self._watched: set[Deadline] = set()
        self._sooner = trio.Event()
        self.next_look = math.inf

    def look_sooner(self) -> None:
        """Wake the task that enforces deadlines, because a new deadline expires before that task's next check."""
        self.next_look = -math.inf  # avoids further wakeups before the scan
        self._sooner.set()

    @contextmanager
    def watch(self) -> Iterator[Deadline]:
        """Provide a Deadline for a `with` block.

        The block is cancelled when the time set on that Deadline has passed.
        """
        with trio.CancelScope() as scope:
            deadline = Deadline(self, scope)
            self._watched.add(deadline)
            try:
                yield deadline
            finally:
                self._watched.discard(deadline)

    async def run(self) -> None:
        """Cancel the scopes of overdue deadlines, until this task is cancelled."""
        while True:
            now = trio.current_time()
            self._sooner = trio.Event()
            soonest = math.inf
            for deadline in self._watched:
                if deadline.at <= now:
                    deadline.is_overdue = True
                    deadline.scope.cancel()
                else:
                    soonest = min(soonest, deadline.at)
            self.next_look = soonest
            with trio.move_on_at(soonest):
                await self._sooner.wait()
                await trio.sleep(_PAUSE_S)
