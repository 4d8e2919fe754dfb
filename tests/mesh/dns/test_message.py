"""DNS messages: written by us and read by dnspython, and the reverse; nothing malformed gets through or hangs."""

import struct

import dns.edns
import dns.flags
import dns.message
import dns.rdatatype
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from mesh.dns.message import (
    NOERROR,
    NXDOMAIN,
    Malformed,
    Reply,
    answers_question,
    decode_addresses,
    decode_query,
    encode_failure,
    encode_question,
    encode_reply,
)
from mesh.dns.records import (
    CNAME,
    TXT,
    A,
    Item,
    Record,
    address_record,
    authority_record,
    parse_address,
    service_record,
    text_record,
)
from mesh.errors import ProtocolError

LABEL = st.text("abcdefghijklmnopqrstuvwxyz0123456789-_", min_size=1, max_size=20)
NAME = st.lists(LABEL, min_size=1, max_size=5).map(".".join)


def query(name: str = "web.service.consul", kind: str = "A", **options: object) -> bytes:
    return dns.message.make_query(name, kind, **options).to_wire()


def addresses(count: int, name: str = "web.service.consul") -> tuple[Item, ...]:
    return tuple(Item((address_record(name, parse_address(f"10.0.{at // 256}.{at % 256}"), 5),)) for at in range(count))


def test_a_query_is_parsed():
    subnet = dns.edns.ECSOption("10.1.2.0", 24)
    found = decode_query(query("Web.Service.CONSUL", "SRV", use_edns=0, payload=4096, options=[subnet]))
    assert (found.name, found.type) == ("web.service.consul", 33)
    assert found.edns.udp_bytes == 4096
    assert (str(found.edns.subnet.address), found.edns.subnet.bits) == ("10.1.2.0", 24)
    assert decode_query(query()).edns is None


@pytest.mark.slow
@given(NAME, st.lists(st.tuples(NAME, NAME), max_size=8), st.booleans())
def test_dnspython_parses_encoded_responses(asked, targets, compress):
    items = tuple(
        Item(
            (service_record(asked, target, 80, 7, 1), Record(asked, CNAME, 2, (other,))),
            (address_record(target, parse_address("10.0.0.1"), 3), text_record(target, "x" * 300, 4)),
        )
        for target, other in targets
    )
    authority = (authority_record(asked, serial=1, refresh=2, retry=3, expire=4, minimum=5),)
    question = query(asked)
    wire = encode_reply(
        decode_query(question),
        Reply(items=items, authority=authority),
        bytes_max=65535,
        items_max=99,
        compress=compress,
    )
    message = dns.message.from_wire(wire, one_rr_per_rrset=True)
    assert (message.id, message.question[0].name.to_text()) == (dns.message.from_wire(question).id, f"{asked}.")
    assert [record.to_text() for record in message.answer] == [
        line
        for target, other in targets
        for line in (f"{asked}. 1 IN SRV 1 7 80 {target}.", f"{asked}. 2 IN CNAME {other}.")
    ]
    assert message.authority[0].to_text() == f"{asked}. 5 IN SOA ns.{asked}. hostmaster.{asked}. 1 2 3 4 5"
    assert {record.name.to_text() for record in message.additional} == {f"{target}." for target, _ in targets}


def test_an_answer_is_truncated_to_the_clients_size_limit():
    asked = decode_query(query())
    wire = encode_reply(asked, Reply(items=addresses(100)), bytes_max=512, items_max=4096, announce_truncation=True)
    message = dns.message.from_wire(wire, one_rr_per_rrset=True)
    assert len(wire) <= 512
    assert len(message.answer) == (512 - 12 - 24) // 16
    assert message.flags & dns.flags.TC
    few = encode_reply(asked, Reply(items=addresses(5)), bytes_max=512, items_max=3)
    message = dns.message.from_wire(few, one_rr_per_rrset=True)
    assert len(message.answer) == 3
    assert not message.flags & dns.flags.TC


def test_records_that_do_not_fit_are_dropped_one_by_one():
    asked = decode_query(query(kind="SRV"))
    record = service_record("web.service.consul", "n1.node.consul", 80, 1, 0)
    wordy = Item((record,), tuple(text_record("n1.node.consul", f"{number}" * 200, 0) for number in range(5)))
    wire = encode_reply(asked, Reply(items=(wordy,)), bytes_max=512, items_max=3, announce_truncation=True)
    message = dns.message.from_wire(wire)
    assert (len(message.answer), message.additional, message.flags & dns.flags.TC) == (1, [], 0)
    one = Item(tuple(record for item in addresses(100) for record in item.answers))
    wire = encode_reply(asked, Reply(items=(one,)), bytes_max=512, items_max=3, announce_truncation=True)
    message = dns.message.from_wire(wire, one_rr_per_rrset=True)
    assert len(message.answer) == 29
    assert message.flags & dns.flags.TC


def test_the_client_subnet_option_is_echoed_with_its_scope():
    subnet = dns.edns.ECSOption("10.1.2.0", 24)
    asked = decode_query(query(use_edns=0, options=[subnet]))
    for is_global, status, scope in ((True, NOERROR, 0), (False, NOERROR, 24), (False, NXDOMAIN, 0)):
        reply = Reply(status, addresses(1) if status == NOERROR else (), is_global=is_global)
        (option,) = dns.message.from_wire(encode_reply(asked, reply, bytes_max=1232, items_max=9)).options
        assert (option.address, option.srclen, option.scopelen) == ("10.1.2.0", 24, scope)


@pytest.mark.parametrize(
    ("message", "status"),
    [
        (b"\0\1\1\0\0\2" + bytes(6) + b"\0\0\1\0\1", 1),  # two questions
        (b"\0\1\1\0\0\1" + bytes(6), 1),  # none behind the header
        (b"\0\1\1\0\0\1" + bytes(6) + b"\xc0\x0c\0\1\0\1", 1),  # a name that is itself
        (b"\0\1\1\0\0\1" + bytes(6) + b"\x3fa", 1),  # a label that is cut short
        (b"\0\1\1\0\0\1" + bytes(6) + b"\1a" * 200 + b"\0\0\1\0\1", 1),  # a name of 400 bytes
        (b"\0\1\x10\0\0\1" + bytes(6) + b"\0\0\1\0\1", 4),  # a status request
        (b"\0\1\1\0\0\1" + bytes(6) + b"\0\0\1\0\3", 5),  # class CHAOS
    ],
)
def test_an_invalid_query_gets_an_error_code(message, status):
    with pytest.raises(Malformed) as caught:
        decode_query(message)
    answer = dns.message.from_wire(caught.value.answer)
    assert (answer.id, answer.rcode()) == (1, status)


def test_a_later_edns_version_gets_the_supported_version():
    with pytest.raises(Malformed) as caught:
        decode_query(query(use_edns=1, payload=4096))
    answer = dns.message.from_wire(caught.value.answer)
    assert (answer.rcode(), answer.edns, answer.question[0].name.to_text()) == (16, 0, "web.service.consul.")


@pytest.mark.parametrize("wanted", [True, False])
def test_the_dnssec_ok_bit_is_echoed(wanted):
    asked = decode_query(query(want_dnssec=wanted, use_edns=0))
    for data in (encode_reply(asked, Reply(), bytes_max=512, items_max=1), encode_failure(asked, 2)):
        assert bool(dns.message.from_wire(data).ednsflags & dns.flags.DO) is wanted


def test_a_response_gets_no_reply():
    message = dns.message.make_response(dns.message.make_query("a", "A")).to_wire()
    for data in (message, b"", message[:11]):
        with pytest.raises(ProtocolError) as caught:
            decode_query(data)
        assert not isinstance(caught.value, Malformed)


@given(st.binary(max_size=200), st.integers(0, 60), st.binary(max_size=8))
@example(b"\xc0\x0c" * 40, 12, b"")
def test_any_bytes_are_a_query_or_rejected(garbage, position, change):
    good = query("a.b.service.consul", "A", use_edns=0, options=[dns.edns.ECSOption("10.0.0.0", 8)])
    for data in (garbage, good[:position] + change + good[position + len(change) :], good[:position]):
        try:
            asked = decode_query(data)
        except ProtocolError:
            continue
        dns.message.from_wire(encode_reply(asked, Reply(items=addresses(2)), bytes_max=512, items_max=9))
        dns.message.from_wire(encode_failure(asked, 2))


@given(st.binary(max_size=200), st.integers(0, 80), st.binary(max_size=8))
def test_answers_of_other_servers_are_read_or_rejected(garbage, position, change):
    response = dns.message.make_response(dns.message.make_query("www.test", "A"))
    for text in ("www.test. 9 IN CNAME web.test.", "web.test. 9 IN A 10.0.0.1", "web.test. 9 IN TXT x"):
        name, ttl, *rest = text.split()
        response.answer.append(dns.rrset.from_text(name, int(ttl), *rest))
    good = response.to_wire()
    assert decode_addresses(good) == (
        Record("www.test", CNAME, 9, ("web.test",)),
        address_record("web.test", parse_address("10.0.0.1"), 9),
    )
    for data in (garbage, good[:position] + change + good[position + len(change) :]):
        try:
            assert all(record.type != TXT for record in decode_addresses(data))
        except ProtocolError:
            continue


def test_only_a_matching_response_is_accepted_for_a_query():
    question = encode_question(7, "www.test", A)
    asked = dns.message.from_wire(question)
    assert answers_question(dns.message.make_response(asked).to_wire(), question) == NOERROR
    assert answers_question(question, question) is None
    other = dns.message.make_response(dns.message.make_query("else.test", "A"))
    other.id = 7
    assert answers_question(other.to_wire(), question) is None
    assert answers_question(struct.pack("!H", 8) + dns.message.make_response(asked).to_wire()[2:], question) is None
