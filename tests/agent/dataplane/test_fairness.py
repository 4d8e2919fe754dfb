"""Nobody waits long for others: turns of the reactor, on a clock that handlers move by what they cost."""

import socket
import ssl
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import trio

from agent.dataplane.io.connection import READ_BYTES, READ_BYTES_MIN, Connection
from agent.dataplane.io.listener import ACCEPTS_MAX, QUEUED_HANDSHAKES_MAX, Listener, ReservedDescriptor
from agent.dataplane.io.reactor import (
    COLD_FACTOR,
    EVENTS_AT_ONCE,
    LANE_TURN_EVENTS,
    LONG_EVENTS,
    READABLE,
    REST_S,
    SHORT_TURN_EVENTS,
    Reactor,
)
from agent.dataplane.telemetry.metrics import ListenerMetrics
from agent.dataplane.tls.contexts import client_context, server_context
from mesh.proxy.sidecar_config import ListenerKey
from tests.support.agents.workers import Authority


@pytest.fixture
def pairs():
    """Makes connected sockets; closes them."""
    made = []

    def make():
        with socket.create_server(("127.0.0.1", 0)) as listener:
            far = socket.create_connection(listener.getsockname())
            near, _ = listener.accept()
        near.settimeout(0)
        made.extend((near, far))
        return near, far

    yield make
    for sock in made:
        sock.close()


NEW_EVENTS = 4  # of a newcomer, in these tests


def reactor_here(clock, slowness=1):
    """Where a usual event takes 50 us or so many times as long, and nobody else has the processor."""
    return Reactor(cpu_clock=clock.current_time, usual_event_s=lambda: slowness * 50e-6)


def lane_turn_s(reactor):
    """How long those who wait are served at a time."""
    return LANE_TURN_EVENTS * reactor.usual_s


class Costly:
    """Says that it was its turn. A newcomer takes as long as newcomers have at a time, others a little more."""

    def __init__(self, reactor, clock, sock, name, log):
        self._reactor = reactor
        self._clock = clock
        self._sock = sock
        self._name = name
        self._log = log
        self._events = 0
        if "new" in name:
            reactor.register_newcomer(sock.fileno(), self, READABLE)
        else:
            reactor.register(sock.fileno(), self, READABLE)

    def ready(self, mask):
        self._sock.recv(1)
        self._log.append(self._name)
        self._events += 1
        if self._events == NEW_EVENTS:
            self._reactor.leave_lane(self._sock.fileno())
        self._clock.jump((1.0 if "new" in self._name else 1.1) * lane_turn_s(self._reactor))

    def took_long(self, seconds):
        pass


async def test_each_turn_serves_all_established_connections_and_one_new_connection(autojump_clock, pairs):
    reactor = reactor_here(autojump_clock)
    log = []
    for name in ("old 1", "old 2", "new 1", "new 2", "new 3"):
        near, far = pairs()
        far.send(b"x" * 100)
        Costly(reactor, autojump_clock, near, name, log)
    for number in range(3 * (NEW_EVENTS - 1)):
        reactor.turn()
        served, log[:] = sorted(log), []
        assert served == [f"new {number % 3 + 1}", "old 1", "old 2"]
    for _ in range(3):
        reactor.turn()
    log.clear()
    reactor.turn()
    assert len(log) == 5
    reactor.dispose()


async def test_the_reactor_does_not_poll_for_traffic_while_work_is_due(autojump_clock):
    reactor = reactor_here(autojump_clock)
    done = []
    an_hour_later = reactor.time() + 3600
    reactor.call_soon(lambda: done.append("deferred"))
    reactor.turn(an_hour_later)
    reactor.call_at(reactor.time(), lambda: done.append("timer"))
    reactor.turn(an_hour_later)
    assert done == ["deferred", "timer"]
    reactor.dispose()


@pytest.mark.parametrize("others", [1, 2, 3])
async def test_a_new_connection_waits_until_others_finish_or_have_had_twice_its_time(autojump_clock, pairs, others):
    reactor = reactor_here(autojump_clock)
    log = []
    for name, size in (("old", 1 + others), ("new 1", 1), ("new 2", 1)):
        near, far = pairs()
        far.send(b"x" * size)
        Costly(reactor, autojump_clock, near, name, log)
    for _ in range(6):
        reactor.turn()
    assert log[: 2 + min(others, 2)] == ["old", "new 1", *["old"] * min(others, 2)]
    assert log[2 + min(others, 2)] == "new 2"
    reactor.dispose()


async def test_new_connections_get_a_quarter_of_the_time_under_load(autojump_clock, pairs):
    reactor = reactor_here(autojump_clock)
    log = []
    for name in ("new 1", "new 2", "new 3", "new 4", *["busy"] * (SHORT_TURN_EVENTS + 4)):
        near, far = pairs()
        far.send(b"x" * 100)
        Costly(reactor, autojump_clock, near, name, log)
    for _ in range(2):  # the first one tells how long the others take
        log.clear()
        reactor.turn()
    assert len([name for name in log if "new" in name]) == 4
    reactor.dispose()


async def test_a_started_handshake_precedes_other_new_connections(autojump_clock, pairs):
    reactor = reactor_here(autojump_clock)
    log = []
    newcomers = {}
    for name in ("new 1", "new 2", "new 3"):
        near, far = pairs()
        far.send(b"x" * 100)
        Costly(reactor, autojump_clock, near, name, log)
        newcomers[name] = near.fileno()
    reactor.turn()
    assert log == ["new 1"]
    reactor.has_begun(newcomers["new 1"])
    for _ in range(NEW_EVENTS - 1):
        reactor.turn()
    assert log == ["new 1"] * NEW_EVENTS
    while log[-1] == "new 1":
        reactor.turn()  # it is one of the others now, who have twice a newcomer's time
    assert log[NEW_EVENTS:] == ["new 1", "new 1", "new 2"]
    reactor.dispose()


async def test_a_burst_of_new_connections_does_not_hide_an_established_one(autojump_clock, pairs):
    reactor = reactor_here(autojump_clock)
    log = []
    for name in (*["new"] * (3 * EVENTS_AT_ONCE), "old"):
        near, far = pairs()
        far.send(b"x")
        Costly(reactor, autojump_clock, near, name, log)
    while "old" not in log:
        reactor.turn()
    assert log.index("old") <= 1
    reactor.dispose()


async def test_a_new_connection_that_closes_while_it_waits_is_not_served(autojump_clock, pairs):
    reactor = reactor_here(autojump_clock)
    log, socks = [], []
    for name in ("new 1", "new 2", "new 3"):
        near, far = pairs()
        far.send(b"x")
        Costly(reactor, autojump_clock, near, name, log)
        socks.append(near)
    reactor.turn()
    reactor.close(socks[1].fileno(), socks[1])
    while reactor.turn():
        pass
    assert log == ["new 1", "new 3"]
    reactor.dispose()


@pytest.mark.parametrize(
    ("rest_s", "factor", "charges"), [(0.0, 2, 2), (2 * REST_S, 2, 0), (2 * REST_S, 2 * COLD_FACTOR, 2)]
)
async def test_an_event_may_cost_more_after_a_rest(autojump_clock, pairs, rest_s, factor, charges):
    reactor = reactor_here(autojump_clock)
    poller, charged = reactor.poller, []
    near, far = pairs()
    far.send(b"x")
    took_s = factor * LONG_EVENTS * reactor.usual_s
    handler = SimpleNamespace(ready=lambda _: autojump_clock.jump(took_s), took_long=charged.append)
    reactor.register(near.fileno(), handler, READABLE)

    def poll(_timeout_s, count):
        autojump_clock.jump(rest_s)
        return poller.poll(None, count)

    reactor.poller = SimpleNamespace(poll=poll, close=poller.close)
    for _ in range(3):
        reactor.turn()
    assert len(charged) == charges
    reactor.dispose()


class Reader(Connection):
    """Takes some time for each byte."""

    __slots__ = ("byte_s", "clock", "sizes")

    def data_received(self, data):
        self.sizes.append(len(data))
        self.clock.jump(self.byte_s * len(data))


@pytest.mark.sources
@pytest.mark.parametrize("slowness", [1, 10])
async def test_a_cpu_heavy_connection_has_low_priority_until_its_reads_are_cheap(autojump_clock, pairs, slowness):
    reactor = reactor_here(autojump_clock, slowness)
    log = []
    for _ in range(2):
        near, far = pairs()
        far.send(b"x" * 2000)
        Costly(reactor, autojump_clock, near, "old", log)
    readers = []
    for _ in range(3):
        near, far = pairs()
        reader = Reader(reactor, near)
        reader.clock, reader.sizes, reader.byte_s = autojump_clock, [], slowness * 2e-6
        reader.attach()
        far.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 * READ_BYTES)
        far.setblocking(False)
        far.send(b"x" * READ_BYTES)
        readers.append(reader)

    for _ in range(9):
        reactor.turn()  # until they have shown what they cost
    sizes = [len(reader.sizes) for reader in readers]
    log.clear()
    began = trio.current_time()
    while sum(len(reader.sizes) for reader in readers) < sum(sizes) + 9:
        reactor.turn()
    assert min(len(reader.sizes) - size for reader, size in zip(readers, sizes, strict=True)) >= 2
    others_s = len(log) * 1.1 * lane_turn_s(reactor)
    assert 0.6 < others_s / (trio.current_time() - began) < 0.8
    for reader in readers:
        reader.byte_s = 0.0
    while not all(reader.sizes[-1] > READ_BYTES_MIN for reader in readers):
        reactor.turn()
    for reader in readers:
        reader.abort()
    reactor.turn()
    reactor.dispose()


class Patient(Connection):
    """Wants nothing until its application is there."""

    __slots__ = ("seen",)

    def opened(self):
        self.seen = []
        self.pause_reading()

    def data_received(self, data):
        self.seen.append(data)

    def eof_received(self):
        self.seen.append("end")

    def lost(self, reason):
        self.seen.append(reason)


@pytest.mark.sources
async def test_data_that_came_with_a_handshake_is_read_before_polled_events(autojump_clock, pairs):
    authority = Authority()
    roots = (authority.root.root_cert_pem,)
    reactor = reactor_here(autojump_clock)
    near, far = pairs()
    server = Patient(reactor, near)
    server.attach_tls(server_context(*authority.leaf("api"), roots), server_side=True)
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = client_context(*authority.leaf("web"), roots).wrap_bio(incoming, outgoing)
    with pytest.raises(ssl.SSLWantReadError):
        client.do_handshake()
    far.sendall(outgoing.read())
    reactor.turn()
    incoming.write(far.recv(65536))
    client.do_handshake()
    client.write(b"all there is")
    with pytest.raises(ssl.SSLWantReadError):
        client.unwrap()
    far.sendall(outgoing.read())
    far.shutdown(socket.SHUT_WR)
    reactor.turn()
    assert server.seen == []
    server.resume_reading()
    server.ready(READABLE)
    assert server.seen == [b"all there is", "end"]
    server.abort()
    reactor.dispose()


@pytest.mark.sources
@pytest.mark.parametrize("slowness", [1, 10])
async def test_costly_input_is_read_in_small_pieces(autojump_clock, pairs, nursery, slowness):
    reactor = reactor_here(autojump_clock, slowness)
    near, far = pairs()
    reader = Reader(reactor, near)
    reader.clock, reader.sizes, reader.byte_s = autojump_clock, [], slowness * 100e-9
    await trio.sleep(1)  # the clock begins at 0
    reader.attach()
    far.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 * READ_BYTES)
    far.setblocking(False)

    async def say(count):
        stream = trio.SocketStream(trio.socket.from_stdlib_socket(far))
        await stream.send_all(b"x" * count)

    async def heard(count):
        nursery.start_soon(say, count)
        reader.sizes.clear()
        while sum(reader.sizes) < count:
            await trio.lowlevel.checkpoint()
            reactor.turn()
        return reader.sizes

    assert max((await heard(200_000))[-10:]) == READ_BYTES_MIN
    reader.byte_s = slowness * 1e-9
    assert max(await heard(20 * READ_BYTES)) > READ_BYTES_MIN
    reader.byte_s = slowness * 100e-9
    assert max((await heard(20 * READ_BYTES))[-10:]) == READ_BYTES_MIN
    reader.byte_s = slowness * 1e-9
    await heard(20 * READ_BYTES)
    reader.byte_s = slowness * 100e-9
    for _ in range(20):
        sizes = await heard(READ_BYTES // 4)  # too little to fill a read
    assert max(sizes) == READ_BYTES_MIN
    reader.abort()
    reactor.turn()
    reactor.dispose()


@pytest.mark.sources
async def test_waiting_for_the_cpu_does_not_count_as_costly_input(autojump_clock, pairs):
    reactor = Reactor(cpu_clock=lambda: 0.0, usual_event_s=lambda: 50e-6)
    near, far = pairs()
    reader = Reader(reactor, near)
    reader.clock, reader.sizes, reader.byte_s = autojump_clock, [], 100e-9
    await trio.sleep(1)  # the clock begins at 0
    reader.attach()
    far.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 * READ_BYTES)
    far.send(b"x" * READ_BYTES)
    for _ in range(8):
        reactor.turn()
    assert max(reader.sizes[-2:]) > READ_BYTES_MIN
    reader.abort()
    reactor.turn()
    reactor.dispose()


@pytest.mark.parametrize("closes", [False, True])
async def test_a_burst_of_handshakes_waits_in_the_backlog_and_none_is_lost(autojump_clock, closes):
    reactor, reserved, log, count = reactor_here(autojump_clock), ReservedDescriptor(), [], 2 * QUEUED_HANDSHAKES_MAX
    with ExitStack() as stack:
        stack.callback(reactor.dispose)
        stack.callback(reserved.free)

        def accept(sock, _client):
            stack.callback(sock.close)
            Costly(reactor, autojump_clock, sock, "new", log)

        server = socket.create_server(("127.0.0.1", 0), backlog=count)
        server.settimeout(0)
        listener = Listener(reactor, ListenerKey(*server.getsockname()), reserved, server)
        stack.callback(listener.close)
        listener.serve(SimpleNamespace(metrics=ListenerMetrics({}), connections_max=count, row=None, accept=accept))
        for _ in range(count):
            stack.enter_context(socket.create_connection(server.getsockname())).send(b"x")
        for turn in range(2 * count):
            reactor.turn()
            if closes and turn == 20:
                listener.close()
            assert closes or reactor.queued_handshakes() < QUEUED_HANDSHAKES_MAX + 2 * ACCEPTS_MAX
    assert len(log) == count
