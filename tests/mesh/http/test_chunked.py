"""Chunked bodies: the limits of their extensions, and which trailers are kept."""

import pytest

from mesh.http.chunked import EXTENSION_BYTES_MAX
from mesh.http.events import END, Rejected
from mesh.http.h1 import ServerConnection
from mesh.http.trailers import Trailers
from tests.mesh.http.h1_messages import CHUNKED, events_of, request, status_of

TRAILERS = (
    b"Content-Length: 9\r\nTransfer-Encoding: chunked\r\nConnection: close\r\nGrpc-Status: \t0 \r\nX-Request-Id: y\r\n"
)


def test_trailers_are_an_event_without_hop_by_hop_fields():
    events = events_of(request(CHUNKED, body=b"1\r\na\r\n0\r\n" + TRAILERS + b"\r\n") + request())
    kept = Trailers(((b"grpc-status", b"0"), (b"x-request-id", b"y")))
    assert events[1:] == [b"a", kept, END, *events_of(request())]


def test_trailers_with_nothing_to_keep_are_no_event():
    assert events_of(request(CHUNKED, body=b"0\r\nTE: b\r\n\r\n"))[1:] == [END]


@pytest.mark.parametrize(
    "name",
    [
        b"Host",
        b"Authorization",
        b"cookie",
        b"x_forwarded_for",
        b"X-Forwarded-Client-Cert",
        b"content_length",
        b"Client-Cert",
        b"X-SSL-Client-Verify",
        b"True-Client-IP",
        b"mesh-caller",
    ],
)
def test_a_trailer_that_a_server_might_trust_as_a_header_rejects_the_request(name):
    events = events_of(request(CHUNKED, body=b"0\r\n" + name + b": b\r\n\r\n"))
    assert END not in events
    assert events[-1].status == 400
    assert events[-1].reason.startswith(f"{name.lower().decode()} is not allowed as a trailer")


@pytest.mark.parametrize(
    "trailer", [b"a b: c", b"a : b", b": b", b"a", b" a: b", b"a: b\r\n c", b"a: b\nc: d", b"a: \0", b"a: \x7f", b"\n"]
)
def test_a_malformed_trailer_is_rejected(trailer):
    assert status_of(request(CHUNKED, body=b"1\r\na\r\n0\r\n" + trailer + b"\r\n\r\n")) == 400


@pytest.mark.parametrize("trailers", [b"a: b\r\n" * 101, b"a: " + b"b" * 70_000 + b"\r\n"])
def test_trailers_have_the_limits_of_headers(trailers):
    assert status_of(request(CHUNKED, body=b"1\r\na\r\n0\r\n" + trailers + b"\r\n")) == 431
    within = b"a: b\r\n" * 100
    assert len(events_of(request(CHUNKED, body=b"0\r\n" + within + b"\r\n"))[1].headers) == 100


def test_chunk_extensions_are_bounded_and_one_byte_chunks_are_not():
    connection = ServerConnection()
    connection.receive_data(request(CHUNKED))
    data = b"".join(b"1;%b\r\na\r\n" % (b"e" * 1000) for _ in range(EXTENSION_BYTES_MAX // 1000 + 2))
    assert isinstance(connection.receive_data(data)[-1], Rejected)
    connection = ServerConnection()
    connection.receive_data(request(CHUNKED))
    for _ in range(100):
        assert connection.receive_data(b"1\r\na\r\n" * 1000) == [b"a" * 1000]  # one read, one piece
    assert connection.receive_data(b"0\r\n\r\n") == [END]


@pytest.mark.parametrize("count", [16, 17])
def test_all_extensions_of_a_body_share_one_limit(count):
    body = (b"1;" + b"e" * 1023 + b"\r\na\r\n") * count + b"0\r\n\r\n"
    assert status_of(request(CHUNKED, body=body)) == (400 if count > 16 else None)
