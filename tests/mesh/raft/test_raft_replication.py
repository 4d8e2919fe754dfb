"""Entries on their way: what is committed, what late and lost messages change, and what a leader takes on."""

from __future__ import annotations

from dataclasses import replace

import pytest

from mesh.errors import LimitExceeded, NotLeader, ProtocolError
from mesh.raft.messages import AppendRequest, AppendResponse, Entry, EntryKind, Message
from tests.sim.raft_steps import at_peace, others, successor, without
from tests.sim.raft_world import CONFIG, World


def test_old_entry_on_a_majority_is_not_committed_before_one_of_the_new_term() -> None:
    """Figure 8 of the paper, from step (c) on: nothing may be committed although a majority holds the old entry."""
    world = World(4, "abc")
    leader = world.wait_leader()
    first, second = others(world, leader)
    world.tampered = without(AppendResponse)
    index = world.propose(leader, b"old term")
    world.run(0.3)
    assert index is not None
    world.crash(leader)
    # The next leader has the old entry everywhere, but may not count it; its own no-op must reach a majority first.
    new_term = world.node(first).term

    def own_entry_lost(_: str, __: str, message: Message) -> Message | None:
        if isinstance(message, AppendRequest) and message.term > new_term:
            old = tuple(entry for entry in message.entries if entry.term <= new_term)
            return replace_entries(message, old)
        return message

    world.tampered = own_entry_lost
    new = successor(world, leader)
    world.run(3.0)
    assert world.node(first).log.term_at(index) == world.node(second).log.term_at(index)
    assert world.node(new).log.commit < index
    world.tampered = None
    world.wait_leader()
    world.run(1.0)
    assert world.highest_committed > index


def replace_entries(message: AppendRequest, entries: tuple[Entry, ...]) -> AppendRequest:
    return AppendRequest(message.term, message.prev_index, message.prev_term, message.commit, entries)


def test_delayed_and_repeated_append_does_not_cut_off_what_came_after_it() -> None:
    world, leader = at_peace(50)
    follower = others(world, leader)[0]
    kept: list[AppendRequest] = []

    def keep(_: str, peer: str, message: Message) -> Message | None:
        if peer == follower and isinstance(message, AppendRequest) and message.entries:
            kept.append(message)
        return None if isinstance(message, AppendResponse) else message  # so that nothing is committed, and protected

    world.tampered = keep
    for number in range(6):
        world.propose(leader, b"%d" % number)
        world.run(0.05)
    last = world.node(follower).log.last_index
    for message in reversed(kept):
        world.deliver(leader, follower, message)
    assert world.node(follower).log.last_index == last


def test_append_that_would_replace_a_committed_entry_is_a_protocol_error() -> None:
    world = World(51, "abc")
    leader = world.wait_leader()
    world.commit(b"x")
    world.run(1.0)
    follower = others(world, leader)[0]
    node = world.node(follower)
    commit = node.log.commit
    previous = node.log.term_at(commit - 1)
    assert previous is not None
    forged = Entry(commit, node.term + 1, EntryKind.COMMAND, b"forged")
    with pytest.raises(ProtocolError, match="committed"):
        world.deliver(leader, follower, AppendRequest(node.term + 1, commit - 1, previous, commit, (forged,)))


def test_follower_commits_only_as_far_as_the_message_reaches() -> None:
    """What lies behind the entries of an append may be another leader's and is about to be replaced."""
    world, leader = at_peace(52)
    follower = others(world, leader)[0]
    world.isolate(leader)
    node = world.node(follower)
    last = node.log.last_index
    stray = Entry(last + 1, node.term, EntryKind.COMMAND, b"stray")
    world.deliver(leader, follower, AppendRequest(node.term, last, node.log.last_term, 0, (stray,)))
    world.deliver(leader, follower, AppendRequest(node.term, last, node.log.term_at(last) or 0, last + 1, ()))
    assert node.log.commit <= last


def test_lost_acknowledgements_do_not_stop_the_stream() -> None:
    world, leader = at_peace(70)
    world.tampered = without(AppendResponse)
    for number in range(60):
        world.propose(leader, b"%d" % number)
    world.run(0.3)
    world.tampered = None
    world.run(2.0)
    assert world.acknowledged[b"59"] > 0


def test_proposals_beyond_the_uncommitted_limit_are_rejected_and_accepted_again_later() -> None:
    world, leader = at_peace(71, config=replace(CONFIG, uncommitted_bytes_max=100))
    node, clock = world.node(leader), world.clock(world.hosts[leader])
    world.isolate(*others(world, leader))
    world.isolate(leader)
    node.propose(b"x" * 90, clock)
    with pytest.raises(LimitExceeded, match="await a quorum"):
        node.propose(b"x" * 20, clock)
    world.heal()
    world.run(2.0)
    world.commit(b"x" * 20)


def test_entry_over_the_limit_is_rejected() -> None:
    world = World(72, "a", config=replace(CONFIG, entry_bytes_max=10))
    world.wait_leader()
    with pytest.raises(LimitExceeded, match="log entry has 11 bytes"):
        world.node("a").propose(b"x" * 11, 0.0)


def test_follower_rejects_proposals_and_names_the_leader() -> None:
    world, leader = at_peace(73)
    with pytest.raises(NotLeader) as caught:
        world.node(others(world, leader)[0]).propose(b"x", 0.0)
    assert caught.value.leader_id == leader
