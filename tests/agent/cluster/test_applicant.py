"""An agent's way into a closed cluster, and out of a lost one."""

import random
from contextlib import suppress

import pytest
import trio

from agent.cluster import applicant
from agent.cluster.ca.agent_certificate import FILE
from agent.common.rpc.calls import AgentTlsCall, RequireTls, TrustCall
from agent.common.rpc.pool import call_once
from agent.server.bootstrap import AWAITING_FILE, RETRY_S
from mesh.errors import Unreachable
from mesh.model.command import KvSet
from mesh.model.security.agent_tls import Stage
from tests.support.agents.clusters import until, world
from tests.support.host.deadlines import DEADLINE_S

pytestmark = pytest.mark.slow
OWN_KEY = bytes(32)


async def closed(*agents) -> None:
    await until(lambda: all(agent.cluster.port.trust.stage == Stage.CLOSED for agent in agents))


async def test_servers_that_are_referred_to_each_other_by_a_stale_member_still_found_a_cluster():
    async with world(expect=1, closes=True) as old, world(expect=2, closes=True) as new:
        server, first = await old.start_server("old"), await new.start_server("s1")
        await closed(server)
        server.cluster.applicant._referral = lambda: (f"127.0.0.1:{first.cluster.rpc_port}",)
        new.agents["old"] = server
        second = await new.start_server("s2")
        await closed(first, second)
        assert first.cluster.store.cluster_id != server.cluster.store.cluster_id


@pytest.mark.parametrize("gossip_key", [b"", OWN_KEY], ids=["generated key", "operator's key"])
async def test_servers_that_know_of_a_cluster_found_another_only_when_their_operator_asks(tmp_path, gossip_key):
    async def start(*names):
        for name in names:
            (tmp_path / name).mkdir(exist_ok=True)
            await new.start_server(name, tmp_path / name, gossip_key=gossip_key)

    async def stop(*names):
        for name in names:
            await new.agents.pop(name).kill()

    async def stay_without_a_cluster():
        await until(lambda: all(one.cluster.join_statistics()["founding_advice"] for one in new.servers()))
        await trio.sleep(2 * RETRY_S)
        assert not any(one.cluster.raft.has_state() for one in new.servers())

    async with world(expect=1, closes=True) as old, world(expect=2, closes=True) as new:
        server = await old.start_server("old", gossip_key=gossip_key)
        await closed(server)
        await server.backend.ask(AgentTlsCall(RequireTls(required=True, servers_by_token=True)))
        await start("s2")
        with suppress(Unreachable):
            await new.agents["s2"].cluster.gossip.join(["{}:{}".format(*server.cluster.gossip.address)])
        await stay_without_a_cluster()
        await server.kill()
        await stop("s2")
        await start("s2", "s3")  # s3 has never met the cluster
        await stay_without_a_cluster()
        await stop("s2", "s3")
        await start("s3", "s1")
        await stay_without_a_cluster()

        await stop("s1", "s3")
        for name in ("s1", "s3"):
            (tmp_path / name / "raft" / AWAITING_FILE).unlink()
        await start("s1", "s3")
        await new.wait_for_leader()


async def test_a_client_on_the_same_machine_follows_a_rebuilt_server_that_has_the_same_key():
    async with world(expect=1, closes=True) as cluster:
        server = await cluster.start_server("s1", gossip_key=OWN_KEY)
        client = await cluster.start_client("c1", gossip_key=OWN_KEY)
        await closed(server, client)
        await cluster.agents.pop("s1").kill()
        del cluster.agents["c1"]
        rebuilt = await cluster.start_server("s2", gossip_key=OWN_KEY)
        await closed(rebuilt)
        await client.cluster.gossip.join(["{}:{}".format(*rebuilt.cluster.gossip.address)])
        assert await client.write(KvSet("k"))
        assert client.cluster.port.trust.roots == rebuilt.cluster.port.trust.roots


async def test_a_client_names_the_move_while_gossip_still_lists_its_replaced_server(monkeypatch, caplog):
    async with world(expect=1, closes=True) as own, world(expect=1, closes=True) as other:
        server, client = await own.start_server("s1"), await own.start_client("c1")
        foreign = await other.start_server("s2")
        await closed(server, client, foreign)
        address = ("127.0.0.1", foreign.cluster.rpc_port)
        monkeypatch.setattr(applicant, "place_of_peer", lambda _host: "private")
        monkeypatch.setattr(client.cluster.applicant, "_own_servers", lambda: (address,))

        with pytest.raises(Unreachable, match="not from this agent's cluster"):
            await call_once(TrustCall(), address, client.cluster.port.copy(), random.Random(1), timeout_s=DEADLINE_S)
        assert "not from this agent's cluster" not in caplog.text
        assert not client.cluster.join_statistics()["next_step"]

        client.cluster._pool.keep_open(address)
        await until(lambda: "run `mesh join 127.0.0.1`" in caplog.text)
        assert "run `mesh join 127.0.0.1`" in client.cluster.join_statistics()["next_step"]


async def test_a_running_cluster_keeps_a_client_that_is_told_to_join_another():
    async with world(expect=1, closes=True) as own, world(expect=1, closes=True) as other:
        server, client = await own.start_server("s1"), await own.start_client("c1")
        foreign = await other.start_server("s2")
        await closed(server, client, foreign)
        await until(client.cluster.has_leader)
        with pytest.raises(Unreachable, match="belongs to another cluster"):
            await client.cluster.join("{}:{}".format(*foreign.cluster.gossip.address))
        assert await client.write(KvSet("k"))
        assert client.cluster.port.trust.cluster_id == server.cluster.store.cluster_id


async def test_a_server_without_its_certificate_returns_although_the_quorum_needs_it(tmp_path):
    async with world(expect=2, closes=True) as cluster:
        first, second = await cluster.start_server("s1"), await cluster.start_server("s2", tmp_path)
        await closed(first, second)
        await until(lambda: first.cluster.store.cluster_id in (tmp_path / "raft/origin.json").read_text())
        await cluster.agents.pop("s2").kill()
        (tmp_path / "raft" / FILE).unlink(missing_ok=True)
        second = await cluster.start_server("s2", tmp_path, rpc_port=second.cluster.rpc_port)
        assert await second.write(KvSet("k"))


async def test_a_client_with_the_operators_key_does_not_move_to_a_cluster_without_it():
    async with world(expect=1, closes=True) as own, world(expect=1, closes=True) as other:
        server = await own.start_server("s1", gossip_key=OWN_KEY)
        client, foreign = await own.start_client("c1", gossip_key=OWN_KEY), await other.start_server("s2")
        await closed(server, client, foreign)
        await server.kill()
        await until(lambda: client.cluster.servers.preferred() is None)
        with pytest.raises(Unreachable, match="does not have this cluster's gossip key"):
            await client.cluster.gossip.join(["{}:{}".format(*foreign.cluster.gossip.address)])
        assert client.cluster.gossip_keys() == (OWN_KEY,)
