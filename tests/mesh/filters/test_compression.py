"""The choice of an encoding, the headers of a compressed response, and the limits of a worker's encoders."""

import gzip
import random
from compression import zstd
from types import SimpleNamespace

import pytest

from mesh.filters.base import Call
from mesh.filters.compression.encoders import TURN_BYTES_MAX, ZSTD_STREAMS_MAX, Encoders
from mesh.filters.compression.filter import CompressionFilter, acceptable
from mesh.http.head import RequestHead, ResponseHead

HTML = ((b"content-type", b"Text/HTML; charset=utf-8"),)
BOTH = (b"zstd", b"gzip")


def new_encoders():
    clock = SimpleNamespace(now=1.0)
    return Encoders(clock), clock


def filtered(head, *headers, method=b"GET", http_minor=1):
    headers = ((b"accept-encoding", b"GZIP"), *headers)
    call = Call(None, RequestHead(method, b"/", None, b"a", headers, http_minor=http_minor), 0.0)
    CompressionFilter(("zstd", "gzip"), new_encoders()[0]).on_request(call)
    return call.response_head(head), call.response_body(b"body", ended=True)


@pytest.mark.parametrize(
    ("accepted", "expected"),
    [
        (b"", ()),
        (b"gzip, deflate, br, zstd", BOTH),
        (b"zstd;q=0.5, gzip ; q=0.8", BOTH[::-1]),
        (b"*", BOTH),
        (b"*, zstd;q=0", (b"gzip",)),
        (b"gzip;q=0.5, identity", ()),
        (b"gzip;q=0.000", ()),
        (b"gzip;q=nan, zstd;q=2", ()),
    ],
)
def test_weights_choose_the_encodings(accepted, expected):
    assert acceptable(accepted, BOTH) == expected


def test_a_compressed_response_has_a_weak_tag_and_neither_a_length_nor_ranges():
    own = ((b"etag", b'"1"'), (b"accept-ranges", b"bytes"), (b"vary", b"Cookie"))
    head, body = filtered(ResponseHead(200, HTML + own, 999))

    added = ((b"vary", b"Accept-Encoding"), (b"content-encoding", b"gzip"))
    assert head == ResponseHead(200, (*HTML, (b"etag", b'W/"1"'), own[2], *added))
    assert gzip.decompress(body) == b"body"


@pytest.mark.parametrize(
    "head",
    [
        *(ResponseHead(status, HTML) for status in (204, 206, 304)),
        *(ResponseHead(200, ((b"content-type", one),)) for one in (b"text/event-stream", b"application/grpc")),
        ResponseHead(200),
        ResponseHead(200, HTML, 255),
        ResponseHead(200, (*HTML, (b"content-encoding", b"br"))),
        ResponseHead(200, (*HTML, (b"cache-control", b"public, No-Transform"))),
        ResponseHead(416, (*HTML, (b"content-range", b"bytes */9"))),
    ],
)
def test_other_responses_are_left_alone(head):
    assert filtered(head) == (head, b"body")


def test_some_requests_get_only_vary():
    head = ResponseHead(200, HTML, 999)
    expected = ResponseHead(200, (*HTML, (b"vary", b"Accept-Encoding")), 999), b"body"

    assert filtered(head, method=b"HEAD") == filtered(head, http_minor=0) == expected
    assert filtered(head, (b"range", b"bytes=0-")) == filtered(head, (b"cache-control", b"no-transform")) == expected


def test_a_304_has_the_tag_that_the_client_has_cached():
    head = ResponseHead(304, ((b"etag", b'"1"'),))

    assert filtered(head, (b"if-none-match", b'W/"1"'))[0].header(b"etag") == b'W/"1"'
    assert filtered(head, (b"if-none-match", b'"1"'))[0] == head


@pytest.mark.parametrize(("name", "decompress"), [(b"gzip", gzip.decompress), (b"zstd", zstd.decompress)])
def test_parts_of_any_size_give_the_same_body(name, decompress):
    rng, (encoders, clock) = random.Random(1), new_encoders()
    parts = [rng.randbytes(rng.choice((1, 9, 999))) * rng.choice((0, 1, 130)) for _ in range(200)]
    encoder, encoded = encoders.start((name,)), b""
    for part in parts:
        clock.now += rng.random() < 0.02  # most turns run out of their budget
        encoded += encoder.encode(part, ended=False)

    assert decompress(encoded + encoder.encode(b"", ended=True)) == b"".join(parts)


def test_nothing_is_compressed_beyond_the_budget_of_a_turn():
    encoders, clock = new_encoders()
    encoder, part = encoders.start((b"gzip",)), bytes(TURN_BYTES_MAX)

    assert len(encoder.encode(part, ended=False)) < len(part) < len(encoder.encode(part, ended=False))
    assert encoders.start(BOTH) is None
    clock.now += 0.001
    assert len(encoder.encode(part, ended=True)) < len(part)


def test_gzip_is_used_while_the_zstd_streams_are_taken():
    encoders, _ = new_encoders()
    streams = [encoders.start(BOTH) for _ in range(ZSTD_STREAMS_MAX)]

    assert (encoders.start(BOTH).name, encoders.start((b"zstd",))) == (b"gzip", None)
    streams.pop()
    assert encoders.start(BOTH).name == b"zstd"
