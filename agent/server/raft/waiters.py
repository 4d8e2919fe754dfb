"""Pending Raft requests: writes that wait to be applied, and reads that wait for a quorum to confirm the leader."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

import trio

from mesh.errors import MeshError, NotLeader, OutcomeUnknown
from mesh.raft.messages import Entry

WAIT_S_MAX: Final = 30.0
"""Default timeout for a pending write or read. A loss of quorum fails the request much sooner."""


@dataclass(slots=True, eq=False)
class _Waiter:
    """A task or callback that waits for the outcome of one Raft write or read. It costs less than a trio.Event."""

    until_s: float
    term: int = 0  # the term in which a write was proposed
    task: trio.lowlevel.Task | None = None
    result: object = None
    error: MeshError | None = None
    tell: Callable[[object], None] | None = None

    def resolve(self, result: object) -> None:
        self.result = result
        self._wake()

    def fail(self, error: MeshError) -> None:
        self.error = error
        self._wake()

    def _wake(self) -> None:
        if self.task is not None:
            trio.lowlevel.reschedule(self.task)
            self.task = None
        elif self.tell is not None:
            self.tell(self.result if self.error is None else self.error)

    async def wait(self) -> object:
        """Wait until the Raft write or read completes and return its result. If it failed, raise its error."""
        self.task = trio.lowlevel.current_task()

        def abort(_: object) -> trio.lowlevel.Abort:
            self.task = None
            return trio.lowlevel.Abort.SUCCEEDED

        await trio.lowlevel.wait_task_rescheduled(abort)
        if self.error is not None:
            raise self.error
        return self.result


class RaftWaiters:
    """The Raft writes and reads that callers on this server are waiting for. All times are monotonic seconds."""

    def __init__(self) -> None:
        self.writes: dict[int, _Waiter] = {}
        """Pending writes by log index."""
        self._reads: dict[int, _Waiter] = {}  # unconfirmed reads by ID
        self._confirmed: list[tuple[int, _Waiter]] = []  # confirmed reads, each with the index it waits for

    @property
    def is_empty(self) -> bool:
        return not (self.writes or self._reads or self._confirmed)

    # -- waiting

    async def write(self, index: int, term: int) -> object:
        """Wait until the log entry proposed at `index` in `term` is applied, and return the state machine's result.

        Raises NotLeader if another leader's entry replaced the entry, and OutcomeUnknown if the wait ended while the
        entry may still be committed.
        """
        assert index not in self.writes, "a waiter of a lost term is failed before the index is used again"
        waiter = self.writes[index] = _Waiter(trio.current_time() + WAIT_S_MAX, term)
        try:
            return await waiter.wait()
        finally:
            if self.writes.get(index) is waiter:
                del self.writes[index]

    def tell_written(self, index: int, term: int, tell: Callable[[object], None]) -> None:
        """Call `tell` with the state machine's result, or with an error, once the write at log `index` completes."""
        assert index not in self.writes, "a waiter of a lost term is failed before the index is used again"
        self.writes[index] = _Waiter(trio.current_time() + WAIT_S_MAX, term, tell=tell)

    async def read(self, read_id: int, wait_s: float) -> int:
        """Wait until a quorum has confirmed leadership for a read and its log index is applied. Return that index.

        Raises NotLeader if this server loses leadership or `wait_s` seconds pass first.
        """
        waiter = self._reads[read_id] = _Waiter(trio.current_time() + wait_s)
        try:
            result = await waiter.wait()
        finally:
            self._reads.pop(read_id, None)
        assert isinstance(result, int)
        return result

    # -- events from the driver

    def applied(self, entry: Entry, result: object) -> None:
        """Pass the result of applying a log entry to the caller on this server that proposed the entry, if any."""
        waiter = self.writes.pop(entry.index, None)
        if waiter is None:
            return
        if waiter.term == entry.term:
            waiter.resolve(result)
        else:
            waiter.fail(NotLeader(None))  # another leader's entry replaced this write

    def leadership_changed(self, leading_term: int | None, commit: int) -> None:
        """Fail each pending, uncommitted write with OutcomeUnknown, unless it was proposed in `leading_term`.

        `leading_term` is the term in which this server is the leader, or None if it is not the leader. `commit` is the
        current commit index.
        """
        for index in [index for index, waiter in self.writes.items() if waiter.term != leading_term]:
            if index > commit:
                self.writes.pop(index).fail(OutcomeUnknown("leadership was lost before the write was committed"))

    def snapshot_installed(self, index: int) -> None:
        """Fail the pending writes up to log `index` with OutcomeUnknown, after installing the leader's snapshot.

        The snapshot replaces those log entries, so this server never applies them and cannot know their results.
        """
        for behind in [behind for behind in self.writes if behind <= index]:
            self.writes.pop(behind).fail(OutcomeUnknown("the new leader's snapshot replaced the write's log entry"))

    def reads_confirmed(self, read_ids: Iterable[int], index: int) -> None:
        """Record that a quorum has confirmed leadership for these reads. They complete once log `index` is applied."""
        waiters = [self._reads.pop(read_id, None) for read_id in read_ids]
        self._confirmed.extend((index, waiter) for waiter in waiters if waiter is not None)

    def read_failed(self, read_id: int, leader_id: str | None) -> None:
        """Fail a read with NotLeader because this server lost leadership."""
        waiter = self._reads.pop(read_id, None)
        if waiter is not None:
            waiter.fail(NotLeader(leader_id))

    def release_reads(self, applied: int) -> None:
        """Complete the quorum-confirmed reads that wait for a log index up to `applied`, the last applied index."""
        if not self._confirmed:
            return
        left: list[tuple[int, _Waiter]] = []
        for index, waiter in self._confirmed:
            if index <= applied:
                waiter.resolve(index)
            else:
                left.append((index, waiter))
        self._confirmed = left

    def expire(self, now: float) -> None:
        """Fail the writes and reads that have timed out."""
        # Dictionaries keep their order, so the oldest are first.
        while self.writes:
            index, waiter = next(iter(self.writes.items()))
            if now < waiter.until_s:
                break
            del self.writes[index]
            waiter.fail(OutcomeUnknown(f"not committed within {WAIT_S_MAX:.0f} s: the other servers are too slow"))
        for read_id in [read_id for read_id, waiter in self._reads.items() if now >= waiter.until_s]:
            self._reads.pop(read_id).fail(NotLeader(None))
        if any(now >= waiter.until_s for _, waiter in self._confirmed):
            for _, waiter in self._confirmed:
                if now >= waiter.until_s:
                    waiter.fail(NotLeader(None))
            self._confirmed = [pair for pair in self._confirmed if now < pair[1].until_s]

    def fail_all(self) -> None:
        """Fail all pending writes and reads because the server is stopping."""
        gone = OutcomeUnknown("this server stopped before the write was committed")
        for waiter in (*self.writes.values(), *self._reads.values(), *(waiter for _, waiter in self._confirmed)):
            waiter.fail(gone)
        self.writes.clear()
        self._reads.clear()
        self._confirmed.clear()
