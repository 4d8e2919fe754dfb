"""A gossip pool simulator that runs the agent's gossip code on a simulated network, with a clock per host.

A run is deterministic, so its seed reproduces a failure. All times are simulated seconds.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from random import Random

from mesh.gossip.config import LAN, GossipConfig
from mesh.gossip.events import GossipEvent, MemberFailed
from mesh.gossip.keyring import Keyring
from mesh.gossip.members import Status
from mesh.gossip.messages import Ack
from mesh.gossip.node import GossipNode
from mesh.gossip.outputs import (
    BroadcastFinished,
    ConnectAndPing,
    ConnectAndPushPull,
    LeaveCompleted,
    Notice,
    QueryAnswered,
    QueryEnded,
    SendDatagram,
)
from mesh.gossip.stream import PushPull
from mesh.simulation.events import EventHeap
from mesh.simulation.network import Delay, Network, uniform_delay

PORT = 7946
# A timer this close to its deadline is due. This absorbs rounding errors from different clock rates.
_CLOCK_SLACK_S = 1e-9


@dataclass(slots=True, eq=False)
class Host:
    """One simulated host with its gossip node and its own clock.

    To model clock skew, the clock reads `clock_offset_s` plus `clock_rate` times the simulation's time.
    """

    name: str
    address: str
    node: GossipNode
    clock_offset_s: float = 0.0
    clock_rate: float = 1.0
    up: bool = True
    joined: bool = False
    left: bool = False
    # The end of a pause of the whole process, and the end of a delay of its packets in both directions.
    paused_until: float = 0.0
    blocked_until: float = 0.0
    events: list[tuple[float, GossipEvent | QueryAnswered | QueryEnded]] = field(default_factory=list)
    datagrams: int = 0
    datagram_bytes: int = 0
    stream_bytes: int = 0
    _inbox: list[tuple[Callable[..., object], tuple[object, ...]]] = field(default_factory=list)
    _outbox: list[SendDatagram] = field(default_factory=list)
    _wake_at: float = math.inf


class GossipWorld(EventHeap):
    """A simulated gossip pool: hosts by name, the network between them, and their recorded events."""

    def __init__(
        self,
        *,
        seed: int,
        config: GossipConfig = LAN,
        loss: float = 0.0,
        duplication: float = 0.0,
        delay: Delay | None = None,
        keys: tuple[bytes, ...] = (),
    ) -> None:
        super().__init__()
        self.seed = seed
        self.config = config
        self.rng = Random(seed)
        self.network = Network(
            self.rng, loss=loss, duplication=duplication, delay=delay or uniform_delay(0.0002, 0.001)
        )
        self.hosts: dict[str, Host] = {}
        self._keys = keys
        self._by_address: dict[str, str] = {}

    # Hosts.

    def start(
        self,
        name: str,
        *,
        incarnation: int = 1,
        address: str | None = None,
        tags: Mapping[str, str] | None = None,
        clock_offset_s: float = 0.0,
        clock_rate: float = 1.0,
    ) -> Host:
        """Start a simulated gossip node and return its host. An existing node with this name is replaced.

        A replacement simulates a restart: it has no saved state, and begins with the incarnation number `incarnation`.
        """
        host = self._install(name, incarnation, address, tags or {"role": name}, clock_offset_s, clock_rate)
        host.node.start(self._time_at(host))
        self._execute_outputs(host)
        return host

    def start_pool(self, count: int, *, within_s: float = 1.0) -> list[Host]:
        """Start `count` nodes named n0, n1 and so on, and return their hosts.

        Every node except n0 joins the pool through n0, at a random time in the next `within_s` seconds.
        """
        hosts = [self.start(f"n{number}") for number in range(count)]
        for host in hosts[1:]:
            self.at(self.now + self.rng.random() * within_s, self.join, host.name, "n0")
        return hosts

    def start_formed(self, count: int) -> list[Host]:
        """Start `count` nodes named n0, n1 and so on as a converged pool, with no pending broadcasts."""
        hosts = [self._install(f"n{number}", 1, None, {"role": f"n{number}"}) for number in range(count)]
        nodes = [host.node for host in hosts]
        for host in hosts:
            host.node.adopt(nodes, self.now)
            host.node.start(self.now)
            self._execute_outputs(host)
        return hosts

    def join(self, name: str, seed_name: str) -> None:
        """Join the node to the pool through `seed_name`, retrying until it succeeds, as agents do."""
        self._join(self.hosts[name], seed_name)

    def crash(self, name: str) -> None:
        """Stop the host's process without notifying the pool."""
        self.hosts[name].up = False

    def leave(self, name: str) -> None:
        """Make the named node leave the pool gracefully. `Host.left` becomes true when the leave is complete."""
        self.tell(name, lambda node, now: node.leave(now))

    def tell[T](self, name: str, action: Callable[[GossipNode, float], T]) -> T:
        """Call `action(node, now)` with the named host's gossip node and clock, and return the call's result.

        The packets and events that the node produces as a result are then passed to the simulation.
        """
        host = self.hosts[name]
        result = action(host.node, self._time_at(host))
        self._execute_outputs(host)
        return result

    def pause(self, name: str, seconds: float) -> None:
        """Freeze the host's process for `seconds`. Incoming packets queue in its socket."""
        host = self.hosts[name]
        host.paused_until = max(host.paused_until, self.now + seconds)
        self.at(host.paused_until, self._resume, host)

    def block(self, name: str, seconds: float) -> None:
        """Delay the host's packets in both directions while it keeps running, as in the Lifeguard paper."""
        host = self.hosts[name]
        host.blocked_until = max(host.blocked_until, self.now + seconds)
        self.at(host.blocked_until, self._resume, host)

    # Links.

    def partition(self, left: Iterable[str], right: Iterable[str]) -> None:
        """Cut all links between the two groups of hosts."""
        left, right = list(left), list(right)
        self.network.cut(left, right)
        self.network.cut(right, left)

    # Running and inspecting.

    def run_for(self, seconds: float) -> None:
        self.run_until(self.now + seconds)

    def statuses(self, name: str) -> Mapping[str, Status]:
        """Return the status of each member as the named host sees it."""
        return self.hosts[name].node.statuses()

    def all_see(self, names: Iterable[str], status: str, *, observers: Iterable[str]) -> bool:
        """Return True if every host in `observers` lists every member in `names` with the given `status`."""
        wanted = set(names)
        return all(
            wanted <= {name for name, seen in self.statuses(observer).items() if seen == status}
            for observer in observers
        )

    def agree(self, living: Iterable[str]) -> bool:
        """Return True if gossip has converged: each host named in `living` lists exactly those hosts as alive."""
        wanted = set(living)
        return all(
            wanted == {name for name, status in self.statuses(observer).items() if status == "alive"}
            for observer in wanted
        )

    def run_until_true(self, condition: Callable[[], bool], *, limit_s: float, step_s: float = 0.05) -> float:
        """Run the simulation until `condition()` returns true, checking it every `step_s` simulated seconds.

        Return the simulated seconds that this took, or infinity if the condition is still false after `limit_s`.
        """
        started = self.now
        while not condition():
            if self.now - started >= limit_s:
                return math.inf
            self.run_for(step_s)
        return self.now - started

    def deaths(self) -> list[tuple[float, str, str]]:
        """Return (time, observer, failed member) for every detected failure, in order of time."""
        return sorted(
            (at, host.name, event.member.name)
            for host in self.hosts.values()
            for at, event in host.events
            if isinstance(event, MemberFailed)
        )

    # Internals.

    def _install(
        self,
        name: str,
        incarnation: int,
        address: str | None,
        tags: Mapping[str, str],
        clock_offset_s: float = 0.0,
        clock_rate: float = 1.0,
    ) -> Host:
        old, number = self.hosts.get(name), len(self.hosts)
        if old is not None:
            self._by_address.pop(old.address, None)  # the host may restart at another address
        if address is None:
            address = old.address if old is not None else f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}"
        rng = Random(f"{self.seed}/{name}/{self.now}")
        node = GossipNode(
            name=name,
            address=address,
            port=PORT,
            tags=tags,
            config=self.config,
            keyring=Keyring(self._keys, lambda: rng.randbytes(12)) if self._keys else None,
            rng=rng,
            incarnation=incarnation,
        )
        host = Host(name, address, node, clock_offset_s, clock_rate)
        self.hosts[name] = host
        self._by_address[address] = name
        return host

    def _join(self, host: Host, seed_name: str) -> None:
        if host.up and not host.joined:
            self._push_pull(host, self.hosts[seed_name].address, join=True, announce=True)
            self.at(self.now + self.config.stream_timeout_s, self._join, host, seed_name)

    def _time_at(self, host: Host) -> float:
        return host.clock_offset_s + host.clock_rate * self.now

    def _deliver_to_node(self, host: Host, action: Callable[..., object], *arguments: object) -> None:
        """Run `action(*arguments)`, which passes a received packet or message to the host's gossip node.

        The call is postponed while the host is paused or its packets are delayed, and dropped if it has crashed or
        left.
        """
        if not host.up or host.left:
            return
        if self.now < host.paused_until or self.now < host.blocked_until:
            host._inbox.append((action, arguments))
            return
        action(*arguments)
        self._execute_outputs(host)

    def _resume(self, host: Host) -> None:
        if self.now < host.paused_until or self.now < host.blocked_until:
            return
        inbox, host._inbox = host._inbox, []
        outbox, host._outbox = host._outbox, []
        for output in outbox:
            self._send(host, output)
        # After a stall, a real process may handle either its timers or its sockets first.
        if self.rng.random() < 0.5:
            self._run_timers(host)
        for action, arguments in inbox:
            self._deliver_to_node(host, action, *arguments)
        self._run_timers(host)

    def _wake(self, host: Host, at: float) -> None:
        # Ignore this wake-up if one for an earlier deadline has superseded it.
        if at == host._wake_at:
            host._wake_at = math.inf
            if self.now >= host.paused_until:
                self._run_timers(host)

    def _run_timers(self, host: Host) -> None:
        if host.up and not host.left:
            now, deadline = self._time_at(host), host.node.next_deadline()
            if deadline <= now + _CLOCK_SLACK_S:
                host.node.handle_timer(max(now, deadline))
            self._execute_outputs(host)

    def _execute_outputs(self, host: Host) -> None:
        for output in host.node.take_outputs():
            if isinstance(output, SendDatagram):
                host.datagrams += 1
                host.datagram_bytes += len(output.data)
                if self.now < host.blocked_until:
                    host._outbox.append(output)
                else:
                    self._send(host, output)
            elif isinstance(output, ConnectAndPushPull):
                self._push_pull(host, output.endpoint[0], join=output.join)
            elif isinstance(output, ConnectAndPing):
                self._stream_ping(host, output)
            elif isinstance(output, LeaveCompleted):
                host.left = True
            elif not isinstance(output, Notice | BroadcastFinished):
                host.events.append((self.now, output))
        wake_at = (host.node.next_deadline() - host.clock_offset_s) / host.clock_rate
        if wake_at < host._wake_at:
            host._wake_at = wake_at
            self.at(wake_at, self._wake, host, wake_at)

    def _send(self, host: Host, output: SendDatagram) -> None:
        target = self._by_address.get(output.endpoint[0])
        if target is not None:
            for delay_s in self.network.datagram_delays(host.name, target):
                self.at(self.now + delay_s, self._deliver, target, output.data, (host.address, PORT))

    def _deliver(self, target: str, data: bytes, source: tuple[str, int]) -> None:
        host = self.hosts[target]
        self._deliver_to_node(host, self._receive, host, data, source)

    def _receive(self, host: Host, data: bytes, source: tuple[str, int]) -> None:
        host.node.receive_datagram(data, source, self._time_at(host))

    def _push_pull(self, host: Host, address: str, *, join: bool, announce: bool = False) -> None:
        def merge(message: object) -> None:
            assert isinstance(message, PushPull)
            host.node.receive_push_pull_reply(message, address, self._time_at(host), ignore_history=announce)
            if announce:
                host.joined = True
                host.node.announce_join(self._time_at(host))

        request = host.node.push_pull_request(join=join)
        self._exchange(host, address, request, self.now + self.config.stream_timeout_s, merge)

    def _stream_ping(self, host: Host, output: ConnectAndPing) -> None:
        def acked(message: object) -> None:
            if isinstance(message, Ack) and message.sequence == output.sequence:
                host.node.receive_stream_ack(output.sequence, self._time_at(host))

        remaining_s = (output.deadline - self._time_at(host)) / host.clock_rate
        self._exchange(host, output.endpoint[0], output.data, self.now + remaining_s, acked)

    def _exchange(
        self, host: Host, address: str, request: bytes, deadline: float, then: Callable[[object], None]
    ) -> None:
        """Simulate sending `request` over TCP to `address`, and pass the decoded response to the callback `then`.

        The callback is not called if no response arrives by `deadline`.
        """
        target = self._by_address.get(address)
        if target is None:
            return
        network = self.network

        def serve(peer: Host) -> None:
            if self.now > deadline:
                return
            message = peer.node.stream_decoder().feed(request)
            assert message is not None
            reply = peer.node.receive_stream(message, host.address, self._time_at(peer))
            if reply is not None:
                peer.stream_bytes += len(reply)
                responded_at = self.now + network.transfer_delay(target, host.name, len(reply))
                if responded_at <= deadline:
                    self.at(responded_at, self._deliver_to_node, host, answer, reply)

        def answer(reply: bytes) -> None:
            if self.now <= deadline:
                then(host.node.stream_decoder().feed(reply))

        def arrive() -> None:
            peer = self.hosts[target]
            self._deliver_to_node(peer, serve, peer)

        host.stream_bytes += len(request)
        opened_s = network.opening_delay(host.name, target)
        arrives_at = (
            max(self.now, host.blocked_until) + opened_s + network.transfer_delay(host.name, target, len(request))
        )
        if arrives_at <= deadline:
            self.at(arrives_at, arrive)
