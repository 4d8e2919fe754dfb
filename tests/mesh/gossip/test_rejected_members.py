"""The rule `admit_member` rejects one node, and leaves the pool that knows it alone."""

from mesh.gossip.events import MemberRejected
from mesh.gossip.messages import NodeState
from mesh.gossip.serf_messages import encode_tags
from mesh.gossip.stream import PushPull, StreamError
from tests.mesh.gossip.gossip_conversation import Conversation, alive, entry

OLD = encode_tags({"old": "1"})


def conversation(*peers):
    return Conversation(*peers, admit_member=lambda name, tags: f"{name} is old" if "old" in tags else "")


def rejections(talk):
    return [output.reason for output in talk.outputs() if isinstance(output, MemberRejected)]


def response_to(talk, source, *entries):
    return talk.node.stream_decoder().feed(talk.node.receive_stream(PushPull(True, entries, b""), source, talk.now))


def test_a_join_fails_only_if_its_sender_is_rejected():
    talk, old, other = conversation(), entry("b", NodeState.ALIVE, meta=OLD), entry("c", NodeState.ALIVE)
    for source in ("10.0.0.98", "127.0.0.9"):  # the second is behind NAT
        assert response_to(talk, source, old, other) == StreamError("b is old")
        assert (rejections(talk), talk.status("c")) == (["b is old"], None)
    assert isinstance(response_to(talk, "10.0.0.99", old, other), PushPull)
    assert (rejections(talk), talk.status("b"), talk.status("c")) == (["b is old"], None, "alive")


def test_a_member_fails_while_it_has_rejected_tags():
    talk = conversation("b")
    talk.hear(alive("b", 2, meta=OLD))
    assert (rejections(talk), talk.status("b")) == (["b is old"], "failed")
    talk.hear(alive("b", 3))
    assert talk.status("b") == "alive"


def test_neither_an_outdated_message_nor_another_node_gets_a_member_rejected():
    talk = conversation()
    talk.hear(alive("b", 5), alive("b", 4, meta=OLD), alive("b", 6, port=7947, meta=OLD))
    assert (rejections(talk), talk.status("b")) == ([], "alive")
