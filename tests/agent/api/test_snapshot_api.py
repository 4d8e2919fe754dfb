"""/v1/snapshot over real servers: saved at one, restored at another, there on all."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import httpx
import pytest
import trio

from agent.api.operations.snapshot import SnapshotApi
from agent.common.http.server import HttpServer, TcpListen
from agent.common.http.settings import HttpSettings
from agent.diagnosis.writes.cut_calls import CutCalls
from agent.system.runtime import Runtime
from mesh.model.command import IntentionDelete, IntentionUpsert, KvDelete, KvSet, PairsRecord
from mesh.model.intentions.intention import Intention
from mesh.model.intentions.pairs import DAY_S, Pair
from mesh.model.query import GetKv, ListNodes, ReadOptions
from tests.support.agents.clusters import Running, three_servers, until, world
from tests.support.host.deadlines import DEADLINE_S
from tests.support.state.described_responses import client_of

PATH = "/v1/snapshot"


@asynccontextmanager
async def api_of(agent: Running) -> AsyncIterator[httpx.AsyncClient]:
    runtime = Runtime()
    # These agents report no traffic. In a large cluster, a dry run reads only the stored pairs.
    cut_calls = CutCalls(agent.backend, True, lambda: range(1000), runtime.unix_time_s)
    routes = SnapshotApi(
        agent.backend, "dc1", runtime, part=lambda _, call: agent.backend.ask(call), folder=None, cut_calls=cut_calls
    ).routes()
    server = HttpServer(routes, (TcpListen("ports.http", "127.0.0.1", 0),), HttpSettings(), runtime)
    await server.listen()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.run)
        async with client_of(server, routes) as http:
            yield http
        nursery.cancel_scope.cancel()


async def value(agent: Running, key: str) -> bytes | None:
    entry = (await agent.backend.read(GetKv(key), ReadOptions())).value
    return None if entry is None else entry.value


@pytest.mark.slow
async def test_a_restored_state_is_on_all_servers_and_wakes_blocking_queries() -> None:
    async with three_servers() as cluster:
        client = await cluster.start_client("c1")
        await until(lambda: client.cluster.servers.preferred() is not None)
        leader = cluster.leader()
        await until(lambda: leader.cluster.store.cluster_id)
        big = bytes(range(256)) * 2000
        for number in range(4):  # more than one part, and more than one piece in the log
            noise = b"".join((index * 2654435761 % 2**32).to_bytes(4, "big") for index in range(number, 100_000, 2))
            await leader.write(KvSet(f"noise/{number}", noise))
        await leader.write(KvSet("kept", big))
        async with api_of(cluster.followers()[0]) as http:
            saved = await http.get(PATH)
            assert saved.status_code == 200
            assert int(saved.headers["x-consul-index"]) > 5
            await leader.write(KvSet("kept", b"changed"))
            await leader.write(KvSet("new", b"x"))
            await leader.write(KvDelete("noise/", recurse=True))
            before = (await leader.backend.read(GetKv("kept"), ReadOptions())).meta.index
            woken = []

            async def wait_for_change() -> None:
                options = ReadOptions(min_index=before, wait_s=60)
                woken.append(await cluster.followers()[0].backend.read(GetKv("kept"), options))

            with trio.fail_after(30):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(wait_for_change)
                    restored = await http.put(PATH, content=saved.content)
                    assert (restored.status_code, restored.content) == (200, b"")
            assert woken[0].value.value == big
            assert woken[0].meta.index > before
            assert await value(client, "new") is None
            await until(lambda: all("noise/3" in one.cluster.store.kv.rows for one in cluster.servers()))
            await until(lambda: len({one.cluster.raft.status.applied_index for one in cluster.servers()}) == 1)


async def test_a_damaged_archive_is_rejected_before_anything_changes() -> None:
    async with world(expect=1) as cluster:
        agent = await cluster.start_server("s1")
        await cluster.wait_for_leader()
        async with api_of(agent) as http:
            data = (await http.get(PATH)).content
            await agent.write(KvSet("kept", b"x"))
            for damaged in (data[:-20], data[:40] + bytes((data[40] ^ 1,)) + data[41:], b""):
                response = await http.put(PATH, content=damaged)
                assert response.status_code == 400
                assert "nothing was changed" in response.text
            assert await value(agent, "kept") == b"x"


async def test_a_new_cluster_takes_over_the_identity_of_the_one_that_was_saved() -> None:
    async with world(expect=1) as cluster:
        agent = await cluster.start_server("old")
        await until(lambda: agent.cluster.store.cluster_id)
        await agent.write(KvSet("a", b"1"))
        old_id = agent.cluster.store.cluster_id
        async with api_of(agent) as http:
            data = (await http.get(PATH)).content
    async with world(expect=1) as cluster:
        agent = await cluster.start_server("new")
        await until(lambda: agent.cluster.store.cluster_id)
        assert agent.cluster.store.cluster_id != old_id
        async with api_of(agent) as http:
            assert (await http.put(PATH, content=data)).status_code == 200
        assert await value(agent, "a") == b"1"
        assert agent.cluster.store.cluster_id == old_id
        await until(lambda: agent.cluster.local_member().tags["cid"] == old_id)

        async def names() -> list[str]:
            return [node.node for node in (await agent.backend.read(ListNodes(), ReadOptions())).value]

        with trio.fail_after(DEADLINE_S):  # the leader's duties begin anew: it adds itself
            while "new" not in await names():
                await trio.sleep(0.01)


async def test_a_dry_run_lists_the_recent_calls_that_a_restore_would_deny_and_changes_nothing() -> None:
    async with world(expect=1) as cluster:
        agent = await cluster.start_server("s1")
        await until(lambda: agent.cluster.store.cluster_id)
        await agent.write(IntentionUpsert(Intention("web", "db", "deny")), IntentionUpsert(Intention("cron", "db")))
        async with api_of(agent) as http:
            data = (await http.get(PATH)).content
            call = Pair(source="web", destination="db", outcome="allowed"), int(Runtime().unix_time_s() // DAY_S)
            await agent.write(IntentionUpsert(Intention("web", "db")), IntentionDelete("cron", "db"))
            await agent.write(PairsRecord(node="s1", calls=(call,)))
            assert (await http.post(f"{PATH}/dry-run", content=data)).json() == {
                "Returned": ["intention cron => db (allow)"],
                "Ended": ["intention web => db (deny)"],
                "Withheld": [],
                "Kept": [],
                "Warnings": ["the change denies recent calls: web => db"],
            }
        assert [rule.action for rule in agent.cluster.store.intentions.all()] == ["allow"]
