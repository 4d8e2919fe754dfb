"""Connections over real sockets: receiving and sending without a wait, and with one."""

import socket
from collections.abc import AsyncIterator

import pytest
import trio
import trio.testing

from agent.common.http.client_stream import ClientStream


@pytest.fixture
async def pair() -> AsyncIterator[tuple[ClientStream, trio.SocketStream]]:
    ours, theirs = (trio.SocketStream(trio.socket.from_stdlib_socket(end)) for end in socket.socketpair())
    plain = ClientStream(ours)
    async with theirs:
        yield plain, theirs
    plain.close()


async def test_data_arrives_in_both_directions(pair):
    plain, peer = pair
    assert plain.receive_now(4) is None
    assert plain.send_now(b"answer") == b""
    assert await peer.receive_some() == b"answer"
    await peer.send_all(b"request")
    assert await plain.receive_some(4) == b"requ"
    assert plain.may_have_more
    assert plain.receive_now(100) == b"est"
    assert not plain.may_have_more


async def test_a_send_beyond_the_kernel_buffer_waits_for_the_peer(pair, nursery):
    plain, peer = pair
    data = bytes(range(256)) * 20_000
    rest = plain.send_now(data)
    assert 0 < len(rest) < len(data)
    assert plain.send_now(rest) == rest
    nursery.start_soon(plain.send_rest, rest)
    received = bytearray()
    while len(received) < len(data):
        received += await peer.receive_some()
    assert received == data


async def test_a_remote_close_is_distinguished_from_a_local_one(pair):
    plain, peer = pair
    plain.send_eof()
    assert await peer.receive_some() == b""
    await peer.aclose()
    assert await plain.receive_some(1) == b""
    with pytest.raises(trio.BrokenResourceError):
        plain.send_now(b"x")
    with pytest.raises(trio.BrokenResourceError):
        await plain.send_rest(b"x")
    plain.close()
    plain.close()
    with pytest.raises(trio.ClosedResourceError):
        plain.send_now(b"x")


async def test_close_wakes_the_reader(pair, nursery):
    plain, _ = pair
    woken = trio.Event()

    async def read() -> None:
        with pytest.raises(trio.ClosedResourceError):
            await plain.receive_some(1)
        woken.set()

    nursery.start_soon(read)
    await trio.testing.wait_all_tasks_blocked()
    plain.close()
    await woken.wait()
