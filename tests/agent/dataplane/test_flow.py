"""How often a stream wakes its worker, by the kernel's own word for it, on a clock of its own."""

import socket

import pytest

from agent.dataplane.io.connection import DISCARDED_BYTES_MIN, Connection
from agent.dataplane.io.flow import GATHER_S, GATHERED_BYTES_MIN, LOOK_S, STALL_S, Flow
from agent.dataplane.io.pipe import PASSED_BYTES_MAX
from agent.dataplane.io.reactor import Reactor

MS = 0.001


class Stream:
    """Passes on so much each millisecond."""

    def __init__(self):
        self.now = 0.0
        self.reactor = Reactor(clock=lambda: self.now)
        self.sock = socket.create_server(("127.0.0.1", 0))
        self.reports = 0
        self.flow = Flow(self.reactor, self.sock, self.report)

    def report(self):
        self.reports += 1

    def passes(self, count, seconds):
        for _ in range(round(seconds / MS)):
            self.waits(MS)
            self.flow.passed(count)

    def waits(self, seconds):
        self.now += seconds
        self.reactor.turn()

    @property
    def reported_from(self):
        return self.sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT)


@pytest.fixture
def stream():
    made = Stream()
    yield made
    made.reactor.dispose()
    made.sock.close()


def test_a_stream_wakes_the_reader_once_per_millisecond_of_data(stream):
    stream.passes(200_000, LOOK_S - 2 * MS)
    assert stream.reported_from == 1
    stream.passes(200_000, LOOK_S)
    assert stream.reported_from == pytest.approx(200_000 * GATHER_S / MS, rel=0.05)
    stream.passes(10_000_000, 2 * LOOK_S)
    assert stream.reported_from == PASSED_BYTES_MAX  # the reader takes no more at once
    assert stream.reports == 0


def test_the_last_bytes_of_a_stream_do_not_wait_for_more(stream):
    stream.passes(200_000, 2 * LOOK_S)
    stream.waits(STALL_S + MS)
    assert (stream.reported_from, stream.reports) == (1, 1)
    stream.passes(200_000, LOOK_S / 2)
    assert stream.reported_from == 1  # it begins anew
    stream.waits(1.0)
    assert stream.reports == 1


def test_slow_data_wakes_the_reader_immediately(stream):
    stream.passes(GATHERED_BYTES_MIN // 2, 4 * LOOK_S)
    assert stream.reported_from == 1


def test_a_stream_that_slows_down_wakes_the_reader_immediately_again(stream):
    stream.passes(200_000, 2 * LOOK_S)
    stream.passes(1_000, 2 * LOOK_S)
    assert stream.reported_from == 1


def test_a_connection_may_close_while_it_streams(stream):
    stream.passes(200_000, 2 * LOOK_S)
    stream.sock.close()
    stream.waits(1.0)
    assert stream.reactor.faults == 0


class PassingOn(Connection):
    """Hands what comes to another connection."""

    def __init__(self, reactor, sock, onto):
        super().__init__(reactor, sock)
        self.onto = onto

    def reader_of(self, count):
        return self.onto


@pytest.mark.sources
def test_an_ended_stream_does_not_change_the_wake_rate_of_a_lingering_connection(stream):
    (sender, source), (sink, reader) = socket.socketpair(), socket.socketpair()
    with sender, source, sink, reader:
        for sock in (sender, source, sink, reader):
            sock.setblocking(False)
        onto = Connection(stream.reactor, sink)
        onto.attach()
        flowing = PassingOn(stream.reactor, source, onto)
        flowing.attach()

        def reported_from():
            return source.getsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT)

        while reported_from() == 1:
            assert stream.now < 1.0
            sender.send(bytes(100_000))
            stream.waits(MS)
            reader.recv(1_000_000)
        flowing.close(linger=True)
        assert flowing.lingering
        stream.waits(STALL_S + MS)
        assert reported_from() == DISCARDED_BYTES_MIN
