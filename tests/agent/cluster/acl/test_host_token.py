"""A host's own ACL token: who gets one, what it allows, and when it ends."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio
from msgspec.structs import replace

from agent.cluster.acl.host_token import FILE
from agent.common.config.acl import Acl
from agent.common.config.values import Performance
from agent.common.rpc.calls import AgentTlsCall, HostTokenCall, Principal, RequireTls, RevokeAgent
from mesh.acl.agents import ANY_NODE, REMOTE_DATACENTER
from mesh.acl.host_tokens import is_host, tokens_of_host
from mesh.errors import MeshError, PermissionDenied
from mesh.kubernetes.enrollment.names import node_name
from mesh.model.command import AclDelete, AclSet, KvSet
from mesh.model.security.acl import AclToken, HostScope
from mesh.state.backups.kept_credentials import keep_credentials
from mesh.state.store import Store
from tests.support.agents.clusters import until, world

pytestmark = pytest.mark.slow


@asynccontextmanager
async def hosts(folder="", pod="", server_folder=""):
    """A server and a client, each with its token."""
    async with world(expect=1) as cluster:
        server = await cluster.start_server("s1", server_folder, acl=Acl(enabled=True, default_policy="deny"))
        client = await cluster.start_client("C1", folder)
        if pod:
            await cluster.start_client(pod)
        await until(lambda: all(one.cluster.port.shown.is_certified for one in cluster.agents.values()))
        assert not server.cluster.host_token.secret  # an existing cluster has to opt in
        await server.backend.ask(AgentTlsCall(RequireTls(required=True, force=True, host_tokens=True)))
        await until(lambda: server.cluster.host_token.secret and client.cluster.host_token.secret)
        yield cluster, server, client


async def authorizer_of(agent):
    return await agent.cluster.acl.authorizer(agent.cluster.host_token.secret)


async def test_a_client_controls_only_its_own_agent_and_a_server_administers(tmp_path):
    async with hosts(tmp_path) as (_, server, client):
        authorizer = await authorizer_of(client)
        assert is_host(authorizer, "c1")
        assert authorizer.allows("agent", "write", "c1")
        assert authorizer.allows("node", "write", "c1")
        assert authorizer.allows_all("service", "read")
        assert not any(authorizer.allows(kind, "write", "s1") for kind in ("agent", "node", "service", "intention"))
        assert not any(authorizer.allows(kind, "write") for kind in ("mesh", "operator", "peering"))
        assert not any(authorizer.allows_any(kind, "read") for kind in ("acl", "key", "keyring"))
        assert (await authorizer_of(server)).allows("acl", "write")
        assert (tmp_path / FILE).read_text().strip() == client.cluster.host_token.secret
        assert (tmp_path / FILE).stat().st_mode & 0o777 == 0o600
        assert not server.cluster.store.acl.token_of(client.cluster.host_token.secret).expires_at_s


async def test_only_the_certificate_of_a_host_obtains_its_token():
    async with hosts() as (_, server, client):
        with pytest.raises(PermissionDenied, match="agent certificate"):
            await client.backend.ask(HostTokenCall(node="s1"))
        with pytest.raises(PermissionDenied, match="only agents"):
            await server.backend.on_behalf(client.cluster.host_token.secret).ask(HostTokenCall(node="s1"))
        for agent in (ANY_NODE, REMOTE_DATACENTER):
            with pytest.raises(PermissionDenied, match="agent certificate"):
                await server.backend.ask(HostTokenCall(node=agent).said_by(Principal(agent=agent)))


async def test_the_agent_in_a_pod_gets_no_token():
    name = node_name(SimpleNamespace(metadata=SimpleNamespace(name="web-0", uid="uid")), "east")
    async with hosts(pod=name) as (_, server, _):
        await until(lambda: name in server.cluster.store.catalog.nodes)
        assert await server.backend.ask(HostTokenCall(node=name).said_by(Principal(agent=name))) == ""
        assert not tokens_of_host(server.cluster.store.acl, name)


async def test_a_deleted_token_is_replaced_and_an_edited_one_stays_the_hosts():
    async with hosts() as (_, server, client):
        table, former = server.cluster.store.acl, client.cluster.host_token.secret
        await server.write(AclSet(replace(table.token_of(former), description="edited", host=None)))
        assert table.token_of(former).host == HostScope(node="C1")
        await server.write(AclDelete("token", tokens_of_host(table, "c1")))
        await until(lambda: table.token_of(client.cluster.host_token.secret))
        assert client.cluster.host_token.secret != former
        assert len(tokens_of_host(table, "c1")) == 1


@pytest.mark.parametrize("how", ["revoked", "left", "disabled"])
async def test_the_token_ends_with_the_membership(how):
    async with hosts() as (_, server, client):
        if how == "left":
            await client.leave()
        else:
            off = RequireTls(required=True, force=True, host_tokens=False)
            await server.backend.ask(AgentTlsCall(RevokeAgent(node="c1") if how == "revoked" else off))
        await until(lambda: not tokens_of_host(server.cluster.store.acl, "c1"))
        with pytest.raises(MeshError):
            await server.backend.ask(HostTokenCall(node="C1").said_by(Principal(agent="C1")))


async def test_the_token_works_on_its_own_agent_after_a_restart_without_servers(tmp_path):
    async with hosts(tmp_path) as (cluster, server, client):
        await server.kill()
        await client.kill()
        cluster.agents.clear()
        client = await cluster.start_client("C1", tmp_path, performance=Performance(rpc_hold_timeout_s=0.05))
        assert (await authorizer_of(client)).allows("agent", "write", "c1")
        with pytest.raises(MeshError):
            await client.cluster.acl.authorizer("another secret")


async def test_a_server_that_replays_its_log_neither_accepts_nor_confirms_a_deleted_token(tmp_path):
    async with hosts(server_folder=tmp_path) as (cluster, server, client):
        deleted = client.cluster.host_token.secret
        await client.kill()
        await server.write(*(KvSet(f"key-{number}", b"") for number in range(300)))
        await server.write(AclDelete("token", tokens_of_host(server.cluster.store.acl, "c1")))
        await server.kill()
        cluster.agents.clear()
        server = await cluster.start_server("s1", tmp_path)
        with trio.fail_after(60):
            while server.cluster.store.acl.token_of(deleted) is None:
                await trio.lowlevel.checkpoint()

        assert server.cluster.acl.known(deleted) is None
        call = HostTokenCall(node="C1", current=deleted).said_by(Principal(agent="C1"))
        assert await server.backend.ask(call) not in ("", deleted)


def test_a_restore_keeps_the_current_tokens_of_hosts_and_revives_no_other():
    backup, current = Store(), Store()
    backup.apply(1, AclSet(AclToken("old", "secret 1", host=HostScope(node="gone"))), set())
    current.apply(1, AclSet(AclToken("new", "secret 2", host=HostScope(node="c1"))), set())
    keep_credentials(backup, current, 2)
    assert [token.accessor for token in backup.acl.select("token")] == ["new"]
