"""Followers that are brought up to date by a snapshot: damaged, old, interrupted and slow ones."""

from __future__ import annotations

from dataclasses import replace

import pytest

from mesh.raft.messages import HeartbeatRequest, Message, SnapshotChunk, SnapshotMeta
from tests.sim.raft_steps import at_peace, fill, others, without
from tests.sim.raft_world import CONFIG, World, seal_snapshot


def test_a_follower_that_was_down_too_long_catches_up_by_snapshot_and_continues() -> None:
    world = World(10, "abc")
    leader = world.wait_leader()
    away = others(world, leader)[0]
    world.isolate(away)
    fill(world, 120)
    assert world.node(leader).log.base > world.node(away).log.last_index
    world.heal()
    world.run(8.0)
    log = world.node(away).log
    assert log.snapshot is not None
    assert log.applied == world.node(world.wait_leader()).log.applied
    assert world.hosts[away].state == world.hosts[leader].state


@pytest.mark.slow
@pytest.mark.parametrize("steps_done", range(12))
def test_crash_at_any_point_of_a_snapshot_install_leaves_a_server_that_starts(steps_done: int) -> None:
    world = World(11, "abc")
    leader = world.wait_leader()
    away = others(world, leader)[0]
    world.isolate(away)
    fill(world, 120)
    world.heal()

    def installing() -> bool:
        node = world.hosts[away].node
        return node is not None and node._outbox.writing is not None and node._outbox.writing.completes_snapshot

    world.run_until(installing, 10.0, "the last chunk")
    world.crash(away, steps_done=steps_done)
    world.start(away)
    world.recover()


def test_damaged_snapshot_is_fetched_again() -> None:
    world = World(12, "abc")
    leader = world.wait_leader()
    away = others(world, leader)[0]
    world.isolate(away)
    fill(world, 120)
    damaged: list[SnapshotChunk] = []

    def damage(_: str, __: str, message: Message) -> Message:
        if isinstance(message, SnapshotChunk) and not damaged:
            damaged.append(message)
            return SnapshotChunk(
                message.term,
                message.index,
                message.snapshot_term,
                message.offset,
                b"?" * len(message.data),
                message.is_last,
            )
        return message

    world.tampered = damage
    world.heal()
    world.run(8.0)
    assert damaged
    assert world.hosts[away].state == world.hosts[leader].state


def test_snapshot_older_than_the_log_removes_nothing_that_was_acknowledged() -> None:
    world, leader = at_peace(13)
    follower = others(world, leader)[0]
    node, log = world.node(follower), world.node(follower).log
    world.tampered = without(HeartbeatRequest)
    for _ in range(5):
        world.propose(leader, b"x")
    world.run(0.02)
    last, behind = log.last_index, log.last_index - 2
    log.commit = log.applied = min(log.commit, behind - 1)
    term = log.term_at(behind)
    assert term is not None
    late = seal_snapshot(SnapshotMeta(behind, term, log.configuration), 0)
    world.deliver(leader, follower, SnapshotChunk(node.term, behind, term, 0, late, True))
    world.run(0.02)
    assert log.last_index == last


def test_the_log_after_a_snapshot_in_transfer_is_kept_to_avoid_an_install_loop() -> None:
    world = World(17, "abc", config=replace(CONFIG, chunk_bytes=12))
    leader = world.wait_leader()
    away = others(world, leader)[0]
    world.isolate(away)
    fill(world, 120)
    world.run(1.0)
    installed: set[int] = set()

    def slow_chunks(_: str, peer: str, message: Message) -> Message | None:
        if isinstance(message, SnapshotChunk):
            installed.add(message.index)
        # Only one chunk in several gets through, while the leader goes on writing and compacting.
        return None if isinstance(message, SnapshotChunk) and world.rng.random() < 0.8 else message

    world.tampered = slow_chunks
    world.heal()
    for _ in range(1500):  # the loop would last as long as the writes
        fill(world, 1)
        if world.node(away).log.applied > world.node(leader).log.applied - 20:
            break
    else:
        pytest.fail(f"still installing, after snapshots {sorted(installed)}\n" + world.describe())
    assert len(installed) <= 2, "at most one more, when a compaction fell between the install and the rest of the log"
