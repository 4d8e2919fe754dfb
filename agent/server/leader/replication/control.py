"""The operator's requests about replication: its status, previews, turning it on or off, and resuming it."""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Final

import trio
from msgspec.structs import replace

from agent.cluster.acl.replication_reports import visible_report
from agent.common.rpc.calls import ReplicationCall, ReplicationReport
from agent.server.leader.replication.follower import EntryFollower, in_thread
from agent.server.leader.token_copies import AclReplicator
from mesh.acl.authorizer import AclAuthorizer
from mesh.errors import DatacenterAway, Refused
from mesh.model.command import EntriesApply, IntentionDelete, ReplicationSet
from mesh.state.replication import overrides
from mesh.state.store import Store
from mesh.state.tables.config import EntryKey

FIRST_BATCH_S: Final = 10.0  # `enable` waits this long for the primary's entries
PREVIEW_S: Final = 25.0  # within the timeout of the command line


class ReplicationControl:
    """The leader's handler of ReplicationCall."""

    def __init__(
        self,
        store: Store,
        follower: EntryFollower,
        verify: Callable[[], Awaitable[None]],
        authorizer: Callable[[ReplicationCall], Awaitable[AclAuthorizer]],
        *,
        datacenter: str,
        unix_time_s: Callable[[], float],
        tokens: AclReplicator | None = None,
    ) -> None:
        """Create the handler. `verify` raises unless this server leads, and `authorizer` resolves the caller's token.

        With `tokens`, the status and `resume` also cover ACL replication.
        """
        self._store = store
        self._follower = follower
        self._tokens = tokens
        self._pauses = (follower.pause,) if tokens is None else (tokens.pause, follower.pause)
        self._verify = verify
        self._authorizer = authorizer
        self._datacenter = datacenter
        self._unix_time_s = unix_time_s

    async def answer(self, call: ReplicationCall) -> ReplicationReport:
        """Perform the action, and return the status without the entries that the caller may not read."""
        await self._verify()
        follower, state = self._follower, self._store.replicas.state
        if call.action == "brief":
            report = ReplicationReport(datacenter=self._datacenter, primary=follower.primary, mode=state.mode)
            return replace(report, last_change_index=self._store.entry_changes.last)
        if call.action not in ("status", "disable") and not follower.primary:
            raise Refused(
                f"datacenter {self._datacenter} is not a secondary: run this in one whose `primary_datacenter` names "
                "another datacenter"
            )
        authorizer = await self._authorizer(call)  # now, because resuming may delete the caller's token
        if call.action == "resume":
            with trio.move_on_after(FIRST_BATCH_S):
                async with trio.open_nursery() as nursery:
                    for pause in self._pauses:
                        nursery.start_soon(pause.resume)
        elif call.action == "enable":
            await follower.commit(ReplicationSet("initial" if state.mode == "initial" else "on"))
            with trio.move_on_after(FIRST_BATCH_S):
                await follower.attempted()
            await self._drop_entries(overrides.initial_defaults(self._store))
            if call.drops_local:
                await self._drop_local()
            elif call.drops_identical:
                await self._drop_identical()
        elif call.action == "disable" and (follower.primary or state.is_enabled):
            await follower.commit(ReplicationSet("off"))
        report = self._status()
        if call.action in ("preview", "preview-resume"):
            report = await self._preview(report, of_resume=call.action == "preview-resume")
        elif self._store.replicas.rows:
            report = await in_thread(partial(_with_overrides, report, overrides.entries_copy(self._store)))
        return visible_report(report, authorizer)

    async def _drop_entries(self, keys: Iterable[EntryKey]) -> None:
        for key in keys:
            with suppress(Refused):  # it has an owner, and stays in the list of overrides
                await self._follower.commit(EntriesApply((), deleted=(key,)))

    async def _drop_local(self) -> None:
        """Delete what a former primary has of its own. It would hide later denies, and keep revoked tokens valid."""
        if self._follower.problem or self._store.replicas.state.primary.datacenter != self._follower.primary:
            raise DatacenterAway(f"nothing local was deleted, because replication fails: {self._follower.problem}")
        if self._tokens is not None:
            await self._tokens.drop_local()
        await self._drop_entries(overrides.local_entries(self._store))

    async def _drop_identical(self) -> None:
        """Delete the overrides that have no effect now, and would hide the primary's later changes."""
        for one in await in_thread(partial(overrides.overrides, overrides.entries_copy(self._store))):
            if one.is_identical:
                entry = EntriesApply((), deleted=((one.kind, one.name),))
                with suppress(Refused):  # it has an owner, and stays in the list of overrides
                    await self._follower.commit(IntentionDelete(one.source, one.name) if one.source else entry)

    def _status(self) -> ReplicationReport:
        follower, table = self._follower, self._store.replicas
        report = ReplicationReport(
            datacenter=self._datacenter,
            primary=follower.primary,
            mode=table.state.mode,
            entries=len(table.rows),
            intention_default=self._store.intention_default,
            pause=next((pause.reason for pause in self._pauses if pause.reason), ""),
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

    async def _preview(self, report: ReplicationReport, *, of_resume: bool) -> ReplicationReport:
        """Add the changes that turning on or resuming replication would make."""
        with trio.move_on_after(PREVIEW_S):
            if of_resume and self._tokens is not None and self._tokens.pause.reason:
                report = replace(report, acl_changes=await self._tokens.preview())
            if of_resume and not self._follower.pause.reason:
                return report
            after, changes, default = await self._follower.preview(drops_initial=not of_resume)
            report = replace(report, changes=changes, primary_intention_default=default)
            return await in_thread(partial(_with_overrides, report, after))
        raise DatacenterAway(f"datacenter {report.primary} did not send its entries within {PREVIEW_S:g} s")


def _with_overrides(report: ReplicationReport, store: Store) -> ReplicationReport:
    overruled = overrides.overruled(store)
    return replace(report, entries=len(store.replicas.rows), overrides=overrides.overrides(store), overruled=overruled)
