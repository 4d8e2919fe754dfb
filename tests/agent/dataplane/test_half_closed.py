"""A connection whose peer resets it after a clean half-close."""

import select
import socket
import struct

import trio
import trio.testing

from agent.dataplane.io.connection import Connection
from agent.dataplane.io.reactor import Reactor

LIMIT_MS = 60_000


def wait_for(sock, events):
    poller = select.poll()
    poller.register(sock, events)
    assert poller.poll(LIMIT_MS)


async def test_a_reset_after_the_end_of_input_does_not_keep_the_reactor_busy(nursery):
    reactor = Reactor()
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as peer:
        sock, _address = server.accept()
        sock.setblocking(False)
        connection = Connection(reactor, sock)
        connection.attach()
        nursery.start_soon(reactor.run)
        peer.shutdown(socket.SHUT_WR)
        wait_for(sock, select.POLLIN)
        await trio.testing.wait_all_tasks_blocked()
        assert connection.saw_eof
        peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    wait_for(sock, 0)  # only the reset is reported
    with trio.fail_after(LIMIT_MS / 1000):
        await trio.testing.wait_all_tasks_blocked()
        assert not connection.closed  # the other direction of a relay may still have data to deliver
        connection.write(b"late")
        await trio.testing.wait_all_tasks_blocked()
    assert connection.closed
