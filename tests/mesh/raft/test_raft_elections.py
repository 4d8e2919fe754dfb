"""Who leads: half-deaf, returning, paused and foreign servers neither depose a leader nor keep out the next."""

from __future__ import annotations

import pytest

from mesh.errors import ProtocolError
from mesh.raft.messages import (
    AppendRequest,
    AppendResponse,
    HardState,
    HeartbeatRequest,
    HeartbeatResponse,
    VoteRequest,
    VoteResponse,
)
from mesh.raft.ready import Role
from tests.sim.raft_steps import at_peace, others, successor
from tests.sim.raft_world import World


def test_server_back_from_a_partition_does_not_move_the_term() -> None:
    world = World(20, "abc")
    leader = world.wait_leader()
    away = others(world, leader)[0]
    world.isolate(away)
    world.run(60.0)
    world.heal()
    term = world.node(leader).term
    world.run(10.0)
    assert world.leader() == leader
    assert {world.node(name).term for name in world.hosts} == {term}


def test_one_server_that_cannot_receive_from_the_leader_does_not_depose_it() -> None:
    world = World(22, "abc")
    leader = world.wait_leader()
    deaf = others(world, leader)[0]
    world.blocked.add((leader, deaf))
    term = world.node(leader).term
    world.run(30.0)
    assert world.leader() == leader
    assert world.node(leader).term == term


def test_bridge_to_a_leader_without_quorum_does_not_keep_a_majority_from_electing() -> None:
    """a leads and hears only c; a's heartbeats reach c for ever unless it falls silent. b, c, d, e are a majority."""
    world = World(23, "abcde")
    leader = world.wait_leader()
    _bridge, *rest = others(world, leader)
    for other in rest:
        world.blocked |= {(leader, other), (other, leader)}
    successor(world, leader)
    world.commit(b"again", seconds=10.0)


def test_a_leader_that_receives_nothing_steps_down_although_it_can_send() -> None:
    world = World(24, "abc")
    leader = world.wait_leader()
    for other in others(world, leader):
        world.blocked.add((other, leader))
    successor(world, leader)
    assert world.node(leader).role is not Role.LEADER
    world.commit(b"again", seconds=10.0)


def test_member_with_a_higher_term_and_a_shorter_log_does_not_freeze_the_group() -> None:
    world = World(25, "abc")
    leader = world.wait_leader()
    behind = others(world, leader)[0]
    world.crash(behind)
    world.commit(b"x")
    world.hosts[behind].disk.hard_state = HardState(world.node(leader).term + 7, None)
    world.start(behind)
    world.commit(b"y", seconds=15.0)
    world.run(3.0)
    assert len({world.node(name).term for name in world.hosts}) == 1


def test_a_server_in_pre_vote_still_grants_its_vote() -> None:
    world, leader = at_peace(28)
    voter, rival = others(world, leader)
    world.isolate(voter)
    world.crash(leader)
    node = world.node(voter)
    world.run_until(lambda: node.role is Role.PRE_CANDIDATE, 5.0, "the pre-candidate")
    node.term, node.vote = node.term + 1, None  # as after the answer of a server of a later term
    world.deliver(rival, voter, VoteRequest(node.term, node.log.last_index, node.log.last_term, False, False))
    assert (node.vote, node.role) == (rival, Role.FOLLOWER)


@pytest.mark.parametrize("ahead", [1, 2**52])
def test_later_term_of_a_server_that_is_no_member_is_ignored(ahead: int) -> None:
    world, leader = at_peace(26)
    terms = {name: world.node(name).term for name in world.hosts}
    for name, term in terms.items():
        later = term + ahead
        for message in (
            VoteRequest(later, 2**52, later, False, True),
            VoteRequest(later, 2**52, later, True, False),
            VoteResponse(later, False, False),
            AppendResponse(later, True, 5),
            HeartbeatResponse(later, 1),
            HeartbeatRequest(later, 1, 0),
            AppendRequest(later, 0, 0, 0, ()),
        ):
            world.deliver("mallory", name, message)
            assert world.node(name).term == term
    world.run(3.0)
    assert {name: world.node(name).term for name in world.hosts} == terms
    assert world.leader() == leader


def test_two_leaders_of_one_term_are_a_protocol_error() -> None:
    world, leader = at_peace(27)
    first, second = others(world, leader)
    term = world.node(leader).term
    with pytest.raises(ProtocolError, match="claims to lead"):
        world.deliver(second, first, HeartbeatRequest(term, 1, 0))


def test_longer_log_of_an_older_term_gets_no_vote() -> None:
    world, leader = at_peace(36)
    world.crash(leader)
    world.run(1.0)  # nobody is shielded any more
    voter, rival = others(world, leader)
    log = world.node(voter).log
    term = world.node(voter).term
    for pre in (True, False):
        world.deliver(rival, voter, VoteRequest(term + 9, log.last_index + 100, log.last_term - 1, pre, False))
        assert world.node(voter).vote != rival or world.node(voter).term < term + 9


def test_leader_paused_for_less_than_an_election_timeout_keeps_its_term() -> None:
    world, leader = at_peace(80)
    term = world.node(leader).term
    world.pause(leader, 0.8)
    world.run(5.0)
    assert (world.leader(), world.node(leader).term) == (leader, term)
