"""Callers with little patience among others: whoever stays has the answer to its own request, whatever became of those
before it on the same connections.
"""

import random
import socket

import pytest
import trio

from agent.dataplane.upstream.abandoned_responses import AWAITED_BYTES
from mesh.proxy.sidecar_config import EndpointConfig
from tests.support.host.loopback import loopback_address
from tests.support.peers.socket_peers import TIMEOUT_S

pytestmark = pytest.mark.slow

CALLERS = 40
WAY_S = 0.02  # from one sidecar to the other, so that many handshakes are under way together
REQUESTS = 8  # of each caller
PATIENCE_S = 0.1
# Of the application: soon enough; while its answer is still read for nobody; too late even for that.
DELAYS_S = (0.0, 0.0, 0.0, 0.05, 0.05, 0.15, 0.15, 0.5)
KINDS = (b"length", b"length", b"chunks", b"chunks", b"204", b"304", b"long")
METHODS = (b"GET", b"HEAD", b"POST")


class Messages:
    """Whole messages out of a stream, one by one."""

    def __init__(self, stream):
        self.stream = stream
        self._data = b""

    async def _until(self, found):
        while not found():
            data = await self.stream.receive_some()
            if not data:
                raise EOFError
            self._data += data

    async def line(self, end=b"\r\n"):
        await self._until(lambda: end in self._data)
        line, _, self._data = self._data.partition(end)
        return line

    async def exactly(self, count):
        await self._until(lambda: len(self._data) >= count)
        taken, self._data = self._data[:count], self._data[count:]
        return taken

    async def next(self, *, bodiless=False):
        """Start line and body; bytes that belong to no message make the next one unreadable."""
        start, *fields = (await self.line(b"\r\n\r\n")).split(b"\r\n")
        headers = {name.lower(): value for name, value in (field.split(b": ", 1) for field in fields)}
        if bodiless or b" 204 " in start or b" 304 " in start:
            return start, headers, b""
        if headers.get(b"transfer-encoding") != b"chunked":
            return start, headers, await self.exactly(int(headers.get(b"content-length", 0)))
        body = b""
        while size := int(await self.line(), 16):
            body += await self.exactly(size)
            await self.exactly(2)
        await self.exactly(2)
        return start, headers, body


def body_of_answer(method, path, body):
    """Names its request, where the answer has a body."""
    kind = path.split(b"/")[2]
    if method == b"HEAD" or kind in (b"204", b"304"):
        return b""
    text = b"%b %b %b" % (method, path, body)
    return text * (AWAITED_BYTES // len(text) + 1) if kind == b"long" else text  # more than is read for nobody


def answer_to(method, path, body):
    """Names its request in the head, too."""
    kind = path.split(b"/")[2]
    text = body_of_answer(method, path, body)
    status = int(kind) if kind in (b"204", b"304") else 200
    head = b"HTTP/1.1 %d Fine\r\nFor: %b\r\n" % (status, path)
    if kind == b"chunks":
        chunks = b"%x\r\n%b\r\n0\r\n\r\n" % (len(text), text) if text else b""
        return head + b"Transfer-Encoding: chunked\r\n\r\n" + chunks
    return head + (b"Content-Length: %d\r\n" % len(text) if status == 200 else b"") + b"\r\n" + text


async def serve(stream):
    messages = Messages(stream)
    try:
        while True:
            start, _headers, body = await messages.next()
            method, path, _version = start.split(b" ")
            await trio.sleep(float(path.split(b"/")[1]))
            await stream.send_all(answer_to(method, path, body))
    except EOFError, trio.BrokenResourceError:
        await stream.aclose()


class Caller:
    """Keeps its connection as long as it has its answers, and leaves in the middle of the others."""

    def __init__(self, world, name):
        self.left = 0  # so many requests without having their answers
        self._world = world
        self._name = name
        self._random = random.Random(name)
        self._messages = None

    async def run(self):
        for number in range(REQUESTS):
            await self._call(number)
        if self._messages is not None:
            await self._messages.stream.aclose()

    async def _call(self, number):
        choice = self._random.choice
        method = choice(METHODS)
        path = b"/%g/%b/%d/%d" % (choice(DELAYS_S), choice(KINDS), self._name, number)
        body = b"of %b" % path * choice((0, 1, 100)) if method == b"POST" else b""
        stays = choice((True, False))
        if self._messages is None:
            self._messages = Messages(await self._world.connect())
        with trio.move_on_after(TIMEOUT_S if stays else PATIENCE_S) as patience:
            head = b"%b %b HTTP/1.1\r\nHost: api\r\nContent-Length: %d\r\n\r\n" % (method, path, len(body))
            await self._messages.stream.send_all(head + body)
            start, headers, response = await self._messages.next(bodiless=method == b"HEAD")
            assert headers.get(b"for") == path, (path, start, headers)
            assert response == body_of_answer(method, path, body)
        if patience.cancelled_caught:
            assert not stays, f"{path} was never answered"
            self.left += 1
            self._messages.stream.socket.close()
            self._messages = None


class Way:
    """Between the sidecars: either direction takes its time."""

    def __init__(self):
        self._socket = socket.create_server((loopback_address(), 21000))
        self.endpoint = EndpointConfig("api-1", *self._socket.getsockname())

    async def lead_to(self, address):
        async def lead(near):
            async with near, await trio.open_tcp_stream(address, 21000) as far, trio.open_nursery() as nursery:
                nursery.start_soon(carry, near, far, nursery.cancel_scope)
                await carry(far, near, nursery.cancel_scope)

        async def carry(source, target, ends):
            try:
                while data := await source.receive_some():
                    await trio.sleep(WAY_S)
                    await target.send_all(data)
            except trio.BrokenResourceError:
                pass
            ends.cancel()

        await trio.serve_listeners(lead, [trio.SocketListener(trio.socket.from_stdlib_socket(self._socket))])


async def test_each_caller_gets_its_own_response_while_others_cancel(autojump_clock, world_of, nursery):
    way = Way()
    world = world_of(target={"endpoints": (way.endpoint,)})
    nursery.start_soon(way.lead_to, world.address)
    listener = trio.SocketListener(trio.socket.from_stdlib_socket(world.app_listener))
    nursery.start_soon(trio.serve_listeners, serve, [listener])
    callers = [Caller(world, name) for name in range(CALLERS)]
    async with trio.open_nursery() as calling:
        for caller in callers:
            calling.start_soon(caller.run)
    assert sum(caller.left for caller in callers) > CALLERS  # those who never wait for 0.5 s are more
    nursery.cancel_scope.cancel()
