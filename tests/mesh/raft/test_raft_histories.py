"""Longer histories that broke other implementations, step by step. The whole list is in `bugs.toml`."""

from __future__ import annotations

from itertools import combinations

import pytest

from mesh.raft.installation import Installation
from mesh.raft.messages import (
    AppendRequest,
    Configuration,
    Entry,
    EntryKind,
    Server,
    SnapshotChunk,
    VoteRequest,
    VoteResponse,
)
from mesh.raft.ready import Role
from tests.sim.raft_steps import others
from tests.sim.raft_world import CONFIG, World


def test_alternating_membership_changes_never_create_disjoint_majorities() -> None:
    """raft-dev, July 2015. What the second leader is told does not matter here: nothing committed may be lost."""
    world = World(100, "abcde", bootstrap="abcd")
    world.follow("e")
    first = world.wait_leader()
    # 1. The first leader gives e a vote, and only e hears of it.
    world.isolate(first, "e")
    assert world.change(first, world.node(first).log.configuration.with_voter(Server("e", "e:8300")))
    world.run_until(lambda: "e" in world.node("e").log.configuration.voter_ids, 2.0, "the new server's log")
    # 2. One of the other three is elected by them. It takes the first out, with the help of one.
    world.run_until(lambda: world.leader() not in (None, first), 15.0, "the second leader")
    second = world.leader()
    assert second is not None
    helper, third = others(world, first, second, "e")
    world.isolate(third)
    world.change(second, world.node(second).log.configuration.without(first))
    world.run(0.5)
    # 3. The first, e and the third are three of the five that the first knows.
    world.heal()
    world.isolate(second, helper)
    world.run_until(lambda: world.leader() in (first, "e"), 20.0, "a leader of the other majority")
    world.commit(b"written there")
    world.recover()


def test_append_that_arrives_while_a_snapshot_is_installed_is_not_acknowledged_and_lost() -> None:
    world = World(101, "abc")
    leader = world.wait_leader()
    away = others(world, leader)[0]
    world.isolate(away)
    for number in range(120):
        world.propose(leader, b"entry %d" % number)
        world.run(0.02)
    world.heal()
    node = world.node(away)
    world.run_until(lambda: node._installation.is_complete, 10.0, "the last chunk")
    # Another leader might still have had all entries.
    first, last = node.log.last_index + 1, world.node(leader).log.last_index
    entries = []
    for index in range(first, last + 1):
        term, data = world.committed[index]
        entries.append(Entry(index, term, world.entry_at[index, term][0], data))
    message = AppendRequest(node.term, first - 1, node.log.last_term, last, tuple(entries))
    world.deliver(leader, away, message)
    world.recover()


def test_a_chunk_of_another_snapshot_is_not_added_to_the_one_in_transfer() -> None:
    installation = Installation()
    assert installation.take(SnapshotChunk(2, 10, 1, 0, b"old", False)) == 3
    assert installation.take(SnapshotChunk(2, 20, 2, 3, b"new", False)) == 0
    assert installation.take(SnapshotChunk(2, 20, 2, 0, b"new", True)) is None
    assert [chunk.data for chunk in installation.begin_write()] == [b"new"]


def test_restarted_server_applies_nothing_twice() -> None:
    world = World(102, "abc")
    leader = world.wait_leader()
    for number in range(100):
        world.propose(leader, b"entry %d" % number)
        world.run(0.02)
    name = others(world, leader)[0]
    snapshot = world.node(name).log.snapshot
    assert snapshot is not None
    assert world.node(name).log.base < snapshot.index, "some entries are behind the snapshot and in the log"
    world.crash(name)
    world.start(name)
    world.recover()


def test_followers_learn_soon_that_the_last_write_is_committed() -> None:
    world = World(107, "abc")
    leader = world.wait_leader()
    for number in range(5):
        index = world.propose(leader, b"%d" % number)
        world.run(CONFIG.heartbeat_interval_s * 0.4)
        assert {world.node(name).log.commit for name in world.hosts} == {index}


def test_any_server_that_reaches_a_majority_is_enough_for_writes() -> None:
    """All 64 ways in which four servers can lose sight of each other, with a leader among them when it happens."""
    names = "abcd"
    links = list(combinations(names, 2))
    for mask in range(1 << len(links)):
        cut = [link for bit, link in enumerate(links) if mask >> bit & 1]
        if all(sum(name in link for link in cut) > 1 for name in names):
            continue  # nobody sees two others
        world = World(103, names)
        world.wait_leader()
        world.run(0.5)
        world.blocked = {*cut, *((b, a) for a, b in cut)}
        world.run(3.0)
        world.commit(b"still", seconds=12.0)


def test_leader_that_becomes_a_learner_leads_no_more_but_follows() -> None:
    world = World(104, "abc")
    leader = world.wait_leader()
    world.run(1.0)
    now = world.node(leader).log.configuration.without(leader)
    assert world.change(leader, Configuration(now.voters, (Server(leader, f"{leader}:8300"),)))
    world.run_until(lambda: world.leader() not in (None, leader), 2.0, "its successor")
    index = world.commit(b"after")
    world.run(1.0)
    assert world.node(leader).role is Role.FOLLOWER
    assert world.node(leader).log.applied >= index


@pytest.mark.parametrize("late_s", [0.0, 0.3])
def test_servers_that_were_all_stopped_go_on_in_the_same_term(late_s: float) -> None:
    """As on a host that was suspended: each finds that it has heard nobody for long, and the leader may be the last."""
    world = World(105, "abc")
    leader = world.wait_leader()
    world.run(1.0)
    term = world.node(leader).term
    for name in world.hosts:
        world.pause(name, 10.0 + late_s * (name == leader))
    world.run(15.0)
    assert (world.leader(), world.node(leader).term) == (leader, term)
    world.commit(b"after")


def test_a_slow_follower_still_campaigns_when_the_leader_is_gone() -> None:
    world = World(106, "abc")
    leader = world.wait_leader()
    world.run(1.0)
    world.crash(leader)
    late = others(world, leader)[0]
    node, now = world.node(late), world.clock(world.hosts[late])
    for _ in range(2):
        now += 10.0
        node.handle_timer(now)
    assert node.role is Role.PRE_CANDIDATE


@pytest.mark.parametrize("names", ["abc", "abcde"])
def test_simultaneous_candidates_do_not_split_the_votes(names: str) -> None:
    """As on a busy host, which runs the timers of several together."""
    for seed in range(20):
        world = World(seed, names)
        leader = world.wait_leader()
        term = world.node(leader).term
        world.crash(leader)
        for name in others(world, leader):
            world.pause(name, 1.4 * world.config.election_timeout_s)
        assert world.node(world.wait_leader(3.0)).term == term + 1


def test_a_rejected_candidate_retries_within_an_election_timeout() -> None:
    """The leader's last heartbeat may have reached the others a moment later, and the leader itself answers no more."""
    world = World(107, "abc")
    leader = world.wait_leader()
    world.run(1.0)
    deaf = others(world, leader)[0]
    node = world.node(deaf)
    world.blocked.add((leader, deaf))
    world.run_until(lambda: node.role is Role.PRE_CANDIDATE, 3.0, "its time to stand")
    world.run(0.1)  # the third server has refused
    now = world.clock(world.hosts[deaf])
    assert node.next_deadline(now) - now <= world.config.election_timeout_s


def test_a_server_with_a_slow_disk_responds_to_pre_votes_immediately() -> None:
    world = World(108, "abc")
    leader = world.wait_leader()
    world.run(1.0)
    asked, asking = others(world, leader)
    node, now = world.node(asked), world.clock(world.hosts[asked])
    term, last = node.term, node.log.last_index
    entry = Entry(last + 1, term, EntryKind.COMMAND, b"1")
    node.receive_message(leader, AppendRequest(term, last, node.log.last_term, last, (entry,)), now)
    assert node.take_ready(now).write is not None
    now += world.config.election_timeout_s
    node.receive_message(asking, VoteRequest(term + 1, last + 1, term, pre=True, transfer=False), now)
    answer = VoteResponse(term + 1, pre=True, granted=True)
    assert (asking, answer) in node.take_ready(now).messages
