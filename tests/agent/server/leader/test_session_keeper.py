"""Sessions and locks in a real cluster: what the leader ends in time, and what a new one goes on with."""

import pytest
import trio

from mesh.errors import NoLeader, OutcomeUnknown, Refused, Unreachable
from mesh.model.catalog import Node
from mesh.model.command import (
    KvLock,
    KvUnlock,
    LockDelaysEnd,
    Register,
    SessionCreate,
    SessionDestroy,
)
from mesh.model.query import GetKv, ReadOptions
from mesh.model.session import Session
from tests.support.agents.clusters import Running, three_servers, until

pytestmark = pytest.mark.slow

NEVER_NS = 60_000_000_000


async def test_an_unrenewed_session_expires_and_its_lock_is_free_after_the_delay():
    async with three_servers() as cluster:
        leader = await cluster.wait_for_leader()
        lost = Session("lost", "host", ttl="100ms", lock_delay_ns=50_000_000)
        await leader.write(Register(Node("host", "::1")), SessionCreate(lost), KvLock("k", "lost", b"v"))
        store = leader.cluster.store
        await until(lambda: "lost" not in store.sessions.rows)
        assert (store.kv.rows["k"].session, store.kv.rows["k"].value) == ("", b"v")
        assert await leader.backend.renew_session("lost") is None
        await leader.write(SessionCreate(Session("next", "host")))
        with trio.fail_after(10):
            while not await leader.write(KvLock("k", "next")):
                await trio.sleep(0.01)
        assert store.kv.rows["k"].lock_index == 2


async def test_a_session_can_be_renewed_at_any_agent():
    async with three_servers() as cluster:
        client = await cluster.start_client("c1")
        leader = await cluster.wait_for_leader()
        await leader.write(Register(Node("host", "::1")), SessionCreate(Session("a", "host", ttl="2s")))
        follower = cluster.followers()[0]
        for agent in (leader, follower, client):
            renewed = await agent.backend.renew_session("a")
            assert renewed is not None
            assert renewed.ttl == "2s"
        assert await follower.backend.renew_session("nobody") is None


async def test_a_new_leader_enforces_lock_delays():
    async with three_servers() as cluster:
        leader = await cluster.wait_for_leader()
        lost = Session("lost", "host", lock_delay_ns=NEVER_NS)
        soon = Session("soon", "host", ttl="100ms", lock_delay_ns=0)
        await leader.write(
            Register(Node("host", "::1")),
            SessionCreate(lost),
            KvLock("k", "lost"),
            SessionCreate(Session("next", "host")),
            SessionDestroy("lost"),
        )
        assert not await leader.write(KvLock("k", "next"))
        await leader.kill()
        leader = await cluster.wait_for_leader()
        assert not await leader.write(KvLock("k", "next"))
        assert await leader.write(KvLock("other", "next"))
        await leader.write(SessionCreate(soon))  # the new leader counts, too
        await until(lambda: "soon" not in leader.cluster.store.sessions.rows)


async def test_one_of_many_concurrent_callers_acquires_the_lock():
    async with three_servers() as cluster:
        leader = await cluster.wait_for_leader()
        await leader.write(Register(Node("host", "::1")))
        winners: list[str] = []

        async def compete(agent: Running, session_id: str) -> None:
            await agent.write(SessionCreate(Session(session_id, "host")))
            if await agent.write(KvLock("k", session_id, session_id.encode())):
                winners.append(session_id)

        async with trio.open_nursery() as nursery:
            for number in range(24):
                nursery.start_soon(compete, cluster.servers()[number % 3], f"s{number}")
        entry = (await leader.backend.read(GetKv("k"), ReadOptions())).value
        assert entry is not None
        assert winners == [entry.session] == [entry.value.decode()]
        assert entry.lock_index == 1


async def test_a_lock_has_one_owner_at_a_time_while_leaders_change():
    async with three_servers() as cluster:
        client = await cluster.start_client("c1")
        await client.write(Register(Node("host", "::1")))
        inside: list[str] = []
        turns = 0

        async def take_turns(session_id: str) -> None:
            nonlocal turns
            await client.write(SessionCreate(Session(session_id, "host")))
            while turns < 60:
                try:
                    if (await client.backend.apply(KvLock("k", session_id))).ok:
                        inside.append(session_id)
                        assert inside == [session_id]
                        await trio.sleep(0)
                        turns += 1
                        inside.remove(session_id)
                except OutcomeUnknown, NoLeader, Unreachable:
                    pass  # it may have the lock: it gives it back without having used it
                while True:
                    try:
                        await client.backend.apply(KvUnlock("k", session_id))
                        break
                    except OutcomeUnknown, NoLeader, Unreachable:
                        await trio.sleep(0.01)

        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                for number in range(4):
                    nursery.start_soon(take_turns, f"s{number}")
                await until(lambda: turns >= 15)
                await (await cluster.wait_for_leader()).cluster.hand_over()
                await until(lambda: turns >= 30)
                await (await cluster.wait_for_leader()).kill()
        entry = (await client.backend.read(GetKv("k"), ReadOptions())).value
        assert entry is not None
        assert entry.lock_index >= turns >= 60


async def test_only_the_leader_ends_a_lock_delay():
    async with three_servers() as cluster:
        client = await cluster.start_client("c1")
        await cluster.wait_for_leader()
        with pytest.raises(Refused, match="only the leader may write LockDelaysEnd"):
            await client.backend.apply(LockDelaysEnd((("k", 1),)))
