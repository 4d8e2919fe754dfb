"""What a leader keeps level: the catalog with gossip, Raft's voters with the living servers, the CA, tombstones."""

import contextlib
import dataclasses
import math
import zlib

import pytest
import trio
from msgspec.structs import replace

from agent.api.local.agent_api import AgentApi
from agent.cluster.gossip.servers import PIN_TAG
from agent.common.config import AgentConfig
from agent.common.rpc.calls import RemoveNodeCall
from agent.server import bootstrap, departure
from agent.server.leader import duties
from agent.server.leader.catalog import (
    ALIVE_OUTPUT,
    CONCURRENT_UPDATES_MAX,
    FAILED_OUTPUT,
    LOST_NODE_TOKENS_S,
    RECONCILE_INTERVAL_S,
    SETTLED_S,
    UNKNOWN_NODE_GRACE_S,
    CatalogReconciler,
)
from agent.server.leader.voters import PROMOTION_INTERVAL_S
from agent.system.runtime import Runtime
from mesh.agent_levels import PREVIOUS
from mesh.ca.agents import LEAF_LIFE_S
from mesh.errors import MeshError, NotLeader
from mesh.gossip.config import TEST
from mesh.gossip.events import MemberFailed, MemberLeft, MemberReaped
from mesh.gossip.members import Member
from mesh.model.catalog import Node, Proxy, Service
from mesh.model.check import Check
from mesh.model.command import (
    COMMAND_CODEC,
    AclSet,
    AgentKeySet,
    Deregister,
    KvDelete,
    KvSet,
    Register,
    RestoreChunk,
    RestoreEnd,
)
from mesh.model.query import GetCaRoots, GetNodeServices, ListNodeChecks, ListNodes, ReadOptions
from mesh.model.security.acl import AclToken, GatewayScope
from mesh.model.security.agent_tls import AgentKey, AgentTls
from mesh.raft.messages import HeartbeatRequest, decode_message, encode_message
from mesh.state import queries
from mesh.state.fsm import Fsm
from mesh.state.snapshot import capture
from mesh.state.store import Store
from tests.support.agents.clusters import RAFT, three_servers, until, world
from tests.support.agents.gossip_agents import serving
from tests.support.host.deadlines import DEADLINE_S
from tests.support.host.loopback import free_ports


def node_names(cluster) -> list[str]:
    return [node.node for node in queries.run(cluster.leader().cluster.store, ListNodes()).value]


def serf_health(cluster, node: str) -> tuple[str, str] | None:
    leader = cluster.leader()
    if leader is None:
        return None
    for check in queries.run(leader.cluster.store, ListNodeChecks(node)).value:
        if check.check_id == "serfHealth":
            return check.status, check.output
    return None


# -- with real servers


async def test_members_become_nodes_and_servers_become_a_service():
    async with three_servers() as cluster:
        await cluster.start_client("c1")
        await until(lambda: node_names(cluster) == ["c1", "s1", "s2", "s3"])
        store = cluster.leader().cluster.store
        for name in ("s1", "s2", "s3"):
            row = queries.run(store, GetNodeServices(name)).value
            assert (row.node.address, row.node.node_id) == ("127.0.0.1", f"id-{name}")
            assert [(one.service_id, one.port) for one in row.services] == [
                ("consul", cluster.agents[name].cluster.rpc_port)
            ]
        assert queries.run(store, GetNodeServices("c1")).value.services == ()
        assert {serf_health(cluster, name) for name in node_names(cluster)} == {("passing", ALIVE_OUTPUT)}


async def test_the_log_names_the_leader(caplog):
    caplog.set_level("INFO", "mesh.raft")
    async with three_servers() as cluster:
        (leader,) = (name for name, agent in cluster.agents.items() if agent is cluster.leader())
        await until(lambda: caplog.text.count(f"the leader is {leader}\n") == 2)


async def test_a_failed_member_turns_critical_and_recovers():
    async with three_servers() as cluster:
        client = await cluster.start_client("c1")
        await until(lambda: serf_health(cluster, "c1") == ("passing", ALIVE_OUTPUT))
        await client.kill()
        await until(lambda: serf_health(cluster, "c1") == ("critical", FAILED_OUTPUT))
        await cluster.start_client("c1")
        await until(lambda: serf_health(cluster, "c1") == ("passing", ALIVE_OUTPUT))


async def test_a_member_that_leaves_vanishes_from_the_catalog():
    async with three_servers() as cluster:
        client = await cluster.start_client("c1")
        await until(lambda: "c1" in node_names(cluster))
        await client.leave()
        await until(lambda: "c1" not in node_names(cluster))


async def test_a_server_that_leaves_hands_over_and_is_no_voter_any_more(monkeypatch):
    monkeypatch.setattr(departure, "REMOVAL_DEADLINE_S", 2 * DEADLINE_S)
    async with three_servers() as cluster:
        old = cluster.leader()
        with trio.fail_after(DEADLINE_S):  # the server must learn of its removal, and not wait for its own deadline
            await old.leave()
        await until(lambda: cluster.leader() is not None)
        leader = await cluster.wait_for_leader()
        await until(lambda: old.cluster.node_id not in leader.cluster.raft.status.voters)
        await until(lambda: old.cluster.node_id.removeprefix("id-") not in node_names(cluster))
        await leader.write(KvSet("k", b"v"))


async def test_a_server_learns_of_its_removal_after_it_has_lost_its_leader(autojump_clock):
    async with three_servers() as cluster:
        leader = await cluster.wait_for_leader()
        leaving = next(one for one in cluster.servers() if one is not leader).cluster
        await leaving.gossip.leave()
        await until(lambda: leaving.node_id not in leader.cluster.raft.status.voters)
        await until(lambda: leaving.leadership.leader_id is None)
        with trio.fail_after(departure.REMOVAL_DEADLINE_S):
            await leaving._leader.wait_removed(leader.cluster.servers.get(leaving.node_id).address, 0.05)


async def test_a_server_may_leave_only_while_the_other_voters_respond(autojump_clock):
    async with three_servers() as cluster:
        leader = await cluster.wait_for_leader()
        follower, dead = (one for one in cluster.servers() if one is not leader)
        await until(lambda: all(len(one.cluster.raft.status.voters) == 3 for one in cluster.servers()))
        assert [await one.cluster.risk_of_leaving() for one in (leader, follower)] == ["", ""]
        await dead.kill()
        for one in (leader, follower):
            assert "1 of the 2 other voters cannot be reached" in await one.cluster.risk_of_leaving()
        await follower.kill()
        await until(lambda: not leader.cluster.leadership.is_leader)
        assert "no leader responds" in await leader.cluster.risk_of_leaving()


async def test_a_new_leader_does_not_vouch_for_a_voter_that_has_never_responded_to_it(autojump_clock):
    async with three_servers() as cluster:
        leader = await cluster.wait_for_leader()
        follower, dead = (one for one in cluster.servers() if one is not leader)
        await until(lambda: all(len(one.cluster.raft.status.voters) == 3 for one in cluster.servers()))
        await dead.kill()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(leader.cluster.hand_over)
            assert "1 of the 2 other voters cannot be reached" in await follower.cluster.risk_of_leaving()
        assert follower.cluster.leadership.is_leader


async def test_a_stopping_leader_hands_over_and_stays_a_voter():
    async with three_servers() as cluster:
        old = cluster.leader()
        await old.cluster.hand_over()
        assert not old.cluster.leadership.is_leader
        leader = await cluster.wait_for_leader()
        assert leader is not old
        assert old.cluster.node_id in leader.cluster.raft.status.voters


@pytest.mark.slow
async def test_a_fourth_server_becomes_a_voter_and_then_replaces_a_dead_one(caplog):
    caplog.set_level("INFO", "mesh.leader")
    async with three_servers() as cluster:
        dead = cluster.followers()[0]
        await dead.kill()
        await until(
            lambda: serf_health(cluster, dead.cluster.node_id.removeprefix("id-")) == ("critical", FAILED_OUTPUT)
        )
        leader = cluster.leader()
        assert dead.cluster.node_id in leader.cluster.raft.status.voters  # two living servers do not replace three
        await cluster.start_server("s4", expect=0)
        await until(
            lambda: (
                sorted(leader.cluster.raft.status.voters)
                == sorted({"id-s1", "id-s2", "id-s3", "id-s4"} - {dead.cluster.node_id})
            )
        )
        assert "failed, and 3 other voters are alive" in caplog.text


async def test_the_first_leader_makes_the_ca_and_later_ones_keep_it():
    async with three_servers() as cluster:

        async def roots():
            """Return the CA's identity. A later leader adds the fields that the first log format could not store."""
            found = (await cluster.leader().backend.read(GetCaRoots(), ReadOptions())).value
            return found.active_root_id, found.trust_domain, [root.root_cert_pem for root in found.roots]

        await until(lambda: cluster.leader().cluster.store.cluster_id)
        first = await roots()
        await cluster.leader().kill()
        await cluster.wait_for_leader()
        assert await roots() == first


async def test_servers_that_expect_different_numbers_do_not_bootstrap(caplog):
    async with world() as cluster:
        await cluster.start_server("s1", expect=2)
        await cluster.start_server("s2", expect=3)
        await cluster.start_server("s3", expect=3)
        await until(lambda: "give all servers of the datacenter the same bootstrap_expect" in caplog.text)
        assert cluster.leader() is None
        assert not any(agent.cluster.raft.has_state() for agent in cluster.servers())


@pytest.mark.slow
async def test_five_servers_that_expect_three_make_one_cluster_of_five():
    async with world(expect=3) as cluster:
        async with trio.open_nursery() as nursery:
            for number in range(1, 6):
                nursery.start_soon(cluster.start_server, f"s{number}")
        for agent in cluster.servers():
            await agent.cluster.gossip.join(["{}:{}".format(*one.cluster.gossip.address) for one in cluster.servers()])
        leader = await cluster.wait_for_leader()
        everyone = {f"id-s{number}" for number in range(1, 6)}
        await until(lambda: set(leader.cluster.raft.status.voters) == everyone)
        await until(
            lambda: {agent.cluster.leadership.leader_id for agent in cluster.servers()} == {leader.cluster.node_id}
        )


@pytest.mark.slow
async def test_a_new_server_waits_for_a_cluster_that_exists_instead_of_starting_one():
    async with three_servers() as cluster:
        await cluster.agents["s1"].leave()
        fresh = await cluster.start_server("a0")  # the lowest ID, and with it three that expect three
        leader = await cluster.wait_for_leader()
        await until(lambda: fresh.cluster.node_id in leader.cluster.raft.status.voters)
        assert fresh.cluster.leadership.leader_id in ("id-s2", "id-s3")


@pytest.mark.slow
async def test_servers_that_are_rebuilt_one_after_the_other_take_the_places_of_the_lost_ones(monkeypatch):
    monkeypatch.setattr("agent.server.leader.voters.REBUILT_SILENT_S", 1.0)
    # A member abandons its probe if a timer runs later than the probe timeout. With a short one, a busy machine would
    # never detect the lost server.
    gossip = dataclasses.replace(
        TEST, probe_interval_s=0.3, probe_timeout_s=0.25, awareness_score_max=1, dead_reclaim_s=0.5
    )
    async with three_servers(gossip) as cluster:
        for name in ("s1", "s2", "s3"):
            await cluster.agents[name].kill()
            rebuilt = await cluster.start_server(name, node_id=f"new-{name}")
            await until(lambda rebuilt=rebuilt: rebuilt.cluster.raft.status.voters.get(rebuilt.cluster.node_id))
            assert rebuilt.cluster.is_in_place()
            await cluster.wait_for_voters()
        assert set((await cluster.wait_for_leader()).cluster.raft.status.voters) == {"new-s1", "new-s2", "new-s3"}


@pytest.mark.slow
async def test_a_rebuilt_server_leads_while_the_lost_one_is_still_a_voter_at_its_address(monkeypatch):
    monkeypatch.setattr("agent.server.leader.voters.REBUILT_SILENT_S", math.inf)
    monkeypatch.setattr("agent.server.leader.voters.UNKNOWN_SILENT_S", math.inf)
    (port,) = free_ports(1)
    async with world() as cluster:
        await cluster.start_server("s1")
        await cluster.start_server("s2")
        lost = await cluster.start_server("s3", rpc_port=port)
        assert await lost.write(KvSet("before", b""))
        await until(lambda: all(one.cluster.store.cluster_id for one in cluster.servers()))
        await lost.kill()
        rebuilt = await cluster.start_server("s3", node_id="new-s3", rpc_port=port)
        raft = rebuilt.cluster.raft
        await until(lambda: "new-s3" in raft.status.voters)
        with trio.fail_after(DEADLINE_S):
            while (leader := cluster.leader()) is not rebuilt:
                if leader is not None:
                    with contextlib.suppress(MeshError):  # a busy machine elects leaders in between
                        await leader.cluster.raft.transfer_leadership("new-s3")
                await trio.sleep(RAFT.election_timeout_s)
        assert await rebuilt.write(KvSet("after", b""))
        assert raft.status.voters["id-s3"] == raft.status.voters["new-s3"]


@pytest.mark.slow
async def test_a_new_server_does_not_vote_before_it_is_admitted(monkeypatch):
    """Else it makes a majority larger and is of no use to it: beside a lost voter, no election could be won again."""
    async with world(expect=1) as cluster:
        leader = (await cluster.start_server("s1")).cluster
        await until(lambda: leader.store.cluster_id)
        send = leader.raft._send

        def without_readmission(peer_id, data):
            message = decode_message(data)
            is_heartbeat = isinstance(message, HeartbeatRequest)
            send(peer_id, encode_message(replace(message, readmitted=0)) if is_heartbeat else data)

        monkeypatch.setattr(leader.raft, "_send", without_readmission)
        await cluster.start_server("s2", expect=0)
        await until(lambda: [one.is_healthy for one in leader.voters.report().servers] == [True, True])
        with trio.move_on_after(4 * PROMOTION_INTERVAL_S):
            await until(lambda: "id-s2" in leader.raft.status.voters)
        assert "id-s2" in leader.raft.status.learners
        monkeypatch.undo()
        await until(lambda: "id-s2" in leader.raft.status.voters)


async def test_two_clusters_that_meet_do_not_merge(caplog):
    async with world(expect=1) as cluster:
        first = await cluster.start_server("s1")
        await until(lambda: first.cluster.store.cluster_id)
        cluster.agents.clear()
        second = await cluster.start_server("s2")
        await until(lambda: second.cluster.store.cluster_id)
        await second.cluster.gossip.join(["{}:{}".format(*first.cluster.gossip.address)])
        await until(lambda: "belongs to another cluster" in caplog.text)
        await trio.sleep(0.2)
        assert list(first.cluster.raft.status.voters) == ["id-s1"]
        assert list(second.cluster.raft.status.voters) == ["id-s2"]


async def test_tombstones_are_reaped_once_old_enough(monkeypatch):
    monkeypatch.setattr(duties, "TOMBSTONE_INTERVAL_S", 0.05)
    monkeypatch.setattr(duties, "TOMBSTONE_AGE_S", 0.3)
    async with world(expect=1) as cluster:
        server = await cluster.start_server("s1")
        await cluster.wait_for_leader()
        await server.write(KvSet("k", b"v"))
        await server.write(KvDelete("k"))
        assert server.cluster.store.kv.tombstones
        await until(lambda: not server.cluster.store.kv.tombstones)


# -- the reconciler alone


class Catalog:
    """A reconciler over a state of its own, and every write that it made."""

    def __init__(self, *members: Member) -> None:
        self.members = members
        self.store = Store()
        self.writes: list[object] = []
        self.overtaking: Register | None = None  # reaches the log just before the next write
        self._fsm = Fsm(self.store)
        self.responding: set[str] = set()
        self.pinged: list[str] = []
        self.reconciler = CatalogReconciler(
            store=self.store,
            commit=self.commit,
            members=lambda: self.members,
            datacenter="dc1",
            own_name="s1",
            reconnect=self.reconnect,
            responding=self.ping,
        )

    async def ping(self, members) -> list[Member]:
        return [member for member in members if member.status == "alive"]

    async def reconnect(self, members) -> set[str]:
        self.pinged += [member.name for member in members]
        return {member.name for member in members} & self.responding

    def health(self, name: str) -> list[str]:
        return [check.status for check in queries.run(self.store, ListNodeChecks(name)).value]

    async def commit(self, command) -> None:
        overtaking, self.overtaking = self.overtaking, None
        if overtaking is not None:
            await self.commit(overtaking)
        self.writes.append(command)
        self._fsm.apply(len(self.writes), COMMAND_CODEC.encode(command))

    def names(self) -> list[str]:
        return [node.node for node in queries.run(self.store, ListNodes()).value]


def member(name: str, status: str = "alive", *, address: str = "10.0.0.1", node_id: str = "", **tags: str) -> Member:
    every = {"role": "node", "dc": "dc1", "id": node_id or f"id-{name}", **tags}
    return Member(name, address, 8301, every, status, 1, 5, 2, 2, 5, 4)


SERVER = member("s1", role="consul", port="8300", raft_vsn="3", build="1.22.0:mesh")


async def test_a_second_pass_writes_nothing():
    catalog = Catalog(SERVER, member("c1"), member("c2", "failed"), member("c3", "left"))
    await catalog.reconciler.reconcile_all()
    assert catalog.names() == ["c1", "s1"]
    written = len(catalog.writes)
    await catalog.reconciler.reconcile_all()
    assert len(catalog.writes) == written


@pytest.mark.parametrize("by_event", [True, False])
async def test_a_failed_member_is_marked_critical_only_if_it_does_not_respond(by_event, autojump_clock):
    catalog = Catalog(member("c1"), member("c2"))
    catalog.responding = {"c1"}
    async with trio.open_nursery() as nursery:
        nursery.start_soon(catalog.reconciler.run)
        await trio.sleep(1)
        catalog.members = (member("c1", "failed"), member("c2", "failed"))
        for failed in catalog.members if by_event else ():
            catalog.reconciler.handle_event(MemberFailed(failed))
        await trio.sleep(1 if by_event else RECONCILE_INTERVAL_S)
        assert (catalog.health("c1"), catalog.health("c2")) == (["passing"], ["critical"])
        await trio.sleep(RECONCILE_INTERVAL_S)
        assert catalog.pinged.count("c2") == 1
        nursery.cancel_scope.cancel()


async def test_a_revoked_member_stays_out_of_the_catalog_until_it_is_certified_again():
    catalog = Catalog(member("c1", **{PIN_TAG: "pin"}))
    await catalog.commit(AgentKeySet(AgentKey("c1", "pin", 100 + LEAF_LIFE_S), 100))
    await catalog.reconciler.reconcile_all()
    catalog.store.agent_tls = AgentTls(revoked={"c1": 200.0})
    for _ in range(2):
        await catalog.reconciler.reconcile_all()
        assert catalog.names() == []
    await catalog.commit(AgentKeySet(AgentKey("c1", "pin", 300 + LEAF_LIFE_S), 300))
    await catalog.reconciler.reconcile_all()
    assert catalog.names() == ["c1"]


async def test_registering_many_members_lists_the_pool_only_twice():
    catalog, listings = Catalog(), []
    members = tuple(member(f"c{number}") for number in range(50))
    reconciler = CatalogReconciler(
        store=catalog.store,
        commit=catalog.commit,
        members=lambda: listings.append(1) or members,
        datacenter="dc1",
        own_name="s1",
        reconnect=catalog.reconnect,
        responding=catalog.ping,
    )
    await reconciler.reconcile_all()
    assert (len(catalog.names()), len(listings)) == (50, 2)


class SlowCatalog(Catalog):
    """Each write takes a second, and the next `failures` of them fail."""

    failures = 0

    async def commit(self, command) -> None:
        await trio.sleep(1)
        if self.failures:
            self.failures -= 1
            raise NotLeader("no leader")
        await super().commit(command)


async def test_many_members_are_registered_concurrently(autojump_clock):
    catalog = SlowCatalog(*(member(f"c{number}") for number in range(3 * CONCURRENT_UPDATES_MAX)))
    await catalog.reconciler.reconcile_all()
    assert (len(catalog.names()), trio.current_time()) == (3 * CONCURRENT_UPDATES_MAX, 3)


async def test_members_with_one_node_id_are_updated_in_turn(autojump_clock):
    catalog = SlowCatalog(member("old", node_id="same"))
    await catalog.reconciler.reconcile_all()
    catalog.members = (member("new", node_id="same"), member("old", "failed", node_id="same"))
    await catalog.reconciler.reconcile_all()
    assert (catalog.names(), catalog.health("new"), len(catalog.writes)) == (["new"], ["passing"], 2)


async def test_concurrent_updates_that_failed_are_repeated(autojump_clock, nursery):
    catalog = SlowCatalog(*(member(f"c{number}") for number in range(5)))
    nursery.start_soon(catalog.reconciler.run)
    await trio.sleep(2)
    catalog.failures = 2
    for name in catalog.names():
        catalog.reconciler.handle_event(MemberLeft(member(name, "left")))
    await trio.sleep(1.5)
    assert len(catalog.names()) == 2
    await trio.sleep(5)
    assert catalog.names() == []


async def test_the_leader_keeps_the_node_fields_that_the_agent_registered():
    catalog = Catalog(member("c1"))
    await catalog.commit(Register(Node("c1", "10.0.0.1", "id-c1", "dc1", {"wan": "1.2.3.4"}, {"rack": "7"})))
    await catalog.reconciler.reconcile_all()
    row = queries.run(catalog.store, GetNodeServices("c1")).value.node
    assert (row.tagged_addresses, row.meta) == ({"wan": "1.2.3.4"}, {"rack": "7"})
    catalog.members = (member("c1", address="10.0.0.9"),)
    await catalog.reconciler.reconcile_all()
    row = queries.run(catalog.store, GetNodeServices("c1")).value.node
    assert (row.address, row.tagged_addresses, row.meta) == ("10.0.0.9", {"wan": "1.2.3.4"}, {"rack": "7"})


async def test_an_agent_that_registers_itself_while_the_leader_does_keeps_its_row():
    catalog = Catalog(member("c1"))
    own = Node("c1", "10.0.0.1", "id-c1", "dc1", {"wan": "1.2.3.4"}, {"rack": "7"})
    catalog.overtaking = Register(own)
    await catalog.reconciler.reconcile_all()
    row = queries.run(catalog.store, GetNodeServices("c1")).value.node
    assert (row.tagged_addresses, row.meta) == ({"wan": "1.2.3.4"}, {"rack": "7"})
    checks = queries.run(catalog.store, ListNodeChecks("c1")).value
    assert [(check.check_id, check.status) for check in checks] == [("serfHealth", "passing")]


async def test_a_rebuilt_host_with_its_old_name_takes_the_place_of_the_old_one():
    catalog = Catalog(member("c1", node_id="old"))
    await catalog.reconciler.reconcile_all()
    catalog.members = (member("c1", node_id="new"),)
    await catalog.reconciler.reconcile_all()
    assert queries.run(catalog.store, GetNodeServices("c1")).value.node.node_id == "new"


async def test_a_renamed_host_loses_its_old_name():
    catalog = Catalog(member("c1", node_id="one"))
    await catalog.reconciler.reconcile_all()
    catalog.members = (member("c1", "failed", node_id="one"), member("c9", node_id="one"))
    await catalog.reconciler.reconcile_all()
    assert catalog.names() == ["c9"]


async def test_two_live_hosts_with_one_id_do_not_overwrite_each_other_repeatedly(caplog):
    catalog = Catalog(member("c1", node_id="one"))
    await catalog.reconciler.reconcile_all()
    catalog.members = (member("c1", node_id="one"), member("c2", node_id="one"))
    written = len(catalog.writes)
    await catalog.reconciler.reconcile_all()
    assert len(catalog.writes) == written
    assert "have the same ID one" in caplog.text


async def test_nodes_registered_from_outside_are_left_alone(autojump_clock):
    catalog = Catalog(SERVER)
    await catalog.commit(Register(Node("external", "10.9.9.9"), None, (Check("external", "ping", "ping"),)))
    for _ in range(10):
        await catalog.reconciler.reconcile_all()
        await trio.sleep(60)
    assert catalog.names() == ["external", "s1"]


async def test_a_node_that_gossip_forgot_is_removed_only_after_a_delay(autojump_clock):
    catalog = Catalog(SERVER, member("c1"))
    await catalog.reconciler.reconcile_all()
    catalog.members = (SERVER,)
    await catalog.reconciler.reconcile_all()
    assert catalog.names() == ["c1", "s1"]
    await trio.sleep(UNKNOWN_NODE_GRACE_S + 1)
    await catalog.reconciler.reconcile_all()
    assert catalog.names() == ["s1"]


async def test_a_node_with_a_proxy_that_gossip_forgot_stays_as_long_as_a_failed_member(autojump_clock):
    catalog = Catalog(SERVER, member("vm"), member("pod"))
    await catalog.reconciler.reconcile_all()
    for name, meta in (("vm", {}), ("pod", {"external-source": "kubernetes"})):
        proxy = Service("p", "p", "connect-proxy", port=21000, proxy=Proxy("api"), meta=meta)
        await catalog.commit(Register(Node(name, "10.0.0.3"), proxy, skip_node_update=True))
    catalog.members = (SERVER,)
    for wait_s, left in ((0, ["pod", "s1", "vm"]), (71 * 3600, ["s1", "vm"]), (3600, ["s1"])):
        await trio.sleep(wait_s)
        await catalog.reconciler.reconcile_all()
        assert catalog.names() == left


async def test_a_revoked_node_that_gossip_forgot_is_removed_immediately():
    catalog = Catalog(SERVER, member("c1"))
    await catalog.commit(AgentKeySet(AgentKey("c1", "pin", 100 + LEAF_LIFE_S), 100))
    await catalog.reconciler.reconcile_all()
    catalog.members, catalog.store.agent_tls = (SERVER,), AgentTls(revoked={"c1": 200.0})
    await catalog.reconciler.reconcile_all()
    assert catalog.names() == ["s1"]


async def test_force_leave_removes_a_node_that_gossip_forgot(nursery):
    async with world(expect=1) as cluster:
        server, client = await cluster.start_server("s1"), await cluster.start_client("c1")
        await until(lambda: serf_health(cluster, "c1"))
        await server.write(Register(Node("lost", "10.0.0.3"), checks=(Check("lost", "serfHealth", "", "critical"),)))
        await server.write(Register(Node("external", "10.0.0.4")))
        unused = dict.fromkeys(("node", "state", "metrics", "server_statistics", "request_leave", "reload"))
        api = AgentApi(
            AgentConfig(node_name="c1"),
            Runtime(seed=1),
            gossip=client.cluster.gossip,
            remove_node=lambda _token, call: client.backend.ask(call),
            **unused,
        )
        async with serving(api.routes(), nursery) as http:
            for name, status in (("lost", 200), ("lost", 500), ("external", 500)):
                assert (await http.put(f"/v1/agent/force-leave/{name}")).status_code == status
        assert not await client.backend.ask(RemoveNodeCall(node="c1"))
        assert node_names(cluster) == ["c1", "external", "s1"]


async def test_a_gateways_token_is_deleted_once_its_node_is_gone_for_good(autojump_clock):
    members = {name: member(name, "left") for name in ("Gone", "restarting", "returns")} | {
        "lost": member("lost", "failed")
    }
    catalog = Catalog(SERVER, *members.values())
    await catalog.commit(AclSet(AclToken("operator", "operator-secret")))
    for name in members:
        await catalog.commit(
            AclSet(AclToken(name, f"{name}-secret", gateway=GatewayScope(name, "edge", "api-gateway")))
        )

    async def tokens_after(seconds):
        await trio.sleep(seconds)
        await catalog.reconciler.reconcile_all()
        return {accessor for accessor, _ in catalog.store.acl.of_kind("token")}

    catalog.members = (SERVER, members["restarting"])
    for name in ("Gone", "returns", "lost"):
        catalog.reconciler.handle_event(MemberReaped(members[name]))
    assert await tokens_after(1) == {"operator", *members}
    catalog.members += (member("returns"),)
    assert await tokens_after(UNKNOWN_NODE_GRACE_S) == {"operator", "restarting", "returns", "lost"}
    assert await tokens_after(LOST_NODE_TOKENS_S) == {"operator", "restarting", "returns"}


async def test_the_tokens_of_a_failed_hosts_own_services_stay_until_it_is_removed(autojump_clock):
    catalog, pod = Catalog(SERVER), "edge-0123456789ab-k01234567"
    for node in ("host", "operators", pod):
        scope = GatewayScope(node, "web", "connect-proxy", is_of_host=node == "host")
        await catalog.commit(AclSet(AclToken(node, f"{node}-secret", gateway=scope)))

    async def tokens_after(days):
        await trio.sleep(days * 86400)
        await catalog.reconciler.reconcile_all()
        return {accessor for accessor, _ in catalog.store.acl.of_kind("token")}

    assert await tokens_after(0) == {"host", "operators", pod}
    assert await tokens_after(70) == {"host", "operators"}
    assert await tokens_after(400) == {"host"}
    assert await catalog.reconciler.remove_unknown("host")
    assert not await tokens_after(0)


async def test_a_revoked_host_stays_out_of_the_catalog_after_its_key_is_forgotten():
    catalog = Catalog(SERVER, member("c1"))
    catalog.store.agent_tls = AgentTls(revoked={"c1": 1000.0})
    await catalog.reconciler.reconcile_all()
    assert "c1" not in catalog.store.catalog.nodes
    catalog.store.agent_keys.restore_row(AgentKey("c1", "readmitted", 2000.0 + LEAF_LIFE_S))
    await catalog.reconciler.reconcile_all()
    assert "c1" in catalog.store.catalog.nodes


async def test_a_node_that_gossip_does_not_know_is_critical_once_the_pool_is_known(autojump_clock):
    catalog = Catalog(SERVER)
    await catalog.commit(Register(Node("c1", "10.0.0.3"), None, (Check("c1", "serfHealth", "s", "passing"),)))

    def status() -> str:
        return queries.run(catalog.store, ListNodeChecks("c1")).value[0].status

    await catalog.reconciler.reconcile_all()
    assert status() == "passing"
    await trio.sleep(SETTLED_S)
    await catalog.reconciler.reconcile_all()
    assert status() == "critical"
    catalog.members = (SERVER, member("c1", address="10.0.0.3"))
    await catalog.reconciler.reconcile_all()
    assert status() == "passing"


async def test_a_restore_under_the_same_names_gives_the_leader_its_node_and_marks_lost_hosts(autojump_clock):
    lost = Catalog(member("s1", node_id="former"), member("gone"))
    await lost.reconciler.reconcile_all()
    state = zlib.compress(b"".join(capture(lost.store, as_backup=True)()))
    async with world(expect=1) as cluster:
        server = await cluster.start_server("s1")
        await until(lambda: serf_health(cluster, "s1"))
        began_at = trio.current_time()
        await server.write(RestoreChunk("restore", 0, state))
        await server.write(RestoreEnd("restore", len(state)))
        await until(lambda: serf_health(cluster, "gone") == ("critical", FAILED_OUTPUT))
        assert trio.current_time() - began_at < SETTLED_S / 2
        assert queries.run(server.cluster.store, GetNodeServices("s1")).value.node.node_id == "id-s1"


async def test_the_leader_never_deregisters_itself():
    catalog = Catalog(SERVER)
    await catalog.reconciler.reconcile_all()
    catalog.members = (member("s1", "left"),)
    await catalog.reconciler.reconcile_all()
    assert catalog.names() == ["s1"]
    assert not any(isinstance(write, Deregister) for write in catalog.writes)


@pytest.mark.parametrize("tags", [{"port": "x"}, {"port": "0"}, {"port": "99999"}, {"port": ""}, {"expect": "-"}])
async def test_a_server_with_invalid_tags_is_registered_only_as_a_node(tags):
    catalog = Catalog(member("s9", **{"role": "consul", "port": "8300", **tags}))
    await catalog.reconciler.reconcile_all()
    assert catalog.names() == ["s9"]


async def test_members_of_another_datacenter_are_ignored():
    catalog = Catalog(member("far", dc="dc2"))
    await catalog.reconciler.reconcile_all()
    assert catalog.names() == []


async def test_a_single_server_does_not_bootstrap_beside_the_cluster_that_it_should_join(caplog):
    async with world(expect=1) as cluster:
        first = await cluster.start_server("s1")
        await cluster.wait_for_leader()
        is_alone = [True]
        cluster.look_first = lambda: is_alone[0]
        await until(lambda: first.cluster.store.cluster_id)
        second = await cluster.start_server("s2")
        await until(lambda: "looking for its servers" in caplog.text)
        is_alone.clear()
        is_alone.append(False)
        await until(lambda: "id-s2" in first.cluster.raft.status.voters)
        assert second.cluster.leadership.leader_id == "id-s1"


async def test_a_server_that_finds_no_peer_bootstraps_after_a_delay_and_logs_it(caplog, monkeypatch):
    monkeypatch.setattr(bootstrap, "ALONE_S", 0.2)
    async with world(expect=1) as cluster:
        cluster.look_first = lambda: True
        await cluster.start_server("s1")
        await cluster.wait_for_leader()
        assert "s: bootstrapping a new cluster" in caplog.text


async def test_the_checks_of_a_host_with_the_previous_release_keep_their_causes():
    catalog, node = Catalog(member("c1", level=str(PREVIOUS.level))), Node("c1", "10.0.0.1", node_id="id-c1")
    await catalog.reconciler.reconcile_all()
    await catalog.commit(Register(node, None, (Check("c1", "a", "a", cause="stopping"),), skip_node_update=True))
    await catalog.reconciler.reconcile_all()
    assert queries.run(catalog.store, ListNodeChecks("c1")).value[0].cause == "stopping"
