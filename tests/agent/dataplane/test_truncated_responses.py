"""A response that the application leaves incomplete, to a client that reads late, on a mock clock."""

import pytest
import trio

from mesh.http2.frames import INTERNAL_ERROR, RST_STREAM
from tests.agent.dataplane.detecting_scene import HTTP, REQUEST, scene
from tests.agent.dataplane.http2_client import Client
from tests.agent.dataplane.own_sidecars import until_end

pytestmark = pytest.mark.slow

SIZED = b"HTTP/1.1 200 OK\r\nContent-Length: 99999999\r\n\r\n"
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nfffffff\r\n"


async def respond_and_exit(played, head, size):
    app, _ = await played.first_request()
    await app.send_all(head + b"*" * size)
    await app.aclose()


@pytest.mark.parametrize("declared", [(), (HTTP,)], ids=["auto", "http"])
@pytest.mark.parametrize("head", [SIZED, CHUNKED], ids=["sized", "chunked"])
async def test_an_http1_client_gets_all_bytes_and_a_close(autojump_clock, nursery, declared, head):
    async with scene(*declared) as played:
        for size in (0, 10, 400_000, 3_000_000):
            client = await played.client()
            await client.send_all(REQUEST)
            nursery.start_soon(respond_and_exit, played, head, size)
            await trio.sleep(5)
            received, _ = await until_end(client)
            assert received.count(b"*") == size
            assert not received.endswith((b"<reset>", b"\r\n0\r\n\r\n"))


@pytest.mark.parametrize(
    "sent",
    [REQUEST.replace(b"1.1", b"1.0"), b"POST / HTTP/1.1\r\nHost: api\r\nContent-Length: 9\r\n\r\npart"],
    ids=["HTTP/1.0", "upload"],
)
async def test_a_client_that_might_not_notice_a_close_is_reset(autojump_clock, sent):
    async with scene() as played:
        client = await played.client()
        await client.send_all(sent)
        await respond_and_exit(played, CHUNKED, 10)
        assert (await until_end(client))[0].endswith(b"<reset>")


@pytest.mark.parametrize("size", [10, 400_000, 3_000_000])
async def test_an_http2_client_gets_all_bytes_before_the_reset(autojump_clock, nursery, size):
    async with scene(HTTP) as played:
        client = Client(await played.client())
        (stream,) = await client.ask()
        nursery.start_soon(respond_and_exit, played, SIZED, size)
        await trio.sleep(5)
        with trio.move_on_after(5):
            await client.listen()
        assert len(client.answers[stream.number]) == size
        assert client.codes(RST_STREAM) == [INTERNAL_ERROR]
