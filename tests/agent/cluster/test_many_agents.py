"""Work that would grow with the square of the cluster's size: concurrent joins, and events about other agents."""

import random

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from agent.cluster.gossip.servers import ServerList
from agent.common.rpc.calls import AgentTlsCall, CreateJoinToken, JoinCall, RevokeAgent, TrustCall
from agent.server.trust import hold_s
from mesh.ca import agents
from mesh.errors import Refused
from mesh.gossip.events import MemberJoined, MemberReaped, MemberUpdated
from tests.support.agents.clusters import until, world
from tests.support.agents.flaky_servers import member


async def certified_server(cluster):
    server = await cluster.start_server("s1")
    await until(lambda: server.cluster.port.is_closed)
    return server


async def join_calls(server, nodes: list[str], uses: int) -> list[JoinCall]:
    made = await server.backend.ask(AgentTlsCall(CreateJoinToken("client", 60.0, uses)))
    *_, token_id, secret = made.token.partition("@")[0].split(".")
    return [
        JoinCall(agents.request(agents.new_key(), node), node, "client", token_id=token_id, secret=secret)
        for node in nodes
    ]


async def test_concurrent_joins_use_a_token_exactly_as_often_as_it_allows():
    async with world(expect=1, closes=True) as cluster:
        server = await certified_server(cluster)
        outcomes = []

        async def join(call: JoinCall) -> None:
            try:
                outcomes.append(bool((await server.backend.ask(call)).certificate_pem))
            except Refused as error:
                outcomes.append("no such join token" if "no such join token" in str(error) else str(error))

        async with trio.open_nursery() as nursery:
            for call in await join_calls(server, [f"c{number}" for number in range(20)], uses=15):
                nursery.start_soon(join, call)
        assert sorted(outcomes, key=str) == [True] * 15 + ["no such join token"] * 5


async def test_many_agents_can_each_create_a_join_token_and_use_it_concurrently():
    async with world(expect=1, closes=True) as cluster:
        server = await certified_server(cluster)
        certificates = []

        async def join(node: str) -> None:
            (call,) = await join_calls(server, [node], uses=1)
            certificates.append((await server.backend.ask(call)).certificate_pem)

        async with trio.open_nursery() as nursery:
            for number in range(20):
                nursery.start_soon(join, f"c{number}")
        assert len(set(certificates)) == 20


async def test_a_join_does_not_end_the_polls_of_other_agents_but_a_revocation_does():
    async with world(expect=1, closes=True) as cluster, trio.open_nursery() as nursery:
        server = await certified_server(cluster)
        known, received = await server.backend.ask(TrustCall()), []

        async def poll() -> None:
            received.append(await server.backend.ask(TrustCall(known.index, known.cluster_id)))

        nursery.start_soon(poll)
        await trio.testing.wait_all_tasks_blocked()
        (call,) = await join_calls(server, ["c1"], uses=1)
        await server.backend.ask(call)
        await trio.testing.wait_all_tasks_blocked()
        assert not received
        await server.backend.ask(AgentTlsCall(RevokeAgent(node="c1")))
        await until(lambda: received)
        assert list(received[0].revoked) == ["c1"]


def test_only_events_about_servers_notify_the_subscribers_of_the_server_list():
    servers, counts = ServerList("dc1", random.Random(1)), []
    servers.subscribe(lambda: counts.append(len(servers.all())))
    server = member("s1")
    client = replace(member("c1"), tags={"role": "node", "dc": "dc1"})
    for event in (MemberJoined(client), MemberJoined(server), MemberUpdated(client), MemberReaped(client)):
        servers.handle_event(event)
    assert counts == [1]
    servers.handle_event(MemberUpdated(replace(server, tags=client.tags)))  # rebuilt as a client
    assert counts == [1, 0]


def test_a_server_with_many_agents_holds_trust_polls_longer_but_only_as_long_as_the_agent_waits():
    patient = TrustCall(hold_s=300.0)
    assert [hold_s(patient, polls) for polls in (0, 100, 400, 10_000)] == [60, 60, 200, 300]
    assert hold_s(TrustCall(), 10_000) == 60


@pytest.mark.slow
async def test_a_server_that_is_cut_off_stops_extending_trust_polls(monkeypatch):
    monkeypatch.setattr(TrustCall, "wait_s", 0.05)
    async with world(expect=2) as cluster:
        for name in ("s1", "s2"):
            await cluster.start_server(name)
        await until(lambda: all(server.cluster.port.shown.is_certified for server in cluster.servers()))
        follower, leader = sorted(cluster.servers(), key=lambda server: server.cluster.leadership.is_leader)
        trust = follower.cluster._trust
        trust._polls += 1000
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trust.answer, TrustCall(known_index=2**40, hold_s=300.0))
            await leader.kill()
            await until(lambda: not nursery.child_tasks)
