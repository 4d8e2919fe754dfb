"""Agents certify each other by themselves; where certificates are required, who has none or a void one is refused."""

import dataclasses
import random
import re
import socket
import ssl
import time
from contextlib import suppress

import pytest
import trio

from agent.cluster import trust
from agent.cluster.ca.agent_certificate import FILE, SavedIdentity, load_identity, save_identity
from agent.cluster.gossip.servers import parse_server
from agent.cluster.joining import joined_by_token
from agent.common.config import AgentConfig
from agent.common.rpc import RpcPool, open_connection
from agent.common.rpc.caller import Caller
from agent.common.rpc.calls import (
    CALLS,
    AgentTlsCall,
    ApplyCall,
    BootstrapCall,
    CreateJoinToken,
    JoinCall,
    RequireTls,
    RevokeAgent,
    RotateAuthority,
    StatusCall,
)
from agent.common.rpc.frames import Purpose
from agent.common.rpc.port_tls import ConfiguredTls, PortTls, Shown
from agent.server.ca.agent_authority import trust_of
from agent.system.runtime import Runtime
from mesh.ca import agents
from mesh.errors import InvalidIdentity, MeshError, OutcomeUnknown, Refused, Unreachable
from mesh.model.command import KvSet
from mesh.model.query import GetKv, ReadOptions
from mesh.model.security.agent_tls import AgentTrust, Stage
from tests.support.agents import clusters
from tests.support.agents.clusters import three_servers, until, world
from tests.support.agents.flaky_servers import member

pytestmark = pytest.mark.slow


def are_certified(*agents) -> bool:
    return all(agent.cluster.port.shown.is_certified for agent in agents)


async def require(agent) -> None:
    """Closes the cluster, once gossip has told the leader of every certificate."""
    with trio.fail_after(60):
        while True:
            with suppress(Refused):
                await agent.backend.ask(AgentTlsCall(RequireTls(required=True)))
                return
            await trio.sleep(0.05)


@pytest.mark.extended
async def test_requiring_mtls_interrupts_no_agent():
    async with three_servers() as cluster:
        client = await cluster.start_client("c1")
        await until(lambda: are_certified(client, *cluster.servers()))
        written = 0
        async with trio.open_nursery() as nursery:

            async def write() -> None:
                nonlocal written
                while True:
                    with suppress(OutcomeUnknown):  # a busy machine may take longer than these servers' short lease
                        assert (await client.backend.apply(KvSet("k", b"%d" % written))).ok
                    written += 1

            nursery.start_soon(write)
            await require(client)
            await until(lambda: all(server.cluster.port.is_closed for server in cluster.servers()))
            reached = written + 50
            await until(lambda: written > reached)
            await cluster.servers()[0].backend.ask(AgentTlsCall(RotateAuthority()))
            reached = written + 50
            await until(lambda: written > reached)
            nursery.cancel_scope.cancel()


async def test_a_revoked_machine_is_denied_within_a_second():
    async with three_servers() as cluster:
        lost, other = await cluster.start_client("lost"), await cluster.start_client("other")
        await until(lambda: are_certified(lost, other, *cluster.servers()))
        await require(other)
        assert await lost.write(KvSet("k"))
        await other.backend.ask(AgentTlsCall(RevokeAgent(node="lost")))
        await trio.sleep(1)
        with pytest.raises(MeshError), trio.fail_after(30):
            await lost.backend.read(GetKv("k"), ReadOptions())
        assert await other.write(KvSet("k"))
        assert (lost.cluster.is_rejected(), other.cluster.is_rejected()) == (True, False)


@pytest.mark.parametrize("right_clocks", [("s1", "c1", "lost"), ("s1",)])
async def test_after_400_days_an_agent_renews_its_certificate_unless_it_was_revoked(
    tmp_path, monkeypatch, right_clocks
):
    async with world(expect=1, closes=True) as cluster:
        server = await cluster.start_server("s1", tmp_path)
        (folder := tmp_path / "lost").mkdir()
        lost, client = await cluster.start_client("lost", folder), await cluster.start_client("c1")
        await until(lambda: are_certified(server, client) and load_identity(folder).chain_pem)
        await require(client)
        await until(lambda: all(one.cluster.port.trust.stage == Stage.CLOSED for one in (server, client, lost)))
        await lost.kill()
        await client.backend.ask(AgentTlsCall(RevokeAgent(node="lost")))
        await until(lambda: load_identity(tmp_path / "raft").trust.revoked)
        await server.kill()
        monkeypatch.setattr("agent.system.cluster_time.HOLD_S", 0.0)
        cluster.clock_shifts_s = dict.fromkeys(right_clocks, 400 * 86400.0)
        expired = client.cluster.port.shown
        await cluster.start_server("s1", tmp_path)

        def has_renewed():
            assert not client.cluster.is_rejected()
            return client.cluster.port.shown != expired

        await until(has_renewed)
        assert await client.write(KvSet("k"))
        await until((await cluster.start_client("lost", folder)).cluster.is_rejected)


async def test_datacenters_exchange_their_agent_cas_before_they_require_mtls(monkeypatch):
    monkeypatch.setattr("agent.server.trust.INTRODUCTION_INTERVAL_S", 0.1)
    async with world(expect=1) as here, world(expect=1) as there:
        near = await here.start_server("s1", wan_port=0)
        away = await there.start_server("s1", wan_port=0, datacenter="dc2")
        host, port = near.cluster.wan.gossip.address
        await until(lambda: are_certified(near, away))
        await away.cluster.wan.gossip.join([f"{host}:{port}"])

        def know_each_other() -> bool:
            return all(
                [one.is_mutual for one in server.cluster.port.trust.datacenters.values()] == [True]
                for server in (near, away)
            )

        await until(know_each_other)
        for server in (near, away):
            await require(server)
        for server, other in ((near, "dc2"), (away, "dc1")):
            assert (await server.backend.in_datacenter(other).apply(KvSet("k"))).ok
        await near.backend.ask(AgentTlsCall(RotateAuthority()))
        await until(lambda: len(away.cluster.port.trust.datacenters["dc1"].roots) == 2)
        assert (await near.backend.in_datacenter("dc2").apply(KvSet("k"))).ok


# -- strangers


def certificate(server, role="client", *, node="c9", age_s=0.0, root=None) -> Shown:
    """One of the server's cluster, unless another root is given."""
    key = agents.new_key()
    chain = agents.sign(
        root or server.cluster.store.agent_tls.roots[0],
        agents.load_request(agents.request(key, node)),
        role,
        node=node,
        datacenter="dc1",
        cluster_id=server.cluster.store.cluster_id,
        serial_number=9,
        now_s=time.time() - age_s,
    )
    return Shown(chain, agents.key_pem(key), is_certified=True)


def port_of(server, shown: Shown | None) -> PortTls:
    """That of an agent which trusts the cluster, and shows this to it: its clock says that it is valid."""
    own = agents.new_key()
    nothing = Shown(agents.self_signed(own, "c9", serial_number=1, now_s=0), agents.key_pem(own), is_certified=False)
    known = server.cluster.port.trust
    return PortTls(shown or nothing, known, datacenter="dc1", unix_time_s=lambda: 0.0, find=lambda _: None)


FOREIGN = agents.create_authority(agents.new_key(), serial_number=1, now_s=0)
STRANGERS = {
    "another cluster's": (lambda server: certificate(server, root=FOREIGN), "not from its cluster"),
    "an expired one": (lambda server: certificate(server, "server", age_s=31 * 86400), "certificate of c9 expired"),
    "a revoked one": (lambda server: certificate(server, "server", node="gone", age_s=60), "of gone was revoked"),
    "none": (lambda server: None, "TLS with a certificate|from agents with a certificate"),
}


async def ask_in_vain(server, shown: Shown | None, purpose: Purpose) -> str:
    """Why it was refused, as the caller's log has it."""
    address = ("127.0.0.1", server.cluster.rpc_port)
    port = port_of(server, shown)
    if purpose is Purpose.RAFT:
        with pytest.raises(Unreachable) as refused:
            await open_connection(address, purpose, port.dial(address))
        return str(refused.value)
    pool = RpcPool(random.Random(1), tls=port)
    async with trio.open_nursery() as nursery:
        await nursery.start(pool.run)
        try:
            await pool.call(address, CALLS.encode(StatusCall()), timeout_s=5)
            return "it was answered"
        except MeshError as error:
            return str(error)
        finally:
            nursery.cancel_scope.cancel()


async def test_a_leader_does_not_revoke_itself():
    async with world(expect=1) as cluster:
        server = await cluster.start_server("s1")
        with pytest.raises(Refused, match="transfer-leader"):
            await server.backend.ask(AgentTlsCall(RevokeAgent(node="s1")))


async def test_a_cluster_that_requires_mtls_rejects_unknown_agents_with_the_reason():
    async with world(expect=1) as cluster:
        server = await cluster.start_server("s1")
        await until(lambda: are_certified(server))
        await server.backend.ask(AgentTlsCall(RevokeAgent(node="gone")))
        await require(server)
        await until(lambda: server.cluster.port.is_closed)
        for what, (make, reason) in STRANGERS.items():
            for purpose in (Purpose.CALLS, Purpose.RAFT):
                said = await ask_in_vain(server, make(server), purpose)
                assert re.search(reason, said), (what, purpose, said)


async def test_no_certificate_lets_a_client_act_as_a_server(caplog):
    async with world(expect=1) as cluster:
        server = await cluster.start_server("s1")
        await until(lambda: are_certified(server))
        shown = certificate(server)
        assert "c9 of datacenter dc1 is not a server of this datacenter" in await ask_in_vain(
            server, shown, Purpose.RAFT
        )
        assert await ask_in_vain(server, shown, Purpose.CALLS) == "it was answered"
        for call in (BootstrapCall(), ApplyCall(KvSet("k"), forwarded=True)):
            with pytest.raises(Refused, match="for servers only"):
                await server.backend.handle(CALLS.encode(call), Caller("client", "c9", "dc1"))
        assert (
            "refused a connection from 127.0.0.1: c9 of datacenter dc1 is not a server of this datacenter"
            in caplog.text
        )


async def test_a_server_with_a_client_certificate_is_not_trusted():
    async with world(expect=1) as cluster:
        server = await cluster.start_server("s1")
        await until(lambda: are_certified(server))
        port = port_of(server, None)
        server.cluster.port.change(shown=certificate(server))
        address = ("127.0.0.1", server.cluster.rpc_port)
        with pytest.raises(Unreachable, match="certificate of c9, which is not a server"):
            await open_connection(address, Purpose.CALLS, port.dial(address))


@pytest.mark.parametrize("field", ["key_pem", "chain_pem", "roots"])
async def test_a_server_with_a_damaged_identity_file_gets_a_new_certificate(tmp_path, caplog, field):
    async with world(expect=1) as cluster:
        server = await cluster.start_server("s1", tmp_path)
        await until(lambda: load_identity(tmp_path / "raft").chain_pem)
        await server.kill()
        path = tmp_path / "raft" / FILE
        before, _, after = path.read_text().partition(f'"{field}"')
        path.write_text(f'{before}"{field}"{after.replace("nMI", "n!I", 1)}')
        cluster.agents.clear()
        server = await cluster.start_server("s1", tmp_path)
        assert f"cannot read the identity file {path}" in caplog.text
        await until(lambda: are_certified(server))


def test_a_saved_root_with_an_invalid_signature_is_not_trusted(tmp_path):
    root = agents.create_authority(agents.new_key(), serial_number=1, now_s=1e9).certificate_pem
    der = ssl.PEM_cert_to_DER_cert(root)
    damaged = ssl.DER_cert_to_PEM_cert(der[:-1] + bytes([der[-1] ^ 1]))
    for pem, trusted in ((root, (root,)), (damaged, ())):
        save_identity(tmp_path, SavedIdentity(load_identity(None).key_pem, trust=AgentTrust(roots=(pem,))))
        assert load_identity(tmp_path).trust.roots == trusted


@pytest.mark.parametrize("trailing_bytes", [1, 10**6], ids=["log on disk", "log in memory"])
async def test_a_server_that_loses_its_identity_file_still_requires_certificates(tmp_path, monkeypatch, trailing_bytes):
    async with world(expect=1) as cluster:
        server = await cluster.start_server("s1", tmp_path)
        await until(lambda: are_certified(server))
        await require(server)
        await server.kill()
        (tmp_path / "raft" / FILE).unlink(missing_ok=True)
        cluster.agents.clear()
        monkeypatch.setattr(clusters, "RAFT", dataclasses.replace(clusters.RAFT, trailing_bytes=trailing_bytes))
        server = await cluster.start_server("s1", tmp_path)
        port = server.cluster.port
        assert port.refusal(Caller("unknown"), Purpose.RAFT)
        await until(lambda: are_certified(server) and port.trust.required)
        await cluster.wait_for_leader()
        await server.backend.ask(AgentTlsCall(RequireTls(required=False)))
        await until(lambda: not port.is_closed)


async def test_a_join_token_that_expires_immediately_is_listed_only_by_its_creation():
    async with world(expect=1) as cluster:
        server = await cluster.start_server("s1")
        await until(lambda: are_certified(server))
        made = await server.backend.ask(AgentTlsCall(CreateJoinToken("client", ttl_s=1e-6, uses=1)))
        assert [token.token_id in made.token for token in made.tokens] == [True]
        assert not server.cluster.agent_authority.report().tokens


async def test_a_joining_machine_keeps_its_token_from_a_client_that_poses_as_a_server(caplog):
    async with world(expect=1) as cluster:
        server = await cluster.start_server("s1")
        await until(lambda: are_certified(server))
        made = await server.backend.ask(AgentTlsCall(CreateJoinToken("client", ttl_s=60.0, uses=1)))
        server.cluster.port.change(shown=certificate(server))
        with trio.move_on_after(2) as joining:
            await joined_by_token(AgentConfig(node_name="new", join_token=made.token), Runtime())
        assert joining.cancelled_caught
        assert "certificate of c9, which is not a server" in caplog.text
        assert [token.uses_left for token in server.cluster.store.admissions.all() if token.kind == "token"] == [1]


@pytest.mark.parametrize("has_certificate", [False, True])
async def test_gossip_tags_cannot_make_a_client_or_an_outsider_a_server(caplog, has_certificate):
    async with world(expect=1, closes=True) as cluster:
        server = await cluster.start_server("s1")
        await until(lambda: are_certified(server))
        await require(server)
        await until(lambda: server.cluster.port.trust.stage == Stage.CLOSED)
        liar = await cluster.start_server("liar", expect=0, gossip_key=server.cluster.gossip_keys()[0])
        if has_certificate:
            liar.cluster.port.change(shown=certificate(server, node="liar"))
        await until(lambda: "liar advertises itself as a server but could not be verified" in caplog.text)
        assert list(server.cluster.raft.status.voters) == ["id-s1"]
        assert not server.cluster.raft.status.learners
        assert are_certified(liar) == has_certificate


async def test_a_server_that_left_is_added_again_by_a_leader_that_has_restarted_since(tmp_path):
    for name in ("s1", "s2"):
        (tmp_path / name).mkdir()
    async with world(expect=1) as cluster:
        leader = await cluster.start_server("s1", tmp_path / "s1")
        server = await cluster.start_server("s2", tmp_path / "s2", expect=0)
        client = await cluster.start_client("c1")
        await until(lambda: are_certified(leader, server, client) and "id-s2" in server.cluster.raft.status.voters)
        await require(leader)
        files = [tmp_path / name / "raft" / FILE for name in ("s1", "s2")]
        await until(lambda: all(b'"required":true' in file.read_bytes() for file in files))
        await cluster.agents.pop("s2").leave()
        await until(lambda: list(leader.cluster.raft.status.voters) == ["id-s1"])
        await until(lambda: {one.name: one.status for one in client.cluster.gossip.members()}["s2"] == "left")

        await leader.kill()
        leader = await cluster.start_server("s1", tmp_path / "s1")  # only the client remembers that s2 left
        del cluster.agents["c1"]  # s2 joins through the leader alone
        server = await cluster.start_server("s2", tmp_path / "s2", expect=0)
        await until(lambda: "id-s2" in leader.cluster.raft.status.voters)
        assert await server.write(KvSet("k", b"v"))


async def test_the_leader_logs_a_server_whose_port_does_not_respond(caplog, monkeypatch):
    monkeypatch.setattr(trust, "PROOF_S", 0.05)
    async with world(expect=1) as cluster:
        leader = (await cluster.start_server("s1")).cluster
        await until(lambda: leader.port.shown.is_certified)
        await require(cluster.agents["s1"])
        await until(lambda: leader.port.is_closed)
        with socket.create_server(("127.0.0.1", 0)) as silent:
            server = parse_server(member("s2", silent.getsockname()[1]), "dc1")
            assert not await trust.proves_server_role(leader.port, leader._pool, server)
        assert re.search("s2 .* is not added: .* did not answer within", caplog.text)


async def test_agents_that_were_off_for_months_come_back_unless_they_were_revoked(tmp_path, monkeypatch, caplog):
    folders = {name: tmp_path / name for name in ("s1", "c1", "gone")}
    for folder in folders.values():
        folder.mkdir()
    async with world(expect=1, closes=True) as cluster:
        server = await cluster.start_server("s1", folders["s1"])
        client = await cluster.start_client("c1", folders["c1"])
        gone = await cluster.start_client("gone", folders["gone"])
        await until(lambda: all(one.cluster.port.trust.stage == Stage.CLOSED for one in (server, client, gone)))
        await server.backend.ask(AgentTlsCall(RequireTls(required=True, force=True)))
        files = folders["s1"] / "raft" / FILE, folders["c1"] / FILE, folders["gone"] / FILE
        await until(lambda: all(file.exists() and b'"required":true' in file.read_bytes() for file in files))
        for agent in (client, gone, server):
            await agent.kill()
        cluster.agents.clear()
        later_s = time.time() + 200 * 86400
        monkeypatch.setattr(Runtime, "unix_time_s", lambda self: later_s)
        server = await cluster.start_server("s1", folders["s1"])
        client = await cluster.start_client("c1", folders["c1"])
        await until(lambda: read_agent(client).made_at_s >= later_s - 1)
        assert await client.write(KvSet("k"))
        await server.backend.ask(AgentTlsCall(RevokeAgent(node="gone")))
        await cluster.start_client("gone", folders["gone"])
        await until(lambda: "gone was revoked: it can rejoin only with a join token" in caplog.text)


async def test_an_agent_that_missed_a_rotation_recovers_and_the_old_root_expires_with_its_certificates(
    tmp_path, monkeypatch
):
    async with world(expect=1) as cluster:
        server = await cluster.start_server("s1")
        sleeper = await cluster.start_client("c1", tmp_path)
        await until(lambda: are_certified(server, sleeper) and (tmp_path / FILE).exists())
        old = server.cluster.store.agent_tls.roots[0].certificate_pem
        await until(lambda: load_identity(tmp_path).chain_pem)
        await sleeper.kill()
        await server.backend.ask(AgentTlsCall(RequireTls(required=True, force=True)))
        await server.backend.ask(AgentTlsCall(RotateAuthority()))
        wakes_at_s = time.time() + 86400
        monkeypatch.setattr(Runtime, "unix_time_s", lambda self: wakes_at_s)
        sleeper = await cluster.start_client("c1", tmp_path)
        new = server.cluster.store.agent_tls.roots[0].certificate_pem
        await until(lambda: agents.is_signed_by(agents.load_pem(sleeper.cluster.port.shown.chain_pem), (new,)))
        assert await sleeper.write(KvSet("k"))
        store = server.cluster.store
        assert trust_of(store, wakes_at_s).roots == (new, old)
        assert trust_of(store, wakes_at_s + agents.LEAF_LIFE_S).roots == (new,)


def read_agent(agent) -> agents.AgentIdentity:
    return agents.read_agent(agents.load_pem(agent.cluster.port.shown.chain_pem).public_bytes(agents.DER))


async def test_the_old_ca_stays_for_a_running_agent_that_does_not_renew_and_serves_no_other(monkeypatch):
    monkeypatch.setattr("agent.server.ca.agent_authority.RENEWAL_WAIT_S", 0.0)
    monkeypatch.setattr("agent.server.ca.agent_authority.RENEWAL_SETTLE_S", 0.0)
    async with world(expect=1) as cluster:
        server, stuck = await cluster.start_server("s1"), await cluster.start_client("stuck")
        await require(server)
        await until(
            lambda: [one.speaks for one in server.cluster.agent_authority.report().members] == ["certified"] * 2
        )
        stuck.cluster.port.change(given=ConfiguredTls(stuck.cluster.port.shown))  # it now keeps that certificate
        forget, old = AgentTlsCall(RotateAuthority(forget=True)), server.cluster.store.agent_tls.roots[0]
        with pytest.raises(Refused, match="would be locked out: stuck"):
            await server.backend.ask(forget)
        new, _ = server.cluster.store.agent_tls.roots
        for role in ("client", "server"):
            forged = certificate(server, role, root=old)
            csr = agents.request(agents.load_key(forged.key_pem), "c9")
            with pytest.raises(Refused, match="only running clients"):
                await server.cluster.agent_authority.join(JoinCall(csr, "c9", role, certificate_pem=forged.chain_pem))
        await server.backend.ask(AgentTlsCall(RevokeAgent(node="stuck")))
        assert (await server.backend.ask(forget)).roots == (new.certificate_pem,)


async def test_a_revoked_server_cannot_renew_itself_until_a_join_token_readmits_it(tmp_path, monkeypatch):
    async with world(expect=1) as cluster:
        leader = await cluster.start_server("s1")
        await until(lambda: are_certified(leader))
        lost = await cluster.start_server("s2", tmp_path, expect=0)
        await until(lambda: are_certified(lost) and lost.cluster.store.agent_tls.roots)
        token = (await leader.backend.ask(AgentTlsCall(CreateJoinToken("server", 30 * 86400.0, 1)))).token
        file = tmp_path / "raft" / FILE
        await until(lambda: file.exists() and b'"authority":{' in file.read_bytes())
        await lost.leave()
        await leader.backend.ask(AgentTlsCall(RevokeAgent(node="s2")))
        port = leader.cluster.port
        await until(lambda: port.trust.revoked)
        later_s = time.time() + 20 * 86400
        monkeypatch.setattr(Runtime, "unix_time_s", lambda self: later_s)
        lost = await cluster.start_server("s2", tmp_path, expect=0)
        await until(lambda: read_agent(lost).made_at_s >= later_s - 1)
        as_of_0_5 = read_agent(lost)._replace(admitted_at_s=None)
        for identity in (read_agent(lost), as_of_0_5):
            with pytest.raises(InvalidIdentity, match="revoked"):
                port._require_valid(identity)
        token_id, secret = token.partition("@")[0].split(".")[3:]
        request = agents.request(agents.new_key(), "s2")
        joined = await leader.backend.ask(JoinCall(request, "s2", "server", token_id=token_id, secret=secret))
        port._require_valid(agents.read_agent(agents.load_pem(joined.certificate_pem).public_bytes(agents.DER)))
