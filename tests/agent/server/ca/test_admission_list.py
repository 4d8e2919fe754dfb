"""The leader keeps the admission list as hosts join, leave, fail and are revoked."""

import pytest
import trio

from agent.common.rpc.calls import (
    AddAdmission,
    AgentTlsCall,
    ApproveHost,
    CreateJoinToken,
    EndAdmission,
    JoinCall,
    ListAdmissions,
    RemoveNodeCall,
    RevokeAgent,
)
from agent.server.ca.join_tokens import REPEAT_S
from mesh.ca import agents
from mesh.errors import NotFound, PermissionDenied, Refused
from mesh.model.command import AclModeSet
from mesh.model.security.acl import AclMode
from mesh.model.security.agent_tls import Stage
from tests.support.agents.clusters import until, world

pytestmark = pytest.mark.slow


@pytest.fixture
async def cluster():
    """A closed cluster with the server s1 and the client c1."""
    async with world(expect=1, closes=True) as made:
        server, _ = await made.start_server("s1"), await made.start_client("c1")
        await until(lambda: server.cluster.port.trust.stage == Stage.CLOSED and len(hosts(made)) == 2)
        yield made


def hosts(cluster):
    return {entry.node: entry.role for entry in cluster.agents["s1"].cluster.store.admissions.hosts.values()}


async def operate(cluster, action):
    return await cluster.agents["s1"].backend.ask(AgentTlsCall(action))


async def listed(cluster, usable_by=""):
    return {one.entry_id: one for one in (await operate(cluster, ListAdmissions(usable_by=usable_by))).admissions}


async def join(cluster, node, source="10.1.0.1", *, has_key=False, place="private", **fields):
    server, csr = cluster.agents["s1"].cluster, agents.request(agents.new_key(), node)
    key_proof = agents.proof(server.gossip_keys()[0], "join", csr) if has_key else b""
    call = JoinCall(csr, node, "client", key_proof=key_proof, source=source, place=place, **fields)
    return await server.agent_authority.join(call)


async def test_the_first_hour_is_an_entry_whose_hosts_learn_what_later_ones_need(cluster):
    assert hosts(cluster) == {"s1": "server", "c1": "client"}
    assert "mesh admission add -network=" in (await join(cluster, "early")).notice
    cluster.clock_shifts_s["s1"] = 3600.0
    assert "network:private" not in await listed(cluster)
    with pytest.raises(Refused, match="waits for an approval"):
        await join(cluster, "late")
    await operate(cluster, AddAdmission(role="client", network="10.1.0.0/16"))
    assert not (await join(cluster, "late")).notice
    assert (await listed(cluster))["network:10.1.0.0/16"].admitted == ("late",)
    await operate(cluster, EndAdmission(entry_id="network:10.1.0.0/16"))
    with pytest.raises(Refused, match="waits for an approval"):
        await join(cluster, "later")
    with pytest.raises(NotFound):
        await operate(cluster, EndAdmission(entry_id="network:10.1.0.0/16"))


@pytest.mark.parametrize("token", [{}, {"token_id": "0123abcd", "secret": "used up"}])
async def test_a_client_that_has_shut_down_returns_with_a_new_key_only_from_its_address(cluster, token):
    await operate(cluster, EndAdmission(entry_id="network:private"))
    with pytest.raises(Refused, match="a live agent with another key"):
        await join(cluster, "c1", "127.0.0.1", **token)
    await cluster.agents["c1"].leave()
    for node, source in (("c1", "10.1.0.1"), ("other", "127.0.0.1")):
        with pytest.raises(Refused, match="no such join token" if token else "waits for an approval"):
            await join(cluster, node, source, **token)
    assert (await join(cluster, "c1", "127.0.0.1", **token)).certificate_pem


@pytest.mark.parametrize("how", ["leave", "force-leave", "revoke"])
async def test_a_leave_or_a_removal_ends_only_the_hosts_own_entry(cluster, how):
    before, client = await listed(cluster), cluster.agents["c1"]
    with pytest.raises(Refused, match="c1 is running"):
        await operate(cluster, EndAdmission(entry_id="host:c1"))
    if how == "leave":
        await client.cluster.end_admission(client.backend.ask)
    await client.leave()
    if how == "force-leave":
        assert await cluster.agents["s1"].backend.ask(RemoveNodeCall(node="c1"))
    elif how == "revoke":
        await operate(cluster, RevokeAgent(node="c1"))
    assert before.keys() - (await listed(cluster)).keys() == {"host:c1"}


async def test_with_acls_an_agent_ends_its_own_entry_and_no_other(cluster):
    server, client = cluster.agents["s1"], cluster.agents["c1"]
    await server.write(AclModeSet(AclMode("deny", "deny")))
    with pytest.raises(PermissionDenied):
        await client.backend.ask(AgentTlsCall(EndAdmission(entry_id="host:s1", is_leaving=True)))
    await client.cluster.end_admission(client.backend.ask)
    assert hosts(cluster) == {"s1": "server"}


async def test_a_compromised_host_returns_by_no_entry_until_its_key_is_replaced(cluster):
    await operate(cluster, AddAdmission(role="client", network="10.1.0.0/16"))
    await operate(cluster, AddAdmission(role="client", network="10.2.0.0/16"))
    await operate(cluster, EndAdmission(entry_id="network:private"))
    await join(cluster, "stolen")
    await join(cluster, "scaled", "10.3.0.1", has_key=True)
    usable = await listed(cluster, "stolen")
    assert usable["key:client"].admitted == ("scaled",)
    await operate(cluster, RevokeAgent(node="stolen", compromised=True))
    assert not usable.keys() & (await listed(cluster)).keys()
    with pytest.raises(Refused, match="waits for an approval"):
        await join(cluster, "renamed", has_key=True)
    with pytest.raises(Refused, match="a compromised host has the gossip key"):
        await operate(cluster, AddAdmission(role="client"))
    cluster.agents["s1"].cluster.gossip.set_keys([bytes(32)])
    with pytest.raises(Refused, match="waits for an approval"):
        await join(cluster, "renamed", has_key=True)
    await operate(cluster, AddAdmission(role="client"))
    assert (await join(cluster, "scaled2", has_key=True)).certificate_pem


async def test_a_compromised_hosts_gossip_key_puts_no_node_in_the_catalog(cluster):
    server = cluster.agents["s1"].cluster
    await operate(cluster, RevokeAgent(node="c1", compromised=True))
    await cluster.agents.pop("c1").kill()
    await cluster.start_client("renamed", gossip_key=server.gossip_keys()[0])
    await until(lambda: server.admissions.waiting.current(trio.current_time()))
    await server._duties.catalog.reconcile_all()
    assert "renamed" in {member.name for member in server.members()}
    assert list(server.store.catalog.nodes) == ["s1"]
    (host,) = server.admissions.waiting.current(trio.current_time())
    await operate(cluster, ApproveHost(node=host.node, role=host.role, pin=host.pin))
    await until(lambda: "renamed" in server.store.catalog.nodes)


async def test_an_entry_that_would_admit_no_host_is_rejected(cluster):
    with pytest.raises(Refused, match="key:server would admit no host"):
        await operate(cluster, AddAdmission(role="server"))


async def test_while_a_previous_server_remains_tokens_and_approvals_keep_its_form(monkeypatch):
    monkeypatch.setattr("agent.cluster.gossip.servers.LEVEL", 138)
    monkeypatch.setattr("agent.server.state.formats.LEVEL", 138)
    async with world(expect=1, closes=True) as cluster:
        store = (await cluster.start_server("s1")).cluster.store
        await until(lambda: store.agent_tls.admission.stage == Stage.CLOSED)
        _, _, _, token_id, secret = (
            (await operate(cluster, CreateJoinToken("client", 2 * REPEAT_S, 2))).token.partition("@")[0].split(".")
        )
        await join(cluster, "new", token_id=token_id, secret=secret)
        await operate(cluster, ApproveHost(node="s2", role="server", pin="p" * 22))
        assert [(token.uses_left, token.admitted) for token in store.agent_tls.join_tokens] == [(1, ("new",))]
        assert [approval.node for approval in store.agent_tls.admission.approvals] == ["s2"]
        with pytest.raises(Refused, match="all servers to be upgraded"):
            await operate(cluster, AddAdmission(role="client", network="10.1.0.0/16"))
        await operate(cluster, RevokeAgent(node="new", compromised=True))
        with pytest.raises(Refused, match="requires a join token"):
            await join(cluster, "renamed", has_key=True)
        assert (store.formats, store.admission_table, store.agent_tls.join_tokens) == (138, None, ())
