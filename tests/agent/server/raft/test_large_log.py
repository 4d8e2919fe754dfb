"""A log that is larger than its cache: catching up and restarting from disk, and when snapshots are due."""

import sqlite3
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from agent.server.raft.store import SqliteRaftStore
from mesh.errors import StorageFailed
from mesh.raft.compaction import SMALL_STATE_BYTES, Compactor
from mesh.raft.log import RaftLog
from mesh.raft.messages import Configuration, Entry, EntryKind, HardState, Server, SnapshotMeta, encode_configuration
from mesh.raft.ready import Compaction, Write
from tests.agent.server.raft.driver_cluster import CONFIG, Cluster, three
from tests.support.agents.clusters import until

SMALL_CACHE = replace(CONFIG, trailing_bytes=2000, snapshot_bytes=5000)
VALUES = [b"%04d" % number * 250 for number in range(40)]
VOTERS = Configuration((Server("a", "a:8300"),))


@pytest.fixture
async def cluster(nursery: trio.Nursery, tmp_path: Path) -> Cluster:
    cluster = Cluster(nursery, lambda node_id: SqliteRaftStore(tmp_path / node_id), SMALL_CACHE)
    await three(cluster)
    return cluster


async def test_a_follower_catches_up_from_the_disk_of_a_restarted_leader(autojump_clock, cluster: Cluster) -> None:
    await cluster.propose(b"first")
    await until(lambda: all(one.data == [b"first"] for one in cluster.histories.values()))
    await cluster.kill("c")
    for value in VALUES:
        await cluster.propose(value)
    for node_id in "ab":
        await cluster.kill(node_id)
        await cluster.start(node_id)
    assert cluster.drivers[await cluster.leader()].status.last_snapshot_index > 10
    await trio.sleep(2 * CONFIG.retransmit_s)  # the new leader's first probe is lost
    await cluster.start("c")
    await until(lambda: all(one.data == [b"first", *VALUES] for one in cluster.histories.values()))
    assert cluster.histories["c"].restored_at == 0


async def test_an_empty_server_gets_the_snapshot_although_the_log_is_complete(autojump_clock, cluster: Cluster) -> None:
    for value in VALUES:
        await cluster.propose(value)
    leader = cluster.drivers[await cluster.leader()]
    assert leader.status.first_log_index == 1
    await cluster.start("d")
    await leader.add_learner("d", "127.0.0.1:4")
    await until(lambda: cluster.histories["d"].data == VALUES)
    assert cluster.histories["d"].restored_at > 0


def applied_log(count: int, size: int, *, snapshot_size: int = 0) -> RaftLog:
    log = RaftLog(None, [Entry(index, 1, EntryKind.COMMAND, bytes(size)) for index in range(1, count + 1)])
    log.snapshot_size = snapshot_size
    log.commit_to(count)
    log.take_committed(count)
    return log


@pytest.mark.parametrize(
    ("count", "size", "snapshot_size", "is_due"),
    [
        (5, 1000, 0, True),
        (5, 1000, 100_000, False),
        (49, 1000, 100_000, False),
        (50, 1000, 100_000, True),
        (100, 1, SMALL_STATE_BYTES, True),
        (399, 1, 4 * SMALL_STATE_BYTES, False),
        (400, 1, 4 * SMALL_STATE_BYTES, True),
    ],
)
def test_a_snapshot_is_due_in_proportion_to_the_state(count: int, size: int, snapshot_size: int, is_due: bool) -> None:
    log = applied_log(count, size, snapshot_size=snapshot_size)
    assert Compactor(log, replace(SMALL_CACHE, snapshot_entries=100)).is_due(0.0) is is_due


def test_the_trailing_log_is_kept_without_its_data() -> None:
    log = applied_log(40, 1000)
    log.offload(2000)
    compactor = Compactor(log, replace(SMALL_CACHE, trailing_entries=30))
    assert compactor.compact(compactor.meta(), 0.0, oldest_in_flight=None).first_index == 11
    assert log.data_bytes == 2000
    assert (log.fetch("b", 11, 40), log.read_request) == ((), ("b", 11))


def test_a_snapshot_transfer_that_never_ends_does_not_keep_the_log_forever() -> None:
    log = applied_log(40, 1000)
    log.offload(0)
    compactor = Compactor(log, replace(SMALL_CACHE, trailing_entries=0))
    assert compactor.compact(compactor.meta(), 0.0, oldest_in_flight=1).first_index == 41


def write_log(folder: Path, values: list[bytes]) -> tuple[Entry, ...]:
    """Store a configuration and the values, with a snapshot at index 30."""
    commands = (Entry(index, 1, EntryKind.COMMAND, value) for index, value in enumerate(values, 2))
    entries = (Entry(1, 1, EntryKind.CONFIGURATION, encode_configuration(VOTERS)), *commands)
    store = SqliteRaftStore(folder)
    store.load()
    store.write(Write(HardState(1, None), (), entries))
    store.save_snapshot(SnapshotMeta(30, 1, VOTERS), [b"state"])
    store.close()
    return entries


def test_a_start_loads_only_the_newest_data_and_recovery_keeps_the_rest(tmp_path: Path) -> None:
    entries = write_log(tmp_path, VALUES)
    store = SqliteRaftStore(tmp_path)
    state = store.load(2000)
    assert (state.offloaded, state.entries[-2:]) == (39, entries[-2:])
    assert sum(len(entry.data) for entry in state.entries) == 2000
    assert store.read_entries(5, 39, 3000) == entries[4:7]
    store.set_configuration(Configuration((Server("b", "b:8300"),)))
    assert store.load().entries[1:] == entries[1:]
    store.close()


@pytest.mark.parametrize("damage", ["data = x'00'", "term = 7"])
def test_a_damaged_trailing_entry_is_reported_when_a_follower_needs_it(tmp_path: Path, damage: str) -> None:
    write_log(tmp_path, VALUES)
    database = sqlite3.connect(tmp_path / "raft.db", isolation_level=None)
    database.execute(f"UPDATE entry SET {damage} WHERE id = 5")
    database.close()
    store = SqliteRaftStore(tmp_path)
    store.load(2000)
    with pytest.raises(StorageFailed, match="log entry 5 is damaged"):
        store.read_entries(6, 39, 3000)
    store.close()


def test_large_entries_are_deleted_in_several_batches(tmp_path: Path) -> None:
    write_log(tmp_path, [bytes(400_000)] * 30)
    store = SqliteRaftStore(tmp_path)
    store.load(0)
    assert [store.compact(Compaction(31, None)) for _ in range(2)] == [False, True]
    assert [entry.index for entry in store.load().entries] == [31]
    store.close()
