"""Changes of the membership: one at a time, and a majority that knows of each; how clusters begin and shrink."""

from __future__ import annotations

import pytest

from mesh.errors import Refused
from mesh.raft.messages import AppendResponse, Configuration, Server
from mesh.raft.ready import Role
from tests.sim.raft_steps import at_peace, others, successor, without
from tests.sim.raft_world import World


def test_new_leader_rejects_a_membership_change_before_it_committed_in_its_term() -> None:
    world = World(1, "abcd")
    leader = world.wait_leader()
    world.run(1.0)
    world.crash(leader)
    world.tampered = without(AppendResponse)
    new = successor(world, leader)
    node = world.node(new)
    assert not node.is_ready_for_changes
    with pytest.raises(Refused, match="has not committed"):
        node.propose_configuration(node.log.configuration.without(leader), world.clock(world.hosts[new]))


def test_second_membership_change_waits_for_the_first() -> None:
    world = World(2, "abcde", bootstrap="abc")
    leader = world.wait_leader()
    now = world.node(leader).log.configuration
    with pytest.raises(Refused, match="must join as a learner"):
        world.node(leader).propose_configuration(now.with_voter(Server("d", "d:8300")), world.now)
    now = world.follow("d")
    assert world.change(leader, now.with_voter(Server("d", "d:8300")))
    with pytest.raises(Refused, match="not committed yet"):
        world.node(leader).propose_configuration(now.with_voter(Server("e", "e:8300")), world.now)
    world.run(2.0)
    with pytest.raises(Refused, match="one voter"):
        world.node(leader).propose_configuration(now.without("a").without("b"), world.clock(world.hosts[leader]))


def test_uncommitted_membership_change_is_undone_when_another_leader_overwrites_it() -> None:
    world = World(3, "abcd", bootstrap="abc")
    now = world.follow("d")
    leader = world.wait_leader()
    world.isolate(leader)
    assert world.change(leader, now.with_voter(Server("d", "d:8300")))
    assert "d" in world.node(leader).log.configuration.voter_ids
    successor(world, leader)
    world.commit(b"meanwhile")
    world.heal()
    world.run(5.0)
    assert "d" not in world.node(leader).log.configuration.voter_ids


def test_removed_server_does_not_disturb_the_others() -> None:
    world = World(21, "abcd")
    leader = world.wait_leader()
    removed = others(world, leader)[0]
    world.isolate(removed)  # so it never learns of its removal
    assert world.change(leader, world.node(leader).log.configuration.without(removed))
    world.run(5.0)
    world.heal()
    term = world.node(leader).term
    world.run(30.0)
    assert world.leader() == leader
    assert world.node(leader).term == term


def test_leader_that_removes_itself_steps_down_once_that_is_committed() -> None:
    world, leader = at_peace(61)
    assert world.change(leader, world.node(leader).log.configuration.without(leader))
    new = successor(world, leader, seconds=2.0)
    world.run(1.0)
    assert leader not in world.node(new).log.configuration.voter_ids
    assert world.node(leader).role is Role.FOLLOWER
    world.commit(b"after")


def test_dead_one_of_two_servers_can_be_removed() -> None:
    world = World(62, "ab")
    leader = world.wait_leader()
    world.run(1.0)
    other = others(world, leader)[0]
    world.crash(other)
    assert world.change(leader, world.node(leader).log.configuration.without(other))
    world.commit(b"alone", seconds=5.0)


def test_removed_servers_snapshot_configuration_is_the_one_at_its_index() -> None:
    world = World(63, "abcd", bootstrap="abc")
    leader = world.wait_leader()
    world.run(0.5)
    world.isolate(*others(world, leader))
    node = world.node(leader)
    before = node.log.configuration
    assert world.change(leader, before.with_learner(Server("d", "d:8300")))
    assert node.snapshot_meta().configuration == before


@pytest.mark.parametrize("node_id", ["", "x" * 256])
def test_membership_change_that_peers_could_not_decode_is_rejected(node_id: str) -> None:
    world = World(64, "abc")
    leader = world.wait_leader()
    world.run(0.5)
    node = world.node(leader)
    last = node.log.last_index
    with pytest.raises(Refused, match="too long or empty"):
        node.propose_configuration(node.log.configuration.with_learner(Server(node_id, "d:1")), world.now)
    assert node.log.last_index == last


def test_bootstrap_changes_nothing_on_a_server_with_state() -> None:
    world = World(90, "abc")
    world.wait_leader()
    assert not world.node("a").bootstrap(Configuration((Server("a", "a:1"),)))
    assert len(world.node("a").log.configuration.voters) == 3


def test_empty_servers_learn_the_cluster_from_the_one_that_bootstrapped() -> None:
    world = World(92, "abc", bootstrap="a")
    assert world.wait_leader() == "a"
    log = world.node("a").log
    for name in "bc":
        server = Server(name, f"{name}:8300")
        assert world.change("a", log.configuration.with_learner(server))
        world.run(1.0)
        assert world.change("a", log.configuration.with_voter(server))
        world.run(1.0)
    assert world.node("c").log.configuration.voter_ids == ("a", "b", "c")
    world.crash("a")
    world.commit(b"without the first", seconds=15.0)
