"""The simulated clock waits for bytes in transit and for working threads, and for nothing else."""

import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio

SO_MAX_PACING_RATE = 47


@pytest.fixture
def ends():
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()) as client:
        server, _ = listener.accept()
        with server:
            yield [trio.SocketStream(trio.socket.from_stdlib_socket(sock)) for sock in (client, server)]


def compute():
    return sum(number for number in range(300_000))


async def test_no_time_passes_while_the_kernel_holds_bytes_back(autojump_clock, ends):
    sender, receiver = ends
    sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)
    await sender.send_all(b"late")
    with trio.fail_after(0.001):
        assert await receiver.receive_some() == b"late"


async def test_no_time_passes_while_a_closed_socket_sends_the_rest(autojump_clock, ends, nursery):
    sender, receiver = ends
    sender.setsockopt(socket.SOL_SOCKET, SO_MAX_PACING_RATE, 10_000_000)

    async def send():
        async with sender:
            await sender.send_all(bytes(1_500_000))

    nursery.start_soon(send)
    with trio.fail_after(0.001):
        assert sum([len(piece) async for piece in receiver]) == 1_500_000


async def test_time_passes_while_bytes_wait_for_their_reader(autojump_clock, ends):
    with trio.move_on_after(3600):
        while True:
            await ends[0].send_all(bytes(1_000_000))
    assert trio.current_time() == 3600


async def test_no_time_passes_while_threads_compute(autojump_clock):
    with trio.move_on_after(1):
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(trio.to_thread.run_sync, compute)
    assert trio.current_time() == 0


async def test_the_clock_also_waits_for_a_thread_that_trio_did_not_start(autojump_clock):
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(compute)
        await trio.sleep(0.001)
        assert result.done()


async def test_time_passes_while_a_thread_waits_for_the_test(autojump_clock):
    released = threading.Event()
    with trio.move_on_after(3600):
        await trio.to_thread.run_sync(released.wait, abandon_on_cancel=True)
    released.set()
    assert trio.current_time() == 3600
