"""The queue of rumours: which go with a packet, how often each, and what gives way when there are too many."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mesh.errors import LimitExceeded
from mesh.gossip.broadcast import BroadcastQueue


def test_a_newer_broadcast_replaces_the_older():
    queue = BroadcastQueue(bytes_max=100)
    assert queue.enqueue("b", b"old", token=1) is None
    assert queue.enqueue("b", b"new") == 1
    messages, _ = queue.take(bytes_free=1000, part_bytes=2, parts_max=255, limit=4)
    assert messages == [b"new"]


def test_the_least_transmitted_broadcasts_go_first_and_are_dropped_after_the_limit():
    queue = BroadcastQueue(bytes_max=100)
    queue.enqueue("a", b"a" * 50, token=7)
    queue.take(bytes_free=60, part_bytes=2, parts_max=255, limit=2)
    queue.enqueue("b", b"b" * 50)
    assert queue.take(bytes_free=60, part_bytes=2, parts_max=255, limit=2) == ([b"b" * 50], [])
    assert queue.take(bytes_free=200, part_bytes=2, parts_max=255, limit=2)[1] == [7]
    assert len(queue) == 0


def test_oversized_message_is_rejected_when_it_is_queued():
    with pytest.raises(LimitExceeded):
        BroadcastQueue(bytes_max=100).enqueue("a", bytes(101))


def test_pruning_drops_the_most_transmitted_broadcasts_first():
    queue = BroadcastQueue(bytes_max=100)
    queue.enqueue("told", b"x" * 10, token=3)
    queue.take(bytes_free=20, part_bytes=2, parts_max=1, limit=9)
    for number in range(10):
        queue.enqueue(number, b"y")
    assert queue.prune(10) == (1, [3])
    assert len(queue) == 10


@given(st.lists(st.tuples(st.integers(0, 20), st.integers(1, 300)), max_size=60), st.integers(10, 1400))
def test_packets_never_exceed_their_budget(entries, free):
    queue = BroadcastQueue(bytes_max=300)
    for key, size in entries:
        queue.enqueue(key, bytes(size))
    while True:
        messages, _ = queue.take(bytes_free=free, part_bytes=2, parts_max=254, limit=3)
        if not messages:
            break
        assert sum(len(message) + 2 for message in messages) <= free
