"""What a server has promised, a vote or an entry, is on its disk; what is not yet there counts for nothing."""

from __future__ import annotations

import pytest

from mesh.raft.messages import (
    AppendRequest,
    AppendResponse,
    Entry,
    EntryKind,
    HardState,
    HeartbeatRequest,
    HeartbeatResponse,
    Message,
    VoteRequest,
)
from tests.sim.raft_steps import at_peace, others
from tests.sim.raft_world import World


@pytest.mark.parametrize("steps_done", [0, 1])
def test_vote_is_not_given_twice_in_a_term_across_a_crash(steps_done: int) -> None:
    world = World(5, "abc")
    world.run(0.1)
    candidate, rival = VoteRequest(2, 9, 1, False, False), VoteRequest(2, 9, 1, False, False)
    world.deliver("b", "a", candidate)
    assert world.node("a").vote == "b"
    world.crash("a", steps_done=steps_done)
    sent = ("a", 2) in world.votes
    assert not sent  # the answer waits for the disk
    world.start("a")
    if steps_done:
        assert world.hosts["a"].disk.hard_state == HardState(2, "b")
        world.node("a")._election._shield_s = float("-inf")
        world.deliver("c", "a", rival)
        assert world.node("a").vote == "b"


def test_append_is_not_acknowledged_before_it_is_durable() -> None:
    world, leader = at_peace(6)
    follower = others(world, leader)[0]
    acknowledged: list[int] = []

    def watch(sender: str, _: str, message: Message) -> Message:
        if sender == follower and isinstance(message, AppendResponse):
            acknowledged.append(message.index)
        return message

    world.tampered = watch
    world.faults.slow_disk = 1.0
    world.isolate(others(world, leader)[1])
    index = world.propose(leader, b"x")
    assert index is not None
    world.run(0.04)  # the message has arrived; no disk is that fast now
    assert world.node(follower).log.last_index == index
    assert index not in acknowledged
    world.run(2.5)
    assert index in acknowledged


def test_heartbeats_get_responses_while_the_disk_is_busy() -> None:
    world, leader = at_peace(7)
    follower = others(world, leader)[0]
    world.faults.slow_disk = 1.0
    world.propose(leader, b"x")
    world.run(0.005)
    assert world.hosts[follower].unfinished
    responses: list[Message] = []
    world.tampered = lambda sender, _, message: responses.append(message) or message if sender == follower else message
    node = world.node(leader)
    world.deliver(leader, follower, HeartbeatRequest(node.term, 1, 0))
    assert responses == [HeartbeatResponse(node.term, 1)]


def test_single_server_acknowledges_only_what_is_durable() -> None:
    world = World(8, "a")
    world.wait_leader()
    world.faults.slow_disk = 1.0
    index = world.propose("a", b"x")
    assert index is not None
    world.run(0.04)
    assert b"x" not in world.acknowledged
    assert world.node("a").log.commit < index
    world.crash("a", steps_done=0)
    world.start("a")
    world.faults.slow_disk = 0.0
    world.wait_leader()
    assert b"x" not in [data for _, data in world.committed.values()]


def test_leader_does_not_count_itself_before_its_own_disk_is_done() -> None:
    world, leader = at_peace(9)
    world.isolate(others(world, leader)[0])
    world.faults.slow_disk = 1.0
    index = world.propose(leader, b"x")
    world.faults.slow_disk = 0.0
    assert index is not None
    world.run(0.03)  # the one follower has it on disk and said so
    assert world.node(leader).progress[others(world, leader)[1]].match == index
    assert world.node(leader).log.commit < index
    world.run(1.5)
    assert b"x" in world.acknowledged


def test_write_of_a_replaced_entry_does_not_make_its_replacement_durable() -> None:
    world, leader = at_peace(60)
    follower, rival = others(world, leader)
    node = world.node(follower)
    world.isolate(follower)
    world.run_until(lambda: node._outbox.writing is None, 1.0, "a quiet disk")
    world.faults.slow_disk = 1.0
    last, term = node.log.last_index, node.log.last_term
    old = Entry(last + 1, node.term, EntryKind.COMMAND, b"old")
    world.deliver(leader, follower, AppendRequest(node.term, last, term, 0, (old,)))
    writing = node._outbox.writing
    assert writing is not None
    assert writing.entries == (old,)
    new = Entry(last + 1, node.term + 1, EntryKind.COMMAND, b"new")
    node._election._shield_s = float("-inf")
    world.deliver(rival, follower, AppendRequest(node.term + 1, last, term, 0, (new,)))
    for step in world.hosts[follower].unfinished:
        step()
    node.advance(writing, world.clock(world.hosts[follower]))
    assert node.log.stable == last
