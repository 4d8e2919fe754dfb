"""One agent's gossip among 1000 members: CPU time and memory, ours and a real `serf`'s, in the same crowd.

The other 999 members are sockets of this process that speak as members do: they answer pings, ping the agent as often
as a pool of this size would, exchange whole states, and pass rumours on. The agents are processes of their own.
"""

import heapq
import itertools
import random
import resource
import selectors
import shutil
import socket
import subprocess
import sys
import time
from functools import partial

import trio
from msgspec.structs import replace

from agent.cluster.gossip.driver import GossipDriver
from agent.system.net.endpoints import bind_sockets
from benchmarks.sidecar_pairs import rss_mib, verdict
from mesh.gossip.broadcast import retransmit_limit
from mesh.gossip.config import LAN
from mesh.gossip.fields import address_of
from mesh.gossip.messages import VERSIONS, Ack, Alive, NodeState, NodeStateEntry, Ping, encode
from mesh.gossip.packet import PacketCodec
from mesh.gossip.serf_messages import encode_tags
from mesh.gossip.stream import PushPull, StreamDecoder, encode_stream
from tests.support.agents.workers import cpu_seconds
from tests.support.host.loopback import loopback_address

MEMBERS = 1000
SETTLE_S = 15.0  # after the join, a newcomer asks around a few more times
MEASURE_S = 30.0
EXCHANGES = 20
# memberlist's interval in a pool of this size; every agent starts one exchange in it, and is asked for one.
EXCHANGE_INTERVAL_S = 180.0
CORE_PERCENT_MAX = 2.0
MIB_MAX = 25.0
HOST = "127.0.0.1"
PORT = 7946


class Crowd:
    """The 999 others in the pool of one agent called `name`, which listens at `host`."""

    def __init__(self, name: str, host: str) -> None:
        self._name = name
        self._agent = (host, PORT)
        self._codec = PacketCodec(keyring=None, label="")
        self._selector = selectors.DefaultSelector()
        self._rng = random.Random(1)
        self._due = []
        self._order = itertools.count()
        self._sockets, self._entries = [], []
        for number in range(MEMBERS - 1):
            udp, tcp = bind_sockets(HOST, 0, backlog=8, purpose="gossip", remedy="free the port")
            self._selector.register(udp, selectors.EVENT_READ, partial(self._answer_datagram, udp))
            self._selector.register(tcp, selectors.EVENT_READ, partial(self._answer_stream, tcp))
            self._sockets.append(udp)
            tags = {"role": "node", "dc": "dc1", "id": f"{number:08}-882b-9ddc-4a9d-5b6758e4159e", "vsn": "2"}
            meta = encode_tags(tags | {"vsn_min": "2", "vsn_max": "3", "segment": "", "build": "1.20.0:mesh"})
            address = address_of(HOST), tcp.getsockname()[1]
            self._entries.append(NodeStateEntry(f"member-{number}", *address, meta, 1, NodeState.ALIVE, VERSIONS))
        self._later(0.0, self._ping)

    def run(self, seconds: float) -> None:
        """Lives on for so long."""
        end = time.monotonic() + seconds
        while (now := time.monotonic()) < end:
            while self._due[0][0] <= now:
                heapq.heappop(self._due)[2]()
            for key, _ in self._selector.select(max(min(end, self._due[0][0]) - now, 0)):
                key.data()

    def churn(self) -> None:
        """From now on a member comes back every second, and the agent hears it from as many as would tell it."""
        number = self._rng.randrange(len(self._entries))
        entry = self._entries[number] = replace(
            self._entries[number], incarnation=self._entries[number].incarnation + 1
        )
        alive = Alive(entry.incarnation, entry.name, entry.address, entry.port, entry.meta, entry.versions)
        for _ in range(retransmit_limit(multiplier=LAN.retransmit_multiplier, members=MEMBERS)):
            self._later(self._rng.random() * 2, partial(self._send, alive))
        self._later(1.0, self.churn)

    def exchange(self) -> None:
        """A member starts a push-pull with the agent; it takes over what it hears and answers with its own state."""
        with socket.create_connection(self._agent, timeout=10) as stream:
            stream.sendall(self._state())
            decoder = StreamDecoder(keyring=None, label="")
            while decoder.feed(stream.recv(65536)) is None:
                pass

    def close(self) -> None:
        for key in list(self._selector.get_map().values()):
            key.fileobj.close()
        self._selector.close()

    def _state(self) -> bytes:
        return encode_stream(PushPull(False, tuple(self._entries), b""), keyring=None, label="")

    def _later(self, seconds: float, action) -> None:
        heapq.heappush(self._due, (time.monotonic() + seconds, next(self._order), action))

    def _send(self, message) -> None:
        data = self._codec.seal(encode(message), checksum=True)
        self._rng.choice(self._sockets).sendto(data, self._agent)

    def _ping(self) -> None:
        # Everybody pings somebody once a second: so once a second somebody pings the agent.
        self._send(Ping(next(self._order), self._name))
        self._later(self._rng.expovariate(1.0), self._ping)

    def _answer_datagram(self, udp: socket.socket) -> None:
        data, source = udp.recvfrom(65536)
        for message in self._codec.open(data).messages:
            if isinstance(message, Ping):
                udp.sendto(self._codec.seal(encode(Ack(message.sequence)), checksum=False), source)

    def _answer_stream(self, tcp: socket.socket) -> None:
        stream, _ = tcp.accept()
        with stream:
            stream.settimeout(10)
            decoder = StreamDecoder(keyring=None, label="")
            while decoder.feed(stream.recv(65536)) is None:
                pass
            stream.sendall(self._state())


async def run_driver(host: str) -> None:
    """The measured process: nothing but the driver."""
    driver = GossipDriver(
        name="mesh",
        bind=(host, PORT),
        advertise=(host, PORT),
        tags={"role": "node", "dc": "dc1"},
        config=LAN,
        rng=random.Random(),
        on_event=lambda event: None,
    )
    await driver.run()


def measure(name: str, host: str, process: subprocess.Popen) -> tuple[float, float]:
    """Percent of a core while the pool is quiet, exchanges included, and MiB for 1000 members. Prints all figures."""

    def percent(run) -> float:
        before, started = cpu_seconds(process.pid), time.monotonic()
        run()
        return 100 * (cpu_seconds(process.pid) - before) / (time.monotonic() - started)

    while socket.socket().connect_ex((host, PORT)):
        time.sleep(0.1)
    crowd = Crowd(name, host)
    try:
        crowd.run(1.0)
        alone_mib = rss_mib(process.pid)
        crowd.exchange()
        crowd.run(SETTLE_S)
        mib = rss_mib(process.pid) - alone_mib
        quiet = percent(partial(crowd.run, MEASURE_S))
        before = cpu_seconds(process.pid)
        for _ in range(EXCHANGES):
            crowd.exchange()
        exchange_s = (cpu_seconds(process.pid) - before) / EXCHANGES
        crowd.churn()
        busy = percent(partial(crowd.run, MEASURE_S))
    finally:
        crowd.close()
    exchanges = 100 * 2 * exchange_s / EXCHANGE_INTERVAL_S
    figures = f"{quiet:>14.2f}{exchange_s * 1000:>14.1f}{quiet + exchanges:>14.2f}{busy + exchanges:>16.2f}"
    print(f"{name:6}{figures}{mib:>10.1f}")
    return quiet + exchanges, mib


def main(arguments=()) -> int:
    """Runs the comparison; 0 when the bar is met."""
    if arguments:
        trio.run(run_driver, arguments[0])
    _soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    ours, theirs = loopback_address(), loopback_address()
    commands = {"mesh": (ours, [sys.executable, "-m", "benchmarks.gossip_thousand", ours])}
    if shutil.which("serf"):
        bind = [f"-bind={theirs}:{PORT}", f"-rpc-addr={theirs}:7373", "-profile=lan", "-log-level=err"]
        commands["serf"] = (theirs, ["serf", "agent", "-node=serf", *bind])
    print(f"{'':6}{'quiet core %':>14}{'exchange ms':>14}{'both core %':>14}{'with churn %':>16}{'MiB':>10}")
    results = {}
    for name, (host, command) in commands.items():
        with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL) as process:
            try:
                results[name] = measure(name, host, process)
            finally:
                process.kill()
    core_percent, mib = results["mesh"]
    met = core_percent < CORE_PERCENT_MAX and mib < MIB_MAX
    return verdict(f"under {CORE_PERCENT_MAX:g} % of a core and {MIB_MAX:g} MiB", met=met)


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
