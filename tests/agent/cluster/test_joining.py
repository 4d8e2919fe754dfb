"""Machines join a closed cluster by a token: whom it lets in, how often, and to whom it shows its secret."""

from contextlib import suppress

import pytest
import trio
from msgspec.structs import replace

from agent.cluster.ca.agent_certificate import load_identity, save_identity
from agent.cluster.gossip.keyring_file import KeyringFile
from agent.cluster.joining import call_with_token, joined_by_token, parse_join_token
from agent.common.config import AgentConfig
from agent.common.config.join_lookups import parse_lookup
from agent.common.rpc.calls import (
    CALLS,
    AgentTlsCall,
    CreateJoinToken,
    JoinCall,
    JoinCheckCall,
    RequireTls,
    RevokeAgent,
    ShowAgentTls,
    TrustCall,
)
from agent.common.rpc.server import RpcServer
from agent.server.ca.join_tokens import REPEAT_S
from agent.system.runtime import Runtime
from mesh.ca import agents
from mesh.errors import ConfigError, Refused
from tests.support.agents.clusters import three_servers, until, world
from tests.support.host.loopback import loopback_address


async def closed(cluster):
    """Its one server."""
    server = await cluster.start_server("s1")
    await until(lambda: server.cluster.port.shown.is_certified)
    await server.backend.ask(AgentTlsCall(RequireTls(required=True, servers_by_token=True, force=True)))
    await until(lambda: server.cluster.port.is_closed)
    return server


async def token_of(server, role="client", **limits) -> str:
    wanted = {"ttl_s": 60.0, "uses": 1, **limits}
    return (await server.backend.ask(AgentTlsCall(CreateJoinToken(role, **wanted)))).token


def uses_left(server) -> int:
    return sum(token.uses_left for token in server.cluster.store.admissions.all())


def machine(token: str, name="new", **changes) -> AgentConfig:
    return AgentConfig(node_name=name, join_token=token, **changes)


async def join(config: AgentConfig) -> AgentConfig:
    with trio.fail_after(30):
        return await joined_by_token(config, Runtime())


async def test_a_join_token_admits_a_machine_and_gives_it_the_join_addresses(tmp_path):
    async with world(expect=1) as cluster:
        server = await closed(cluster)
        config = machine(await token_of(server), data_dir=str(tmp_path))
        host, port = server.cluster.gossip.address
        assert (await join(config)).retry_join == (f"{host}:{port}",)
        for restarted in (config, replace(config, join_token="")):  # the token may stay in the unit file, or go
            assert (await join(restarted)).retry_join == (f"{host}:{port}",)


async def test_a_token_moves_a_client_to_its_cluster_once(tmp_path, caplog):
    def roots():
        return load_identity(tmp_path).trust.roots

    async with world(expect=1) as lost, world(expect=1) as cluster:
        former, server = await closed(lost), await closed(cluster)
        config = machine(await token_of(former), data_dir=str(tmp_path), retry_join=("127.0.0.1:1",))
        await join(config)

        await join(replace(config, join_token=await token_of(server, node="another")))
        assert roots() == former.cluster.port.trust.roots
        assert "not new. The agent stays in its former cluster" in caplog.text

        config = replace(config, join_token=await token_of(server, uses=2))
        assert "{}:{}".format(*server.cluster.gossip.address) in (await join(config)).retry_join
        assert roots() == server.cluster.port.trust.roots
        await server.kill()
        caplog.clear()
        await join(config)
        assert "join token" not in caplog.text


async def test_a_member_does_not_use_a_new_token_of_its_own_cluster(tmp_path):
    async with world(expect=1) as cluster:
        server = await closed(cluster)
        await join(machine(await token_of(server), data_dir=str(tmp_path)))
        config = machine(await token_of(server), data_dir=str(tmp_path))
        await join(config)
        saved = load_identity(tmp_path)  # as after a rotation of the CA
        save_identity(tmp_path, replace(saved, trust=replace(saved.trust, roots=())))
        await join(config)
        assert uses_left(server) == 1


async def test_a_token_whose_servers_are_gone_is_used_at_those_that_a_lookup_finds():
    async with world(expect=1) as cluster:
        token, _, address = (await token_of(await closed(cluster))).partition("@")
        host, _, port = address.rpartition(":")
        lookups = parse_lookup("exec=false"), parse_lookup(f"exec=echo {host}:8301")
        assert (await join(machine(f"{token}@{loopback_address()}:{port}", retry_join_lookups=lookups))).retry_join


async def test_a_server_that_joined_under_an_earlier_release_finds_its_servers_and_its_wan_key(tmp_path):
    token = f"mesh1.server.{'p' * 22}.0123abcd.{'0' * 32}@10.0.0.1:8300"
    config = machine(token, data_dir=str(tmp_path), server=True)
    config.identity_folder.mkdir()
    saved = load_identity(None)
    certificate = agents.self_signed(agents.load_key(saved.key_pem), "new", serial_number=1, now_s=1e9)
    save_identity(config.identity_folder, replace(saved, chain_pem=certificate))
    KeyringFile(str(tmp_path), "local", b"").save([b"k" * 32])
    joined = await join(config)
    assert (joined.retry_join, joined.gossip_key) == (("10.0.0.1:8301",), b"k" * 32)


def join_call(token: str, key, name="new") -> JoinCall:
    parsed = parse_join_token(token)
    return JoinCall(agents.request(key, name), name, "client", token_id=parsed.token_id, secret=parsed.secret)


@pytest.mark.parametrize("uses", [1, 2])
async def test_a_join_whose_response_was_lost_is_repeated_without_using_the_token(uses):
    async with world(expect=1) as cluster:
        server = await closed(cluster)
        call = join_call(await token_of(server, uses=uses), agents.new_key())
        for _ in range(3):
            assert (await server.backend.ask(call)).certificate_pem
        assert uses_left(server) == uses - 1
        assert len((await server.backend.ask(AgentTlsCall(ShowAgentTls()))).tokens) == uses - 1


@pytest.mark.parametrize("change", ["key", "name", "role", "secret", "revoked", "late"])
async def test_a_used_up_token_repeats_only_the_same_join(change):
    async with world(expect=1) as cluster:
        server = await closed(cluster)
        token, key = await token_of(server, ttl_s=3600.0), agents.new_key()
        await server.backend.ask(call := join_call(token, key))
        if change == "revoked":
            await server.backend.ask(AgentTlsCall(RevokeAgent(node="new")))
        elif change == "late":
            cluster.clock_shifts_s["s1"] = REPEAT_S
        changed = {
            "key": join_call(token, agents.new_key()),
            "name": join_call(token, key, "other"),
            "role": replace(call, role="server"),
            "secret": replace(call, secret="0" * 32),
        }
        with pytest.raises(Refused, match="join token"):
            await server.backend.ask(changed.get(change, call))


@pytest.mark.slow
async def test_the_joins_of_other_hosts_do_not_end_a_joining_hosts_connection(monkeypatch, caplog):
    monkeypatch.setattr("agent.common.rpc.server.RETURN_S", 0.0)
    async with world(expect=1) as cluster:
        server = await closed(cluster)
        token = await token_of(server, uses=30)
        async with trio.open_nursery() as nursery:
            for number in range(30):
                nursery.start_soon(join, machine(token, f"n{number}"))
        # On a busy machine, the server may shed a handshake.
        assert [line for line in caplog.messages if "retrying" in line and "TLS handshake" not in line] == []
        assert uses_left(server) == 0


async def test_a_single_use_token_admits_one_of_many_machines():
    async with world(expect=1) as cluster:
        server = await closed(cluster)
        token = await token_of(server)
        refused = []

        async def attempt(name: str) -> None:
            try:
                await join(machine(token, name))
            except ConfigError as error:
                refused.append(str(error))

        async with trio.open_nursery() as nursery:
            for number in range(4):
                nursery.start_soon(attempt, f"n{number}")
        assert len(refused) == 3
        assert all("has no such join token" in text for text in refused)


@pytest.mark.parametrize(
    ("limits", "changes", "reason"),
    [
        ({"role": "server"}, {}, "the token is for a server, but this agent is a client"),
        ({"node": "web-*"}, {}, "is for nodes named web-*, not new"),
        ({"ttl_s": -1.0}, {}, "has expired"),
    ],
)
async def test_a_token_is_valid_only_for_its_intended_use(limits, changes, reason):
    async with world(expect=1) as cluster:
        token = await token_of(await closed(cluster), **limits)
        with pytest.raises(ConfigError) as refused:
            await join(machine(token, **changes))
        assert reason in str(refused.value)
        assert parse_join_token(token).secret not in str(refused.value)


@pytest.mark.slow
async def test_a_server_of_another_cluster_never_sees_the_secret(monkeypatch, caplog):
    received = []
    handle = RpcServer.__init__

    def listening(self, handler, **options):
        async def recording(body, caller):
            received.append(body)
            return await handler(body, caller)

        handle(self, recording, **options)

    monkeypatch.setattr(RpcServer, "__init__", listening)
    async with world(expect=1) as cluster, world(expect=1) as other:
        token = await token_of(await closed(cluster))
        stranger = await closed(other)
        address = f"127.0.0.1:{stranger.cluster.rpc_port}"
        misled = machine(f"{token.partition('@')[0]}@{address}")
        received.clear()
        with trio.move_on_after(2):
            await joined_by_token(misled, Runtime())
        assert "belongs to a different cluster than the join token" in caplog.text
        assert {type(CALLS.decode(body)) for body in received} == {TrustCall}


@pytest.mark.slow
async def test_a_single_use_token_admits_one_machine_during_leader_changes():
    async with three_servers() as cluster:
        leader = await cluster.wait_for_leader()
        await until(lambda: all(server.cluster.port.shown.is_certified for server in cluster.servers()))
        token = await token_of(leader, "server")
        joined = []

        async def attempt(server) -> None:
            address = f"127.0.0.1:{server.cluster.rpc_port}"
            with suppress(ConfigError):
                name = f"by-{server.cluster.rpc_port}"
                joined.append(await join(machine(f"{token.partition('@')[0]}@{address}", name, server=True)))

        async with trio.open_nursery() as nursery:
            for server in cluster.servers():
                if server is not leader:
                    nursery.start_soon(attempt, server)
                    nursery.start_soon(attempt, server)
            await until(lambda: joined or not uses_left(leader))
            await leader.kill()
        assert len(joined) <= 1
        left = [server for server in cluster.servers() if server is not leader]
        await until(lambda: not any(map(uses_left, left)))


@pytest.mark.parametrize("text", ["mesh1.client.x", "mesh1.client.", "x" * 5000, "mesh2.client.a.b.c@1:2", "a b\nc"])
def test_an_invalid_token_is_rejected_with_the_command_that_creates_one(text):
    with pytest.raises(ConfigError, match="mesh join-token create"):
        parse_join_token(text)


def test_a_token_may_contain_line_breaks():
    token = f"mesh1.client.{'p' * 22}.0123abcd.{'0' * 32}@10.0.0.1:8300,[fd00::1]:8300"
    assert parse_join_token(f" {token[:40]}\n{token[40:]}\n") == parse_join_token(token)
    assert parse_join_token(token).servers == (("10.0.0.1", 8300), ("fd00::1", 8300))


def test_a_call_with_a_secret_does_not_print_it():
    assert "hidden" not in repr(replace(JoinCall(b"", "n", "client"), secret="hidden"))


async def test_a_server_with_bootstrap_secure_never_accepts_agents_without_a_certificate():
    async with world(expect=1) as cluster:
        server = await cluster.start_server("s1", bootstrap_secure=True)
        port, was_closed = server.cluster.port, [server.cluster.port.is_closed]
        port.subscribe(lambda: was_closed.append(port.is_closed))
        await until(lambda: port.shown.is_certified)
        assert len(was_closed) > 1
        assert all(was_closed)
        assert server.cluster.store.agent_tls.guards_servers
        assert (await join(machine(await token_of(server)))).retry_join


async def test_with_bootstrap_secure_the_gossip_key_admits_no_client_until_an_operator_allows_that():
    async with world(expect=1) as cluster:
        server = await cluster.start_server("s1", bootstrap_secure=True, gossip_key=b"k" * 32)
        await until(lambda: server.cluster.port.shown.is_certified)
        csr = agents.request(agents.new_key(), "renamed")
        call = JoinCall(csr, "renamed", "client", key_proof=agents.proof(b"k" * 32, "join", csr))
        await server.backend.ask(AgentTlsCall(RequireTls(required=True, force=True)))
        with pytest.raises(Refused, match="requires a join token for new clients"):
            await server.cluster.agent_authority.join(call)
        await server.backend.ask(AgentTlsCall(RequireTls(required=True, force=True, clients_by_token=False)))
        assert (await server.cluster.agent_authority.join(call)).certificate_pem


async def check(server, token: str, **changes):
    parsed = parse_join_token(token)
    call = replace(JoinCheckCall("new", parsed.role, "127.0.0.1", parsed.token_id, parsed.secret), **changes)
    return await call_with_token(call, parsed, parsed.servers[0], Runtime(), datacenter="dc1")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"secret": "0" * 32}, "no such join token"),
        ({"role": "server"}, "is for a client"),
        ({"node": "S1"}, "is in use"),
        ({"credential": "wrong"}, "credential is mistyped"),
        ({"address": "localhost"}, "cannot reach an agent"),
        ({"address": "0.0.0.0"}, "cannot reach an agent"),
    ],
)
async def test_a_join_check_rejects_what_would_not_work_and_leaves_the_token_unused(changes, message):
    async with world(expect=1) as cluster:
        server = await closed(cluster)
        with pytest.raises(Refused, match=message):
            await check(server, await token_of(server), **changes)
        assert uses_left(server) == 1


@pytest.mark.slow
@pytest.mark.parametrize("is_recorded", [True, False])
async def test_only_a_compromised_host_takes_the_token_that_admitted_it_along(is_recorded, monkeypatch):
    monkeypatch.setattr("agent.server.ca.admission_list.ADMITTED_MAX", 256 if is_recorded else 0)
    async with world(expect=1) as cluster:
        server = await closed(cluster)
        used, other = await token_of(server, uses=9, ttl_s=9000.0), await token_of(server, ttl_s=9000.0)
        await join(machine(used, "Stolen"))
        cluster.clock_shifts_s["s1"] = 2 * REPEAT_S
        await join(machine(used, "retired"))
        await server.backend.ask(AgentTlsCall(RevokeAgent(node="retired")))
        assert uses_left(server) == 8
        await server.backend.ask(AgentTlsCall(RevokeAgent(node="stolen", compromised=True)))
        with pytest.raises(ConfigError, match="no such join token"):
            await join(machine(used, "renamed"))
        await join(machine(other, "next"))
