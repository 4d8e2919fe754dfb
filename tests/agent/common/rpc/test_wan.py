"""Servers of several datacenters as one WAN pool, on loopback."""

import random
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

from agent.cluster.gossip import servers as membership
from agent.cluster.state.backends.remote import RemoteDatacenterBackend
from agent.common.rpc import RpcPool
from agent.common.rpc.calls import CALLS, ApplyCall, ElsewhereCall, SignLeafCall, StatusCall, decode_result
from agent.common.telemetry import Metrics
from agent.server.state.remote_servers import RemoteServers
from mesh.agent_levels import PREVIOUS
from mesh.errors import DatacenterAway, OutcomeUnknown, Refused, UnknownDatacenter, Unreachable
from mesh.gossip.events import MemberFailed, MemberJoined, MemberReaped
from mesh.model import formats
from mesh.model.command import CaRootsSet, KvDelete, KvSet
from mesh.model.query import GetKv, ReadOptions
from tests.support.agents.clusters import until, world
from tests.support.agents.flaky_servers import FlakyServer, member


def wan_statuses(agent):
    return {member.name: member.status for member in agent.cluster.wan.gossip.members()}


async def test_joining_one_server_of_another_datacenter_discovers_all_its_servers():
    async with world(expect=2) as here, world(expect=1) as there:
        for name in ("s1", "s2"):
            await here.start_server(name, wan_port=0)
        away = await there.start_server("s1", wan_port=0, datacenter="dc2")
        client = await here.start_client("c1")
        first, second = here.servers()
        await until(lambda: wan_statuses(second) == {"s1.dc1": "alive", "s2.dc1": "alive"})
        host, port = second.cluster.wan.gossip.address
        await away.cluster.wan.gossip.join([f"{host}:{port}"])
        everyone = {"s1.dc1": "alive", "s2.dc1": "alive", "s1.dc2": "alive"}
        await until(lambda: wan_statuses(first) == wan_statuses(second) == wan_statuses(away) == everyone)
        assert await first.backend.datacenters() == await client.backend.datacenters() == ("dc1", "dc2")
        assert await away.backend.datacenters() == ("dc2", "dc1")
        assert {member.name for member in first.cluster.gossip.members()} == {"s1", "s2", "c1"}
        await away.leave()
        await until(lambda: wan_statuses(first)["s1.dc2"] == "left")


async def test_a_write_that_an_older_remote_datacenter_would_partly_lose_is_rejected(monkeypatch):
    async with world(expect=1) as here, world(expect=1) as there:
        server = await here.start_server("s1", wan_port=0)
        monkeypatch.setattr(formats, "ADDITIONS", formats.ADDITIONS | {"KvDelete": formats.LEVEL})
        with monkeypatch.context() as patch:
            patch.setattr(membership, "LEVEL", PREVIOUS.formats)
            away = await there.start_server("s1", wan_port=0, datacenter="dc2")
        host, port = server.cluster.wan.gossip.address
        await away.cluster.wan.gossip.join([f"{host}:{port}"])
        await until(lambda: len(server.cluster.wan.gossip.members()) == 2)
        elsewhere = server.backend.in_datacenter("dc2")
        assert (await elsewhere.apply(KvSet("k"))).ok
        with pytest.raises(Refused, match=r"server s1\.dc2 would lose part"):
            await elsewhere.apply(KvDelete("k"))


async def test_a_lan_pool_and_a_wan_pool_do_not_merge():
    async with world(expect=2) as here:
        for name in ("s1", "s2"):
            await here.start_server(name, wan_port=0)
        first, second = (agent.cluster for agent in here.servers())
        await until(lambda: len(second.wan.gossip.members()) == 2)
        for gossip, other in ((first.wan.gossip, second.gossip), (first.gossip, second.wan.gossip)):
            host, port = other.address
            with pytest.raises(Unreachable, match="pool; specify the"):
                await gossip.join([f"{host}:{port}"])
        for cluster in (first, second):
            assert {member.name for member in cluster.gossip.members()} == {"s1", "s2"}
            assert {member.name for member in cluster.wan.gossip.members()} == {"s1.dc1", "s2.dc1"}


async def test_calls_from_another_datacenter_are_authorized_and_not_forwarded_again():
    async with world(expect=1) as here:
        server = await here.start_server("a", wan_port=0)

        async def answer(datacenter, call):
            return await server.backend.handle(
                CALLS.encode(ElsewhereCall(datacenter, CALLS.encode(call), forwarded=True))
            )

        assert decode_result(StatusCall(), await answer("dc1", StatusCall())).datacenters == ("dc1",)
        with pytest.raises(UnknownDatacenter):
            await answer("dc2", StatusCall())
        for call in (
            SignLeafCall(b"a request"),
            ElsewhereCall("dc1", b""),
            ApplyCall(CaRootsSet("", (), 0)),
        ):
            with pytest.raises(Refused):
                await answer("dc1", call)


@asynccontextmanager
async def another_datacenter(*behaviours):
    """The backend of a datacenter with such servers, what gossip says of it, and the servers, the preferred first."""
    rng, metrics = random.Random(1), Metrics(lambda: 0.0)
    async with trio.open_nursery() as nursery:
        pool = RpcPool(rng)
        await nursery.start(pool.run)
        remote = RemoteServers("dc1", pool, rng, metrics)
        flaky = [FlakyServer(behaviour) for behaviour in behaviours]
        for number, server in enumerate(flaky):
            await nursery.start(server.run)
            remote.handle_event(MemberJoined(member(f"s{number}.dc2", server.port, dc="dc2")))
        order = [int(node_id[4]) for node_id in remote._lists["dc2"]._order]
        yield (
            RemoteDatacenterBackend("dc2", remote.call, home=None, hold_s=1.0, wan_addresses=False),
            remote,
            [flaky[number] for number in order],
        )
        nursery.cancel_scope.cancel()


async def test_an_unreachable_server_fails_over_to_the_next_of_its_datacenter():
    async with another_datacenter("fine", "fine", "fine") as (backend, _, (first, second, third)):
        first.scope.cancel()
        second.behaviour = "die"
        await trio.testing.wait_all_tasks_blocked()
        assert (await backend.read(GetKv("k"), ReadOptions())).meta.index == 7
        assert [len(server.calls) for server in (first, second, third)] == [0, 1, 1]


async def test_a_write_that_another_datacenter_may_have_made_is_not_sent_again():
    async with another_datacenter("die", "die") as (backend, _, servers):
        with pytest.raises(OutcomeUnknown):
            await backend.apply(KvSet("k"))
        assert sum(len(server.calls) for server in servers) == 1


async def test_a_datacenter_without_live_servers_is_an_immediate_error():
    async with another_datacenter("fine") as (backend, remote, (server,)):
        remote.handle_event(MemberFailed(member("s0.dc2", server.port, "failed", dc="dc2")))
        with pytest.raises(DatacenterAway):
            await backend.apply(KvSet("k"))
        remote.handle_event(MemberReaped(member("s0.dc2", server.port, "failed", dc="dc2")))
        with pytest.raises(UnknownDatacenter):
            await backend.apply(KvSet("k"))
        assert server.calls == []


async def test_the_lan_pools_of_two_datacenters_do_not_merge():
    async with world(expect=1) as here, world(expect=1) as there:
        ours = await here.start_server("a")
        theirs = await there.start_server("b", datacenter="dc2")
        host, port = ours.cluster.gossip.address
        with pytest.raises(Unreachable, match="Member 'b' part of wrong datacenter 'dc2'"):
            await theirs.cluster.gossip.join([f"{host}:{port}"])
        assert [member.name for member in ours.cluster.gossip.members()] == ["a"]


async def test_only_servers_can_join_the_wan_pool():
    async with world(expect=1) as here:
        server = await here.start_server("a", wan_port=0)
        client = await here.start_client("c")
        host, port = server.cluster.wan.gossip.address
        with pytest.raises(Unreachable, match="Member 'c' is not a server"):
            await client.cluster.gossip.join([f"{host}:{port}"])
