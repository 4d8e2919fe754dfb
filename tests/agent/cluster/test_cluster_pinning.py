"""A client agent whose gossip pool has the servers of two clusters."""

import random

import msgspec
import trio

from agent.cluster.cluster_pinning import BESIDE_S, ClusterPinning
from agent.cluster.gossip.servers import CLUSTER_TAG, ServerList
from mesh.gossip.events import MemberFailed, MemberJoined, MemberLeft
from mesh.gossip.members import Member
from tests.support.agents.flaky_servers import member


def server(name: str, cluster_id: str, node_id: str = "") -> Member:
    plain = member(name, node_id=node_id)
    return msgspec.structs.replace(plain, tags={**plain.tags, CLUSTER_TAG: cluster_id})


def failed(one: Member) -> MemberFailed:
    return MemberFailed(msgspec.structs.replace(one, status="failed"))


class Client:
    def __init__(self, data_dir: str = "", trusted_id: str = "A") -> None:
        self.servers = ServerList("dc1", random.Random(1))
        self.allegiance = ClusterPinning(self.servers, data_dir, lambda: trusted_id)

    def hear(self, *events: object) -> None:
        for event in events:
            self.servers.handle_event(event)

    def asks(self) -> str | None:
        preferred = self.servers.preferred()
        return None if preferred is None else preferred.name

    def successors(self) -> list[str]:
        return [one.name for one in self.allegiance.successors()]

    async def run(self) -> None:
        await self.allegiance.run(lambda _: trio.lowlevel.checkpoint())


async def test_an_agent_stays_with_its_cluster_while_all_its_servers_are_down(autojump_clock, caplog):
    client, own, other = Client(), server("own", "A"), server("other", "B")
    client.hear(MemberJoined(own))
    assert client.asks() == "own"
    client.hear(MemberJoined(other))
    await trio.sleep(BESIDE_S)
    client.hear(failed(own))
    assert (client.asks(), client.successors()) == (None, [])
    assert "`mesh join ADDRESS`" in caplog.text
    client.hear(MemberJoined(own))
    assert client.asks() == "own"
    client.hear(MemberLeft(msgspec.structs.replace(own, status="left")))
    assert (client.asks(), client.successors()) == (None, ["other"])


async def test_a_cluster_that_replaces_the_agents_own_is_its_successor(autojump_clock):
    client, old, new = Client(), server("5fe1", "A"), server("90ab", "B")
    client.hear(MemberJoined(old))
    assert client.asks() == "5fe1"
    client.hear(MemberJoined(new))  # a new container: gossip has not noticed yet that the old one is gone
    await trio.sleep(BESIDE_S / 2)
    client.hear(failed(old))
    assert (client.asks(), client.successors()) == (None, ["90ab"])


async def test_a_rebuilt_server_is_not_used_before_the_agent_trusts_its_cluster(autojump_clock):
    client = Client()
    client.hear(MemberJoined(server("s1", "A", "id-1")))
    assert client.asks() == "s1"
    client.hear(MemberJoined(server("s1", "B", "id-2")))
    assert (client.asks(), client.successors()) == (None, ["s1"])


async def test_the_pinned_cluster_survives_a_restart(autojump_clock, tmp_path, nursery):
    first = Client(str(tmp_path))
    nursery.start_soon(first.run)
    await trio.testing.wait_all_tasks_blocked()
    first.hear(MemberJoined(server("own", "A")))
    await trio.sleep(2)
    while not (tmp_path / "cluster-id").exists():  # written by a thread
        await trio.sleep(0.01)
    again = Client(str(tmp_path), trusted_id="")
    again.hear(MemberJoined(server("other", "B")), MemberJoined(server("own", "A")))
    assert again.asks() == "own"

    nursery.start_soon(again.run)
    while "B" not in (tmp_path / "cluster-id").read_text():
        await trio.sleep(BESIDE_S / 10)
    third = Client(str(tmp_path), trusted_id="")
    third.hear(MemberJoined(server("other", "B")), MemberJoined(server("own", "A")), failed(server("own", "A")))
    assert (third.asks(), third.successors()) == (None, [])
