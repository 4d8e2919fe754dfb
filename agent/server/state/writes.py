"""Writes to the Raft log on the leader."""

import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import cast

import trio

from agent.cluster.state.coordinates import CoordinateBatch
from agent.common.telemetry import Metrics
from agent.server.raft.driver import RaftDriver
from agent.server.raft.leadership import Leadership
from agent.server.state.formats import ClusterFormats
from mesh.agent_levels import PREVIOUS
from mesh.errors import LimitExceeded, MeshError, NoLeader, NotLeader
from mesh.model.command import (
    COMMAND_CODEC,
    Applied,
    Command,
    CommandResult,
    ConfigEntryDelete,
    ConfigEntrySet,
    CoordinatesUpdate,
    Deregister,
    EntriesApply,
    EntriesReplicate,
    IntentionDelete,
    IntentionUpsert,
    KvDelete,
    KvLock,
    KvSet,
    KvUnlock,
    Register,
    Rejected,
    SessionCreate,
    SessionDestroy,
    Transaction,
)
from mesh.model.transaction import require_bounded_reads
from mesh.state.store import Store

_LOG = logging.getLogger("mesh.server")

EXCLUSIVE_WRITES_MAX = 128  # that wait for their turn; Raft limits the duration of each
_ENTRY_WRITES = (ConfigEntrySet, ConfigEntryDelete, EntriesApply, EntriesReplicate)

# Timer metric for each type of client write, under Consul's names.
_METRIC_OF: dict[type[object], str] = {
    Register: "consul.catalog.register",
    Deregister: "consul.catalog.deregister",
    **dict.fromkeys((KvSet, KvDelete, KvLock, KvUnlock), "consul.kvs.apply"),
    **dict.fromkeys((SessionCreate, SessionDestroy), "consul.session.apply"),
    **dict.fromkeys((ConfigEntrySet, ConfigEntryDelete, EntriesApply), "consul.config_entry.apply"),
    **dict.fromkeys((IntentionUpsert, IntentionDelete), "consul.intention.apply"),
    Transaction: "consul.txn.apply",
}


class LocalWrites:
    """The leader's write path. It batches network coordinate updates, and passes other commands directly to Raft."""

    def __init__(
        self,
        raft: RaftDriver,
        leadership: Leadership,
        formats: ClusterFormats,
        store: Store,
        metrics: Metrics,
    ) -> None:
        self.coordinates = CoordinateBatch(store)
        self._raft = raft
        self._leadership = leadership
        self._formats = formats
        self._store = store
        self._metrics = metrics
        self._entry_lock = trio.Lock()

    @asynccontextmanager
    async def exclusive_entries(self) -> AsyncIterator[None]:
        """Apply all earlier writes, and hold back the config entry writes of other tasks until the block ends.

        A decision from the stored entries then still holds when the block's own write is applied.
        """
        if self._entry_lock.statistics().tasks_waiting >= EXCLUSIVE_WRITES_MAX:
            raise LimitExceeded(f"{EXCLUSIVE_WRITES_MAX} writes of config entries are already waiting; try again later")
        async with self._entry_lock:
            await self._raft.barrier()
            yield

    def check(self, command: Command) -> None:
        """On a follower, raise TooNew if any server runs a version that is too old to apply the command.

        Followers check this before forwarding a write, because a leader of `PREVIOUS` could not give a useful error.
        """
        if not self._leadership.is_leader:
            self._formats.require_known(command)

    async def apply(self, command: Command) -> CommandResult:
        """Commit a caller's write to the Raft log and return its result. Network coordinate updates are only buffered.

        Raises NotLeader, OutcomeUnknown or LimitExceeded if the commit fails.
        """
        if isinstance(command, CoordinatesUpdate):
            self.coordinates.add(command.rows)
            return Applied(self._raft.status.applied_index)
        if isinstance(command, Transaction):
            require_bounded_reads(command.operations)
        return await self._propose(command, _METRIC_OF.get(type(command), ""))

    def apply_soon(self, command: Command, tell: Callable[[CommandResult | MeshError], None]) -> bool:
        """Start committing a command without blocking. The callback `tell` later receives the result or the error.

        Returns False if nothing was started; the caller must then await `apply` instead.
        """
        if not self._leadership.is_leader or isinstance(command, CoordinatesUpdate):
            return False
        started = trio.current_time()

        def applied(result: object) -> None:
            if not isinstance(result, MeshError):
                self._note_commit(started, _METRIC_OF.get(type(command), ""))
            tell(cast(CommandResult | MeshError, result))

        try:
            self._require_format(command)
            self._raft.propose_soon(COMMAND_CODEC.encode(command), applied)
        except MeshError:
            return False  # the fallback to `apply` finds the new leader or raises the error
        return True

    async def apply_here(self, command: Command) -> CommandResult:
        """Commit a write that originates on the leader. Raises NotLeader, OutcomeUnknown or LimitExceeded."""
        if not self._leadership.is_leader:
            raise NotLeader(self._leadership.leader_id)
        return await self._propose(command)

    async def commit(self, command: Command) -> None:
        """Commit a write that originates on the leader, and log an error if the state machine rejects it."""
        result = await self.apply_here(command)
        if isinstance(result, Rejected):
            _LOG.error(
                "the leader's write (%s) was rejected by the state store and had no effect: %s",
                type(command).__name__,
                result.reason,
            )

    async def _propose(self, command: Command, metric: str = "") -> CommandResult:
        lock = self._entry_lock
        if isinstance(command, _ENTRY_WRITES) and lock.statistics().owner not in (None, trio.lowlevel.current_task()):
            await lock.acquire()
            lock.release()  # the command enters the log before the next owner runs, and so before its barrier
        # No deadline is needed: a proposal ends within raft.waiters.WAIT_S_MAX.
        started = trio.current_time()
        self._require_format(command)
        result = cast(CommandResult, await self._raft.propose(COMMAND_CODEC.encode(command)))
        self._note_commit(started, metric)
        return result

    def _require_format(self, command: Command) -> None:
        """Raise NoLeader until the leader has raised the format level, and TooNew if a server lacks the command."""
        if self._store.formats < PREVIOUS.formats:
            raise NoLeader("the new leader has not raised the log's format level yet; try again")
        self._formats.require_in_force(command)

    def _note_commit(self, started: float, metric: str) -> None:
        took_ms = (trio.current_time() - started) * 1000
        self._metrics.sample("consul.raft.commitTime", took_ms)
        if metric:
            self._metrics.sample(metric, took_ms)
        self._metrics.count("consul.raft.apply")
