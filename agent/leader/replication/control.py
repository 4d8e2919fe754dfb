"""The operator's requests about replication: its status, a preview, and turning it on or off."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, TypeVar

import trio
from msgspec.structs import replace

from agent.leader.replication.follower import EntryFollower
from agent.rpc.replication_calls import ReplicationCall, ReplicationReport
from mesh.acl.entries import may_read
from mesh.acl.rights import Rights
from mesh.errors import DatacenterAway, Refused
from mesh.model.command import ReplicationSet
from mesh.state import overrides
from mesh.state.replica_batches import commands_of
from mesh.state.store import Store

FIRST_BATCH_S: Final = 10.0  # `enable` waits this long for the primary's entries
PREVIEW_S: Final = 25.0  # within the timeout of the command line
_THREADS: Final = trio.CapacityLimiter(1)

ResultT = TypeVar("ResultT")


class ReplicationControl:
    """The leader's handler of ReplicationCall."""

    def __init__(
        self,
        store: Store,
        follower: EntryFollower,
        verify: Callable[[], Awaitable[None]],
        rights: Callable[[ReplicationCall], Awaitable[Rights]],
        *,
        datacenter: str,
        unix_time_s: Callable[[], float],
    ) -> None:
        """Create the handler. `verify` raises unless this server leads, and `rights` resolves the caller's token."""
        self._store = store
        self._follower = follower
        self._verify = verify
        self._rights = rights
        self._datacenter = datacenter
        self._unix_time_s = unix_time_s

    async def answer(self, call: ReplicationCall) -> ReplicationReport:
        """Perform the action, and return the status without the entries that the caller may not read."""
        await self._verify()
        follower, state = self._follower, self._store.replicas.state
        if call.action == "brief":
            return ReplicationReport(datacenter=self._datacenter, primary=follower.primary, mode=state.mode)
        if call.action in ("preview", "enable") and not follower.primary:
            raise Refused(
                f"datacenter {self._datacenter} is not a secondary: run this in one whose `primary_datacenter` names "
                "another datacenter"
            )
        if call.action == "enable":
            await follower.commit(ReplicationSet("initial" if state.mode == "initial" else "on"))
            with trio.move_on_after(FIRST_BATCH_S):
                await follower.attempted()
        elif call.action == "disable" and (follower.primary or state.is_enabled):
            await follower.commit(ReplicationSet("off"))
        report = self._status()
        if call.action == "preview":
            report = await self._preview(report)
        elif self._store.replicas.rows:
            report = await _in_thread(partial(_with_overrides, report, overrides.entries_copy(self._store)))
        return _visible(report, await self._rights(call))

    def _status(self) -> ReplicationReport:
        follower, table = self._follower, self._store.replicas
        report = ReplicationReport(
            datacenter=self._datacenter,
            primary=follower.primary,
            mode=table.state.mode,
            entries=len(table.rows),
            intention_default=self._store.intention_default,
        )
        if not (table.state.is_enabled and follower.primary):
            return report
        at = follower.succeeded_at
        return replace(
            report,
            index=follower.index,
            lag_s=follower.lag_s,
            succeeded_at_s=0.0 if at is None else self._unix_time_s() - (trio.current_time() - at),
            problem=follower.problem,
            primary_intention_default=follower.primary_intention_default,
        )

    async def _preview(self, report: ReplicationReport) -> ReplicationReport:
        """Apply the primary's batches to a copy of the state, and report the result."""
        before, after = overrides.entries_copy(self._store), overrides.entries_copy(self._store)
        index = max(self._store.config.index, self._store.intentions.index) + 1
        after.apply(index, ReplicationSet("on"), set())
        with trio.move_on_after(PREVIEW_S):
            while True:
                batch = await self._follower.fetch(after, None)
                for command in commands_of(after, batch):
                    await _in_thread(partial(after.apply, index, command, set()))
                if batch.cursor is not None:
                    changes = await _in_thread(partial(overrides.planned_changes, before, after))
                    report = replace(report, changes=changes, primary_intention_default=batch.intention_default)
                    return await _in_thread(partial(_with_overrides, report, after))
        raise DatacenterAway(f"datacenter {report.primary} did not send its entries within {PREVIEW_S:g} s")


async def _in_thread(compute: Callable[[], ResultT]) -> ResultT:
    return await trio.to_thread.run_sync(compute, abandon_on_cancel=True, limiter=_THREADS)


def _with_overrides(report: ReplicationReport, store: Store) -> ReplicationReport:
    hidden = overrides.hidden_restrictions(store)
    return replace(report, entries=len(store.replicas.rows), overrides=overrides.overrides(store), hidden=hidden)


def _visible(report: ReplicationReport, rights: Rights) -> ReplicationReport:
    return replace(
        report,
        overrides=tuple(one for one in report.overrides if may_read(rights, one.kind, one.name)),
        hidden=tuple(one for one in report.hidden if may_read(rights, one.kind, one.name)),
        changes=tuple(one for one in report.changes if may_read(rights, one.kind, one.name)),
    )
