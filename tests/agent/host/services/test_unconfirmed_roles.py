"""A former primary gets no calls between the return of its failed agent and that agent's first results."""

from contextlib import asynccontextmanager

import pytest
import trio

from agent.common.definitions import service_definition
from agent.host.services.local_state import LocalState
from agent.host.services.synchronizer import RETRY_S_MAX, Synchronizer
from agent.server.leader.catalog import CatalogReconciler
from agent.system.runtime import Runtime
from mesh.agent_levels import AGENT_LEVEL
from mesh.errors import InvalidRequest, Unreachable
from mesh.gossip.members import Member
from mesh.health.ranks import rank_of
from mesh.model.catalog import Node, Service
from mesh.model.command import COMMAND_CODEC, Register
from mesh.model.query import ListServiceHealth
from mesh.state import queries
from mesh.state.fsm import Fsm
from mesh.state.store import Store
from tests.support.state.state_backend import MemoryBackend

NODE = Node("db1", "10.0.0.1", node_id="adf4238a-882b-9ddc-4a9d-5b6758e4159e", datacenter="dc1")
CHECK = {"CheckID": "role", "HTTP": "http://127.0.0.1:8008/primary", "Interval": "5s"}
PRIMARY = {"Name": "pg", "Port": 5432, "Tags": ["primary"], "Check": CHECK, "Connect": {"SidecarService": {}}}


class Cluster:
    """A leader's catalog, and the disk of one host."""

    def __init__(self, data_dir):
        self.data_dir, self.backend, self.runtime = data_dir, MemoryBackend(), Runtime(seed=3)

    async def gossip(self, status):
        """Let the leader see the host in this state, also while the host reaches no server."""

        async def nobody(members):
            return []

        tags = {"role": "node", "dc": "dc1", "id": NODE.node_id, "level": str(AGENT_LEVEL)}
        member = Member(NODE.node, NODE.address, 8301, tags, status, 1, 5, 2, 2, 5, 4)
        leader = CatalogReconciler(
            store=self.backend.fsm.store,
            commit=self.backend.apply,
            members=lambda: (member,),
            datacenter="dc1",
            own_name="server1",
            reconnect=nobody,
            responding=nobody,
        )
        failure, self.backend.failure = self.backend.failure, None
        await leader.reconcile(member)
        self.backend.failure = failure

    @asynccontextmanager
    async def agent(self):
        state = LocalState(NODE.node, self.runtime, data_dir=self.data_dir)
        await state.restore()
        synchronizer = Synchronizer(state, self.backend, self.runtime, node=lambda: NODE)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(synchronizer.run)
            nursery.start_soon(synchronizer.follow_unconfirmed_roles)
            yield state
            nursery.cancel_scope.cancel()

    async def register(self, state, body=PRIMARY):
        await state.add_service(service_definition(body))
        report(state, "passing")
        await self.gossip("alive")
        await trio.sleep(20)  # past the second full sync

    def healthy(self):
        return healthy_in(self.backend.fsm.store)

    def healthy_periods(self):
        """Count how often the instance or its sidecar has become healthy, command by command."""
        fsm, periods, was_healthy = Fsm(Store()), 0, False
        for index, command in enumerate(self.backend.commands, 1):
            fsm.apply(index, COMMAND_CODEC.encode(command))
            is_healthy = any(healthy_in(fsm.store))
            periods, was_healthy = periods + (is_healthy and not was_healthy), is_healthy
        return periods


def rows_in(store):
    return [
        row for connect in (False, True) for row in queries.run(store, ListServiceHealth("pg", connect=connect)).value
    ]


def healthy_in(store):
    return [all(check.status == "passing" for check in row.checks) for row in rows_in(store)]


def report(state, status):
    for check in state.checks():
        state.update_check(check.check_id, status=status, output="", is_repeatable=True)


@pytest.fixture
def cluster(tmp_path):
    return Cluster(tmp_path)


@pytest.mark.parametrize("initial", ["", "passing"])
@pytest.mark.parametrize("result", ["passing", "critical"])
@pytest.mark.parametrize("syncs_first", [False, True])
async def test_a_restarted_agents_primary_waits_for_its_checks(cluster, autojump_clock, initial, result, syncs_first):
    async with cluster.agent() as state:
        await cluster.register(state, PRIMARY | {"Check": CHECK | {"Status": initial}})
    await cluster.gossip("failed")
    async with cluster.agent() as state:
        if syncs_first:
            await trio.sleep(1)
        await cluster.gossip("alive")
        await trio.sleep(300)
        assert cluster.healthy() == [False, False]
        assert rank_of(rows_in(cluster.backend.fsm.store)[1]) == "silent"  # its sidecar decides on other calls
        report(state, result)
        await trio.sleep(0.1)
        assert cluster.healthy() == [result == "passing"] * 2
    assert cluster.healthy_periods() == 1 + (result == "passing")


async def test_a_primary_that_was_demoted_in_a_partition_is_never_healthy_again(cluster, autojump_clock):
    async with cluster.agent() as state:
        await cluster.register(state)
        cluster.backend.failure = Unreachable("no server responds")
        await cluster.gossip("failed")
        report(state, "critical")
        await trio.sleep(60)
        await cluster.gossip("alive")
        cluster.backend.failure = None
        await trio.sleep(2 * RETRY_S_MAX)
        assert cluster.healthy_periods() == 1
        report(state, "passing")
        await trio.sleep(0.1)
        assert cluster.healthy() == [True, True]


async def test_a_primary_that_gossip_has_wrongly_failed_returns_without_a_full_sync(cluster, autojump_clock):
    async with cluster.agent() as state:
        await cluster.register(state)
        await cluster.gossip("failed")
        await cluster.gossip("alive")
        await trio.sleep(0.1)
        assert cluster.healthy() == [True, True]


async def register_other(cluster, tag):
    await cluster.backend.apply(Register(Node("db2", "10.0.0.2"), Service(service_id="pg", service="pg", tags=(tag,))))


@pytest.mark.parametrize("end", ["demotion", "failback", "new registration"])
async def test_a_former_primary_with_passing_checks_stays_out_beside_its_successor(cluster, autojump_clock, end):
    async with cluster.agent() as state:
        await cluster.register(state)
        await register_other(cluster, "replica")
        await cluster.gossip("failed")
        await register_other(cluster, "primary")
        await cluster.gossip("alive")
        await trio.sleep(100)
        assert cluster.healthy()[:2] == [False, True]
    await cluster.gossip("failed")
    await cluster.gossip("alive")
    async with cluster.agent() as state:
        report(state, "passing")
        await trio.sleep(100)
        assert cluster.healthy()[:2] == [False, True]
        if end == "failback":
            await register_other(cluster, "replica")
        elif end == "demotion":
            await cluster.register(state, PRIMARY | {"Tags": ["replica"]})
        else:
            await state.remove_service("pg")
            await trio.sleep(0.1)
            await cluster.register(state)
        await trio.sleep(1.1)
        assert cluster.healthy() == [True, True, True]


async def test_an_instance_that_shared_its_tag_before_its_agent_failed_returns(cluster, autojump_clock):
    async with cluster.agent() as state:
        await cluster.register(state)
        await register_other(cluster, "primary")
        await cluster.gossip("failed")
        await cluster.gossip("alive")
        await trio.sleep(0.1)
        assert cluster.healthy() == [True, True, True]


async def test_other_instances_return_with_their_agent(cluster, autojump_clock):
    async with cluster.agent() as state:
        await cluster.register(state, PRIMARY | {"Tags": ["v2"]})
    await cluster.gossip("failed")
    await cluster.gossip("alive")
    assert cluster.healthy() == [True, True]


async def test_a_host_without_a_role_keeps_no_query_open(cluster, autojump_clock):
    async with cluster.agent() as state:
        await cluster.register(state, PRIMARY | {"Tags": ["v2"]})
    assert not any(options.min_index for options in cluster.backend.options)


def test_no_registration_may_use_the_id_of_the_leaders_check():
    with pytest.raises(InvalidRequest, match="reserved"):
        service_definition(PRIMARY | {"Check": CHECK | {"CheckID": "_Unconfirmed_role:pg"}})
