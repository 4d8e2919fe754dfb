"""What Serf's messages do to a node: joins and leaves that members mean, events and queries."""

from mesh.gossip.broadcast import retransmit_limit
from mesh.gossip.events import MemberFailed, MemberJoined, MemberLeft, MemberUpdated
from mesh.gossip.fields import address_of, pack
from mesh.gossip.messages import (
    Dead,
    User,
)
from mesh.gossip.serf_messages import (
    JoinIntent,
    LeaveIntent,
    SerfPushPull,
    decode_serf,
    encode_serf_push_pull,
)
from mesh.gossip.stream import PushPull
from tests.mesh.gossip.gossip_conversation import Conversation, alive, gossiped


def test_a_leave_intent_marks_a_silent_member_as_left():
    talk = Conversation("b")
    talk.serf(LeaveIntent(5, "b"))
    assert talk.status("b") == "leaving"
    talk.hear(Dead(1, "b", "b"))
    assert talk.status("b") == "left"
    assert [type(o) for o in talk.outputs() if isinstance(o, MemberLeft | MemberFailed)] == [MemberLeft]


def test_a_self_declared_death_counts_as_left_even_if_its_intent_was_lost():
    talk = Conversation("b")
    talk.hear(Dead(1, "b", "b"))
    assert talk.status("b") == "left"


def test_an_intent_received_before_its_member_applies_when_it_joins():
    talk = Conversation()
    talk.serf(LeaveIntent(5, "b"))
    talk.hear(alive("b"))
    assert talk.status("b") == "leaving"
    talk.serf(JoinIntent(6, "b"))
    assert talk.status("b") == "alive"


def test_events_end_with_alive_when_a_member_returns_that_left_before_this_node_started():
    talk = Conversation()
    state = encode_serf_push_pull(SerfPushPull(6, {"b": 5}, ("b",), 1, 1))
    talk.node.receive_stream(PushPull(False, (), state), "10.0.0.99", talk.now)
    talk.hear(alive("b"))
    talk.serf(JoinIntent(7, "b"))
    talk.serf(JoinIntent(8, "b"))
    events = [one for one in talk.outputs() if isinstance(one, MemberJoined | MemberUpdated)]
    assert [(type(one), one.member.status) for one in events if one.member.name == "b"] == [
        (MemberJoined, "leaving"),
        (MemberUpdated, "alive"),
    ]


def test_older_intents_are_ignored_and_not_passed_on():
    talk = Conversation("b")
    talk.serf(JoinIntent(9, "b"))
    talk.wait(5)
    talk.serf(LeaveIntent(8, "b"))
    talk.serf(LeaveIntent(9, "b"))
    assert talk.status("b") == "alive"
    assert not any(isinstance(message, User) for message in gossiped(talk.wait(1)))


def test_two_leave_intents_for_one_member_are_not_rebroadcast_forever():
    talk = Conversation("b")
    talk.serf(LeaveIntent(5, "b"))
    talk.serf(LeaveIntent(7, "b"))
    talk.wait(10)
    talk.serf(LeaveIntent(5, "b"))
    talk.serf(LeaveIntent(7, "b"))
    assert talk.node.statistics()["intent_queue"] == "0"


def test_late_copy_of_an_older_intent_does_not_displace_the_prune_that_followed_it():
    talk = Conversation("b", "c")
    talk.hear(Dead(1, "b", "c"))
    talk.serf(LeaveIntent(5, "b"))
    talk.node.force_leave("b", prune=True, now=talk.now)
    talk.serf(LeaveIntent(5, "b"))
    said = [decode_serf(m.payload) for m in gossiped(talk.wait(2)) if isinstance(m, User)]
    assert set(said) == {LeaveIntent(6, "b", prune=True)}


def test_a_member_refutes_a_leave_that_it_did_not_send():
    talk = Conversation("b")
    talk.serf(LeaveIntent(50, "me"))
    said = [decode_serf(m.payload) for m in gossiped(talk.wait(1)) if isinstance(m, User)]
    assert JoinIntent(51, "me") in said
    assert talk.status("me") == "alive"


def test_push_pull_between_agreeing_peers_does_not_inflate_their_clocks():
    talk = Conversation("b")
    talk.serf(LeaveIntent(5, "b"))
    talk.hear(Dead(1, "b", "b"))
    for _ in range(20):
        state = encode_serf_push_pull(SerfPushPull(6, {"b": 5}, ("b",), 1, 1))
        talk.node.receive_stream(PushPull(False, (), state), "10.0.0.99", talk.now)
    assert talk.node._serf.status_times()["b"] == 5


def test_user_events_and_queries_are_passed_on_once():
    talk = Conversation("b", "c")
    event = User(b"\x03" + pack({"LTime": 4, "Name": "deploy", "Payload": b"1", "CC": True}))
    query = User(b"\x04" + pack({"LTime": 4, "ID": 7, "Flags": 0, "Name": "load", "Payload": b""}))
    silent = User(b"\x04" + pack({"LTime": 4, "ID": 8, "Flags": 2, "Name": "load", "Payload": b""}))
    talk.hear(event, event, query, query, silent)
    said = [m for m in gossiped(talk.wait(5)) if isinstance(m, User)]
    limit = retransmit_limit(multiplier=4, members=3)
    assert said.count(event) == said.count(query) == limit
    assert silent not in said
    talk.hear(event, query)
    assert not [m for m in gossiped(talk.wait(5)) if isinstance(m, User)]
    assert talk.node.statistics()["event_time"] == talk.node.statistics()["query_time"] == "5"


def test_relayed_responses_go_only_to_members():
    talk = Conversation("b")
    for host in ("10.0.0.98", "198.51.100.7"):
        header = pack({"DestAddr": {"IP": address_of(host), "Port": 7946, "Zone": ""}, "DestName": "b"})
        talk.hear(User(b"\x09" + header + b"\x05answer"))
    assert talk.sent() == [(("10.0.0.98", 7946), User(b"\x05answer"))]


# Dissemination.
