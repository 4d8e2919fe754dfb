"""Thousands of simulated gossip members on loopback, for real agents to join.

They respond to pings and push-pulls, and ping each agent as often as a pool does. They share a few hundred ports, and
always send their full state, as memberlist does.
"""

import itertools
import random
import selectors
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial

from agent.system.net.endpoints import bind_sockets
from mesh.gossip.config import LAN
from mesh.gossip.fields import address_of
from mesh.gossip.messages import VERSIONS, Ack, Alive, NodeState, NodeStateEntry, Ping, encode
from mesh.gossip.packet import PacketCodec, compound
from mesh.gossip.serf_messages import SerfPushPull, encode_serf_push_pull, encode_tags
from mesh.gossip.stream import PushPull, encode_stream
from tests.sim.large_pool import agent_tags
from tests.support.host.loopback import loopback_address

PORTS = 250
ALIVES_PER_PACKET = 5
_CODEC = PacketCodec(keyring=None, label="")
_STREAM_TIMEOUT_S = 60.0


class Crowd:
    """`count` members. Add the gossip address of each real agent to `agents`."""

    def __init__(self, count: int) -> None:
        self.agents: list[tuple[str, int]] = []
        self.is_restarting = False
        """While true, members return with new tags as fast as gossip can carry that to the agents."""
        self._rng = random.Random(1)
        host = loopback_address()
        self._sockets = [bind_sockets(host, 0, backlog=8, purpose="gossip", remedy="") for _ in range(PORTS)]
        ports = itertools.cycle(tcp.getsockname()[1] for _, tcp in self._sockets)
        self._entries = tuple(
            NodeStateEntry(
                name, address_of(host), next(ports), encode_tags(agent_tags(name)), 1, NodeState.ALIVE, VERSIONS
            )
            for name in (f"member-{number}" for number in range(count))
        )
        self.address = f"{host}:{self._entries[0].port}"
        times = {entry.name: number for number, entry in enumerate(self._entries)}
        serf = encode_serf_push_pull(SerfPushPull(count, times, (), 1, 1))
        self._state = encode_stream(PushPull(False, self._entries, serf), keyring=None, label="")
        self._restarts = map(_restarted, self._entries)

    @contextmanager
    def running(self) -> Iterator[Crowd]:
        """Serve in a thread, and close the sockets afterwards."""
        stop = threading.Event()
        with ExitStack() as stack:
            selector = stack.enter_context(selectors.DefaultSelector())
            for udp, tcp in self._sockets:
                selector.register(stack.enter_context(udp), selectors.EVENT_READ, partial(_respond_to_pings, udp))
                selector.register(stack.enter_context(tcp), selectors.EVENT_READ, partial(self._accept, tcp))
            thread = threading.Thread(target=self._run, args=(selector, stop))
            thread.start()
            stack.callback(thread.join)
            stack.callback(stop.set)
            yield self

    def push_pull(self, agent: tuple[str, int]) -> None:
        """Exchange the full state with an agent."""
        self._exchange(socket.create_connection(agent))

    def _run(self, selector: selectors.BaseSelector, stop: threading.Event) -> None:
        started = time.monotonic()
        for number in itertools.count(1):
            while (left_s := started + number * LAN.gossip_interval_s - time.monotonic()) > 0:
                for key, _ in selector.select(left_s):
                    key.data()
            if stop.is_set():
                return
            if self._rng.random() < LAN.gossip_interval_s / LAN.probe_interval_s:
                self._send(encode(Ping(number, "")))
            for _ in range(LAN.gossip_nodes if self.is_restarting else 0):
                self._send(compound(list(itertools.islice(self._restarts, ALIVES_PER_PACKET))))

    def _send(self, message: bytes) -> None:
        for agent in self.agents:
            self._rng.choice(self._sockets)[0].sendto(_CODEC.seal(message, checksum=True), agent)

    def _accept(self, tcp: socket.socket) -> None:
        threading.Thread(target=self._exchange, args=(tcp.accept()[0],), daemon=True).start()

    def _exchange(self, stream: socket.socket) -> None:
        """Send the state while discarding the agent's, until the agent closes the connection."""

        def send() -> None:
            with suppress(OSError):  # the connection was for a ping
                stream.sendall(self._state)

        stream.settimeout(_STREAM_TIMEOUT_S)
        sender = threading.Thread(target=send, daemon=True)
        with stream:
            sender.start()
            with suppress(ConnectionResetError):
                while stream.recv(1 << 20):
                    pass
            sender.join()


def _restarted(entry: NodeStateEntry) -> bytes:
    meta = encode_tags(agent_tags(entry.name) | {"vsn": "3"})
    return encode(Alive(entry.incarnation + 1000, entry.name, entry.address, entry.port, meta, entry.versions))


def _respond_to_pings(udp: socket.socket) -> None:
    data, source = udp.recvfrom(65536)
    for message in _CODEC.open(data).messages:
        if isinstance(message, Ping):
            udp.sendto(_CODEC.seal(encode(Ack(message.sequence)), checksum=False), source)
