"""Reads are never stale: leases end before another leads, and a round that began later confirms the leader."""

from __future__ import annotations

from mesh.raft.messages import AppendRequest, AppendResponse, HeartbeatRequest, HeartbeatResponse, Message, VoteRequest
from tests.sim.raft_steps import at_peace, others, successor, without
from tests.sim.raft_world import CONFIG, World


def test_a_deposed_leader_serves_no_read_and_its_lease_ends_before_another_leads() -> None:
    world, old = at_peace(30)
    assert world.node(old).lease_valid(world.clock(world.hosts[old]))
    world.isolate(old)
    world.run_until(lambda: not world.node(old).lease_valid(world.clock(world.hosts[old])), 0.6, "the lease's end")
    assert world.leader() == old, "nobody else may lead while the lease holds"
    world.run_until(lambda: world.leader() != old, 10.0, "another leader")
    before = world.reads_done
    world.read(old)
    world.run(5.0)
    assert world.reads_done == before


def test_paused_leader_does_not_serve_from_its_lease_when_it_wakes() -> None:
    world, old = at_peace(31)
    world.pause(old, 8.0)
    world.run(7.0)
    new = world.leader()
    world.commit(b"written elsewhere")
    world.run_until(lambda: world.hosts[old].paused_until <= world.now, 3.0, "the wake-up")
    assert new not in (None, old)
    assert not world.node(old).lease_valid(world.clock(world.hosts[old]))


def test_vote_is_withheld_from_others_while_a_leader_may_hold_a_lease() -> None:
    world, leader = at_peace(32)
    voter, rival = others(world, leader)
    node = world.node(voter)
    for ahead in (1, 0):
        # Also when our term has moved past that leader's for another reason.
        if not ahead:
            node.term, node.vote, node.leader_id = node.term + 1, None, None
        world.deliver(rival, voter, VoteRequest(node.term + ahead, 99, node.term, False, False))
        assert node.vote != rival


def test_a_restarted_server_withholds_its_vote_while_the_previous_leader_may_hold_a_lease() -> None:
    world, leader = at_peace(33)
    voter, rival = others(world, leader)
    world.crash(voter)
    world.isolate(leader)
    world.start(voter)
    term = world.node(voter).term
    world.deliver(rival, voter, VoteRequest(term + 1, 99, term, False, False))
    assert world.node(voter).term == term


def test_read_waits_for_the_first_commit_of_the_term() -> None:
    world = World(34, "abc")
    old = world.wait_leader()
    world.commit(b"x")
    world.crash(old)
    world.tampered = without(AppendResponse)
    new = successor(world, old)
    world.read(new)
    world.run(0.5)
    assert world.reads_done == 0
    world.tampered = None
    world.run(3.0)
    world.wait_leader()


def test_reads_are_confirmed_only_by_a_round_that_began_after_them() -> None:
    world, leader = at_peace(35)
    world.isolate(leader)
    host = world.hosts[leader]
    world.read(leader)
    node = world.node(leader)
    # Answers to rounds from before the read are worth nothing to it.
    for other in others(world, leader):
        world.deliver(other, leader, HeartbeatResponse(node.term, 1))
    world.run(0.2)
    assert world.reads_done == 0
    world.run(3.0)
    assert not host.reads, "the read failed when the leadership ended"


def test_a_leader_without_a_quorum_stops_serving_when_its_lease_ends() -> None:
    world, leader = at_peace(37)
    for other in others(world, leader):
        world.blocked.add((other, leader))
    sent: list[float] = []
    cut_at = world.now

    def watch(sender: str, _: str, message: Message) -> Message:
        if sender == leader and isinstance(message, HeartbeatRequest | AppendRequest):
            sent.append(world.now)
        return message

    world.tampered = watch
    world.run(0.85)
    world.propose(leader, b"x")
    assert world.leader() == leader
    assert sent
    assert max(sent) <= cut_at + CONFIG.lease_s + 0.01


def test_a_restarted_server_does_not_claim_recent_leader_contact() -> None:
    world, leader = at_peace(93)
    away = next(name for name in world.hosts if name != leader)
    world.crash(away)
    world.isolate(away)
    world.start(away)
    assert world.node(away).contact_s == float("-inf"), "what it serves may be hours old"
