"""The latency of a WebSocket or a stream ends with its response's headers."""

import base64
import hashlib
import re

import pytest
import trio

from mesh.http.head import RequestHead
from tests.agent.dataplane.http2_client import Client
from tests.agent.dataplane.own_sidecars import stop_monitors

UPGRADE = b"connection: upgrade\r\nupgrade: websocket\r\n\r\n"
CHUNKED = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\ncontent-type: %b\r\n\r\n"
GRPC = b"content-type: application/grpc\r\n"
HEADERS_S = 0.2
WEBSOCKET_GUID = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"


@pytest.fixture
async def world(world_of):
    return world_of(target={"service": "api", "request_timeout_s": 0.0}, request_timeout_s=0.0)


async def call(world, headers, response, lasts_s):
    caller = await world.connect()
    await caller.send_all(b"GET / HTTP/1.1\r\nHost: api\r\n" + headers)
    app = await world.app()
    await app.receive_some()
    stop_monitors(world)
    await trio.sleep(HEADERS_S)
    await app.send_all(response)
    await caller.receive_some()
    await trio.sleep(lasts_s)
    await app.send_all(b"0\r\n\r\n")
    await caller.receive_some()
    await app.aclose()
    await caller.aclose()
    await trio.sleep(1)


def latency_s(world):
    (row,) = world.tables.counted()
    assert (row.counts.requests, row.counts.failed) == (1, 0)
    assert [one.total_ms for one in world.tables.take_instances()] == [row.counts.total_ms]
    return row.counts.total_ms / 1000


@pytest.mark.parametrize(
    ("headers", "response", "lasts_s", "is_stream"),
    [
        pytest.param(UPGRADE, b"HTTP/1.1 101 Switching Protocols\r\n" + UPGRADE, 15, True, id="WebSocket"),
        pytest.param(UPGRADE, b"HTTP/1.1 101 Switching Protocols\r\n" + UPGRADE, 0.5, True, id="brief WebSocket"),
        pytest.param(UPGRADE, CHUNKED % b"text/plain", 15, False, id="ignored upgrade"),
        pytest.param(b"\r\n", CHUNKED % b"Text/Event-Stream; charset=utf-8", 15, True, id="events"),
        pytest.param(b"\r\n", CHUNKED % b"text/plain", 15, False, id="slow body"),
        pytest.param(GRPC + b"\r\n", CHUNKED % b"application/grpc", 15, True, id="gRPC stream"),
        pytest.param(GRPC + b"\r\n", CHUNKED % b"application/grpc", 3, False, id="slow gRPC call"),
        pytest.param(GRPC + b"grpc-timeout: 60S\r\n\r\n", CHUNKED % b"application/grpc", 15, False, id="gRPC deadline"),
    ],
)
async def test_only_a_streams_latency_ends_with_its_headers(
    autojump_clock, world, headers, response, lasts_s, is_stream
):
    await call(world, headers, response, lasts_s)
    assert latency_s(world) == pytest.approx(HEADERS_S + (0 if is_stream else lasts_s), abs=0.05)


async def test_the_latency_of_an_extended_connect_ends_with_its_headers(autojump_clock, world, nursery):
    client = Client(await world.connect())
    nursery.start_soon(client.listen)
    stream = client.frames.begin(RequestHead(b"GET", b"/", None, b"api", (), upgrade=b"websocket"))
    await client.flush()
    app = await world.app()
    (key,) = re.findall(rb"sec-websocket-key: (\S+)", await app.receive_some())
    stop_monitors(world)
    await trio.sleep(HEADERS_S)
    proof = base64.b64encode(hashlib.sha1(key + WEBSOCKET_GUID).digest())
    await app.send_all(b"HTTP/1.1 101 Switching Protocols\r\nsec-websocket-accept: %b\r\n%b" % (proof, UPGRADE))
    await trio.sleep(15)
    client.frames.end(stream)
    await client.flush()
    await app.aclose()
    await trio.sleep(1)
    assert latency_s(world) == pytest.approx(HEADERS_S, abs=0.05)
