"""Servers that come back without their disk under their old name: whom they help, and when they count again."""

from __future__ import annotations

import pytest

from mesh.errors import Refused
from mesh.raft.messages import AppendRequest, VoteResponse
from tests.sim.raft_steps import others
from tests.sim.raft_world import CONFIG, World, configuration


def test_a_voter_that_lost_its_disk_elects_no_leader_that_lacks_acknowledged_entries() -> None:
    world = World(108, "abc")
    leader = world.wait_leader()
    world.run(1.0)
    emptied, behind = others(world, leader)
    world.isolate(behind)
    world.commit(b"held by two")
    world.replace_disk(emptied)
    world.crash(leader)
    world.heal()
    world.start(emptied)
    world.run(20.0)
    assert world.leader() is None, "two of three have lost the write, or never had it"
    world.recover()


def test_voter_that_lost_its_disk_remembers_that_when_it_is_stopped_before_it_has_caught_up() -> None:
    world = World(111, "abc")
    leader = world.wait_leader()
    world.run(1.0)
    emptied, behind = others(world, leader)
    world.isolate(behind)
    for number in range(20):
        world.commit(b"held by two %d" % number)
    world.replace_disk(emptied)
    world.start(emptied)
    log = world.node(emptied).log
    world.run_until(lambda: log.stable > world.node(behind).log.last_index, 2.0, "more than the other has")
    assert log.stable < world.node(leader).log.last_index
    world.crash(emptied)
    world.crash(leader)
    world.heal()
    world.start(emptied)
    world.run(20.0)
    assert world.leader() is None
    world.recover()


def test_a_long_absent_server_is_not_elected_by_a_voter_that_lost_its_disk() -> None:
    world = World(112, "abc", founder="a")
    world.run_until(lambda: world.leader() == "a", 5.0, "the first leader")
    world.run_until(lambda: not any(world.hosts[name].disk.withholds_vote for name in "bc"), 5.0, "their votes")
    assert world.node("a").log.is_blank
    world.crash("a", is_power_lost=False)
    world.commit(b"without the first")
    world.isolate("c")
    world.replace_disk("b")
    world.start("b")
    world.start("a")
    world.run(20.0)
    assert world.leader() != "a"
    world.recover()


def test_a_deposed_leader_commits_nothing_with_a_voter_that_lost_its_disk() -> None:
    world = World(113, "abc")
    deposed = world.wait_leader()
    world.run(1.0)
    emptied, other = others(world, deposed)
    world.isolate(deposed)
    world.pause(deposed, 5.0)  # it does not see how long it hears nobody
    world.run_until(lambda: world.leader() == other or world.leader() == emptied, 10.0, "another leader")
    if world.leader() == emptied:
        emptied, other = other, emptied
    world.commit(b"of the other")
    world.replace_disk(emptied)
    world.start(emptied)
    world.heal()
    world.isolate(other)
    world.run_until(lambda: world.hosts[deposed].paused_until <= world.now, 6.0, "its end")
    world.propose(deposed, b"of the deposed one")
    world.run(10.0)
    assert b"of the deposed one" not in world.acknowledged
    world.recover()


def test_first_leader_that_dies_before_anyone_has_its_entries_leads_again() -> None:
    world = World(110, "abc", bootstrap="")
    world.tampered = lambda _, __, message: None if isinstance(message, AppendRequest) else message
    assert world.node("a").bootstrap(configuration(*"abc"))
    world.deliver("b", "a", VoteResponse(0, True, False))  # nothing, but it wakes the driver
    world.run_until(lambda: world.leader() == "a", 5.0, "the first leader")
    world.run(0.1)
    world.crash("a")
    world.tampered = None
    world.start("a")
    world.recover()


def test_voter_that_lost_its_disk_votes_again_once_it_has_caught_up() -> None:
    world = World(109, "abc")
    leader = world.wait_leader()
    log = world.node(leader).log
    while log.snapshot is None:
        if log.last_index < CONFIG.snapshot_entries:
            world.propose(leader, b"x")
        world.run(0.02)
    assert log.snapshot.index == log.last_index, "nothing will follow the snapshot"
    emptied, other = others(world, leader)
    world.replace_disk(emptied)
    world.start(emptied)
    world.run(5.0)
    world.crash(other)
    assert world.transfer(leader, emptied)
    world.run_until(lambda: world.leader() == emptied, 2.0, "it to lead")
    world.recover()


def test_one_of_two_voters_that_lost_its_disk_needs_only_the_other() -> None:
    world = World(114, "ab")
    leader = world.wait_leader()
    world.commit(b"held by both")
    (emptied,) = others(world, leader)
    world.replace_disk(emptied)
    world.crash(leader)
    world.start(emptied)
    world.start(leader)
    world.recover()


def test_removal_that_would_leave_no_majority_is_rejected() -> None:
    world = World(115, "abc")
    leader = world.wait_leader()
    world.run(1.0)
    now = world.node(leader).log.configuration
    dead, other = others(world, leader)
    world.crash(dead)
    world.run(CONFIG.election_timeout_s * 2)
    for name in (leader, other):
        with pytest.raises(Refused, match=f"cannot remove {name}: no majority"):
            world.node(leader).propose_configuration(now.without(name), world.now)
    assert world.change(leader, now.without(dead))
    world.commit(b"by the two that are left")


def test_a_removed_leader_that_died_is_needed_until_another_server_has_the_change() -> None:
    """Dissertation 4.2.2: the other cannot win against the longer log, and only the first can bring it there."""
    world = World(116, "ab")
    leader = world.wait_leader()
    world.run(1.0)
    (other,) = others(world, leader)
    world.isolate(leader)
    assert world.change(leader, configuration(other))
    world.run(0.1)
    world.crash(leader, is_power_lost=False)
    world.heal()
    world.start(leader)
    world.commit(b"by the other")
    assert world.node(other).log.configuration.voter_ids == (other,)
