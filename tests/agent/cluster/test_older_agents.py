"""Agents of the previous release are counted, and older ones are rejected."""

import random

import pytest
from msgspec.structs import replace

from agent.cluster.gossip.servers import (
    LEVEL_TAG,
    OLDEST_TAG,
    VERSION_TAG,
    ServerList,
    agent_level,
    client_tags,
    is_too_old,
    server_tags,
)
from agent.common.rpc import RpcPool
from agent.common.rpc.calls import CALLS, LinkRelayCall, StatusCall, TrustCall
from agent.common.telemetry import Metrics
from agent.server.state.remote_servers import RemoteServers
from mesh.agent_levels import AGENT_LEVEL, PREVIOUS, OlderAgents
from mesh.errors import Refused
from mesh.gossip.config import LAN
from mesh.gossip.events import MemberFailed, MemberJoined, MemberLeft, MemberReaped, MemberRejected, MemberUpdated
from mesh.gossip.links import Heartbeat
from mesh.gossip.members import Member
from tests.support.agents.clusters import until, world

CURRENT = client_tags(datacenter="dc1", node_id="id", build="1.20.1")
OLDER = Member("c1", "127.0.0.1", 8301, CURRENT | {LEVEL_TAG: str(PREVIOUS.level)}, "alive", 1, 5, 2, 2, 5, 4)
TOO_OLD = str(PREVIOUS.level - 1)


@pytest.mark.parametrize(
    "last",
    [MemberUpdated(replace(OLDER, tags=CURRENT)), MemberLeft(replace(OLDER, status="left")), MemberReaped(OLDER)],
)
def test_an_older_agent_counts_until_it_is_upgraded_or_gone(last):
    servers, seen = ServerList("dc1", random.Random(1)), []
    servers.upgrade_changes.add(lambda: seen.append(servers.oldest_level))
    for event in (MemberJoined(OLDER), MemberFailed(replace(OLDER, status="failed"))):
        servers.handle_event(event)
        assert servers.older_agents() == [OlderAgents(name="c1")]
    servers.handle_event(last)
    assert servers.older_agents() == []
    assert seen == [PREVIOUS.level, AGENT_LEVEL]


@pytest.mark.parametrize(
    ("tags", "level", "is_rejected"),
    [
        ({}, None, False),
        ({"build": "1.20.1:920cc7c6"}, None, False),
        ({"build": "1.20.1:mesh"}, 0, True),
        ({"build": "1.20.1:mesh", VERSION_TAG: "2026.1"}, 0, True),
        (CURRENT | {LEVEL_TAG: TOO_OLD}, PREVIOUS.level - 1, True),
        (OLDER.tags, PREVIOUS.level, False),
        (CURRENT, AGENT_LEVEL, False),
        (CURRENT | {LEVEL_TAG: str(AGENT_LEVEL + 1)}, AGENT_LEVEL + 1, False),
    ],
)
def test_only_a_mesh_agent_below_the_previous_level_is_too_old(tags, level, is_rejected):
    assert (agent_level(tags), is_too_old(tags)) == (level, is_rejected)


def test_a_secondary_counts_with_the_oldest_agent_that_its_live_servers_report():
    remote = RemoteServers("dc1", None, random.Random(1), Metrics(lambda: 0.0))

    def update(name, datacenter, oldest, event=MemberUpdated, status="alive"):
        tags = server_tags(datacenter=datacenter, node_id=name, rpc_port=8300, expect=1, build="1.20.1")
        member = replace(OLDER, name=f"{name}.{datacenter}", tags=tags | {OLDEST_TAG: str(oldest)}, status=status)
        remote.handle_event(event(member))
        return list(remote.older_agents())

    assert update("s1", "dc1", PREVIOUS.level) == []
    assert update("s1", "dc2", AGENT_LEVEL) == []
    assert update("s2", "dc2", PREVIOUS.level) == [OlderAgents(datacenter="dc2")]
    assert update("s2", "dc2", PREVIOUS.level, MemberLeft, "left") == []


async def test_a_member_that_turns_too_old_fails_and_gets_no_calls_until_it_is_upgraded():
    async with world(expect=1, gossip=LAN) as made:
        server, client = (await made.start_server("s1")).cluster, (await made.start_client("c1")).cluster
        await until(lambda: client.port.shown.is_certified and client.has_leader())

        def status():
            return next(member.status for member in server.members() if member.name == "c1")

        client.publish_tag(LEVEL_TAG, TOO_OLD)
        await until(lambda: status() == "failed" and not client.has_leader())  # its subscription stream was closed
        with pytest.raises(Refused, match=f"c1 runs Mesh .*; install {PREVIOUS.name} on it first"):
            await client.backend.ask(StatusCall())

        client.publish_tag(LEVEL_TAG, str(PREVIOUS.level))
        await until(lambda: status() == "alive" and client.has_leader())
        await client.backend.ask(StatusCall())


async def test_a_caller_without_a_certificate_is_recognized_by_an_address_that_no_member_shares(nursery):
    async with world(expect=1, gossip=LAN) as made:
        server = (await made.start_server("s1")).cluster
        await made.wait_for_leader()
        pool, address = RpcPool(random.Random(1)), ("127.0.0.1", server.rpc_port)
        await nursery.start(pool.run)
        server.servers.handle_event(MemberRejected(OLDER, "too old"))
        await pool.call(address, CALLS.encode(StatusCall()), timeout_s=30)  # the server has that address too

        await server.leave()
        with pytest.raises(Refused, match="too old"):
            await pool.call(address, CALLS.encode(StatusCall()), timeout_s=30)
        await pool.call(address, CALLS.encode(TrustCall()), timeout_s=30)


async def test_a_relayed_heartbeat_of_an_agent_that_is_too_old_makes_no_member():
    async with world(expect=1, gossip=LAN) as made:
        server = (await made.start_server("s1")).cluster

        async def relay(level):
            member = replace(OLDER, port=0, tags=CURRENT | {LEVEL_TAG: level})
            await server.backend.ask(LinkRelayCall(heartbeats=(Heartbeat(member=member, run=level, sequence=1),)))
            return {member.name for member in server.members()}, bool(server.servers.rejected.reason_for("dc1", "c1"))

        assert await relay(TOO_OLD) == ({"s1"}, True)
        assert await relay(str(PREVIOUS.level)) == ({"s1", "c1"}, False)
