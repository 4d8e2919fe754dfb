"""Calls without an answer: cancelled, cut off or drained, and what their callers know of the outcome."""

import random
import socket

import pytest
import trio

from agent.common.rpc import RpcPool
from agent.common.rpc import pool as rpc_pool
from agent.common.rpc.frames import Call, Purpose, message_frame, preface
from mesh.errors import OutcomeUnknown, Unreachable
from tests.agent.common.rpc.rpc_pair import Service, listen, running
from tests.support.agents.clusters import until
from tests.support.agents.rpc import rpc_server
from tests.support.host.deadlines import DEADLINE_S


async def test_a_cancelled_call_is_cancelled_at_the_server():
    async with running() as (service, _, pool, address):
        with trio.move_on_after(5) as scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(lambda: pool.call(address, b"wait", timeout_s=60))
                await until(lambda: service.waiting == 1)
                scope.cancel()
        await until(lambda: service.waiting == 0)


async def test_a_call_that_times_out_is_unknown_and_freed_at_the_server():
    async with running() as (service, _, pool, address):
        with pytest.raises(OutcomeUnknown):
            await pool.call(address, b"wait", timeout_s=0.05)
        await until(lambda: service.waiting == 0)


async def test_a_client_that_vanishes_frees_its_calls():
    async with running() as (service, server, _, address):
        stream = await trio.open_tcp_stream(*address)
        await stream.send_all(preface(Purpose.CALLS))
        await stream.send_all(b"".join(message_frame(Call(number, b"wait")) for number in range(100)))
        await until(lambda: service.waiting == 100)
        await stream.aclose()
        await until(lambda: service.waiting == 0 and server.connection_count == 0)


async def test_a_refused_connection_is_unreachable_and_retried_later(nursery):
    listeners, address = await listen()
    await listeners[0].aclose()
    pool = RpcPool(random.Random(1))
    await nursery.start(pool.run)
    for _ in range(3):
        with pytest.raises(Unreachable):
            await pool.call(address, b"echo x", timeout_s=5)
    service = Service()
    listeners = await trio.open_tcp_listeners(address[1], host="127.0.0.1")
    server = rpc_server(service.handle, receive_raft=service.receive_raft)
    await nursery.start(server.serve, listeners)
    with trio.fail_after(DEADLINE_S):
        while True:
            try:
                assert await pool.call(address, b"echo x", timeout_s=DEADLINE_S) == b"x"
                break
            except Unreachable:
                await trio.sleep(0.02)


async def test_a_connection_broken_before_the_response_is_an_unknown_outcome(nursery):
    listeners, address = await listen()

    async def hang_up(stream: trio.SocketStream) -> None:
        await stream.send_all(preface(Purpose.CALLS))
        await stream.receive_some()
        async with stream:
            await stream.receive_some()

    pool = RpcPool(random.Random(1))
    await nursery.start(pool.run)
    nursery.start_soon(trio.serve_listeners, hang_up, listeners)
    with pytest.raises(OutcomeUnknown):
        await pool.call(address, b"echo x", timeout_s=5)


async def test_a_call_to_a_process_that_has_just_died_counts_as_not_sent(nursery):
    """Callers may ask elsewhere then, also when this agent had no time yet to notice the death."""
    (listener,), address = await listen()
    pool = RpcPool(random.Random(1))
    await nursery.start(pool.run)

    async def call_before() -> None:
        with pytest.raises(OutcomeUnknown):
            await pool.call(address, b"echo before", timeout_s=5)

    for _ in range(20):  # who has the first turn, the caller or the reader, is left to chance
        async with trio.open_nursery() as calls:
            calls.start_soon(call_before)
            server = await listener.accept()
            await server.send_all(preface(Purpose.CALLS))
            received = b""
            while b"before" not in received:
                received += await server.receive_some()
            server.socket.close()
            with pytest.raises(Unreachable):
                await pool.call(address, b"echo after", timeout_s=5)
    await listener.aclose()


async def test_a_dropped_connection_ends_its_calls_and_the_next_call_connects_again():
    async with running() as (service, server, pool, address):
        outcomes = []

        async def call() -> None:
            try:
                await pool.call(address, b"wait", timeout_s=60)
            except OutcomeUnknown as error:
                outcomes.append(error)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(call)
            await until(lambda: service.waiting == 1)
            pool.drop(address)
        assert len(outcomes) == 1
        assert await pool.call(address, b"echo x", timeout_s=DEADLINE_S) == b"x"
        assert server.counters["connections_accepted"] == 2


async def test_a_draining_server_finishes_started_calls_and_redirects_the_rest():
    async with running() as (service, server, pool, address):
        outcomes = []

        async def call() -> None:
            outcomes.append(await pool.call(address, b"wait", timeout_s=60))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(call)
            await until(lambda: service.waiting == 1)
            nursery.start_soon(server.drain, 5)
            await trio.testing.wait_all_tasks_blocked()
            with pytest.raises(Unreachable, match="stopping"):
                await pool.call(address, b"echo x", timeout_s=5)
            service.release.set()
        assert outcomes == [b"released"]


async def test_a_call_that_outlasts_the_drain_is_an_unknown_outcome():
    async with running() as (service, server, pool, address):
        async with trio.open_nursery() as nursery:

            async def call() -> None:
                with pytest.raises(OutcomeUnknown, match="stopped"):
                    await pool.call(address, b"wait", timeout_s=60)

            nursery.start_soon(call)
            await until(lambda: service.waiting == 1)
            await server.drain(0.05)
        assert service.waiting == 0


async def test_at_most_once_calls_get_a_longer_drain_than_retryable_ones():
    async with running() as (service, server, pool, address), trio.open_nursery() as nursery:

        async def query() -> None:
            with pytest.raises(OutcomeUnknown):
                await pool.call(address, b"wait", timeout_s=60)
            service.release.set()

        async def write() -> None:
            assert await pool.call(address, b"write", timeout_s=60) == b"released"

        nursery.start_soon(query)
        nursery.start_soon(write)
        await until(lambda: service.waiting == 2)
        await server.drain(0.05, once_s=60, is_once=b"write".__eq__)


async def test_a_half_open_connection_times_out(autojump_clock, nursery):
    listeners, address = await listen()

    async def swallow(stream: trio.SocketStream) -> None:
        await stream.send_all(preface(Purpose.CALLS))
        async for _ in stream:
            pass

    pool = RpcPool(random.Random(1))
    await nursery.start(pool.run)
    nursery.start_soon(trio.serve_listeners, swallow, listeners)
    started = trio.current_time()
    with pytest.raises(OutcomeUnknown):
        await pool.call(address, b"echo x", timeout_s=600)
    assert trio.current_time() - started < rpc_pool.SILENCE_MAX_S + 2 * rpc_pool.PING_INTERVAL_S


async def test_an_unreachable_server_is_not_redialed_immediately():
    pool = RpcPool(random.Random(1))
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))  # nobody else's, and nobody listens
        address = held.getsockname()
        async with trio.open_nursery() as nursery:
            await nursery.start(pool.run)
            with pytest.raises(Unreachable, match="Connection refused"):
                await pool.call(address, b"echo x", timeout_s=5)
            with pytest.raises(Unreachable, match="the last attempt just failed"):
                await pool.call(address, b"echo x", timeout_s=5)
            nursery.cancel_scope.cancel()
