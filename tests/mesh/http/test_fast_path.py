"""Heads as most are, read without llhttp: as llhttp and the checks around it would have read them."""

import random

import pytest

from mesh.http import fast_path, receive_request, receive_response, send
from mesh.http.events import Rejected
from mesh.http.h1 import ClientConnection, ServerConnection
from mesh.http.head import RequestHead

STARTS = (
    "GET / HTTP/1.1", "POST /a/b?c=d?e HTTP/1.1", "PUT /%7Ea HTTP/1.1", "HEAD /a//b HTTP/1.1", "GET /a/../b HTTP/1.1",
    "OPTIONS * HTTP/1.1", "GET http://b/c HTTP/1.1", "GET / HTTP/1.0", "DELETE /a#b HTTP/1.1", "GET /? HTTP/1.1",
    "TRACE / HTTP/1.1", "get / HTTP/1.1", "GET  / HTTP/1.1", "PATCH /\x80 HTTP/1.1", "GET /\"<>|^`{} HTTP/1.1",
)  # fmt: skip
STATUSES = (
    "HTTP/1.1 200 OK", "HTTP/1.1 404 ", "HTTP/1.1 200", "HTTP/1.0 200 OK", "HTTP/1.1 204 No Content",
    "HTTP/1.1 304 Not Modified", "HTTP/1.1 100 Continue", "HTTP/1.1 99 X", "HTTP/1.1  200 OK", "HTTP/2 200 OK",
)  # fmt: skip
LINES = (
    "Host: a", "host:a:80", "Host: a b", "Accept: */*", "accept:", "X-Y: \t z \t", "x_y: 1", "X-Z: \x80\xff",
    "X-Z: \x01", "X-Z: \x7f", "X Z: 1", "X-Z : 1", " folded", "no colon", "accept", ": none", "Content-Length: 2",
    "Content-Length: 02", "content-length: 2 ", "Content-Length: -1", "Content-Length: 2, 2", "Content_Length: 2",
    "Transfer-Encoding: chunked", "transfer-encoding: Chunked", "Transfer-Encoding: gzip, chunked",
    "Connection: close", "Connection: Keep-Alive", "Connection: x-y", "Connection: close, x-y", "Connection:",
    "close: 1", "Keep-Alive: 5", "Upgrade: websocket", "Expect: 100-continue", "TE: trailers",
    "Proxy-Connection: close", "x-forwarded_client-cert: a", "Date: now", "X-Request-Id: 1", "traceparent: \x00",
    "X-Y: a\nb: c", "X-Y: a\rb", "\r", "Max-Forwards: 1",
)  # fmt: skip


def _heads(starts, usual):
    """Most lines are usual ones: a head of ten odd ones says little."""
    rng = random.Random(5)
    for _ in range(4000):
        odd = rng.choices(LINES, k=rng.choice((0, 0, 1, 1, 2, 3)))
        lines = [*usual[: rng.randrange(len(usual) + 1)], *odd]
        rng.shuffle(lines)
        yield "\r\n".join((rng.choice(starts), *lines, "", "")).encode("latin-1") + b"ok"


def _outcome(connection, data):
    events = connection.receive_data(data)
    return [(event.status, event.reason) if type(event) is Rejected else repr(event) for event in events]


@pytest.mark.sources
def test_the_fast_path_parses_requests_like_the_full_parser(monkeypatch):
    heads = list(_heads(STARTS, ("Host: a", "Accept: */*", "X-Y: z")))
    quick = [_outcome(ServerConnection(), head) for head in heads]
    assert sum(fast_path.read_request(head[:-2]) is not None for head in heads) > 300
    monkeypatch.setattr(receive_request, "read_request", lambda head: None)
    for head, outcome in zip(heads, quick, strict=True):
        assert outcome == _outcome(ServerConnection(), head), head


@pytest.mark.sources
def test_the_fast_path_parses_responses_like_the_full_parser(monkeypatch):
    heads = list(_heads(STATUSES, ("Server: a", "Date: now", "Content-Length: 2")))
    asked = RequestHead(b"GET", b"/", None, b"a", ())

    def client():
        connection = ClientConnection()
        connection.send_request(asked)
        return connection

    quick = [_outcome(client(), head) for head in heads]
    assert sum(fast_path.read_response(head[:-2])[0] is not None for head in heads) > 300
    monkeypatch.setattr(receive_response, "read_response", lambda head: (None, False))
    for head, outcome in zip(heads, quick, strict=True):
        assert outcome == _outcome(client(), head), head


def test_credentials_are_not_cached():
    head = b"GET / HTTP/1.1\r\nHost: a\r\nAuthorization: Basic c2VjcmV0\r\nCookie: id=secret\r\n\r\n"
    for _ in range(3):
        request = ServerConnection().receive_data(head)[0]
        ClientConnection().send_request(request)
    kept = (*fast_path._requests, *fast_path._of_requests, *send._header_lines.values())
    assert not [one for one in kept if b"c2VjcmV0" in one or b"secret" in one]


@pytest.mark.sources
def test_the_cache_is_bounded():
    for number in range(2 * fast_path.LINES_KEPT_MAX + 10):
        head = b"GET /%d HTTP/1.1\r\nHost: a%d\r\nX-%d: 1\r\nY: %01000d\r\n\r\n" % (number, number, number, number)
        assert fast_path.read_request(head) is not None
    for number in range(2 * fast_path.HEADS_KEPT_MAX + 10):
        heads = [fast_path.read_request(b"GET /%d HTTP/1.1\r\nHost: a\r\n\r\n" % number) for _ in range(3)]
        assert heads[1] is heads[2]
    assert len(fast_path._requests) <= fast_path.HEADS_KEPT_MAX
    for kept in (fast_path._starts, fast_path._of_requests, fast_path._names):
        assert len(kept) <= fast_path.LINES_KEPT_MAX
        assert max(map(len, kept)) <= fast_path.LINE_BYTES_MAX
