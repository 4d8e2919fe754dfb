"""Long results between agents: parts, relays, shared work, and agents that do not know parts."""

import msgspec
import pytest
import trio

from agent.cluster.acl.resolver import ServerResolver
from agent.cluster.state.guard import AuthorizerLookup, Guard
from agent.common.rpc.calls import OWN, Part, ReadResponse, encode_read
from agent.common.rpc.result_parts import HELD_S, PART_BYTES, ResultReceiver, ResultSender, missing_part_error
from agent.system.cluster_time import ClusterTime
from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.usage import Usage
from mesh.errors import LimitExceeded, NotFound, PermissionDenied
from mesh.model.command import KvDelete, KvSet, Transaction
from mesh.model.kv import KvEntry
from mesh.model.query import IndexedResult, ListKv, ReadMeta, ReadOptions, ReadTransaction
from mesh.model.security.acl import Rule
from mesh.model.transaction import KvOperation
from mesh.state.store import Store
from tests.support.agents.clusters import three_servers, until

QUERY = ListKv("big/")
ANSWER = IndexedResult(tuple(KvEntry(f"big/{number}", b"x" * 300) for number in range(3000)), ReadMeta(7, is_less=True))


class Line:
    """The calls from a receiver to a sender, which waits `pause_s` before each of its first `pauses` later parts."""

    def __init__(self, pause_s: float = 0.0, pauses: int = 0) -> None:
        self.sender, self.sizes, self.pause_s, self.pauses = ResultSender(), [], pause_s, pauses

    async def send(self, part: Part) -> bytes:
        if not part.result_id:
            response = await self.sender.first(QUERY, ANSWER)
        else:
            self.pauses -= 1
            await trio.sleep(self.pause_s if self.pauses >= 0 else 0)
            response = await self.sender.following(part)
        if response is None:
            raise missing_part_error()
        self.sizes.append(len(response))
        return response


async def test_concurrent_readers_share_one_transfer_in_small_parts():
    line, receiver, responses = Line(), ResultReceiver(), []

    async def read():
        responses.append(await receiver.read(QUERY, OWN, line.send))

    async with trio.open_nursery() as nursery:
        for _ in range(8):
            nursery.start_soon(read)
    assert responses[0] == ANSWER
    assert all(result.value is responses[0].value for result in responses)
    assert 8 < len(line.sizes) < 16  # a first part each, and the rest once
    assert max(line.sizes) < 2 * PART_BYTES


async def test_a_read_starts_again_if_the_server_has_dropped_the_result(autojump_clock):
    assert await ResultReceiver().read(QUERY, OWN, Line(HELD_S + 1, pauses=2).send) == ANSWER
    with pytest.raises(LimitExceeded, match="interrupted 3 times"):
        await ResultReceiver().read(QUERY, OWN, Line(HELD_S + 1, pauses=3).send)


async def test_a_filtered_result_is_shared_only_between_callers_with_the_same_permissions():
    store, result = Store(), IndexedResult(ANSWER.value, ReadMeta(7))
    judge = AuthorizerLookup(ServerResolver(store, "dc1", ClusterTime(float), None), Usage())
    guard = Guard(store, judge)
    one, other = (AclAuthorizer([Rule("key", key, is_prefix=False, level="read")]) for key in ("big/1", "big/2"))
    assert guard.is_slow(one, QUERY, result)
    first, second, again = [await guard.seen_in_slices(authorizer, QUERY, result) for authorizer in (one, other, one)]
    assert ([row.key for row in first.value], [row.key for row in second.value]) == (["big/1"], ["big/2"])
    assert again.value is first.value
    assert again.meta.is_less
    with pytest.raises(PermissionDenied):
        await Guard(store, judge, key_lists=True).seen_in_slices(one, QUERY, result)


@pytest.mark.slow
async def test_a_large_tree_is_read_at_every_agent_and_deleted_on_every_server():
    async with three_servers() as cluster:
        client = await cluster.start_client("c1")
        await until(lambda: client.cluster.servers.preferred() is not None)
        keys = [f"big/{number:04}" for number in range(2500)]
        for start in range(0, len(keys), 125):
            await client.write(Transaction(tuple(KvOperation("set", key, b"x" * 300) for key in keys[start:][:125])))
        for agent in (client, *cluster.servers()):
            assert [row.key for row in (await agent.backend.read(QUERY, ReadOptions())).value] == keys

        leader, responses = await cluster.wait_for_leader(), []

        async def read():
            responses.append(await leader.backend.read(QUERY, ReadOptions()))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(read)
            nursery.start_soon(read)
        assert responses[0].value is responses[1].value

        tree = ReadTransaction((KvOperation("get-tree", "big/"),))
        assert [row.kv.key for row in (await client.backend.read(tree, ReadOptions())).value.rows] == keys
        await client.write(KvDelete(keys.pop()))
        assert len((await client.backend.read(tree, ReadOptions())).value.rows) == len(keys)

        assert len((await leader.backend.read(QUERY, ReadOptions())).value) == len(keys)

        follower = cluster.followers()[0].backend

        async def relayed(part):
            response = await follower.handle(encode_read(QUERY, ReadOptions(), forwarded=False, part=part))
            return msgspec.msgpack.decode(response, type=ReadResponse)

        first = await relayed(Part())
        with pytest.raises(NotFound):
            await relayed(Part(b"unknown", first.rest.start))
        await client.write(KvDelete("big/", recurse=True), KvSet("big/new"))
        assert keys[first.rest.start].encode() in (await relayed(first.rest)).value  # it outlives the deletion
        await until(lambda: all(list(one.cluster.store.kv.rows) == ["big/new"] for one in cluster.servers()))
