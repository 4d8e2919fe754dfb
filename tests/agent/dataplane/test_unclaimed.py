"""What becomes of an answer whose caller has left: two sidecars in this process, on Trio's mock clock."""

import contextlib

import pytest
import trio

from agent.dataplane.upstream.abandoned_responses import AWAITED_BYTES, AWAITED_S
from mesh.proxy.sidecar_config import LimitsConfig
from tests.agent.dataplane.own_sidecars import in_use, until_end

GET = b"GET / HTTP/1.1\r\nHost: api\r\n\r\n"
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
MOMENT_S = 0.01  # for what is on its way already


async def deserted(world, request=GET):
    """The application's end of a request whose caller has left."""
    client = await world.connect()
    await client.send_all(request)
    app = await world.app()
    await app.receive_some()
    client.socket.close()
    await trio.sleep(MOMENT_S)
    return app


def handshakes(world):
    outbound, _inbound = world.tables._acceptors.values()
    return outbound.target.metrics.connections


@pytest.fixture
async def world(world_of):
    return world_of()


@pytest.mark.parametrize("pieces", [(OK,), (OK[:50], OK[50:]), (OK[:-1], OK[-1:])])
async def test_a_cancelled_requests_connection_is_reused_for_the_next_request(world, pieces):
    app = await deserted(world)
    for piece in pieces:
        await app.send_all(piece)
        await trio.sleep(MOMENT_S)
    assert in_use(world) == {}
    client = await world.connect()
    await client.send_all(GET)
    assert (await app.receive_some()).startswith(b"GET / HTTP/1.1\r\n")
    await app.send_all(OK)
    assert (await client.receive_some()).endswith(b"\r\n\r\nok")
    assert handshakes(world) == 1


async def test_a_slow_application_sees_that_its_caller_has_left(world):
    app = await deserted(world)
    began = trio.current_time()
    data, ended = await until_end(app)
    assert data == b"<reset>"
    assert ended - began == pytest.approx(AWAITED_S, abs=2 * MOMENT_S)
    await trio.sleep(MOMENT_S)
    assert in_use(world) == {}


@pytest.mark.parametrize(
    ("request_sent", "answered"),
    [
        (GET[:-2] + b"Connection: upgrade\r\nUpgrade: websocket\r\n\r\n", b""),
        (GET, b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (10 * AWAITED_BYTES, b"x" * 2 * AWAITED_BYTES)),
        (GET, b"no HTTP\r\n\r\n"),
    ],
    ids=["an upgrade", "a long answer", "no answer"],
)
async def test_a_connection_that_cannot_be_reused_is_closed_immediately(autojump_clock, world, request_sent, answered):
    app = await deserted(world, request_sent)
    began = trio.current_time()
    if answered:
        with contextlib.suppress(trio.BrokenResourceError):
            await app.send_all(answered)
        await trio.sleep(MOMENT_S)
    assert in_use(world) == {}
    _data, ended = await until_end(app)
    assert ended - began <= 2 * MOMENT_S


@pytest.mark.parametrize("rest", [b"Content-Length: 5\r\n\r\nhalf", b"Transfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n"])
async def test_a_truncated_upload_ends_immediately_and_holds_nothing_once_the_application_closes(
    autojump_clock, world, rest
):
    app = await deserted(world, b"POST / HTTP/1.1\r\nHost: api\r\n" + rest)
    began = trio.current_time()
    _data, ended = await until_end(app)
    assert ended - began <= 2 * MOMENT_S
    await app.aclose()
    await trio.sleep(MOMENT_S)
    assert in_use(world) == {}


async def test_an_abandoned_response_takes_no_connection_from_waiting_requests(autojump_clock, world_of):
    world = world_of(target={"limits": LimitsConfig(connections_max=1)})
    app = await deserted(world)
    assert (await until_end(app))[0] == b"<reset>"
    assert in_use(world) == {}
