"""Whom a node believes of what it hears, one conversation at a time."""

from collections.abc import Mapping
from dataclasses import replace
from ipaddress import IPv4Network

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import structs

from mesh.errors import ConfigError, LimitExceeded
from mesh.gossip.broadcast import retransmit_limit
from mesh.gossip.config import DEV, LAN, TEST, WAN
from mesh.gossip.events import MemberEvent, MemberJoined, MemberUpdated, NameConflicted
from mesh.gossip.fields import address_of, pack
from mesh.gossip.messages import (
    ACCUSED_INCARNATION_MAX,
    ALIVE_INCARNATION_MAX,
    VERSIONS,
    Ack,
    Alive,
    Dead,
    IndirectPing,
    NodeState,
    Ping,
    Suspect,
    User,
)
from mesh.gossip.outputs import ConnectAndPushPull, SendDatagram
from mesh.gossip.serf_messages import (
    JoinIntent,
    LeaveIntent,
    decode_serf,
    encode_intent,
    encode_tags,
)
from mesh.gossip.stream import PushPull, StreamError
from tests.mesh.gossip.gossip_conversation import CODEC, Conversation, alive, entry, gossiped


def test_stale_updates_change_nothing():
    talk = Conversation("b")
    talk.hear(alive("b", 5), Suspect(6, "b", "c"), alive("b", 7))
    before = talk.record("b").incarnation, talk.record("b").state
    talk.outputs()
    talk.now += 3600
    talk.hear(alive("b", 5), Suspect(6, "b", "c"), Dead(6, "b", "c"), alive("b", 7))
    assert (talk.record("b").incarnation, talk.record("b").state) == before


def test_a_newer_message_about_a_dead_node_raises_its_incarnation():
    talk = Conversation("b")
    talk.hear(Dead(1, "b", "c"), Dead(9, "b", "c"), alive("b", 5))
    assert talk.status("b") == "failed"
    assert talk.record("b").incarnation == 9
    talk.hear(alive("b", 10))
    assert talk.status("b") == "alive"


def test_third_party_cannot_revive_below_the_tombstone_even_hours_later():
    talk = Conversation("b", "c")
    talk.hear(Dead(4, "b", "c"))
    talk.now += 6 * 3600
    stale = entry("b", NodeState.ALIVE, incarnation=4)
    talk.node.receive_stream(PushPull(False, (stale,), b""), "10.0.0.99", talk.now)
    assert talk.status("b") == "failed"


def test_a_stale_alive_message_gets_the_current_accusation_in_reply():
    talk = Conversation("b", "c")
    talk.hear(Dead(7, "b", "c"))
    talk.wait(3)
    talk.hear(alive("b", 1))
    assert (("10.0.0.98", 7946), Dead(7, "b", "me")) in talk.sent()
    # Once a second at most, whatever arrives.
    talk.hear(*[alive("b", 1)] * 50)
    assert not [item for item in talk.sent() if isinstance(item[1], Dead)]


def test_an_accuser_that_missed_a_leave_is_notified_of_it():
    talk = Conversation("b", "c", "d")
    talk.hear(Dead(1, "b", "b"))
    talk.wait(5)
    talk.hear(Suspect(1, "b", "c"))
    assert talk.sent() == [(("10.0.0.99", 7946), Dead(1, "b", "b"))]
    talk.hear(*[Suspect(1, "b", "d")] * 20)
    assert talk.sent() == []
    late = Conversation("b", "c", "d")
    late.hear(Suspect(1, "b", "c"), Dead(1, "b", "b"))
    assert late.status("b") == "left"


def test_an_outdated_death_is_not_reported_to_the_accusers_of_a_later_incarnation():
    talk = Conversation("b", "c", "d")
    talk.hear(Dead(1, "b", "d"))
    for accuser in ("c", "d"):
        talk.wait(5)
        talk.hear(Suspect(2, "b", accuser))
        assert talk.sent() == []


def test_accusations_about_unknown_nodes_are_dropped():
    talk = Conversation("b")
    talk.hear(Suspect(1, "ghost", "b"), Dead(1, "ghost", "b"))
    assert talk.status("ghost") is None
    assert talk.outputs() == []


def test_push_pull_treats_dead_as_suspect_but_left_as_left():
    talk = Conversation("b", "c", "d")
    entries = entry("b", NodeState.DEAD), entry("c", NodeState.LEFT)
    talk.node.receive_stream(PushPull(False, entries, b""), "10.0.0.100", talk.now)
    assert talk.record("b").state == NodeState.SUSPECT
    assert talk.record("c").state == NodeState.LEFT


def test_a_push_pull_reply_has_what_the_peer_lacks():
    talk = Conversation("b", "c", "d")
    ours = talk.node.stream_decoder().feed(talk.node.push_pull_request(join=True)).nodes
    assert {entry.name for entry in ours} == {"me", "b", "c", "d"}
    theirs = tuple(structs.replace(entry, incarnation=0) if entry.name == "c" else entry for entry in ours[:-1])
    response = talk.node.stream_decoder().feed(
        talk.node.receive_stream(PushPull(False, theirs, b""), "10.0.0.98", talk.now)
    )
    assert {(entry.name, entry.incarnation) for entry in response.nodes} == {("c", 1), ("d", 1)}


def acquainted(peers_of_one: str, peers_of_other: str) -> tuple[Conversation, Conversation]:
    """The nodes x and y, who know each other and these."""
    one, other = Conversation(*peers_of_one, name="x"), Conversation(*peers_of_other, name="y")
    one.hear(alive("y", meta=encode_tags({})))
    other.hear(alive("x", meta=encode_tags({})))
    one.outputs()
    return one, other


def exchange(asker: Conversation, peer: Conversation) -> tuple[PushPull, PushPull]:
    """One push-pull between two nodes; what each said."""
    request = peer.node.stream_decoder().feed(asker.node.push_pull_request(join=False))
    response = asker.node.stream_decoder().feed(peer.node.receive_stream(request, "10.0.0.1", peer.now))
    asker.node.receive_push_pull_reply(response, "10.0.0.2", asker.now)
    return request, response


def test_peers_that_agree_exchange_digests_and_occasionally_the_whole_state():
    one, two = acquainted("bcd", "bcd")
    sizes = [tuple(len(message.nodes) for message in exchange(one, two)) for _ in range(5)]
    # Ourselves, and the peer in its answer; the whole state is answered with nothing where it says nothing new.
    assert sizes == [(1, 1), (1, 1), (1, 1), (5, 0), (1, 1)]
    assert not any(isinstance(output, ConnectAndPushPull) for output in one.outputs())


def test_a_differing_digest_exchanges_updates_both_ways():
    one, two = acquainted("bc", "cd")
    exchange(one, two)
    assert one.status("d") == "alive"
    # What we had and the peer has not, it gets at once.
    assert [output for output in one.outputs() if isinstance(output, ConnectAndPushPull)] == [
        ConnectAndPushPull(("10.0.0.121", 7946), join=False)
    ]
    exchange(one, two)
    assert two.status("b") == "alive"
    assert not any(isinstance(output, ConnectAndPushPull) for output in one.outputs())


def test_a_suspect_learns_of_its_suspicion_although_the_digests_agree():
    one, two = acquainted("bc", "bc")
    two.hear(Suspect(1, "x", "b"))
    exchange(one, two)
    assert one.record("x").incarnation == 2


def test_name_conflict_is_rejected_and_reported_once_a_second():
    talk = Conversation("b")
    talk.hear(*[alive("b", 99, host="10.7.7.7")] * 20)
    conflicts = [output for output in talk.outputs() if isinstance(output, NameConflicted)]
    assert [(c.member.name, c.address, c.port) for c in conflicts] == [("b", "10.7.7.7", 7946)]
    assert talk.record("b").host == "10.0.0.98"


def test_claim_of_a_pruned_name_is_rejected_quietly():
    talk = Conversation("b", "c")
    talk.hear(Dead(1, "b", "c"))
    talk.node.force_leave("b", prune=True, now=talk.now)
    talk.outputs()
    talk.hear(alive("b", 2, host="10.7.7.7"))
    assert not any(isinstance(output, NameConflicted) for output in talk.outputs())
    assert talk.status("b") is None


def test_a_node_that_returns_at_a_new_address_learns_the_incarnation_to_exceed():
    talk = Conversation("b", "c")
    talk.hear(Dead(9, "b", "c"))
    talk.now += LAN.dead_reclaim_s + 1
    # It may be an old story, whoever tells it: only the node itself can answer an accusation.
    talk.hear(alive("b", 2, host="10.7.7.7"), source=("10.7.7.7", 7946))
    assert talk.status("b") == "failed"
    assert (("10.7.7.7", 7946), Dead(9, "b", "me")) in talk.sent()
    talk.hear(alive("b", 10, host="10.7.7.7"))
    assert (talk.status("b"), talk.record("b").host) == ("alive", "10.7.7.7")


def test_no_confirmation_is_expected_in_a_pool_of_three():
    talk = Conversation("b", "c")
    talk.hear(Suspect(1, "b", "c"))
    assert talk.record("b").suspicion.deadline - talk.now == pytest.approx(4.0)


def test_suspect_is_probed_with_the_accusation_beside_the_ping():
    talk = Conversation("b", "c", "d", "e", "f")
    talk.hear(Suspect(1, "b", "c"))
    for _ in range(2000):
        for output in talk.wait(0.01):
            if isinstance(output, SendDatagram) and output.endpoint == ("10.0.0.98", 7946):
                messages = CODEC.open(output.data).messages
                if isinstance(messages[0], Ping):
                    assert messages[1:] == (Suspect(1, "b", "me"),)
                    return
    raise AssertionError("the suspect is never probed")


def test_the_local_name_at_another_address_is_reported_and_not_adopted():
    talk = Conversation("b")
    talk.hear(alive("me", 99, host="10.7.7.7"))
    assert [type(o) for o in talk.outputs()] == [NameConflicted]
    assert talk.node.local_member().address == "10.0.0.1"
    assert talk.record("me").incarnation == 1


def test_members_and_packets_from_other_networks_are_dropped():
    talk = Conversation(config=replace(LAN, allowed_networks=(IPv4Network("10.0.0.0/24"),)))
    talk.hear(alive("b"), alive("c", host="10.1.0.3"), alive("d", host="::ffff:10.0.0.4"))
    assert (talk.status("b"), talk.status("c"), talk.status("d")) == ("alive", None, "alive")
    talk.hear(alive("b", 2, host="10.1.0.2"), Suspect(9, "b", "x"), source=("10.1.0.3", 7946))
    assert (talk.record("b").incarnation, talk.record("b").state) == (1, NodeState.ALIVE)
    assert not talk.node.hears("192.0.2.1")
    assert talk.node.counters["network"] == 3


def test_a_pool_with_a_rejected_member_is_not_merged():
    def rule(name: str, tags: Mapping[str, str]) -> str:
        return "" if tags.get("dc") != "dc2" else f"{name} is of dc2"

    talk = Conversation(admit=rule)
    foreign = encode_tags({"dc": "dc2"})
    talk.hear(alive("b"), alive("c", meta=foreign), alive("b", 2, meta=foreign))
    assert (talk.status("b"), talk.record("b").meta, talk.status("c")) == ("alive", b"", None)
    entries = entry("d", NodeState.ALIVE), entry("e", NodeState.ALIVE, meta=foreign)
    # Nobody of a joining pool is taken when one of it is refused; a regular exchange only leaves that one out.
    assert talk.node.receive_push_pull_reply(PushPull(True, entries, b""), "10.0.0.7", talk.now) == "e is of dc2"
    reply = talk.node.receive_stream(PushPull(True, entries, b""), "10.0.0.7", talk.now)
    assert talk.node.stream_decoder().feed(reply) == StreamError("e is of dc2")
    assert talk.status("d") is None
    assert talk.node.receive_push_pull_reply(PushPull(False, entries, b""), "10.0.0.7", talk.now) == ""
    assert (talk.status("d"), talk.status("e")) == ("alive", None)


def test_a_member_that_speaks_only_later_protocols_is_left_out():
    talk = Conversation("b")
    for versions in ((6, 9, 6, 2, 5, 4), (1, 5, 2, 6, 9, 6)):
        talk.hear(Alive(1, "c", address_of("10.0.0.99"), 7946, b"", versions))
        assert talk.status("c") is None
    assert talk.node.counters["versions"] == 2
    talk.hear(Alive(1, "c", address_of("10.0.0.99"), 7946, b"", (1, 9, 6, 2, 9, 6)))
    assert talk.status("c") == "alive"


def test_a_dead_name_is_reclaimed_after_a_delay_and_a_left_one_immediately():
    talk = Conversation("b", "c")
    talk.hear(Dead(1, "b", "c"), Dead(1, "c", "c"))
    talk.hear(alive("b", 2, host="10.7.7.7"), alive("c", 2, host="10.7.7.8"))
    assert talk.record("b").host == "10.0.0.98"
    assert talk.record("c").host == "10.7.7.8"
    talk.now += LAN.dead_reclaim_s + 1
    talk.hear(alive("b", 2, host="10.7.7.7"))
    assert talk.record("b").host == "10.7.7.7"


def test_a_node_with_the_same_id_moves_to_a_new_address_once_the_old_one_is_silent():
    own, other = encode_tags({"id": "u1"}), encode_tags({"id": "u2"})
    talk = Conversation("c")
    talk.hear(alive("b", 1, meta=own))
    talk.hear(alive("b", 5, host="10.7.7.7", meta=own))  # a cloned disk: the first one lives
    assert talk.record("b").host == "10.0.0.98"
    talk.hear(Suspect(1, "b", "c"))
    talk.hear(alive("b", 5, host="10.7.7.8", meta=other))
    assert talk.record("b").host == "10.0.0.98"
    talk.outputs()
    talk.hear(alive("b", 5, host="10.7.7.7", meta=own))
    assert (talk.status("b"), talk.record("b").host) == ("alive", "10.7.7.7")
    # It was never held for failed, but whoever talks to it must hear of its new address.
    assert [(type(o), o.member.address) for o in talk.outputs() if isinstance(o, MemberEvent)] == [
        (MemberUpdated, "10.7.7.7")
    ]
    talk.hear(Dead(5, "b", "c"))
    talk.hear(alive("b", 6, host="10.7.7.9", meta=own))
    assert (talk.status("b"), talk.record("b").host) == ("alive", "10.7.7.9")


def test_a_sixteen_byte_address_is_equal_and_is_forwarded_unchanged():
    talk = Conversation("b")
    mapped = Alive(2, "b", bytes(10) + b"\xff\xff" + address_of("10.0.0.98"), 7946, b"", VERSIONS)
    talk.hear(mapped)
    assert talk.record("b").incarnation == 2
    assert talk.node.members()[0].address == "10.0.0.98"
    # Go compares the bytes: four where it sent sixteen would be a conflict to it.
    assert mapped in gossiped(talk.wait(1))


# Serf's layer.


def test_broadcasts_are_transmitted_a_bounded_number_of_times():
    talk = Conversation("b", "c", "d")
    talk.wait(10)
    talk.hear(alive("e"))
    told = [message for message in gossiped(talk.wait(10)) if message == alive("e")]
    assert len(told) == retransmit_limit(multiplier=4, members=5)


def test_membership_broadcasts_leave_room_for_serf():
    talk = Conversation("b")
    talk.wait(20)
    event = User(b"\x03" + pack({"LTime": 4, "Name": "deploy", "Payload": bytes(200)}))
    # More news about members than several packets hold, and one event that would fit into no gap between them.
    talk.hear(*[alive(f"x{number}", host=f"10.1.0.{number + 1}") for number in range(100)], event)
    packets = [output for output in talk.wait(0.001) if isinstance(output, SendDatagram)]
    assert event in CODEC.open(packets[0].data).messages


# Leaving, tags, configuration.


def test_a_leaving_node_broadcasts_its_intent_then_its_death_and_keeps_responding():
    talk = Conversation("b", "c")
    talk.node.leave(talk.now)
    outputs = talk.wait(4)
    said = gossiped(outputs)
    assert any(isinstance(m, User) and isinstance(decode_serf(m.payload), LeaveIntent) for m in said)
    assert Dead(1, "me", "me") in said
    talk.hear(Ping(3, "me"))
    assert any(isinstance(message, Ack) and message.sequence == 3 for _, message in talk.sent())
    # What others still believe is not refuted any more.
    talk.hear(Dead(1, "me", "b"), alive("me", 5))
    assert not any(isinstance(m, Alive) and m.node == "me" for m in gossiped(talk.wait(5)))


def test_failed_members_are_looked_up_again():
    talk = Conversation("b")
    talk.hear(Dead(1, "b", "c"))
    tries = [o for o in talk.wait(LAN.reconnect_interval_s + 1) if isinstance(o, ConnectAndPushPull)]
    assert ConnectAndPushPull(("10.0.0.98", 7946), join=True) in tries


def test_tags_above_the_limit_are_rejected_and_nothing_changes():
    talk = Conversation()
    with pytest.raises(LimitExceeded, match="512"):
        talk.node.set_tags({"k": "v" * 600}, talk.now)
    assert talk.record("me").incarnation == 1


def test_unchanged_tags_are_not_broadcast():
    talk = Conversation("b")
    talk.wait(5)
    talk.node.set_tags({}, talk.now)
    assert talk.record("me").incarnation == 1


def test_a_legacy_role_and_invalid_tags_are_read_harmlessly():
    talk = Conversation()
    talk.hear(alive("b", meta=b"web"), alive("c", meta=b"\xff\xc1"), alive("d", meta=encode_tags({"a": "1"})))
    assert [member.tags for member in talk.node.members()] == [{"role": "web"}, {}, {"a": "1"}, {}]
    assert [o.member.name for o in talk.outputs() if isinstance(o, MemberJoined)] == ["b", "c", "d"]


def test_contradictory_configuration_is_rejected():
    for change in (
        {"probe_timeout_s": 1.0},
        {"gossip_interval_s": 0},
        {"gossip_nodes": 0},
        {"packet_bytes_max": 100},
        {"label": "x" * 254},
    ):
        with pytest.raises(ConfigError):
            replace(LAN, **change)
    assert all(profile.probe_timeout_s < profile.probe_interval_s for profile in (LAN, WAN, DEV, TEST))


# Anything at all.

NAMES = st.sampled_from(["me", "b", "c", "d", "e"])
INCARNATIONS = st.integers(0, 6) | st.sampled_from([ACCUSED_INCARNATION_MAX, ALIVE_INCARNATION_MAX])
ACCUSED = st.integers(0, 6) | st.just(ACCUSED_INCARNATION_MAX)
HOSTS = st.sampled_from([address_of("10.0.0.1"), address_of("10.0.0.98"), address_of("10.0.0.99"), address_of("::1")])
ANYTHING = st.one_of(
    st.builds(Alive, INCARNATIONS, NAMES, HOSTS, st.sampled_from([7946, 1]), st.binary(max_size=4), st.just(VERSIONS)),
    st.builds(Suspect, ACCUSED, NAMES, NAMES),
    st.builds(Dead, ACCUSED, NAMES, NAMES),
    st.builds(Ack, st.integers(0, 5)),
    st.builds(lambda t, n: User(encode_intent(JoinIntent(t, n))), st.integers(0, 9), NAMES),
    st.builds(lambda t, n, p: User(encode_intent(LeaveIntent(t, n, p))), st.integers(0, 9), NAMES, st.booleans()),
    st.builds(User, st.binary(max_size=30)),
    st.builds(lambda h, n: IndirectPing(1, h, 7946, n, True), HOSTS, NAMES),
)


@given(st.lists(ANYTHING | st.floats(0, 40), max_size=60))
@settings(deadline=None)
def test_no_sequence_of_messages_and_waits_breaks_the_node(steps):
    talk = Conversation("b", "c")
    held: dict[str, int] = {}
    for step in steps:
        if isinstance(step, float):
            talk.wait(step)
        else:
            talk.hear(step)
        records = talk.node._membership.records
        assert talk.node._membership.live_count == sum(record.is_live for record in records.values())
        for name, record in records.items():
            assert record.incarnation >= held.get(name, -1)
            assert (record.suspicion is not None) == (record.state == NodeState.SUSPECT)
        held = {name: record.incarnation for name, record in records.items()}
        assert talk.status("me") == "alive"
