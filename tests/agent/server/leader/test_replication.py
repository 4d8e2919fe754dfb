"""The leaders of two datacenters replicate over a link with 80 ms of round-trip time, in simulated time."""

import itertools
import random
import zlib
from contextlib import asynccontextmanager

import pytest
import trio

from agent.common.rpc.calls import CALLS, ReplicationCall, decode_result, encode_result
from agent.server.leader.replication.control import ReplicationControl
from agent.server.leader.replication.feed import EntryFeed
from agent.server.leader.replication.follower import EntryFollower
from agent.server.leader.token_copies import AclReplicator
from agent.server.state.watches import Watches
from mesh.acl.authorizer import ALLOW_ALL, AclAuthorizer
from mesh.errors import Refused
from mesh.model.command import (
    COMMAND_CODEC,
    AclModeSet,
    ConfigEntrySet,
    FormatsBegin,
    IntentionDelete,
    IntentionUpsert,
    RestoreChunk,
    RestoreEnd,
)
from mesh.model.config.config_entry import ConfigEntry
from mesh.model.config.ownership import INITIAL_KEY
from mesh.model.formats import LEVEL
from mesh.model.intentions.intention import Intention
from mesh.model.security.acl import AclMode, Rule
from mesh.state import snapshot
from mesh.state.fsm import Fsm
from mesh.state.replication import replica_batches
from mesh.state.store import Store
from mesh.state.watch import WatchRegistry

ONE_WAY_S = 0.04
_EPOCHS = map(str, itertools.count())


@pytest.fixture(autouse=True)
def _no_threads(monkeypatch):
    async def inline(function, **_):  # the clock would jump while a thread works
        await trio.lowlevel.checkpoint()
        return function()

    monkeypatch.setattr(trio.to_thread, "run_sync", inline)


def deny(source, action="deny"):
    return IntentionUpsert(Intention(source, "db", action))


class Leader:
    """One datacenter's state, with the parts that its leader runs."""

    def __init__(self, nursery, name, cluster_id=""):
        self.name, self.store, self.index, self.upstream = name, Store(), 0, None
        self.is_cut = False
        self.authorizer = ALLOW_ALL
        self._nursery, self._registry, self._term = nursery, WatchRegistry(), trio.CancelScope()
        self._fsm, self._watches = Fsm(self.store), Watches(self._registry)
        self._cluster_id = cluster_id or f"id-{name}"
        self.write(FormatsBegin(LEVEL))
        nursery.start_soon(self._watches.run)

    def write(self, command):
        self.index += 1
        result = self._fsm.apply(self.index, COMMAND_CODEC.encode(command))
        result = result.work()() if isinstance(command, RestoreEnd) else result
        self._registry.notify(self._fsm.take_changes())
        return result

    async def _apply(self, command):
        await trio.lowlevel.checkpoint()
        return self.write(command)

    async def _authorizer(self, _):
        await trio.lowlevel.checkpoint()
        return self.authorizer

    async def _ask(self, call):
        await self._cross()
        data = encode_result(call, await self.upstream.feed.answer(CALLS.decode(CALLS.encode(call))))
        await self._cross()
        return decode_result(call, data)

    async def _cross(self):
        await (trio.sleep_forever() if self.is_cut else trio.sleep(ONE_WAY_S))

    async def lead(self, primary):
        """Start a term on another server, whose `primary_datacenter` is `primary`."""
        self._term.cancel()
        self.upstream, self._term, verify = primary, trio.CancelScope(), trio.lowlevel.checkpoint
        self.follower = follower = EntryFollower(
            self.store,
            self._watches,
            self._apply,
            self._ask,
            random.Random(1),
            datacenter=self.name,
            configured=primary.name if primary else "",
        )
        self.feed = EntryFeed(
            self.store, self._watches, verify, _EPOCHS.__next__, datacenter=self.name, primary=follower.primary
        )
        clock = {"datacenter": self.name, "unix_time_s": trio.current_time}
        tokens = AclReplicator(self.store, self._watches, None, None, random.Random(1), name=self.name, **clock)
        self._control = ReplicationControl(self.store, follower, verify, self._authorizer, **clock, tokens=tokens)
        await follower.begin()
        self.store.roots.cluster_id = self._cluster_id

        async def run(term):
            with term:
                await follower.run()

        self._nursery.start_soon(run, self._term)

    async def operate(self, action="status", **fields):
        return await self._control.answer(ReplicationCall(action=action, **fields))

    def backup(self):
        return zlib.compress(b"".join(snapshot.capture(self.store, as_backup=True)()))

    def restore(self, backup):
        restore_id = next(_EPOCHS)
        self.write(RestoreChunk(restore_id, 0, backup))
        self.write(RestoreEnd(restore_id, len(backup)))

    def actions(self):
        return {one.source: one.action for one in self.store.intentions.all()}


@asynccontextmanager
async def datacenters(*, is_new=True):
    async with trio.open_nursery() as nursery:
        primary, secondary = Leader(nursery, "dc1"), Leader(nursery, "dc2")
        primary.write(deny("first"))
        await primary.lead(primary)
        if not is_new:
            await secondary.lead(None)
        await secondary.lead(primary)
        await trio.sleep(1)
        yield primary, secondary, nursery
        nursery.cancel_scope.cancel()


async def test_a_deny_arrives_within_a_round_trip_and_an_idle_link_writes_nothing(autojump_clock):
    async with datacenters() as (primary, secondary, _):
        for number in range(20):
            primary.write(deny(f"web{number}"))
            await trio.sleep(2 * ONE_WAY_S + 0.01)
            assert secondary.actions() == primary.actions()
        index = secondary.index
        for _ in range(60):
            await trio.sleep(0.7)
            assert (secondary.follower.lag_s, secondary.follower.is_working, secondary.index) == (0, True, index)


@pytest.mark.parametrize("remembered", [2, 4096])
async def test_both_sides_write_during_a_cut_of_ten_minutes_and_converge(remembered, monkeypatch, autojump_clock):
    monkeypatch.setattr("mesh.state.store.ENTRY_CHANGES_MAX", remembered)
    async with datacenters() as (primary, secondary, _):
        secondary.is_cut = True
        primary.write(IntentionDelete("first", "db"))
        for minute in range(10):
            primary.write(deny(f"theirs{minute}"))
            secondary.write(deny(f"ours{minute}"))
            await trio.sleep(60)
        secondary.write(deny("theirs0", "allow"))
        report = await secondary.operate()
        assert (report.problem, "first" in secondary.actions()) == ("datacenter dc1 did not respond within 10 s", True)
        assert 600 <= report.lag_s <= 603
        secondary.is_cut = False
        await trio.sleep(13)
        ours = {f"ours{minute}": "deny" for minute in range(10)} | {"theirs0": "allow"}
        assert secondary.actions() == primary.actions() | ours
        report = await secondary.operate()
        assert (report.problem, report.lag_s, len(report.overruled)) == ("", 0, 1)


async def test_elections_and_a_restore_that_loses_no_entry_need_no_manual_step(autojump_clock):
    async with datacenters() as (primary, secondary, _):
        for site in (primary, secondary):
            await site.lead(primary)
            primary.write(deny(f"after-{site.name}"))
            await trio.sleep(1)
            assert secondary.actions() == primary.actions()
        primary.restore(primary.backup())
        await trio.sleep(1)
        primary.write(deny("after-restore"))
        await trio.sleep(1)
        assert (secondary.actions(), secondary.follower.problem) == (primary.actions(), "")


async def test_a_restored_primary_lifts_no_deny_until_each_restore_is_accepted(autojump_clock):
    async with datacenters() as (primary, secondary, _):
        backup = primary.backup()
        for _ in range(2):
            primary.write(deny("late"))
            await trio.sleep(1)
            primary.restore(backup)
            await trio.sleep(30)
            await secondary.lead(primary)
            await trio.sleep(30)
            assert secondary.actions() == {"first": "deny", "late": "deny"}
            plan = await secondary.operate("preview-resume")
            assert "dc1 went back to an earlier state" in plan.pause
            assert [(one.change, one.source) for one in plan.changes] == [("delete", "late")]
            report = await secondary.operate("resume")
            assert (report.pause, report.problem, secondary.actions()) == ("", "", {"first": "deny"})


async def test_a_primary_that_is_rebuilt_from_a_current_backup_is_followed_again(autojump_clock):
    async with datacenters() as (primary, secondary, nursery):
        secondary.upstream = rebuilt = Leader(nursery, "dc1", "another")
        await rebuilt.lead(rebuilt)
        await trio.sleep(30)
        assert "different cluster" in (await secondary.operate()).pause
        rebuilt.restore(primary.backup())
        await trio.sleep(5)
        rebuilt.write(deny("late"))
        await trio.sleep(1)
        assert ((await secondary.operate()).pause, secondary.actions()) == ("", {"first": "deny", "late": "deny"})


async def test_identical_overrides_can_be_dropped_so_that_later_denies_arrive(autojump_clock):
    async with datacenters(is_new=False) as (primary, secondary, _):
        entry = ConfigEntrySet(ConfigEntry("service-defaults", "db", {"Protocol": "http"}))
        for site, action in ((primary, "deny"), (secondary, "allow")):
            for command in (entry, deny("same", "allow"), deny("other", action)):
                site.write(command)
        report = await secondary.operate("enable", drops_identical=True)
        assert [one.source for one in report.overrides] == ["other"]
        primary.write(deny("same"))
        await trio.sleep(1)
        assert secondary.actions() == {"first": "deny", "same": "deny", "other": "allow"}
        assert secondary.store.config.get("service-defaults", "db").is_replicated


@pytest.mark.parametrize(("writes", "protocol"), [(1, "http"), (2, "auto")])
async def test_initial_defaults_hide_the_primarys_only_if_they_were_changed(writes, protocol, autojump_clock):
    async with datacenters(is_new=False) as (primary, secondary, _):
        primary.write(ConfigEntrySet(ConfigEntry("proxy-defaults", "global", {"Config": {"protocol": "http"}})))
        for number in range(writes):
            body = {"Config": {"protocol": "auto", "number": number}}
            secondary.write(ConfigEntrySet(ConfigEntry("proxy-defaults", "global", body, {INITIAL_KEY: "true"})))
        planned = [one.kind for one in (await secondary.operate("preview")).changes]
        assert ("proxy-defaults" in planned) == (protocol == "http")
        await secondary.operate("enable")
        assert secondary.store.config.get("proxy-defaults", "global").body["Config"]["protocol"] == protocol


async def test_a_former_primary_drops_the_entries_that_the_new_one_has_changed_or_deleted(autojump_clock):
    async with datacenters(is_new=False) as (primary, secondary, _):
        primary.write(deny("changed"))
        for source in ("first", "changed", "deleted"):
            secondary.write(deny(source, "allow"))
        report = await secondary.operate("enable", drops_local=True)
        assert (secondary.actions(), report.overrides) == ({"first": "deny", "changed": "deny"}, ())


async def test_an_existing_secondary_changes_only_when_it_opts_in(autojump_clock):
    async with datacenters(is_new=False) as (primary, secondary, _):
        primary.write(deny("web"))
        secondary.write(deny("web", "allow"))
        plan = await secondary.operate("preview")
        assert (plan.mode, [one.source for one in plan.changes], len(plan.overruled)) == ("unset", ["first", "web"], 1)
        assert secondary.actions() == {"web": "allow"}
        report = await secondary.operate("enable")
        assert (report.mode, report.overrides, report.overruled) == ("on", plan.overrides, plan.overruled)
        assert secondary.actions() == {"first": "deny", "web": "allow"}
        secondary.authorizer = AclAuthorizer((Rule("operator", "", is_prefix=True, level="read"),))
        report = await secondary.operate()
        assert (report.overrides, report.overruled) == ((), ())
        await secondary.operate("disable")
        await secondary.lead(primary)
        primary.write(deny("late"))
        await trio.sleep(5)
        assert secondary.actions() == {"first": "deny", "web": "deny"}
        with pytest.raises(Refused, match="dc1 is not a secondary"):
            await primary.operate("enable")


async def test_an_empty_cluster_with_the_primarys_name_deletes_nothing_until_it_is_confirmed(autojump_clock):
    async with datacenters() as (_, secondary, nursery):
        secondary.upstream = rebuilt = Leader(nursery, "dc1", "another")
        await rebuilt.lead(rebuilt)
        await trio.sleep(30)
        assert "dc1 is now a different cluster" in (await secondary.operate()).problem
        assert [one.change for one in (await secondary.operate("preview")).changes] == ["delete"]
        assert secondary.actions() == {"first": "deny"}
        assert ((await secondary.operate("enable")).problem, secondary.actions()) == ("", {})


async def test_a_secondary_becomes_the_primary_with_the_entries_that_it_has(autojump_clock):
    async with datacenters() as (primary, secondary, nursery):
        third = Leader(nursery, "dc3")
        await third.lead(primary)
        await trio.sleep(1)
        await third.lead(secondary)
        await trio.sleep(1)
        assert "dc2 is a secondary of dc1" in third.follower.problem
        await secondary.lead(None)  # a server that lacks the setting
        await trio.sleep(1)
        assert "is replicated" in secondary.write(IntentionDelete("first", "db")).reason
        await secondary.lead(secondary)
        await trio.sleep(3)
        assert (third.actions(), third.follower.problem) == ({"first": "deny"}, "")
        secondary.write(IntentionDelete("first", "db"))
        await trio.sleep(1)
        assert third.actions() == {}


@pytest.mark.parametrize("mode", [AclMode(), AclMode("warn", "deny"), AclMode("deny", "allow")])
async def test_a_primary_that_anyone_may_write_to_cannot_open_a_secondary_with_acls(mode, autojump_clock):
    async with datacenters() as (primary, secondary, _):
        secondary.write(AclModeSet(AclMode("deny", "deny")))
        primary.write(AclModeSet(mode))
        primary.write(deny("first", "allow"))
        await trio.sleep(5)
        assert secondary.actions() == {"first": "deny"}
        assert "anyone could change intentions" in secondary.follower.problem
        primary.write(AclModeSet(AclMode("deny", "deny")))
        await trio.sleep(5)
        assert (secondary.actions(), secondary.follower.problem) == ({"first": "allow"}, "")


async def test_an_oversized_entry_keeps_its_version_and_does_not_stop_the_others(monkeypatch, autojump_clock):
    monkeypatch.setattr(replica_batches, "REPLICA_BYTES_MAX", 2000)
    async with datacenters() as (primary, secondary, _):
        primary.write(IntentionUpsert(Intention("large", "db", meta={"a": random.Random(1).randbytes(4000).hex()})))
        await trio.sleep(5)
        primary.write(IntentionUpsert(Intention("web", "files", "deny")))
        await trio.sleep(5)
        assert secondary.actions() == {"first": "deny", "web": "deny"}
        assert "service-intentions db is larger than" in secondary.follower.problem
        primary.write(deny("large"))
        await trio.sleep(5)
        assert (secondary.actions(), secondary.follower.problem) == (primary.actions(), "")
