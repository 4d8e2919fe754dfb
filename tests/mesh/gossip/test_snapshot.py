"""What a member keeps of its pool, in Serf's file format."""

from hypothesis import given
from hypothesis import strategies as st

from mesh.gossip.lamport import LAMPORT_MAX, Clocks
from mesh.gossip.snapshot import Snapshot, decode_snapshot, encode_snapshot

SERF = """alive: web-1 10.0.0.1:8301
clock: 3
alive: web 2 [fd00::1]:8301
event-clock: 7
coordinate: {"Vec": []}
alive: web-3 10.0.0.3:8301
not-alive: web-1
clock: 12
query-clock: 99999999999999999999
"""

times = st.integers(0, LAMPORT_MAX)


def test_a_serf_snapshot_is_read_line_by_line():
    assert decode_snapshot(SERF) == Snapshot({"web 2": "[fd00::1]:8301", "web-3": "10.0.0.3:8301"}, Clocks(12, 7, 0))
    assert decode_snapshot(SERF + "leave\n") == Snapshot()


def test_only_a_member_that_rejoins_keeps_its_peers_after_a_leave():
    left = Snapshot({"web-1": "10.0.0.1:8301"}, Clocks(3, 2, 1), has_left=True)
    assert decode_snapshot(encode_snapshot(left)) == Snapshot()
    assert decode_snapshot(encode_snapshot(left), rejoins=True) == left


@given(st.dictionaries(st.from_regex(r"[a-z.-]{1,9}", fullmatch=True), st.just("10.0.0.1:1")), times, times, times)
def test_a_snapshot_round_trips(peers, members, events, queries):
    snapshot = Snapshot(peers, Clocks(members, events, queries))
    assert decode_snapshot(encode_snapshot(snapshot)) == snapshot


@given(st.text())
def test_any_text_loads_as_a_snapshot(text):
    decode_snapshot(text)
