"""What bad, stalled and greedy peers can do to a server's other callers: nothing."""

import contextlib
import socket
import struct

import pytest
import trio

from agent.common.rpc import server as rpc_server
from agent.common.rpc.frames import CALL_BYTES_MAX, MAGIC, Call, Hello, Ping, Purpose, frame, message_frame, preface
from mesh.errors import LimitExceeded, Unreachable
from tests.agent.common.rpc.rpc_pair import running
from tests.support.agents.clusters import until
from tests.support.host.deadlines import DEADLINE_S


@pytest.mark.parametrize(
    "junk",
    [
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",  # the start of a TLS hello
        MAGIC + b"\x09C",  # another version
        MAGIC + b"\x01?",  # another purpose
        preface(Purpose.CALLS) + b"\xff\xff\xff\xff",
        preface(Purpose.CALLS) + struct.pack(">I", CALL_BYTES_MAX + 1),
        preface(Purpose.CALLS) + frame(b"\xc1" * 30),
        preface(Purpose.CALLS) + message_frame(Call(7, b"wait")) * 2,  # one ID twice
        preface(Purpose.RAFT) + b"\xff\xff\xff\xff",
        preface(Purpose.RAFT) + frame(b"not a hello"),
        preface(Purpose.RAFT) + message_frame(Hello("x" * 5000, "s2")),
    ],
)
async def test_bad_bytes_close_that_connection_only(junk: bytes):
    async with running() as (service, server, pool, address):
        assert await pool.call(address, b"echo before", timeout_s=DEADLINE_S) == b"before"
        stream = await trio.open_tcp_stream(*address)
        await stream.send_all(junk)
        with trio.fail_after(DEADLINE_S):
            await until_closed(stream)
        await stream.aclose()
        await until(lambda: server.connection_count == 1)
        assert server.counters["connections_malformed"] == 1
        assert await pool.call(address, b"echo after", timeout_s=DEADLINE_S) == b"after"
        assert service.waiting == 0


@pytest.mark.parametrize(
    ("sent", "within_s"),
    [
        (b"", rpc_server.HANDSHAKE_DEADLINE_S),
        (MAGIC, rpc_server.HANDSHAKE_DEADLINE_S),
        (preface(Purpose.CALLS), rpc_server.SERVER_IDLE_MAX_S),
        (preface(Purpose.CALLS) + message_frame(Call(1, b"echo x"))[:-1], 12),
        (preface(Purpose.RAFT), rpc_server.HANDSHAKE_DEADLINE_S),
        (preface(Purpose.RAFT) + message_frame(Hello("s1", "s2")) + b"\x00\x00\x00\x05abc", 12),
    ],
)
async def test_a_stalled_peer_is_closed(autojump_clock, sent: bytes, within_s: float):
    async with running() as (_, server, _, address):
        stream = await trio.open_tcp_stream(*address)
        await stream.send_all(sent)
        started = trio.current_time()
        await until_closed(stream)
        await stream.aclose()
        assert trio.current_time() - started <= within_s + 0.1
        await until(lambda: server.connection_count == 0)


async def until_closed(stream: trio.SocketStream) -> None:
    try:
        while await stream.receive_some():
            pass
    except trio.BrokenResourceError:
        pass


async def test_a_client_that_reads_nothing_is_closed_and_its_responses_freed(autojump_clock):
    async with running() as (_, server, _, address):
        stream = await trio.open_tcp_stream(*address)
        await stream.send_all(preface(Purpose.CALLS))
        await stream.send_all(b"".join(message_frame(Call(number, b"big 8000000")) for number in range(4)))
        await trio.sleep(60)
        assert server.connection_count == 0
        await stream.aclose()


async def test_unfinished_frames_of_all_connections_together_are_capped(monkeypatch):
    monkeypatch.setattr(rpc_server, "UNFINISHED_BYTES_MAX", 1_000_000)
    async with running() as (_service, server, pool, address):
        streams = []
        for number in range(8):  # two of each kind fit, because calls and Raft have separate budgets
            stream = await trio.open_tcp_stream(*address)
            streams.append(stream)
            purpose = (Purpose.CALLS, Purpose.RAFT)[number % 2]
            start = b"" if purpose is Purpose.CALLS else message_frame(Hello("s9", "s2"))
            with contextlib.suppress(trio.BrokenResourceError):
                await stream.send_all(preface(purpose) + start + frame(bytes(8_000_000))[:500_000])
        await until(lambda: server.counters["connections_malformed"] == 4)
        assert await pool.call(address, b"echo small", timeout_s=DEADLINE_S) == b"small"
        for stream in streams:
            await stream.aclose()
        await until(lambda: server.connection_count == 1)
        body = bytes(900_000)  # all given back
        assert await pool.call(address, b"echo " + body, timeout_s=DEADLINE_S) == body


async def test_connections_from_one_address_are_capped():
    async with running(connections_per_ip_max=3) as (_, server, pool, address):
        streams = [await trio.open_tcp_stream(*address) for _ in range(3)]
        await until(lambda: server.connection_count == 3)
        with pytest.raises(Unreachable):
            await pool.call(address, b"echo x", timeout_s=5)
        for stream in streams:
            await stream.aclose()
        await until(lambda: server.connection_count == 0)
        await trio.sleep(0.1)  # the pool's back-off
        assert await pool.call(address, b"echo x", timeout_s=DEADLINE_S) == b"x"


async def test_open_calls_on_one_connection_are_capped(monkeypatch):
    async with running() as (service, _, pool, address):
        monkeypatch.setattr(rpc_server, "IN_FLIGHT_MAX", 10)
        stream = await trio.open_tcp_stream(*address)
        await stream.send_all(preface(Purpose.CALLS))
        await stream.send_all(b"".join(message_frame(Call(number, b"wait")) for number in range(20)))
        await until(lambda: service.waiting == 10)
        received = b""
        while received.count(LimitExceeded.__name__.encode()) < 10:
            received += await stream.receive_some()
        assert service.waiting == 10
        await stream.aclose()
        assert await pool.call(address, b"echo x", timeout_s=DEADLINE_S) == b"x"


async def test_a_flood_of_pings_does_not_starve_other_connections():
    async with running() as (_, _, pool, address):
        stream = await trio.open_tcp_stream(*address)
        await stream.send_all(preface(Purpose.CALLS))
        flood = message_frame(Ping()) * 10_000

        async def pour() -> None:
            while True:
                await stream.send_all(flood)

        async def swallow() -> None:
            while True:
                await stream.receive_some()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(pour)
            nursery.start_soon(swallow)
            with trio.fail_after(DEADLINE_S):
                for number in range(20):
                    assert await pool.call(address, b"echo %d" % number, timeout_s=DEADLINE_S) == b"%d" % number
            nursery.cancel_scope.cancel()
        await stream.aclose()


async def test_a_connection_reset_at_any_byte_leaves_the_server_as_it_was():
    async with running() as (service, server, pool, address):
        data = preface(Purpose.CALLS) + message_frame(Call(1, b"wait")) + message_frame(Call(2, b"big 300000"))
        for cut in range(0, len(data) + 1, 3):
            stream = await trio.open_tcp_stream(*address)
            await stream.send_all(data[:cut])
            stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # close sends a reset
            await stream.aclose()
        await until(lambda: server.connection_count == 0 and service.waiting == 0)
        assert server.counters["connections_crashed"] == 0
        assert await pool.call(address, b"echo x", timeout_s=DEADLINE_S) == b"x"
