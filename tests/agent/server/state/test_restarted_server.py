"""A server that has started serves its own state only after it has caught up."""

from contextlib import suppress

import pytest
import trio

from agent.common.rpc.calls import ArchiveCall, ResolveTokenCall
from agent.server.raft.catch_up import CatchUp
from mesh.errors import NoLeader, Refused
from mesh.model.command import AclModeSet, KvSet
from mesh.model.query import GetKv, ReadOptions
from mesh.model.security.acl import AclMode
from mesh.raft.log import RaftLog
from mesh.raft.messages import Entry, EntryKind
from tests.support.agents.clusters import until, world

pytestmark = pytest.mark.slow

STALE = ReadOptions(consistency="stale")


async def test_a_restarted_server_without_a_leader_serves_no_empty_state_and_keeps_enforcing_acls(tmp_path):
    names = ("s1", "s2")
    async with world(expect=2) as cluster:
        for name in names:
            (tmp_path / name).mkdir()
            await cluster.start_server(name, tmp_path / name)
        leader = await cluster.wait_for_leader()
        await until(lambda: leader.cluster.store.cluster_id)
        await leader.write(KvSet("k", b"v"), AclModeSet(AclMode("deny", "deny")))
        await until((tmp_path / "s1" / "raft" / "acl-mode.json").exists)
    async with world(expect=2) as cluster:
        server = await cluster.start_server("s1", tmp_path / "s1")
        server.backend._leader.hold_s = 0.05
        assert server.backend.read_at_once(GetKv("k"), STALE) is None
        with pytest.raises(NoLeader):
            await server.backend.read(GetKv("k"), STALE)
        with pytest.raises(Refused, match="has not applied its Raft log"):
            await server.backend.ask(ArchiveCall(stale=True))
        assert server.cluster.acl.mode == "deny"
        with pytest.raises(NoLeader):
            await server.cluster.acl.authorizer("")
        with pytest.raises(NoLeader):
            await server.backend.ask(ResolveTokenCall(""))

        await cluster.start_server("s2", tmp_path / "s2")
        with trio.fail_after(30):
            while (result := server.backend.read_at_once(GetKv("k"), STALE)) is None:
                await trio.sleep(0.001)
        assert result.value.value == b"v"
        await server.write(AclModeSet(AclMode("off", "deny")))
        await until(lambda: server.cluster.acl.mode == "off")
        await until(lambda: "off" in (tmp_path / "s1" / "raft" / "acl-mode.json").read_text())


async def test_a_clients_stale_reads_move_from_a_restarted_server_to_one_that_has_its_state(tmp_path):
    async with world(expect=4) as cluster:
        for name in ("s1", "s2", "s3", "s4"):
            (tmp_path / name).mkdir()
            await cluster.start_server(name, tmp_path / name)
        await (await cluster.wait_for_leader()).write(KvSet("k", b"v"))
        await until(lambda: all("k" in server.cluster.store.kv.rows for server in cluster.servers()))
        for name in ("s2", "s3", "s4"):
            await cluster.agents.pop(name).kill()
        await until(lambda: cluster.leader() is None)
        members = cluster.agents["s1"].cluster.members  # s2 may take a new address only once it counts as failed
        await until(lambda: [one.name for one in members() if one.status == "alive"] == ["s1"])
        restarted, client = await cluster.start_server("s2", tmp_path / "s2"), await cluster.start_client("c1")
        restarted.backend._leader.hold_s = client.backend._hold_s = 0.05
        servers = client.cluster.servers
        await until(lambda: {one.name for one in servers.all() if one.alive} == {"s1", "s2"})
        while servers.preferred().name != "s2":
            servers.rebalance()
        with suppress(NoLeader):  # the client's background calls may have made it change servers already
            await client.backend.read(GetKv("k"), STALE)
        assert (await client.backend.read(GetKv("k"), STALE)).value.value == b"v"


@pytest.mark.parametrize(
    ("stored", "commits", "last", "goal"),
    [
        pytest.param(5, (), 5, 5, id="the stored log"),
        pytest.param(5, (2,), 5, 5, id="the stored log, under a leader that has restarted too"),
        pytest.param(9, (3,), 4, 4, id="without entries that the leader removed"),
        pytest.param(0, (7, 9), 9, 7, id="a new server, up to the first commit index"),
        pytest.param(0, (), 1, 1, id="never with an empty state"),
    ],
)
def test_a_server_has_caught_up_once_it_has_applied_the_log(stored, commits, last, goal):
    log = RaftLog(None, [Entry(index, 1, EntryKind.COMMAND, b"") for index in range(1, last + 1)])
    catch_up = CatchUp(stored)
    for commit in commits:
        catch_up.note_commit(commit)
    catch_up.note_applied(log, goal - 1)
    assert not catch_up.is_done
    catch_up.note_applied(log, goal)
    assert catch_up.is_done
