"""The leader's storage of observed pairs and of learning periods, on the real state machine."""

from types import SimpleNamespace

import pytest
import trio

from agent.common.rpc.calls import LearnCall, Principal, ReportPairsCall
from agent.host.workers.pairs import PairReporter
from agent.server.leader.learning import LearningKeeper
from agent.server.leader.pairs import UPKEEP_S, PairKeeper
from mesh.authz.edges import Edge, ObservedListener
from mesh.errors import InvalidRequest, NoLeader, PermissionDenied
from mesh.model.catalog import Node
from mesh.model.command import COMMAND_CODEC, ConfigEntrySet, Deregister, Register
from mesh.model.config.config_entry import CLUSTER_DEFAULTS, ConfigEntry
from mesh.model.config.ownership import unedited_mark
from mesh.model.formats import LEVEL
from mesh.model.intentions.learning import periods_of
from mesh.model.intentions.pairs import DAY_S, Pair, Seen
from mesh.state import snapshot
from mesh.state.fsm import Fsm
from mesh.state.store import Store
from tests.support.sidecars.managed_sidecars import proxy_of
from tests.support.state.acl_states import authorizer_with, may

CALL = Pair(source="web", destination="db")


class Leader:
    def __init__(self):
        self.fsm, self.day, self.writes, self.is_down = Fsm(Store()), 100, 0, False
        self.store = self.fsm.store
        self.store.formats = LEVEL
        for index, node in enumerate(("n1", "n2"), 1):
            self.fsm.apply(index, COMMAND_CODEC.encode(Register(Node(node, f"10.0.0.{index}"), proxy_of("db"))))
        self.fsm.take_changes()
        self.pairs = PairKeeper(self.store, self.commit, trio.lowlevel.checkpoint, self.now_s)
        self.learning = LearningKeeper(self.store, self.commit, self.now_s)

    def now_s(self):
        return self.day * DAY_S

    async def commit(self, command):
        await trio.lowlevel.checkpoint()
        if self.is_down:
            raise NoLeader("no leader")
        self.writes += 1
        return self.fsm.apply(self.fsm.applied_index + 1, COMMAND_CODEC.encode(command))

    async def report(self, node, *pairs, agent="", ahead=0):
        call = ReportPairsCall(node=node, calls=tuple((one, self.day + ahead) for one in pairs))
        return await self.pairs.report(call.said_by(Principal(agent=agent or node)))


async def test_a_pair_costs_one_write_a_day_wakes_nothing_and_is_in_snapshots():
    leader = Leader()
    for leader.day in (100, 100, 101):
        async with trio.open_nursery() as nursery:
            for node in ("n1", "n2"):
                nursery.start_soon(leader.report, node, CALL)
        await leader.report("n1", CALL, ahead=30)
    assert (leader.writes, leader.fsm.take_changes()) == (2, ())
    seen = snapshot.restore_store(leader.fsm.snapshot()(), written_at=7).pairs.rows[CALL]
    assert (seen.first_day, seen.last_day) == (100, 101)


async def test_a_node_reports_only_what_its_own_sidecars_can_have_seen():
    leader = Leader()
    invalid = (
        Pair(source="db", destination="billing"),
        Pair(source="db", destination="billing", port=80, outcome="learned"),
        Pair(source="web", destination="a.example", port=443, outcome="unlisted"),
        Pair(source="*", destination="db"),
    )
    assert await leader.report("n1", *invalid) == invalid
    with pytest.raises(PermissionDenied):
        await leader.report("n1", CALL, agent="n3")
    assert leader.writes == 0


async def test_departed_services_and_old_pairs_expire(autojump_clock, nursery):
    leader = Leader()
    nursery.start_soon(leader.pairs.run)
    await leader.commit(Deregister("n1"))
    assert await leader.report("n1", CALL) == ()
    for leader.day, kept in ((190, [CALL]), (191, [])):
        await trio.sleep(3 * UPKEEP_S)
        assert list(leader.store.pairs.rows) == kept
    assert await leader.report("n1", CALL) == (CALL,)


async def test_a_crawler_displaces_no_caller():
    leader = Leader()
    hosts = [Pair(source="db", destination=f"h{at}.example", port=443, outcome="unlisted") for at in range(600)]
    for pairs in (hosts[:500], hosts[500:], hosts[550:], [CALL]):
        await leader.report("n1", *pairs)
    assert (len(leader.store.pairs.rows), leader.writes) == (513, 3)
    assert leader.store.pairs.full() == (("external hosts of the service", "db"),)


async def test_an_agent_keeps_a_pair_until_the_leader_has_stored_it(autojump_clock):
    leader, traffic = Leader(), [ObservedListener("db", False, 1.0, (Edge("web", "", "", 1, 0),))]
    reporter = PairReporter(
        SimpleNamespace(workers=(), is_complete=True), lambda _: traffic, leader.pairs.report, leader.now_s, node="n1"
    )
    leader.is_down = True
    assert not await reporter.flush()
    leader.is_down, leader.day, traffic[:] = False, 102, ()
    assert await reporter.flush()
    assert leader.store.pairs.rows == {CALL: Seen(first_day=100, last_day=100, node="n1")}


async def test_each_period_ends_by_itself_and_leaves_the_defaults_unedited(autojump_clock, nursery):
    leader = Leader()
    nursery.start_soon(leader.learning.run)
    for scope, days in (("service:DB", 1), ("mesh", 2)):
        await leader.learning.learn(LearnCall(scope=scope, duration_s=days * DAY_S))
    for leader.day, scopes in ((100, ["mesh", "service:db"]), (101, ["mesh"]), (102, [])):
        await trio.sleep(5)
        assert list(periods_of(leader.store.config.get(*CLUSTER_DEFAULTS))) == scopes
    assert unedited_mark(leader.store.config.get(*CLUSTER_DEFAULTS))
    for scope, days in (("service:*", 1), ("mesh", 36)):
        with pytest.raises(InvalidRequest):
            await leader.learning.learn(LearnCall(scope=scope, duration_s=days * DAY_S))


def test_writing_a_period_directly_needs_the_permission_for_intentions():
    write = ConfigEntrySet(ConfigEntry(*CLUSTER_DEFAULTS, meta={"mesh-learn/service:db": "9"}))
    assert not may(Store(), authorizer_with("mesh:write:"), write)
    assert may(Store(), authorizer_with("mesh:write:", "intention:write:db"), write)
