"""The lifetime of the listening sockets that the broker holds."""

import socket

import pytest

from agent.system.netns.listeners import ABANDONED_S, ListenerStore
from agent.system.netns.protocol import Slot

FIRST, SECOND = (Slot("pod", "127.0.0.1", 15001, number) for number in range(2))


class Watched:
    """A store whose sockets have a peer each, which shows whether they are open."""

    def __init__(self) -> None:
        self.store = ListenerStore()
        self.peers: dict[Slot, socket.socket] = {}

    def hold(self, slot: Slot, holder: str, workers: int) -> None:
        if self.store.get(slot) is None:
            stored, self.peers[slot] = socket.socketpair()
            self.store.put(slot, stored.detach())
        self.store.hold(slot, holder, workers)

    def open(self) -> set[Slot]:
        found = set()
        for slot, peer in self.peers.items():
            try:
                peer.recv(1, socket.MSG_DONTWAIT)
            except BlockingIOError:
                found.add(slot)
        return found


@pytest.fixture
def watched():
    built = Watched()
    yield built
    for slot, peer in built.peers.items():
        built.store.remove(slot.namespace)
        peer.close()


def test_a_socket_closes_with_its_last_claim(watched):
    watched.hold(FIRST, "old", 1)
    watched.hold(FIRST, "new", 1)
    watched.store.release(FIRST, "old")
    watched.store.release(FIRST, "stranger")
    assert watched.open() == {FIRST}
    watched.store.release(FIRST, "new")
    assert watched.open() == set()


def test_an_abandoned_socket_waits_a_while_for_a_successor(watched):
    for slot in (FIRST, SECOND):
        watched.hold(slot, "old", 2)
        watched.store.abandon(slot, "old", 100.0)
    watched.store.expire(99.0 + ABANDONED_S)
    assert watched.open() == {FIRST, SECOND}
    watched.hold(FIRST, "new", 2)
    watched.store.expire(100.0 + ABANDONED_S)
    assert watched.open() == {FIRST}


def test_no_socket_is_kept_for_a_worker_that_the_successor_lacks(watched):
    elsewhere = Slot("other", "127.0.0.1", 15001, 1)
    for slot in (FIRST, SECOND, elsewhere):
        watched.hold(slot, "old", 2)
    watched.hold(FIRST, "new", 1)
    assert watched.open() == {FIRST, elsewhere}


def test_removing_a_namespace_closes_claimed_sockets_too(watched):
    elsewhere = Slot("other", "127.0.0.1", 15001, 0)
    for slot in (FIRST, elsewhere):
        watched.hold(slot, "agent", 1)
    watched.store.remove("pod")
    assert watched.open() == {elsewhere}
