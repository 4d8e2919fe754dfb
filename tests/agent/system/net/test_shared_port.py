"""A port that two protocols share."""

import errno
import socket
from contextlib import closing

import pytest
import trio

from agent.system.net.shared_port import SharedPort
from tests.support.host.loopback import free_ports


def greeting(name):
    async def handle(stream, received):
        async with stream:
            await stream.send_all(name + received)

    return handle


async def response(host, port):
    async with await trio.open_tcp_stream(host, port) as stream:
        return await stream.receive_some()


async def test_a_wildcard_address_joins_a_specific_one_without_exposing_its_handler(nursery):
    (number,) = free_ports(1)
    with closing(SharedPort()) as port:

        async def pass_on(stream, _received):
            await port.dispatch(stream, b" passed", skipping=pass_on)

        port.add(["127.0.0.1"], number, greeting(b"local"))
        nursery.start_soon(port.run)
        assert await response("127.0.0.1", number) == b"local"
        port.add(["0.0.0.0"], 0, pass_on)
        assert await response("127.0.0.1", number) == b"local passed"
        assert await response("127.0.0.2", number) == b""


async def test_an_address_that_is_in_use_leaves_the_others_listening(nursery):
    (number,) = free_ports(1)
    with closing(SharedPort()) as port, socket.create_server(("127.0.0.2", number)):
        port.add(["127.0.0.1"], number, greeting(b"local"))
        nursery.start_soon(port.run)
        with pytest.raises(OSError, check=lambda error: error.errno == errno.EADDRINUSE):
            port.add(["0.0.0.0"], number, greeting(b"public"))
        assert await response("127.0.0.1", number) == b"local"
