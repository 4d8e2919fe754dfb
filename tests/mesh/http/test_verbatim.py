"""The codec's verbatim mode. tests/agent/dataplane/test_random_exchanges.py has what it forwards."""

import random

import pytest

from mesh.http.events import Rejected
from mesh.http.h1 import ClientConnection, ServerConnection
from mesh.http.head import RequestHead, ResponseHead
from mesh.http.spelling import respell
from tests.agent.dataplane.corpus_rows import REFUSED, RESPONSES, get
from tests.agent.dataplane.random_exchanges import random_script

# The inputs of the corpus that are unambiguous, by row and name. Paths are checked later, where something reads them.
ACCEPTED_ROWS = (25, 29, 47, 59, "path")
ACCEPTED = {(26, "other scheme"), (32, "high"), (38, "get"), (38, "unknown")}
ACCEPTED |= {(60, "LF splits a field"), (60, "folded"), (60, "bare LF")}
ACCEPTED |= {(64, "600"), (64, "1000 x 103"), (64, "101 headers")}


def server():
    connection = ServerConnection()
    connection.verbatim = True
    return connection


def client(request=None):
    connection = ClientConnection()
    connection.send_request(server().receive_data(request or get())[0])
    return connection


def parsed(connection, data, size):
    return [event for at in range(0, len(data), size) for event in connection.receive_data(data[at : at + size])]


@pytest.mark.parametrize("size", [3, 1 << 20])
def test_the_corpus_of_smuggling_stays_rejected(size):
    for row, name, data, statuses in REFUSED:
        last = parsed(server(), data, size if len(data) < 5000 else 1000 * size)[-1]
        if row in ACCEPTED_ROWS or (row, name) in ACCEPTED:
            assert type(last) is not Rejected, (row, name)
        else:
            assert last.status in statuses, (row, name)
    for row, name, data, verdict in RESPONSES:
        if verdict in (502, "cut"):
            last = parsed(client(), data, size if len(data) < 5000 else 1000 * size)[-1]
            assert (type(last) is Rejected) != ((row, name) in ACCEPTED), (row, name)


def summary(events):
    heads = [(repr(one), one.spelling) for one in events if isinstance(one, RequestHead | ResponseHead)]
    return heads, b"".join(one for one in events if type(one) is bytes), repr(events[-1])[:8]


@pytest.mark.parametrize("seed", range(2))
def test_the_result_does_not_depend_on_how_the_bytes_arrive(seed):
    rng = random.Random(seed)
    for script in (random_script(rng) for _ in range(150)):
        for connect, data in ((server, script.request), (lambda one=script: client(one.request), script.response)):
            if len(script.request + script.response) < 3000 and not script.closes:
                whole = summary(parsed(connect(), data, len(data)))
                assert summary(parsed(connect(), data, rng.randint(1, 5))) == whole


@pytest.mark.parametrize("seed", range(2))
def test_whatever_is_accepted_is_forwarded_as_the_same_request(seed):
    rng, accepted = random.Random(seed), 0
    for _ in range(250):
        data = bytearray(random_script(rng).request[:2000])
        at = rng.randrange(min(len(data), 120))
        data[at : at + rng.randrange(2)] = rng.choice((b"", b" ", b"\r", b"\n", b"\r\n", b":", rng.randbytes(1)))
        for head in server().receive_data(bytes(data))[:1]:
            if type(head) is RequestHead and head.http_minor:
                accepted += 1
                again = server().receive_data(ClientConnection().send_request(head))[0]
                assert (again, again.proxy_target) == (head, head.proxy_target), data
    assert accepted > 50


def test_a_connection_whose_response_was_repaired_is_not_reused():
    connection = client()
    assert connection.receive_data(b"HTTP/1.1 200 OK\r\nA: b\nContent-Length: 0\n\n")[0].status == 200
    assert not connection.idle


def test_an_upgrade_cannot_make_the_next_hop_remove_a_header():
    head = server().receive_data(get(b"/", b"Connection: x-forwarded-client-cert, Upgrade", b"Upgrade: h2c"))[0]
    assert b"\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n" in ClientConnection().send_request(head)


def test_spelling_restores_no_value_and_no_removed_header():
    received = b"HTTP/1.1 200 Fine\r\nB: old\r\nSecret: 1\r\nA: 1\r\nb: 2\r\n\r\n"
    encoded = b"HTTP/1.1 403 Forbidden\r\nadded: 1\r\na: 1\r\nb: new\r\n\r\n"
    assert respell(encoded, received) == b"HTTP/1.1 403 Forbidden\r\nB: new\r\nA: 1\r\nadded: 1\r\n\r\n"
