"""Subscriptions between real servers and client agents."""

import random
from functools import partial

import pytest
import trio

from agent.cluster.state.follow import follow
from agent.cluster.subscriptions import views
from agent.common.rpc.connection import open_connection
from agent.common.rpc.frames import FrameStream, Purpose, frame
from agent.server.raft import driver
from agent.server.subscriptions import outbox
from mesh.errors import PermissionDenied, UnknownToken
from mesh.model.catalog import Node, Proxy, Service
from mesh.model.check import Check
from mesh.model.command import AclDelete, AclModeSet, AclSet, KvDelete, KvSet, Register
from mesh.model.query import GetKv, ListKv, ListServiceHealth, ReadOptions, StandingRead
from mesh.model.security.acl import AclMode, AclPolicy, AclToken, Grants, Rule
from mesh.state import bulk
from mesh.subscriptions.messages import BATCHES, REQUESTS, Request, Subscribe, Topic
from mesh.subscriptions.subscriber import Subscriber
from mesh.wire import encode
from tests.support.agents.clusters import three_servers, until, world
from tests.support.host.deadlines import DEADLINE_S

pytestmark = pytest.mark.slow

API = ListServiceHealth("api", connect=True)
STALE = ReadOptions(consistency="stale")


def instance(number: int, status: str = "passing", output: str = "") -> Register:
    node = f"host-{number}"
    service = Service("api-proxy", "p", kind="connect-proxy", port=21000, proxy=Proxy("api"))
    return Register(Node(node, f"10.0.0.{number}"), service, (Check(node, "up", "up", status, "", output, "p"),))


def metric(agent, name: str) -> float:
    lines = agent.cluster._metrics.prometheus_text().splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.rpartition(" ")[0] == name)


def snapshots(servers) -> float:
    return sum(metric(server, 'mesh_subscriptions_sent{kind="snapshots"}') for server in servers)


def server_of(cluster):
    """Return the server that has the only subscription stream, or None."""
    return next((one for one in cluster.servers() if metric(one, "mesh_subscriptions_streams")), None)


async def connected_server(cluster):
    await until(lambda: server_of(cluster))
    return server_of(cluster)


async def followed(nursery, client, query) -> list:
    # The agent reconnects once it has its certificate. A later resumption would deliver the same value again.
    stream = client.backend._views._client
    await until(lambda: stream.is_current and stream._connection.dialled.is_shown)
    values = []

    def deliver(answer):
        values.append(answer.value)

    nursery.start_soon(partial(follow, client.backend, query, deliver, rng=random.Random(1), for_sidecars=True))
    await until(lambda: values)
    await client.backend.read(query, StandingRead(for_sidecars=True))  # the server has then counted the snapshot
    return values


async def test_a_health_change_sends_one_row_and_check_output_sends_nothing(nursery):
    async with world(expect=1) as cluster:
        server, client = await cluster.start_server("s1"), await cluster.start_client("c1")
        await server.write(*map(instance, range(100)))
        values = await followed(nursery, client, API)
        before = metric(server, "mesh_subscriptions_sent_bytes")
        await server.write(instance(7, output="slow"))
        await client.backend.read(API, StandingRead(for_sidecars=True))  # passes a barrier
        await server.write(instance(7, "critical", "down"))
        await until(lambda: len(values) == 2 and metric(server, "mesh_subscriptions_sent_bytes") > before + 300)
        assert [row.node.node for row in values[1] if row.status == "critical"] == ["host-7"]
        assert sum(old is not new for old, new in zip(*values, strict=True)) == 1
        assert metric(server, "mesh_subscriptions_sent_bytes") - before < 1000


async def test_an_agent_resumes_on_another_server_without_a_snapshot(nursery):
    async with three_servers() as cluster:
        client = await cluster.start_client("c1")
        await client.write(instance(1))
        values = await followed(nursery, client, API)
        first = await connected_server(cluster)
        await first.kill()
        before = snapshots(cluster.servers())
        await until(lambda: server_of(cluster) and metric(client, "mesh_subscriptions_current"))
        await client.backend.read(API, StandingRead(for_sidecars=True))
        assert snapshots(cluster.servers()) == before
        await client.write(instance(2))
        await until(lambda: len(values[-1]) == 2)


async def test_an_outage_is_reported_once_and_its_end_without_waiting_for_a_change(nursery, tmp_path):
    async with world(expect=1) as cluster:
        server, client = await cluster.start_server("s1", tmp_path), await cluster.start_client("c1")
        await followed(nursery, client, API)
        client.cluster._views._hold_s, reached = 0.2, []

        def contact(**outcome: bool) -> None:
            reached.append(outcome["reached"])

        nursery.start_soon(partial(follow, client.backend, API, lambda _: None, rng=random.Random(1), contact=contact))
        await until(lambda: reached[-1:] == [True])
        await server.kill()
        await until(lambda: reached[-1:] == [False])
        count = len(reached)
        await trio.sleep(0.7)
        assert len(reached) == count
        await cluster.start_server("s1", tmp_path)
        await until(lambda: reached[-1])


async def test_a_follower_that_is_cut_off_hands_its_subscribers_over(nursery):
    async with three_servers() as cluster:
        client = await cluster.start_client("c1")
        values = await followed(nursery, client, API)
        first = await connected_server(cluster)
        await first.cluster.hand_over()
        await until(lambda: cluster.leader() not in (None, first))
        first.cluster.subscriptions._freshness._bound_s = 0.3
        first.cluster.raft.receive_message = lambda *_: None  # gossip and RPC go on working
        await cluster.leader().write(instance(1))
        await until(lambda: values[-1])
        assert "host-1" not in first.cluster.store.catalog.nodes


async def test_a_blocking_query_sees_every_write_that_was_committed_before_it():
    async with three_servers() as cluster:
        client = await cluster.start_client("c1")
        await until(lambda: client.cluster.port.shown.is_certified)
        await client.write(KvSet("k"))
        await client.backend.read(API, StandingRead())
        await (await connected_server(cluster)).cluster.hand_over()
        for number in range(10):
            await (await cluster.wait_for_leader()).write(KvSet("k", bytes([number])))
            assert (await client.backend.read(GetKv("k"), ReadOptions(min_index=1))).value.value == bytes([number])
        assert client.backend.read_at_once(GetKv("k"), ReadOptions()) is None
        await until(lambda: client.backend.read_at_once(GetKv("k"), STALE))


async def test_a_server_is_not_current_until_a_slow_entry_is_fully_applied(monkeypatch):
    may_finish, run_sliced = trio.Event(), driver.run_sliced

    async def delayed(*arguments, **options):
        await may_finish.wait()
        return await run_sliced(*arguments, **options)

    async def finish_later():
        await trio.sleep(0.05)
        may_finish.set()

    monkeypatch.setattr(driver, "run_sliced", delayed)
    monkeypatch.setattr(bulk, "TREE_KEYS_MAX", 1)
    async with world(expect=1) as cluster, trio.open_nursery() as nursery:
        server = await cluster.start_server("s1")
        await server.write(KvSet("a"), KvSet("b"))
        nursery.start_soon(server.write, KvDelete("", recurse=True))
        await until(lambda: server.cluster.raft._peer.log.is_held)
        nursery.start_soon(finish_later)
        assert await server.cluster.subscriptions._freshness.confirm()
        assert not server.cluster.store.kv.rows


async def test_cached_reads_do_not_use_up_the_subscriptions_of_callers(monkeypatch):
    monkeypatch.setattr(views, "CALLER_TOPICS_MAX", 1)
    async with world(expect=1) as cluster:
        _, client = await cluster.start_server("s1"), await cluster.start_client("c1")
        await client.write(KvSet("a"))
        for number in range(3):
            await client.backend.read(GetKv(str(number)), StandingRead())
        subscribed = []
        monkeypatch.setattr(
            Subscriber, "add", lambda *args, add=Subscriber.add: subscribed.append(args[1]) or add(*args)
        )
        for key in "aabb":
            await client.backend.read(GetKv(key), ReadOptions(consistency="stale"))
        assert [view.encoded for view in subscribed] == [encode(Topic(GetKv("a"), None, False))]


async def test_a_long_query_takes_the_room_of_several_subscriptions(monkeypatch):
    monkeypatch.setattr(views, "CALLER_TOPICS_MAX", 3)
    first, second = (letter * views.USUAL_TOPIC_BYTES for letter in "ab")
    async with world(expect=1) as cluster:
        _, client = await cluster.start_server("s1"), await cluster.start_client("c1")
        await client.write(KvSet("c"))
        for key in (first, first, second, second, "c", "c"):
            await client.backend.read(GetKv(key), STALE)
        await until(lambda: client.backend.read_at_once(GetKv("c"), STALE))
        assert client.backend.read_at_once(GetKv(first), STALE)
        assert client.backend.read_at_once(GetKv(second), STALE) is None


async def test_cached_reads_do_not_use_up_the_subscriptions_of_sidecars(monkeypatch):
    monkeypatch.setattr(views, "SIDECAR_TOPICS_MAX", 8)
    async with world(expect=1) as cluster:
        _, client = await cluster.start_server("s1"), await cluster.start_client("c1")
        await client.write(instance(1, output="left out by a subscription"))
        for number in range(8):
            await client.backend.read(GetKv(str(number)), StandingRead())  # as the cache does for each entry
        result = await client.backend.read(API, StandingRead(for_sidecars=True))
        assert not result.value[0].checks[0].output


async def test_a_repeated_stale_read_is_served_locally_and_sees_the_agents_own_writes():
    async with world(expect=1) as cluster:
        _, client = await cluster.start_server("s1"), await cluster.start_client("c1")
        await client.write(KvSet("k", b"old"))
        await client.backend.read(GetKv("k"), STALE)
        assert client.backend.read_at_once(GetKv("k"), STALE) is None
        await client.backend.read(GetKv("k"), STALE)
        await until(lambda: client.backend.read_at_once(GetKv("k"), STALE))
        assert client.backend.read_at_once(GetKv("k"), ReadOptions(consistency="stale", max_stale_s=1)) is None
        await client.write(KvSet("k", b"new"))
        assert client.backend.read_at_once(GetKv("k"), STALE) is None
        await until(lambda: client.backend.read_at_once(GetKv("k"), STALE))
        assert client.backend.read_at_once(GetKv("k"), STALE).value.value == b"new"


async def test_a_stale_read_waits_for_the_agents_own_write_instead_of_calling_a_follower(monkeypatch):
    monkeypatch.setattr("agent.cluster.subscriptions.views.OWN_WRITES_S", 30.0)
    async with three_servers() as cluster:
        client = await cluster.start_client("c1")
        await until(lambda: client.cluster.port.shown.is_certified)
        await client.write(KvSet("k"))
        await client.backend.read(API, StandingRead())
        await client.backend.read(GetKv("k"), ReadOptions(min_index=1))
        await until(lambda: client.backend.read_at_once(GetKv("k"), STALE))
        servers = client.cluster.servers
        while servers.preferred().node_id == cluster.leader().cluster.node_id:
            servers.rebalance()
        for number in range(10):
            await client.write(KvSet("k", bytes([number])))
            assert (await client.backend.read(GetKv("k"), STALE)).value.value == bytes([number])


async def test_a_view_follows_the_permissions_of_its_token():
    def policy(prefix: str) -> AclSet:
        return AclSet(AclPolicy("p", "p", rules=(Rule("key", prefix, is_prefix=True, level="read"),)))

    def keys() -> list[str] | None:
        result = reader.read_at_once(ListKv(""), STALE)
        return result and [row.key for row in result.value]

    async with world(expect=1) as cluster:
        server, client = await cluster.start_server("s1"), await cluster.start_client("c1")
        await until(lambda: server.cluster.store.cluster_id)
        token = AclSet(AclToken("a", "secret", grants=Grants(policies=("p",))))
        await server.write(KvSet("a"), KvSet("b"), policy(""), token, AclModeSet(AclMode("deny", "deny")))
        await client.backend.read(API, StandingRead())
        reader = client.backend.on_behalf("secret")
        await reader.read(ListKv(""), StandingRead())
        await until(lambda: keys() == ["a", "b"])
        await server.write(policy("a"))
        await until(lambda: keys() == ["a"])
        assert reader.read_at_once(ListKv(""), STALE).meta.is_less
        with pytest.raises(PermissionDenied):
            await reader.read(GetKv("b"), ReadOptions(min_index=1))
        await server.write(AclDelete("token", ("a",)))
        await until(lambda: keys() is None)
        with pytest.raises(UnknownToken):
            await reader.read(ListKv(""), ReadOptions(min_index=1))


async def raw_stream(server, *topics: bytes):
    connection = await open_connection(("127.0.0.1", server.cluster.rpc_port), Purpose.SUBSCRIPTIONS, None)
    await connection.stream.send_all(frame(REQUESTS.encode(Request(1, tuple(map(Subscribe, topics))))))
    return connection.stream, FrameStream(connection.stream, frame_bytes_max=1 << 24, buffered_bytes_max=0)


async def test_a_subscriber_that_does_not_read_is_dropped(monkeypatch):
    monkeypatch.setattr(outbox, "QUEUED_BYTES_MAX", 1000)
    async with world(expect=1) as cluster:
        server = await cluster.start_server("s1")
        await cluster.wait_for_leader()
        stream, frames = await raw_stream(server, encode(Topic(GetKv("k"))))
        async with stream:
            await frames.read(idle_s=DEADLINE_S)
            rng = random.Random(1)
            with trio.fail_after(DEADLINE_S):
                while metric(server, "mesh_subscriptions_streams"):
                    await server.write(KvSet("k", rng.randbytes(500_000)))
        assert metric(server, "mesh_subscriptions_dropped") == 1
        assert metric(server, "mesh_subscriptions_queued_bytes") == 0


async def test_an_invalid_topic_is_rejected_and_an_invalid_request_ends_the_stream():
    async with world(expect=1) as cluster:
        server = await cluster.start_server("s1")
        await cluster.wait_for_leader()
        stream, frames = await raw_stream(server, b"no topic")
        async with stream:
            while not (batch := BATCHES.decode(await frames.read(idle_s=DEADLINE_S))).acknowledged:
                pass
            assert b"undecodable" in bytes(batch.events[0])
            await stream.send_all(frame(REQUESTS.encode(Request(1))))
            await until(lambda: server.cluster.rpc.counters["connections_malformed"])
