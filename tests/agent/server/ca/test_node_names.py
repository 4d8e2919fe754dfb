"""A join token or the gossip key yields neither the identity of another node nor the trust of a datacenter."""

import pytest
import trio
from msgspec.structs import replace

from agent.common.rpc.caller import UNKNOWN, Caller
from agent.common.rpc.calls import (
    CALLS,
    AgentTlsCall,
    CreateJoinToken,
    ElsewhereCall,
    JoinCall,
    MeetCall,
    Principal,
    RequireTls,
    RevokeAgent,
    ShowAgentTls,
)
from mesh.acl.agents import ANY_NODE
from mesh.ca import agents
from mesh.errors import Refused
from mesh.model.catalog import Node, Service
from mesh.model.command import Deregister, KvSet, Register
from mesh.model.security.agent_tls import OtherDatacenter
from tests.support.agents.clusters import until, world

BILLING = Register(Node("host", "10.0.0.1"), Service("billing", "billing"))
ROOTS = [(agents.create_authority(agents.new_key(), serial_number=n, now_s=0).certificate_pem,) for n in (1, 2)]


async def secure(cluster):
    """Require certificates once every agent has one, and return the server."""
    await until(lambda: all(agent.cluster.port.shown.is_certified for agent in cluster.agents.values()))
    server = cluster.agents["s1"]
    await server.backend.ask(AgentTlsCall(RequireTls(required=True, servers_by_token=True, force=True)))
    await until(lambda: server.cluster.port.is_closed)
    return server


async def join_call(server, node: str, **options) -> JoinCall:
    made = await server.backend.ask(AgentTlsCall(CreateJoinToken("client", 60.0, 1, **options)))
    *_, token_id, secret = made.token.partition("@")[0].split(".")
    return JoinCall(agents.request(agents.new_key(), node), node, "client", token_id=token_id, secret=secret)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["host", "HOST", "s1"])
async def test_the_name_of_a_member_is_rejected_and_the_token_is_not_spent(name):
    async with world(expect=1) as cluster:
        await cluster.start_server("s1")
        host = await cluster.start_client("host")
        server = await secure(cluster)
        with pytest.raises(Refused, match=f"is in use.*mesh force-leave {name}"):
            await server.backend.ask(await join_call(server, name))
        assert [token.uses_left for token in server.cluster.store.admissions.all() if token.kind == "token"] == [1]
        assert await host.write(KvSet("k"))


async def test_a_name_with_services_is_available_only_once_they_are_gone():
    async with world(expect=1) as cluster:
        await cluster.start_server("s1")
        server = await secure(cluster)
        await server.write(BILLING)
        call = await join_call(server, "host")
        with pytest.raises(Refused, match="stop the old one and join with a token"):
            await server.backend.ask(call)
        await server.write(Deregister("host"))
        assert (await server.backend.ask(call)).certificate_pem


async def test_a_replaced_agent_can_neither_call_nor_renew():
    async with world(expect=1) as cluster:
        await cluster.start_server("s1")
        old = await cluster.start_client("host")
        server = await secure(cluster)
        assert await old.write(BILLING)
        await server.backend.ask(await join_call(server, "host", replaces=True))
        with pytest.raises(Refused, match="another machine has joined under that name"):
            await old.backend.apply(KvSet("k"))
        assert old.cluster.is_rejected()
        shown = old.cluster.port.shown
        renewal = JoinCall(agents.request(agents.load_key(shown.key_pem), "host"), "host", "client", shown.chain_pem)
        with pytest.raises(Refused, match="another machine has joined under that name"):
            await server.backend.ask(renewal)


async def test_a_revoked_agent_that_is_still_in_gossip_does_not_hold_its_name():
    async with world(expect=1) as cluster:
        await cluster.start_server("s1")
        old = await cluster.start_client("host")
        server = await secure(cluster)
        await server.backend.ask(AgentTlsCall(RevokeAgent(node="host")))
        await until(lambda: old.cluster.join_statistics()["rejected"] == "true")
        assert (await server.backend.ask(await join_call(server, "host"))).certificate_pem
        with pytest.raises(Refused, match="is in use"):
            await server.backend.ask(await join_call(server, "host"))


async def test_an_expired_join_token_is_not_listed():
    async with world(expect=1) as cluster:
        await cluster.start_server("s1")
        server = await secure(cluster)
        for ttl_s, uses in ((3600.0, 2), (0.1, 1)):
            await server.backend.ask(AgentTlsCall(CreateJoinToken("client", ttl_s, uses)))
        await trio.sleep(0.2)
        assert [one.uses_left for one in (await server.backend.ask(AgentTlsCall(ShowAgentTls()))).tokens] == [2]


async def test_a_revocation_matches_the_name_in_any_case():
    async with world(expect=1) as cluster:
        await cluster.start_server("s1")
        await cluster.start_client("host")
        server = await secure(cluster)
        assert "host" in (await server.backend.ask(AgentTlsCall(RevokeAgent(node="HOST")))).revoked


async def test_a_client_cannot_introduce_a_datacenter():
    async with world(expect=1) as cluster:
        server = await cluster.start_server("s1")
        await until(lambda: server.cluster.port.shown.is_certified)
        call = MeetCall("dc2", ROOTS[0], knows_called=True)
        for sent in (call, ElsewhereCall("dc1", CALLS.encode(call))):
            with pytest.raises(Refused, match=r"for servers only|directly"):
                await server.backend.handle(CALLS.encode(sent), Caller("client", "c1", "dc1"))
        assert not server.cluster.store.agent_tls.datacenters


async def test_only_a_trusted_datacenter_changes_its_roots_once_servers_need_a_join_token():
    async with world(expect=1) as cluster:
        server = await cluster.start_server("s1")
        await until(lambda: server.cluster.port.shown.is_certified)
        known = MeetCall("dc2", ROOTS[0], knows_called=True)
        await server.backend.handle(CALLS.encode(known), UNKNOWN)
        await secure(cluster)
        authority, rotated = server.cluster.agent_authority, replace(known, roots=ROOTS[1])
        for call in (rotated, replace(known, datacenter="dc3")):
            with pytest.raises(Refused, match="not trusted"):
                await authority.meet(call.said_by(Principal(agent=ANY_NODE)))
        with pytest.raises(Refused, match="not trusted"):
            await authority.know("dc3", OtherDatacenter(ROOTS[1]))
        await server.backend.handle(CALLS.encode(rotated), Caller("server", "s9", "dc2"))
        assert server.cluster.store.agent_tls.datacenters == {"dc2": OtherDatacenter(ROOTS[1], is_mutual=True)}
