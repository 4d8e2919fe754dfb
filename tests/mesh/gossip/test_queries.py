"""Queries: who is meant answers straight back; and what Serf's layers ask each other."""

import base64
from types import SimpleNamespace

import pytest

from mesh.errors import InvalidRequest, LimitExceeded
from mesh.gossip.events import QueryReceived
from mesh.gossip.internal_queries import InternalQueries, KeyResponse, count_name_votes, encode_key_request, skip_saving
from mesh.gossip.keyring import Keyring
from mesh.gossip.members import Member
from mesh.gossip.outputs import QueryAnswered, QueryEnded
from tests.sim.gossip_world import CheckedWorld

KEY, NEW_KEY = bytes(range(32)), bytes(range(16))


def ask(world, host, name, payload=b"", **how):
    return world.tell(host.name, lambda node, now: node.queries.ask(name, payload, now, **how))


def answer(world, host, question, payload):
    world.tell(host.name, lambda node, now: node.queries.answer(question, payload, now))


def answers(host, identity):
    return {
        output.node: output.payload
        for _, output in host.events
        if isinstance(output, QueryAnswered) and output.identity == identity and output.payload is not None
    }


def acks(host, identity):
    found = (output for _, output in host.events if isinstance(output, QueryAnswered) and output.payload is None)
    return {output.node for output in found if output.identity == identity}


def ended_at(host, identity):
    found = [at for at, output in host.events if isinstance(output, QueryEnded) and output.identity == identity]
    assert len(found) <= 1
    return found[0] if found else None


def received(host):
    return [event for _, event in host.events if isinstance(event, QueryReceived)]


def pool(count=5, **how):
    world = CheckedWorld(**how)
    hosts = world.start_pool(count)
    world.run_for(15)
    return world, hosts


def test_each_matching_member_is_queried_once_and_the_last_response_ends_the_query():
    world, hosts = pool(seed=1)
    identity = ask(world, hosts[0], "load", b"now", tags={"role": "^n[123]$"}, wants_ack=True)
    world.run_for(1.5)
    asked = [host for host in hosts if received(host)]
    assert asked == hosts[1:4]
    assert acks(hosts[0], identity) == {"n1", "n2", "n3"}
    for host in asked:
        (question,) = received(host)
        assert (question.query.name, question.query.payload, question.query.node) == ("load", b"now", "n0")
        assert ended_at(hosts[0], identity) is None
        answer(world, host, question, host.name.encode())
        world.run_for(0.1)
    assert answers(hosts[0], identity) == {"n1": b"n1", "n2": b"n2", "n3": b"n3"}
    assert ended_at(hosts[0], identity) == pytest.approx(world.now, abs=0.1)


def test_a_query_without_responses_times_out_and_late_ones_are_rejected():
    world, hosts = pool(seed=2)
    identity = ask(world, hosts[0], "load", nodes=["n1", "nobody"])
    asked_at = world.now
    world.run_for(10)
    assert ended_at(hosts[0], identity) == pytest.approx(asked_at + 3.2)  # 16 gossip intervals for under ten members
    with pytest.raises(LimitExceeded, match="'load' ended before"):
        hosts[1].node.queries.answer(received(hosts[1])[0], b"late", world.now)


def test_relays_carry_responses_past_a_broken_link():
    world, hosts = pool(seed=3)
    world.network.cut(["n1"], ["n0"])
    identity = ask(world, hosts[0], "ping-me", nodes=["n1"], wants_ack=True, relay_factor=2)
    world.run_for(2)
    assert acks(hosts[0], identity) == {"n1"}


def test_an_oversized_query_is_rejected():
    world, hosts = pool(seed=4)
    with pytest.raises(LimitExceeded, match="exceeds the limit of 1024"):
        ask(world, hosts[0], "load", b"x" * 1024)
    with pytest.raises(InvalidRequest, match=r"6 is not in 0\.\.5"):
        ask(world, hosts[0], "load", relay_factor=6)
    ask(world, hosts[0], "load", tags={"role": "("})  # a pattern that is none means nobody
    world.run_for(1)
    assert not any(received(host) for host in hosts)
    ask(world, hosts[0], "load")
    world.run_for(1)
    with pytest.raises(LimitExceeded, match="the limit is 1024"):
        hosts[1].node.queries.answer(received(hosts[1])[0], b"x" * 1024, world.now)


def test_members_stay_connected_during_a_key_rotation():
    world, hosts = pool(seed=5, keys=(KEY,))
    for action, key in (("install-key", NEW_KEY), ("use-key", NEW_KEY), ("remove-key", KEY)):
        identity = ask(world, hosts[0], f"_serf_{action}", encode_key_request(key))
        world.run_for(4)
        told = answers(hosts[0], identity)
        assert len(told) == 5
        assert all(KeyResponse.decode(response) == KeyResponse(succeeded=True) for response in told.values())
    listed = ask(world, hosts[3], "_serf_list-keys", encode_key_request(b""))
    world.run_for(4)
    new = base64.b64encode(NEW_KEY).decode()
    assert {KeyResponse.decode(response) for response in answers(hosts[3], listed).values()} == {
        KeyResponse(succeeded=True, keys=(new,), primary=new)
    }
    assert world.deaths() == []


@pytest.mark.parametrize(
    ("keys", "action", "payload", "reason"),
    [
        ((), "install-key", encode_key_request(NEW_KEY), "encryption not enabled"),
        ((KEY,), "install-key", encode_key_request(b"short"), "16, 24 or 32 bytes"),
        ((KEY,), "use-key", encode_key_request(NEW_KEY), "install it first"),
        ((KEY,), "remove-key", encode_key_request(KEY), "make another key primary first"),
        ((KEY,), "install-key", b"", "contains no key"),
        ((KEY,), "install-key", b"\x07\xc1", "malformed"),
    ],
)
def test_keys_that_cannot_be_changed_leave_the_ring_as_it_was(keys, action, payload, reason):
    world, hosts = pool(1, seed=6, keys=keys)
    identity = ask(world, hosts[0], f"_serf_{action}", payload)
    response = KeyResponse.decode(answers(hosts[0], identity)["n0"])
    assert not response.succeeded
    assert reason in response.text
    if keys:
        listed = answers(hosts[0], ask(world, hosts[0], "_serf_list-keys", encode_key_request(b"")))["n0"]
        assert KeyResponse.decode(listed).keys == (base64.b64encode(KEY).decode(),)


def test_a_key_that_cannot_be_stored_is_an_error_for_the_requester():
    kept = []

    def keep(keys):
        kept.append(tuple(keys))
        return "the disk is full" if len(kept) > 1 else ""

    queries = InternalQueries(None, Keyring((KEY,), lambda: bytes(12)), keep)
    told = [queries.answer(action, encode_key_request(NEW_KEY)) for action in ("install-key", "use-key")]
    assert [KeyResponse.decode(response) for response in told] == [
        KeyResponse(succeeded=True),
        KeyResponse(succeeded=False, text="the disk is full"),
    ]
    assert kept == [(KEY, NEW_KEY), (NEW_KEY, KEY)]


def test_name_conflict_votes_are_counted_and_invalid_ones_ignored():
    member = Member("n1", "10.0.0.1", 8301, {}, "alive", 1, 5, 2, 2, 5, 4)
    layer = SimpleNamespace(member=lambda name: member, local_name="n0")
    response = InternalQueries(layer, None, skip_saving).answer("conflict", b"n1")
    assert count_name_votes([response, b"", response, b"\x08\xc1"]) == {("10.0.0.1", 8301): 2}
