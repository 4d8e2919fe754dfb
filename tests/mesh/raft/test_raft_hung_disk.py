"""A leader whose disk hangs hands over to a majority that can write, and only then."""

from __future__ import annotations

import pytest

from mesh.raft.messages import Message, TimeoutNow, VoteRequest
from mesh.raft.ready import Write
from tests.sim.raft_host import Host
from tests.sim.raft_steps import at_peace, others
from tests.sim.raft_world import World


class HungDisks:
    """The disks of the named servers, which start no write until `recover` is called."""

    def __init__(self, world: World, *names: str) -> None:
        self._start = world._start_write
        self._names = set(names)
        self._held: list[tuple[Host, Write]] = []
        world._start_write = self._hold

    def _hold(self, host: Host, write: Write) -> None:
        if host.name in self._names:
            self._held.append((host, write))
        else:
            self._start(host, write)

    def recover(self) -> None:
        self._names.clear()
        for host, write in self._held:
            self._start(host, write)


def leaders(world: World) -> list[str]:
    return [name for name in world.hosts if world.node(name).is_leader]


@pytest.mark.parametrize("is_hand_over_lost", [False, True])
@pytest.mark.parametrize("seed", range(4))
def test_leader_whose_disk_hangs_is_replaced_and_does_not_campaign(seed: int, is_hand_over_lost: bool) -> None:
    world, hung = at_peace(seed)
    term = world.node(hung).term
    campaigners = set()

    def watch(sender: str, _: str, message: Message) -> Message | None:
        if isinstance(message, VoteRequest):
            campaigners.add(sender)
        return None if is_hand_over_lost and isinstance(message, TimeoutNow) else message

    world.tampered = watch
    disks = HungDisks(world, hung)
    world.propose(hung, b"x")
    world.run(1.9)
    assert leaders(world) == [hung]
    world.run(4.0 if is_hand_over_lost else 0.5)
    (leader,) = leaders(world)
    assert leader != hung
    assert world.node(leader).term == term + 1
    index = world.propose(leader, b"y")
    world.run(0.5)
    assert world.node(leader).log.commit == index

    world.isolate(hung)  # its election timer expires, again and again
    world.run(10)
    assert hung not in campaigners
    world.heal()
    disks.recover()
    world.run(3)
    assert world.node(hung).log.applied == index
    assert leaders(world) == [leader]


@pytest.mark.parametrize("trouble", ["all disks hang", "a follower is down"])
def test_leader_whose_disk_hangs_stays_if_the_others_could_not_commit_either(trouble: str) -> None:
    world, leader = at_peace(1)
    term = world.node(leader).term
    disks = HungDisks(world, *(world.hosts if trouble == "all disks hang" else [leader]))
    if trouble == "a follower is down":
        world.isolate(others(world, leader)[0])
    index = world.propose(leader, b"x")
    world.run(20)
    disks.recover()
    world.run(1)
    assert (leaders(world), world.node(leader).term, world.node(leader).log.commit) == ([leader], term, index)
