"""The control connection: replies to their calls, whatever comes instead of them, and frames cut anywhere."""

import contextlib
import itertools
import random

import pytest
import trio
import trio.testing
from hypothesis import given, settings
from hypothesis import strategies as st

from agent.dataplane.control import (
    REPLIES,
    Ack,
    Configure,
    Drain,
    FrameReader,
    MetricPage,
    Nack,
    Ping,
    Pong,
    Stats,
    StatsReply,
    frame,
)
from agent.host.workers.control_client import connect
from mesh.errors import ProtocolError, Unreachable
from mesh.proxy.sidecar_config import WorkerConfig
from tests.support.host.deadlines import DEADLINE_S

EMPTY = WorkerConfig(version=0)


@pytest.fixture
async def pair(tmp_path, nursery):
    """A client, and the stream of the worker that the test plays."""
    path = tmp_path / "control.sock"
    listener = trio.socket.socket(trio.socket.AF_UNIX, trio.socket.SOCK_STREAM)
    await listener.bind(str(path))
    listener.listen(1)
    client = await connect(path)
    accepted, _ = await listener.accept()
    listener.close()
    nursery.start_soon(client.run)
    async with trio.SocketStream(accepted) as worker:
        yield client, worker


async def test_call_after_a_cancelled_one_gets_its_own_reply(autojump_clock, pair, nursery):
    client, worker = pair
    with trio.move_on_after(0.05):
        await client.call(Configure(EMPTY), timeout_s=5)
    replies = []

    async def ask():
        replies.append(await client.call(Drain(), timeout_s=5))

    nursery.start_soon(ask)
    await trio.testing.wait_all_tasks_blocked()
    await worker.send_all(frame(Ack(1)) + frame(Ack(2)))
    await trio.testing.wait_all_tasks_blocked()
    assert replies == [Ack(2)]


async def test_caller_that_is_cancelled_while_it_sends_leaves_the_connection_open(pair, nursery):
    client, worker = pair
    large = Configure(WorkerConfig(0, tracing_endpoint="x" * 2_000_000))  # more than the socket's buffer holds
    caller = trio.CancelScope()

    async def ask():
        with caller:
            await client.call(large, timeout_s=5)

    nursery.start_soon(ask)
    await trio.testing.wait_all_tasks_blocked()
    caller.cancel()
    assert await FrameReader(worker).read() == frame(large)[4:]
    assert not client.over.is_set()


async def send_when_blocked(stream, data):
    await trio.testing.wait_all_tasks_blocked()
    await stream.send_all(data)


async def test_late_reply_is_dropped_and_the_connection_stays_usable(pair):
    client, worker = pair
    with pytest.raises(Unreachable, match="did not reply"):
        await client.call(Ping(), timeout_s=0.05)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(send_when_blocked, worker, frame(Ack(1)) + frame(Ack(2)))
        assert await client.call(Ping(), timeout_s=DEADLINE_S) == Ack(2)
    client.close()
    with pytest.raises(Unreachable, match="has ended"):
        await client.call(Ping(), timeout_s=0.05)


@pytest.mark.parametrize("data", [b"\xff\xff\xff\xff", b"\0\0\0\1\xc1", frame(Ack(1)), b"\0\0\0\5\x01", b""])
async def test_bytes_that_are_not_a_reply_end_the_connection(pair, data):
    client, worker = pair
    await worker.send_all(data)
    await worker.aclose()
    with trio.fail_after(DEADLINE_S):
        await client.over.wait()


async def test_calls_are_limited(autojump_clock, pair, monkeypatch):
    monkeypatch.setattr("agent.host.workers.control_client.CALLS_MAX", 2)
    client, _worker = pair
    for _ in range(2):
        with trio.move_on_after(0.01):
            await client.call(Ping(), timeout_s=5)
    with pytest.raises(Exception, match="more than 2 calls"):
        await client.call(Stats(), timeout_s=5)
    with pytest.raises(Unreachable, match="did not reply"):  # queries cannot crowd out the supervisor
        await client.call(Ping(), timeout_s=5)


class Bytes(trio.abc.ReceiveStream):
    """Gives out prepared chunks, then ends."""

    def __init__(self, chunks) -> None:
        self._chunks = list(chunks)

    async def receive_some(self, max_bytes=None):
        await trio.lowlevel.checkpoint()
        return self._chunks.pop(0) if self._chunks else b""

    async def aclose(self):
        self._chunks.clear()


def chunked(data: bytes, rng: random.Random) -> list[bytes]:
    cuts = sorted({0, len(data), *(rng.randrange(len(data) + 1) for _ in range(rng.randrange(8)))})
    return [data[a:b] for a, b in itertools.pairwise(cuts)]


PAGE = MetricPage(labels=[{"x": "y"}], scalars={"a": [(0, 1)]})
REPLY_VALUES = [Ack(3), Nack(4, "port taken"), Pong(7, 1.5, 3, "1.0"), StatsReply(page=PAGE)]


@settings(max_examples=100)
@given(st.integers(0, 2**32))
def test_replies_arrive_whole_however_they_are_cut(seed):
    rng = random.Random(seed)
    values = [REPLY_VALUES[rng.randrange(4)] for _ in range(rng.randrange(1, 6))]

    async def read_all():
        reader = FrameReader(Bytes(chunked(b"".join(map(frame, values)), rng)))
        return [REPLIES.decode(data) for _ in values if (data := await reader.read()) is not None]

    assert trio.run(read_all) == values


@settings(max_examples=200)
@given(st.integers(0, 2**32))
def test_mutated_replies_are_protocol_errors_or_replies_and_never_anything_else(seed):
    rng = random.Random(seed)
    data = bytearray(b"".join(map(frame, REPLY_VALUES)))
    for _ in range(rng.randint(1, 4)):
        data[rng.randrange(len(data))] = rng.randrange(256)
    del data[rng.randrange(1, len(data) + 1) :]

    async def read_all():
        reader = FrameReader(Bytes(chunked(bytes(data), rng)))
        with contextlib.suppress(ProtocolError):
            while (payload := await reader.read()) is not None:
                REPLIES.decode(payload)

    trio.run(read_all)
