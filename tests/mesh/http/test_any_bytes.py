"""Messages cut anywhere, with bytes changed, or none at all: read alike, never an exception."""

from hypothesis import given, settings
from hypothesis import strategies as st

from mesh.http.h1 import ClientConnection, ServerConnection
from mesh.http.head import RequestHead, ResponseHead
from tests.mesh.http.h1_messages import CHUNKED, client_for, events_of, feed, merged, request

WHOLE = (
    request(b"Content-Length: 5", b"X: y", start=b"POST /a?b HTTP/1.1", body=b"hello")
    + request(CHUNKED, body=b"3;x=y\r\nabc\r\n10\r\n0123456789abcdef\r\n0\r\nT: t\r\n\r\n")
    + request(b"Connection: upgrade", b"Upgrade: h2c", b"Content-Length: 2", body=b"hi")
    + request(b"Expect: 100-continue", b"Content-Length: 1", body=b"x")
    + request(start=b"GET http://b/c HTTP/1.1")
)


@given(st.lists(st.integers(0, 10_000), max_size=40))
def test_request_parsing_does_not_depend_on_chunking(cuts):
    assert feed(WHOLE, cuts, ServerConnection()) == merged(events_of(WHOLE))


@settings(max_examples=300)
@given(
    st.lists(st.tuples(st.integers(0, len(WHOLE) - 1), st.integers(0, 255)), min_size=1, max_size=3),
    st.lists(st.integers(0, 10_000), max_size=10),
)
def test_mutated_requests_never_raise_and_parse_alike_for_any_chunking(changes, cuts):
    data = bytearray(WHOLE)
    for position, value in changes:
        data[position] = value
    data = bytes(data)
    whole, cut = ServerConnection(), ServerConnection()
    one, two = merged(events_of(data, whole)), feed(data, cuts, cut)
    # A refusal may take back a message that was begun in the same read, never add to what was seen.
    assert [event for event in one if isinstance(event, RequestHead)] == [
        event for event in two if isinstance(event, RequestHead)
    ]
    assert whole.closed == cut.closed
    for event in one:
        if isinstance(event, RequestHead):
            assert_safe(event)


def assert_safe(head):
    """A head that was accepted reads back as itself."""
    sender = ClientConnection()
    data = sender.send_request(head)
    back = events_of(data)[0]
    assert isinstance(back, RequestHead), data
    assert (back.method, back.path, back.query, back.headers) == (head.method, head.path, head.query, head.headers)
    assert (back.content_length or 0, back.chunked) == (head.content_length or 0, head.chunked)


@given(st.binary(max_size=300))
def test_noise_never_raises(data):
    ServerConnection().receive_data(data)
    client = ClientConnection()
    client.send_request(RequestHead(b"GET", b"/", None, b"a", ()))
    client.receive_data(data)
    client.receive_eof()


RESPONSES = (
    b"HTTP/1.1 103 Early Hints\r\nLink: x\r\n\r\nHTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nA: b\r\n\r\n"
    b"3\r\nabc\r\n10;x\r\n0123456789abcdef\r\n0\r\nT: t\r\n\r\n"
)


@given(st.lists(st.integers(0, 10_000), max_size=30))
def test_response_parsing_does_not_depend_on_chunking(cuts):
    assert feed(RESPONSES, cuts, client_for()) == merged(client_for().receive_data(RESPONSES))


@settings(max_examples=200)
@given(
    st.lists(st.tuples(st.integers(0, len(RESPONSES) - 1), st.integers(0, 255)), min_size=1, max_size=3),
    st.lists(st.integers(0, 10_000), max_size=10),
    st.sampled_from([b"GET", b"HEAD"]),
)
def test_mutated_responses_never_raise_and_can_be_passed_on(changes, cuts, method):
    data = bytearray(RESPONSES)
    for position, value in changes:
        data[position] = value
    connection = client_for(method)
    events = feed(bytes(data), cuts, connection)
    asked = RequestHead(method, b"/", None, b"a", ())
    for event in events:
        if isinstance(event, ResponseHead) and not event.informational:
            sent = ServerConnection().send_response(event, asked)
            back = client_for(method).receive_data(sent)[0]
            assert isinstance(back, ResponseHead)
            assert back.headers == event.headers
