"""The driver with real stores: three servers in one process, joined by an in-memory network."""

from __future__ import annotations

import random
import resource
import sqlite3
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from agent.server.raft.driver import RaftDriver
from agent.server.raft.store import MemoryRaftStore, RaftStore, SqliteRaftStore
from agent.server.raft.waiters import WAIT_S_MAX
from mesh.errors import LimitExceeded, NotLeader, OutcomeUnknown, ProtocolError, Refused, StorageFailed
from mesh.raft.config import RaftConfig
from mesh.raft.messages import AppendResponse
from tests.agent.server.raft.driver_cluster import CONFIG, Cluster, History, three
from tests.support.agents.clusters import until


@pytest.fixture
def sqlite_stores(tmp_path: Path) -> Callable[[str], RaftStore]:
    return lambda node_id: SqliteRaftStore(tmp_path / node_id)


@pytest.fixture
async def cluster(nursery: trio.Nursery, sqlite_stores: Callable[[str], RaftStore]) -> Cluster:
    cluster = Cluster(nursery, sqlite_stores)
    await three(cluster)
    return cluster


async def test_three_servers_elect_a_leader_and_commit_to_all(autojump_clock, cluster: Cluster) -> None:
    assert await cluster.propose(b"one") == 1
    assert await cluster.propose(b"two") == 2
    await until(lambda: all(h.data == [b"one", b"two"] for h in cluster.histories.values()))
    leader = await cluster.leader()
    assert {d.status.leader_id for d in cluster.drivers.values()} == {leader}
    assert sorted(cluster.drivers[leader].status.voters) == ["a", "b", "c"]


@pytest.mark.parametrize("uptime_s", [0, 60])
async def test_a_new_cluster_can_elect_its_leader_before_an_election_timeout(autojump_clock, nursery, uptime_s) -> None:
    cluster = Cluster(nursery, lambda _: MemoryRaftStore())
    first, *_ = [await cluster.start(name) for name in "abc"]
    await trio.sleep(uptime_s)
    with trio.fail_after(CONFIG.election_timeout_s / 2):
        assert first.bootstrap({name: name for name in "abc"}, campaign=True)
        assert await cluster.leader() == "a"
        assert await cluster.propose(b"one") == 1


async def test_the_only_server_takes_a_snapshot_that_becomes_due_while_it_is_idle(autojump_clock, nursery, caplog):
    caplog.set_level("INFO")
    config = replace(CONFIG, snapshot_entries=3, snapshot_interval_s=30.0, trailing_entries=2)
    cluster = Cluster(nursery, lambda _: MemoryRaftStore(), config)
    (await cluster.start("a")).bootstrap({"a": "a"})
    for _ in range(12):
        await cluster.propose(b"entry")
    caplog.clear()
    await trio.sleep(31)
    assert "saved a Raft snapshot" in caplog.text


# -- commits


async def test_replaying_costly_entries_does_not_hold_the_event_loop(autojump_clock, cluster, monkeypatch) -> None:
    leader = cluster.drivers[await cluster.leader()]
    async with trio.open_nursery() as writers:
        for _ in range(200):
            writers.start_soon(leader.propose, b"costly")
    follower = next(name for name, driver in cluster.drivers.items() if driver is not leader)
    await until(lambda: all(len(history.data) == 200 for history in cluster.histories.values()))
    await cluster.kill(follower)
    apply = History.apply
    monkeypatch.setattr(History, "apply", lambda *given: autojump_clock.jump(0.002) or apply(*given))
    await cluster.start(follower)
    history, steps = cluster.histories[follower], []
    with trio.fail_after(60):
        while (before := len(history.applied)) < 200:
            await (trio.lowlevel.checkpoint() if before else trio.sleep(0.001))
            steps.append(len(history.applied) - before)
    assert max(steps) <= 32
    assert max(steps[-10:]) <= 10


async def test_a_slow_command_holds_up_what_follows_it_and_nothing_else(
    autojump_clock, nursery: trio.Nursery, cluster: Cluster
) -> None:
    await cluster.propose(b"before")
    leader = await cluster.leader()
    term = cluster.drivers[leader].status.term
    results: list[object] = []

    async def propose(data: bytes) -> None:
        results.append(await cluster.drivers[leader].propose(data))

    for data in (b"slow", b"after"):
        nursery.start_soon(propose, data)
        await trio.sleep(0.5)
    await trio.sleep(10 * CONFIG.election_timeout_s)
    status = cluster.drivers[leader].status
    assert (await cluster.leader(), status.term) == (leader, term)
    assert status.commit_index == status.applied_index + 2  # neither command is in the state yet
    assert {tuple(history.data) for history in cluster.histories.values()} == {(b"before",)}
    for history in cluster.histories.values():
        history.may_finish.set()
    await until(lambda: results == [2, 3])
    await until(lambda: all(len(history.data) == 3 for history in cluster.histories.values()))


async def test_a_snapshot_that_arrives_while_a_command_is_slow_takes_its_place(
    autojump_clock, nursery: trio.Nursery, sqlite_stores
) -> None:
    config = replace(CONFIG, snapshot_entries=10, snapshot_interval_s=0.0, trailing_entries=2)
    cluster = Cluster(nursery, sqlite_stores, config)
    await three(cluster)
    await cluster.propose(b"before")
    leader = await cluster.leader()
    slow = next(name for name in "abc" if name != leader)
    for name, history in cluster.histories.items():
        if name != slow:
            history.may_finish.set()
    await cluster.propose(b"slow")
    await until(lambda: cluster.drivers[slow].status.commit_index >= 4)
    cluster.cut_off = {slow}
    for number in range(30):
        await cluster.propose(b"%d" % number)
    cluster.cut_off = set()
    await until(lambda: cluster.histories[slow].restored_at > 0)
    cluster.histories[slow].may_finish.set()
    await cluster.propose(b"last")
    await until(lambda: cluster.histories[slow].data == cluster.histories[leader].data)


async def test_many_concurrent_proposals_share_writes_and_messages(autojump_clock, cluster: Cluster) -> None:
    await cluster.propose(b"first")
    leader = await cluster.leader()
    store = cluster.stores[leader]
    writes: list[int] = []
    original = store.write

    def counted(write):
        writes.append(len(write.entries))
        return original(write)

    store.write = counted
    results: list[object] = []

    async def client(number: int) -> None:
        results.append(await cluster.drivers[leader].propose(b"%d" % number))

    async with trio.open_nursery() as clients:
        for number in range(300):
            clients.start_soon(client, number)
    assert sorted(results) == list(range(2, 302))
    assert sum(writes) == 300
    assert len(writes) < 15


async def test_acknowledged_writes_survive_a_kill_of_all_servers(autojump_clock, cluster: Cluster) -> None:
    written: list[bytes] = []
    for life in range(3):
        for number in range(10):
            data = b"%d.%d" % (life, number)
            await cluster.propose(data)
            written.append(data)
        for node_id in ("a", "b", "c"):
            await cluster.kill(node_id)
        for node_id in ("a", "b", "c"):
            driver = await cluster.start(node_id)
            assert driver.has_state()
            assert not driver.bootstrap({node_id: "127.0.0.1:1"})
            assert cluster.histories[node_id].applied == [], "nothing is applied before it is known to be committed"
    leader = await cluster.leader()
    assert cluster.histories[leader].data == written


async def test_the_status_is_available_while_the_driver_shuts_down(autojump_clock, cluster: Cluster) -> None:
    driver = cluster.drivers[await cluster.leader()]
    await cluster.kill(await cluster.leader())
    assert driver.status.voters.keys() == {"a", "b", "c"}
    with pytest.raises(NotLeader):
        await driver.propose(b"too late")


async def test_writes_go_on_when_the_leader_is_killed(autojump_clock, cluster: Cluster) -> None:
    await cluster.propose(b"before")
    old = await cluster.leader()
    await cluster.kill(old)
    started = trio.current_time()
    await cluster.propose(b"after")
    assert trio.current_time() - started < 5.0
    await cluster.start(old)
    await until(lambda: cluster.histories[old].data == [b"before", b"after"])


async def test_proposal_on_a_leader_without_quorum_ends_as_unknown(autojump_clock, cluster: Cluster) -> None:
    leader = await cluster.leader()
    driver = cluster.drivers[leader]
    cluster.cut_off.add(leader)
    with trio.fail_after(3.0), pytest.raises(OutcomeUnknown):
        await driver.propose(b"lonely")
    with pytest.raises(NotLeader):
        await driver.propose(b"later")
    with pytest.raises(NotLeader):
        await driver.read_index()
    assert not driver.lease_valid()
    await cluster.propose(b"by the others")
    cluster.cut_off.clear()
    await until(lambda: cluster.histories[leader].data == [b"by the others"])


async def test_waiting_for_followers_that_respond_but_never_store_times_out(
    autojump_clock, nursery: trio.Nursery
) -> None:
    cluster = Cluster(nursery, lambda _: MemoryRaftStore())
    await three(cluster)
    leader = await cluster.leader()
    cluster.lost = AppendResponse
    started = trio.current_time()
    with pytest.raises(OutcomeUnknown, match="are too slow"):
        await cluster.drivers[leader].propose(b"x")
    assert WAIT_S_MAX <= trio.current_time() - started < WAIT_S_MAX + 1
    cluster.lost = None
    assert await cluster.propose(b"y") == 2, "the first was committed in the end"


async def test_oversized_entry_is_rejected(autojump_clock, cluster: Cluster) -> None:
    with pytest.raises(LimitExceeded):
        await cluster.drivers[await cluster.leader()].propose(b"x" * (CONFIG.entry_bytes_max + 1))


async def test_cancelled_proposal_leaves_nothing_behind(autojump_clock, cluster: Cluster) -> None:
    leader = await cluster.leader()
    with trio.move_on_after(0) as scope:
        await cluster.drivers[leader].propose(b"given up")
    assert scope.cancelled_caught
    assert await cluster.propose(b"next") == 2, "it was committed all the same"


# -- reads, leadership


async def test_reads_are_confirmed_by_a_quorum_and_see_earlier_writes(autojump_clock, cluster: Cluster) -> None:
    leader = await cluster.leader()
    driver = cluster.drivers[leader]
    await driver.propose(b"x")
    index = cluster.histories[leader].applied[-1][0]
    assert await driver.read_index() >= index
    assert await driver.barrier() > index
    follower = next(node_id for node_id in cluster.drivers if node_id != leader)
    for call in (cluster.drivers[follower].read_index, cluster.drivers[follower].barrier):
        with pytest.raises(NotLeader) as caught:
            await call()
        assert caught.value.leader_id == leader


async def test_an_unconfirmed_read_ends_at_its_timeout(autojump_clock, cluster: Cluster) -> None:
    leader = await cluster.leader()
    await cluster.propose(b"x")
    cluster.cut_off.add(leader)
    started = trio.current_time()
    with pytest.raises(NotLeader):
        await cluster.drivers[leader].read_index(0.1)
    assert 0.1 <= trio.current_time() - started <= 0.1 + 2 * CONFIG.heartbeat_interval_s


async def test_leadership_is_transferred_immediately(autojump_clock, cluster: Cluster) -> None:
    await cluster.propose(b"x")
    old = await cluster.leader()
    started = trio.current_time()
    await cluster.drivers[old].transfer_leadership()
    assert trio.current_time() - started < CONFIG.election_timeout_s
    new = await cluster.leader()
    assert new != old
    changes = [changed.is_leader for node_id, changed in cluster.events if node_id == old]
    assert changes[-2:] == [False, False] or changes[-1] is False
    assert (new, True) in [(node_id, changed.is_leader) for node_id, changed in cluster.events]


async def test_a_single_server_leads_immediately_and_cannot_transfer_leadership(
    autojump_clock, nursery: trio.Nursery
) -> None:
    cluster = Cluster(nursery, lambda _: MemoryRaftStore(), RaftConfig.dev())
    driver = await cluster.start("a")
    started = trio.current_time()
    assert driver.bootstrap({"a": "127.0.0.1:8300"})
    assert await cluster.propose(b"x") == 1
    assert trio.current_time() - started < 0.2
    assert await driver.read_index() > 0
    with pytest.raises(Refused, match="no other voter"):
        await driver.transfer_leadership()


async def test_empty_server_joins_and_a_member_leaves(autojump_clock, nursery: trio.Nursery, sqlite_stores) -> None:
    cluster = Cluster(nursery, sqlite_stores)
    driver = await cluster.start("a")
    driver.bootstrap({"a": "127.0.0.1:1"})
    await cluster.propose(b"x")
    for node_id in ("b", "c"):
        assert not (await cluster.start(node_id)).has_state()
        await driver.add_learner(node_id, "127.0.0.1:2")
        assert node_id not in driver.status.voters
        await until(lambda node_id=node_id: driver.status.peers[node_id].match_index > 0)
        await driver.promote(node_id)
    assert list(driver.status.voters) == ["a", "b", "c"]
    assert driver.status.learners == {}
    await until(lambda: cluster.histories["c"].data == [b"x"])
    await driver.remove_server("b")
    await cluster.kill("b")
    await driver.remove_server("a")
    await until(lambda: cluster.drivers["c"].lease_valid())
    assert cluster.drivers["c"].status.voters == {"c": "127.0.0.1:2"}
    assert await cluster.drivers["c"].propose(b"y") == 2


# -- snapshots


SMALL = RaftConfig(
    heartbeat_interval_s=0.1,
    election_timeout_s=1.0,
    lease_s=0.5,
    retransmit_s=0.5,
    snapshot_entries=50,
    snapshot_interval_s=0.0,
    trailing_entries=10,
    chunk_bytes=200,
    apply_entries_max=16,
)


@pytest.mark.parametrize("kind", ["sqlite", "memory"])
async def test_a_follower_that_was_down_catches_up_by_snapshot(
    autojump_clock, nursery: trio.Nursery, sqlite_stores: Callable[[str], RaftStore], kind: str
) -> None:
    cluster = Cluster(nursery, sqlite_stores if kind == "sqlite" else lambda _: MemoryRaftStore(), SMALL)
    await three(cluster)
    leader = await cluster.leader()
    away = next(node_id for node_id in cluster.drivers if node_id != leader)
    cluster.cut_off.add(away)
    for number in range(180):
        await cluster.drivers[leader].propose(b"%d" % number)
    await until(lambda: cluster.drivers[leader].status.first_log_index > 100)
    cluster.cut_off.clear()
    await until(lambda: len(cluster.histories[away].data) == 180)
    assert cluster.histories[away].restored_at > 0
    assert cluster.histories[away].applied == cluster.histories[leader].applied
    await cluster.drivers[leader].propose(b"after")
    await until(lambda: cluster.histories[away].data[-1] == b"after")


async def test_restart_restores_the_snapshot_and_replays_the_rest(
    autojump_clock, nursery: trio.Nursery, sqlite_stores
) -> None:
    cluster = Cluster(nursery, sqlite_stores, SMALL)
    (await cluster.start("a")).bootstrap({"a": "127.0.0.1:1"})
    for number in range(130):
        await cluster.propose(b"%d" % number)
    await until(lambda: cluster.drivers["a"].status.last_snapshot_index >= 100)
    await cluster.kill("a")
    await cluster.start("a")
    assert cluster.histories["a"].restored_at >= 100
    await cluster.propose(b"after")
    assert cluster.histories["a"].data == [*(b"%d" % number for number in range(130)), b"after"]


# -- faults


async def test_a_damaged_log_entry_prevents_the_start_and_is_named(
    tmp_path: Path, nursery: trio.Nursery, sqlite_stores
) -> None:
    cluster = Cluster(nursery, sqlite_stores)
    (await cluster.start("a")).bootstrap({"a": "127.0.0.1:1"})
    for number in range(5):
        await cluster.propose(b"%d" % number)
    await cluster.kill("a")
    with sqlite3.connect(tmp_path / "a" / "raft.db") as db:
        db.execute("UPDATE entry SET data = x'ff' WHERE id = 4")
    db.close()
    with closing(sqlite_stores("a")) as store, pytest.raises(StorageFailed, match="log entry 4 is damaged"):
        await _driver(store, History()).run()


async def test_failed_write_stops_the_server_without_acknowledging(tmp_path: Path) -> None:
    store = SqliteRaftStore(tmp_path)
    driver = _driver(store, History())
    outcome: list[BaseException] = []

    async def run(task_status: trio.TaskStatus[None]) -> None:
        try:
            await driver.run(task_status)
        except StorageFailed as error:
            outcome.append(error)

    async with trio.open_nursery() as nursery:
        await nursery.start(run)
        driver.bootstrap({"a": "127.0.0.1:1"})
        while not driver.lease_valid():
            await trio.sleep(0.01)
        await driver.propose(b"good")
        soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
        resource.setrlimit(resource.RLIMIT_FSIZE, ((tmp_path / "raft.db-wal").stat().st_size + 5000, hard))
        try:
            with trio.fail_after(5), pytest.raises(OutcomeUnknown):
                await driver.propose(b"x" * 100_000)
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert isinstance(outcome[0], StorageFailed)
    with pytest.raises(NotLeader):
        await driver.propose(b"after")
    store.close()


async def test_exception_from_apply_stops_the_server(autojump_clock) -> None:
    class Broken(History):
        def apply(self, index: int, data: bytes) -> object:
            raise AssertionError("apply is total")

    driver = _driver(MemoryRaftStore(), Broken())
    with pytest.RaisesGroup(pytest.RaisesExc(AssertionError, match="apply is total")):
        async with trio.open_nursery() as nursery:
            await nursery.start(driver.run)
            driver.bootstrap({"a": "127.0.0.1:1"})
            while not driver.lease_valid():
                await trio.sleep(0.01)
            with pytest.raises(OutcomeUnknown):
                await driver.propose(b"x")
            await trio.sleep(1.0)


async def test_malformed_message_is_rejected_and_changes_nothing(autojump_clock, nursery: trio.Nursery) -> None:
    driver = _driver(MemoryRaftStore(), History())
    driver.receive_message("b", b"before it runs, messages are dropped")
    await nursery.start(driver.run)
    before = driver.status
    for data in (b"", b"\xc1", b"\x93\x01\x02", b"\x00" * 100):
        with pytest.raises(ProtocolError):
            driver.receive_message("b", data)
    assert driver.status == before


def _driver(store: RaftStore, history: History) -> RaftDriver:
    return RaftDriver(
        node_id="a",
        config=CONFIG,
        store=store,
        state_machine=history,
        send=lambda _, __: None,
        rng=random.Random(1),
        on_leadership=lambda _: None,
        name_of=str,
        on_loaded=lambda _: None,
    )
