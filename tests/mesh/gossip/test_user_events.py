"""User events: everybody hears each once, and newcomers hear no history."""

import pytest

from mesh.errors import LimitExceeded
from mesh.gossip.events import UserEventReceived
from tests.sim.gossip_world import CheckedWorld


def heard(host):
    return [(event.name, event.payload) for _, event in host.events if isinstance(event, UserEventReceived)]


def fire(world, name, event, payload=b""):
    world.tell(name, lambda node, now: node.fire_event(event, payload, now=now))


def test_every_member_receives_an_event_once_even_over_a_lossy_network():
    world = CheckedWorld(seed=1, loss=0.1, duplication=0.1)
    hosts = world.start_pool(8)
    world.run_for(15)
    fire(world, "n3", "deploy", b"1")
    world.run_for(35)
    fire(world, "n5", "deploy", b"1")  # the same again is another event
    world.run_for(35)
    assert [heard(host) for host in hosts] == [[("deploy", b"1")] * 2] * 8


def test_an_event_missed_in_a_partition_comes_with_the_next_full_exchange_but_not_to_newcomers():
    world = CheckedWorld(seed=2)
    hosts = world.start_pool(3)
    world.run_for(15)
    world.partition(["n0", "n1"], ["n2"])
    fire(world, "n0", "deploy")
    world.run_for(3)
    assert heard(hosts[1]) == [("deploy", b"")]
    assert heard(hosts[2]) == []
    world.network.heal()
    world.run_till(lambda: heard(hosts[2]) == [("deploy", b"")], limit_s=90)
    newcomer = world.start("late")
    world.join("late", "n0")
    world.run_for(90)
    assert heard(newcomer) == []
    fire(world, "n2", "next")
    world.run_for(5)
    assert heard(newcomer) == [("next", b"")]


def test_an_event_too_large_for_a_packet_is_rejected():
    world = CheckedWorld(seed=3)
    world.start("n0")
    with pytest.raises(LimitExceeded, match="513 bytes"):
        fire(world, "n0", "deploy", b"x" * 507)
    fire(world, "n0", "deploy", b"x" * 506)
    assert len(heard(world.hosts["n0"])) == 1
