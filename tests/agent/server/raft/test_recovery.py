"""A server's raft folder before Raft runs: recovery of a lost quorum, and folders that belong elsewhere."""

import json
from contextlib import closing
from pathlib import Path

import pytest
import trio

from agent.common.rpc.calls import ArchiveCall, ListServers, OperatorCall
from agent.server.raft.recovery import recover_quorum, require_own_folder
from agent.server.raft.store import SqliteRaftStore
from mesh.errors import ConfigError
from mesh.model.command import KvSet
from mesh.model.query import GetKv, ReadOptions
from mesh.raft.messages import (
    WITHHELD,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    Server,
    SnapshotMeta,
    encode_configuration,
)
from mesh.raft.ready import Compaction, Write
from tests.support.agents.clusters import three_servers, until, world
from tests.support.host.deadlines import DEADLINE_S

THREE = Configuration((Server("a", "10.0.0.1:8300"), Server("b", "10.0.0.2:8300"), Server("c", "10.0.0.3:8300")))
ONLY_A = Configuration(THREE.voters[:1])


def former_member(folder: Path) -> SqliteRaftStore:
    """The store of server a of three: a snapshot at 3, entries 2 to 5, the last of them another configuration."""
    store = SqliteRaftStore(folder)
    store.load()
    entries = [Entry(index, 1, EntryKind.COMMAND, b"command %d" % index) for index in range(2, 5)]
    entries = [
        Entry(1, 1, EntryKind.CONFIGURATION, encode_configuration(THREE)),
        *entries,
        Entry(5, 1, EntryKind.CONFIGURATION, encode_configuration(THREE)),
    ]
    store.write(Write(HardState(1, "a"), (), tuple(entries)))
    store.save_snapshot(SnapshotMeta(3, 1, THREE), [b"state at 3"])
    store.compact(Compaction(2, None))
    return store


@pytest.mark.parametrize(
    "peers", [["10.0.0.1:8300"], [{"id": "a", "address": "10.0.0.1:8300"}]], ids=["addresses", "ids"]
)
def test_the_listed_servers_become_the_cluster_and_the_log_is_unchanged(tmp_path: Path, peers, caplog) -> None:
    store = former_member(tmp_path)
    before = store.load()
    (tmp_path / "peers.json").write_text(json.dumps(peers))
    recover_quorum(store, tmp_path, "a")
    assert not (tmp_path / "peers.json").exists()
    assert "The voters are now a; they were a, b, c" in caplog.text
    store.close()
    store = SqliteRaftStore(tmp_path)
    after = store.load()
    assert store.configuration() == ONLY_A
    assert after.snapshot == SnapshotMeta(3, 1, ONLY_A)
    assert list(store.snapshot_chunks(3)) == [b"state at 3"]
    assert after.hard_state == before.hard_state
    assert [(one.index, one.term, one.kind) for one in after.entries] == [
        (one.index, one.term, one.kind) for one in before.entries
    ]
    assert after.entries[:3] == before.entries[:3]
    store.close()


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (
            '[{"id": "b", "address": "10.0.0.2:8300"}]',
            "does not name this server, whose ID is a; it lists b at 10.0.0.2",
        ),
        ('["10.0.0.9:8300"]', "10.0.0.9:8300 is not a known server address"),
        ('[{"id": "a", "address": "10.0.0.1"}]', "not a valid host:port address"),
        ('[{"id": "a", "address": "10.0.0.1:8300", "nonvoter": true}]', "nonvoter"),
        ('[{"id": "a", "address": "10.0.0.1:8300", "non_voter": true}]', "no voter"),
        ("[]", "must be a list of servers"),
        ("{", "should look like"),
    ],
)
def test_an_invalid_peers_file_changes_nothing(tmp_path: Path, content: str, reason: str) -> None:
    store = former_member(tmp_path)
    before = store.load()
    (tmp_path / "peers.json").write_text(content)
    with pytest.raises(ConfigError, match=reason):
        recover_quorum(store, tmp_path, "a")
    assert (tmp_path / "peers.json").exists()
    assert store.load() == before
    store.close()


def test_an_empty_server_has_nothing_to_recover(tmp_path: Path) -> None:
    store = SqliteRaftStore(tmp_path)
    (tmp_path / "peers.json").write_text('[{"id": "a", "address": "10.0.0.1:8300"}]')
    with pytest.raises(ConfigError, match="no state to recover a cluster from"):
        recover_quorum(store, tmp_path, "a")
    store.close()


def test_a_folder_of_another_datacenter_or_a_newer_version_is_rejected_with_both_names(tmp_path: Path) -> None:
    require_own_folder(tmp_path, "dc1")
    require_own_folder(tmp_path, "dc1")
    with pytest.raises(ConfigError, match="datacenter dc1, and this agent is configured for dc2"):
        require_own_folder(tmp_path, "dc2")
    (tmp_path / "origin.json").write_text('{"format": 999, "version": "9.0.0", "datacenter": "dc1", "more": 1}')
    with pytest.raises(ConfigError, match=r"mesh 9\.0\.0 in format 999, and this is mesh .* reads up to format"):
        require_own_folder(tmp_path, "dc1")


@pytest.mark.slow
async def test_a_server_with_the_log_of_another_cluster_cannot_join(tmp_path: Path, caplog) -> None:
    async with world() as cluster:
        for name in ("old1", "old2", "old3"):
            (tmp_path / name).mkdir()
            await cluster.start_server(name, tmp_path / name)
        await until(lambda: all(one.cluster.local_member().tags.get("cid") for one in cluster.servers()))
        old_id = cluster.servers()[0].cluster.store.cluster_id
        origin = tmp_path / "old1" / "raft" / "origin.json"
        await until(lambda: old_id in origin.read_text())
    async with three_servers() as cluster:
        await until(lambda: all(one.cluster.local_member().tags.get("cid") for one in cluster.servers()))
        new_id = cluster.servers()[0].cluster.store.cluster_id
        await cluster.start_server("old1", tmp_path / "old1")
        await until(lambda: f"belongs to another cluster ({old_id}, ours is {new_id}) and is not added" in caplog.text)
        await until(lambda: f"data_dir belongs to cluster {old_id}, but server" in caplog.text)
        status = cluster.leader().cluster.raft.status
        assert "id-old1" not in {**status.voters, **status.learners}


@pytest.mark.slow
async def test_the_last_of_three_servers_goes_on_alone_and_others_join_it(tmp_path: Path) -> None:
    async with world() as cluster:
        for name in ("s1", "s2", "s3"):
            (tmp_path / name).mkdir()
            await cluster.start_server(name, tmp_path / name)
        leader = await cluster.wait_for_leader()
        await leader.write(KvSet("kept", b"yes"))
        await until(lambda: all("kept" in one.cluster.store.kv.rows for one in cluster.servers()))
        for agent in list(cluster.agents.values()):
            await agent.kill()
        cluster.agents.clear()
        (tmp_path / "s2" / "raft" / "peers.json").write_text('[{"id": "id-s2", "address": "127.0.0.1:8300"}]')
        with trio.fail_after(DEADLINE_S):
            alone = await cluster.start_server("s2", tmp_path / "s2")
        assert await cluster.wait_for_leader() is alone
        assert (await alone.backend.read(GetKv("kept"), ReadOptions())).value.value == b"yes"
        await cluster.start_server("s4", expect=0)
        await until(lambda: set(alone.cluster.raft.status.voters) == {"id-s2", "id-s4"})


@pytest.mark.slow
async def test_the_survivor_with_the_longest_log_leads(tmp_path: Path) -> None:
    names = ("s1", "s2", "s3", "s4", "s5")
    async with world(expect=5) as cluster:
        for name in names:
            (tmp_path / name).mkdir()
            await cluster.start_server(name, tmp_path / name)
        await cluster.wait_for_leader()
        early, late = cluster.followers()[:2]
        await early.kill()
        leader = cluster.leader()
        for number in range(20):
            await leader.write(KvSet(f"k{number}"))
        await until(lambda: "k19" in late.cluster.store.kv.rows)
        for agent in cluster.servers():
            if agent is not late:
                await agent.kill()
        await until(lambda: late.cluster.raft.status.leader_id is None)
        # What is left still says who was there, and gives what it has.
        report = await late.backend.ask(OperatorCall(ListServers(stale=True)))
        assert {server.node_id for server in report.servers} == {f"id-{name}" for name in names}
        part = await late.backend.ask(ArchiveCall(stale=True))
        assert part.index >= 20
        await late.kill()
        cluster.agents.clear()
        left = [agent.cluster.node_id for agent in (early, late)]
        peers = json.dumps([{"id": node_id, "address": "127.0.0.1:8300"} for node_id in left])
        for node_id in left:
            name = node_id.removeprefix("id-")
            (tmp_path / name / "raft" / "peers.json").write_text(peers)
            await cluster.start_server(name, tmp_path / name)
        leader = await cluster.wait_for_leader()
        assert leader.cluster.node_id == left[1]
        await until(lambda: all("k19" in agent.cluster.store.kv.rows for agent in cluster.servers()))
        assert set(leader.cluster.raft.status.voters) == set(left)


def test_recovery_restores_a_vote_that_was_withheld_after_a_lost_disk(tmp_path: Path) -> None:
    with closing(former_member(tmp_path)) as store:
        store.write(Write(HardState(2, WITHHELD), (), ()))
        (tmp_path / "peers.json").write_text('["10.0.0.1:8300"]')
        recover_quorum(store, tmp_path, "a")
        assert store.load().hard_state == HardState(2, None)
