"""A world of raft cores under one seeded clock: lossy network, disks that lose what was not synced, crashes and pauses.

Everything that happens is an event in one heap and every choice comes from one generator, so a seed is a bug report.
The cores keep their logs with the real store logic on simulated disks; `raft_invariants` looks on after each event.
Script it (`run`, `isolate`, `crash` ...), or let `raft_chaos` choose.
"""

from __future__ import annotations

import heapq
import math
import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from random import Random

import msgspec

from agent.server.raft.store import _snapshot_parts
from mesh.errors import LimitExceeded, NotFound, NotLeader, Refused, StorageFailed
from mesh.raft.config import RaftConfig
from mesh.raft.messages import (
    AppendRequest,
    Configuration,
    Entry,
    HeartbeatRequest,
    Message,
    Server,
    SnapshotChunk,
    SnapshotMeta,
    decode_message,
    encode_message,
)
from mesh.raft.peer import Peer
from mesh.raft.quorum import majority
from mesh.raft.ready import Ready, Role, Write
from mesh.raft.replication import ChunkWanted
from tests.sim.raft_disk import PowerLost, SimulatedDisk
from tests.sim.raft_host import Command, Host
from tests.sim.raft_invariants import Invariants

CONFIG = replace(
    RaftConfig.consul_default(),
    batch_entries_max=8,
    window=3,
    snapshot_entries=40,
    snapshot_interval_s=0.0,
    trailing_entries=10,
    chunk_bytes=48,
    apply_entries_max=5,
)


def configuration(*voters: str) -> Configuration:
    return Configuration(tuple(Server(voter, f"{voter}:8300") for voter in sorted(voters)))


def seal_snapshot(meta: SnapshotMeta, state: int) -> bytes:
    """The file of a snapshot of a state machine that has come to this state and holds no keys."""
    return b"".join(_snapshot_parts(meta, [msgspec.msgpack.encode((state, {}))]))


@dataclass
class Faults:
    """How badly the network and the disks behave."""

    loss: float = 0.0
    duplication: float = 0.0
    slow: float = 0.0
    slow_disk: float = 0.0


class World:
    """See the module. `names` are all servers, `bootstrap` the first voters; each name is one character.

    All of these begin the cluster, or `founder` alone, and the others learn of it.
    """

    def __init__(
        self,
        seed: int,
        names: str = "abc",
        *,
        config: RaftConfig = CONFIG,
        bootstrap: str | None = None,
        clocks_apart_s: float = 0.0,
        founder: str | None = None,
        cache_bytes: int | None = None,
    ):
        self.cache_bytes = cache_bytes
        """The entry data that each server keeps in memory, or None for all of it."""
        self.rng = Random(seed)
        self.config = config
        self.now = 0.0
        self.faults = Faults()
        self.blocked: set[tuple[str, str]] = set()
        self.tampered: Callable[[str, str, Message], Message | None] | None = None
        self.hosts: dict[str, Host] = {}
        self._clocks_apart_s = clocks_apart_s
        self.events = 0
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._sequence = 0
        self.invariants = Invariants(self.hosts)
        self.votes = self.invariants.votes
        self.committed = self.invariants.committed
        self.entry_at = self.invariants.entry_at
        self.acknowledged: dict[bytes, int] = {}
        self.commands: dict[bytes, Command] = {}
        """What the entries with these bytes do; others only change the hash."""
        self.reads_done = 0
        for name in names:
            self.add_host(name)
        first = configuration(*(bootstrap if bootstrap is not None else names))
        for host in self.hosts.values():
            self.start(host.name)
            if host.name in first.voter_ids and founder in (None, host.name):
                assert host.node is not None
                host.node.bootstrap(first)
                self._pump(host)

    @property
    def highest_committed(self) -> int:
        return self.invariants.highest_committed

    def add_host(self, name: str) -> Host:
        """A new machine with an empty disk, not started."""
        offset = self.rng.uniform(0, self._clocks_apart_s)
        self.hosts[name] = Host(name, SimulatedDisk(name, self.rng), clock_offset=offset)
        return self.hosts[name]

    def replace_disk(self, name: str) -> Host:
        """Stop a host and give it an empty disk: it is not started, and will know nothing but its name."""
        former = self.hosts[name]
        if former.node is not None:
            self.crash(name)
        host = self.add_host(name)
        host.former_disk = former.disk
        self.invariants.forgot(name)
        return host

    # -- time

    def at(self, delay: float, action: Callable[[], None]) -> None:
        self._sequence += 1
        heapq.heappush(self._heap, (self.now + delay, self._sequence, action))

    def _for(self, host: Host, delay: float, action: Callable[[], None]) -> None:
        """Later, unless the host has crashed; after its pause, if it is paused."""
        life = host.life

        def event() -> None:
            if host.life != life or host.node is None:
                return
            if host.paused_until > self.now:
                self.at(host.paused_until - self.now, event)
                return
            action()

        self.at(delay, event)

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while self._heap and self._heap[0][0] <= end:
            self.now, _, action = heapq.heappop(self._heap)
            self.events += 1
            action()
        self.now = end

    def run_until(self, condition: Callable[[], bool], seconds: float, what: str) -> None:
        end = self.now + seconds
        while not condition():
            assert self._heap, f"nothing left to happen, waiting for {what}"
            assert self._heap[0][0] <= end, f"after {seconds} s still waiting for {what}\n" + self.describe()
            self.now, _, action = heapq.heappop(self._heap)
            self.events += 1
            action()

    def clock(self, host: Host) -> float:
        return host.clock_offset + self.now * host.clock_rate

    # -- hosts

    def node(self, name: str) -> Peer:
        node = self.hosts[name].node
        assert node is not None
        return node

    def start(self, name: str) -> bool:
        """Start a host from its disk; False when its store refuses what it finds, which only damage may cause."""
        host = self.hosts[name]
        assert host.node is None
        host.store = host.disk.store()
        try:
            stored = host.store.load(self.cache_bytes)
            host.state, host.keys = 0, {}
            if stored.snapshot is not None:
                self._restore(host, stored.snapshot)
        except StorageFailed:
            assert host.disk.is_damaged, f"{name} refuses a disk that only lost what it may lose"
            host.is_lost = True
            return False
        host.disk.is_damaged = False
        host.life += 1
        host.unfinished, host.saving = [], None
        host.proposals, host.reads, host.confirmed = {}, {}, []
        host.timer, host.heard_at = 0.0, -math.inf
        node = Peer(
            node_id=name,
            config=self.config,
            rng=Random(self.rng.getrandbits(32)),
            now=self.clock(host),
            hard_state=stored.hard_state,
            snapshot=stored.snapshot,
            entries=stored.entries,
        )
        node.log.offloaded = stored.offloaded
        host.node = node
        self.invariants.started(host, node)
        self._pump(host)
        return True

    def _restore(self, host: Host, meta: SnapshotMeta) -> None:
        assert host.store is not None
        data = b"".join(host.store.snapshot_chunks(meta.index))
        host.state, host.keys = msgspec.msgpack.decode(data, type=tuple[int, dict[str, int]])
        self.invariants.restored(host, meta.index)

    def crash(self, name: str, *, steps_done: int | None = None, is_power_lost: bool = True) -> None:
        """Stop a host now. Of the write under way so many steps were done (random unless told).

        With the power goes what was not synced; a killed process leaves it to the kernel.
        """
        host = self.hosts[name]
        for job in (*host.unfinished, *([host.saving] if host.saving is not None else [])):
            host.disk.steps_left = self.rng.randint(0, 12) if steps_done is None else steps_done
            with suppress(PowerLost, StorageFailed):
                job()
        host.disk.steps_left = host.disk.fails_in = None
        self._stop(host)
        if is_power_lost:
            host.disk.lose_power()

    def _stop(self, host: Host) -> None:
        host.node = host.store = host.saving = None
        host.unfinished = []
        host.life += 1

    def pause(self, name: str, seconds: float) -> None:
        self.hosts[name].paused_until = self.now + seconds

    def live(self) -> list[Host]:
        return [host for host in self.hosts.values() if host.node is not None]

    # -- network

    def isolate(self, *names: str) -> None:
        """Cut these off from all others (not from each other)."""
        for name in names:
            for other in self.hosts:
                if other not in names:
                    self.blocked |= {(name, other), (other, name)}

    def heal(self) -> None:
        self.blocked.clear()

    def send(self, sender: str, peer_id: str, message: Message) -> None:
        if self.tampered is not None:
            changed = self.tampered(sender, peer_id, message)
            if changed is None:
                return
            message = changed
        data = encode_message(message)
        copies = 1 + (self.rng.random() < self.faults.duplication)
        for _ in range(copies):
            if self.rng.random() < self.faults.loss:
                continue
            delay = self.rng.uniform(0.0005, 0.002)
            if self.rng.random() < self.faults.slow:
                delay = self.rng.uniform(0.01, 1.5)
            host = self.hosts.get(peer_id)
            if host is not None:
                self.at(delay, lambda host=host: self._arrive(sender, host, data))

    def _arrive(self, sender: str, host: Host, data: bytes) -> None:
        if (sender, host.name) in self.blocked or host.node is None:
            return
        self.arrive(host, lambda: self._deliver(sender, host.name, decode_message(data)))

    def deliver(self, sender: str, name: str, message: Message) -> None:
        """Let this arrive now, whether or not the sender would ever say it."""
        self.invariants.forged(message)
        self._deliver(sender, name, message)

    def _deliver(self, sender: str, name: str, message: Message) -> None:
        host = self.hosts[name]
        node = self.node(name)
        if isinstance(message, AppendRequest | HeartbeatRequest | SnapshotChunk):
            host.heard_at = self.now
        if node.receive_message(sender, message, self.clock(host)):
            self._pump(host)

    # -- the driver's part

    def _pump(self, host: Host) -> None:
        while True:
            node = host.node
            assert node is not None
            now = self.clock(host)
            if now >= node.next_deadline(now):
                node.handle_timer(now)
            ready = node.take_ready(now)
            self._carry_out(host, node, ready)
            self.invariants.checked(host, node, may_read=host.paused_until <= self.now and node.lease_valid(now))
            if not node.log.has_committed:
                break
        self._arm(host, node)

    def _arm(self, host: Host, node: Peer) -> None:
        deadline = node.next_deadline(self.clock(host))
        if deadline in (float("inf"), host.timer):
            return
        host.timer = deadline
        life = host.life

        def ring() -> None:
            if host.life == life and host.timer == deadline:
                host.timer = 0.0
                self._pump(host)

        self._for(host, max(0.0, (deadline - self.clock(host)) / host.clock_rate) + 1e-6, ring)

    def _carry_out(self, host: Host, node: Peer, ready: Ready) -> None:
        for peer_id, message in ready.messages:
            self.invariants.sent(host, peer_id, message)
            self.send(host.name, peer_id, message)
        if ready.write is not None:
            self._start_write(host, ready.write)
        for entry in ready.committed:
            self._apply(host, entry)
        if self.cache_bytes is not None:
            node.log.offload(self.cache_bytes)
        if node.log.read_request is not None:
            self._for(host, 0.001, lambda: self._read_log(host, node))
        for reads in ready.reads:
            host.confirmed.extend((reads.index, *host.reads.pop(read_id)) for read_id in reads.read_ids)
        for read_id in ready.reads_failed:
            host.reads.pop(read_id)
        if host.confirmed:
            self._answer_reads(host, node)
        for wanted in ready.chunks_wanted:
            self._for(host, 0.001, lambda wanted=wanted: self._provide_chunk(host, wanted))
        if host.saving is None and node.snapshot_due(self.clock(host)):
            self._save_snapshot(host, node)

    def _read_log(self, host: Host, node: Peer) -> None:
        store, request = host.store, node.log.read_request
        if store is None or request is None:
            return
        reader, first = request
        if self._survives(host, lambda: node.log.provide(reader, store.read_entries(first, node.log.offloaded, 40))):
            self._pump(host)

    def _answer_reads(self, host: Host, node: Peer) -> None:
        left = []
        for index, floor, response in host.confirmed:
            if index > node.log.applied:
                left.append((index, floor, response))
                continue
            assert index >= floor, f"13: {host.name} read at {index}, but {floor} was acknowledged before"
            self.reads_done += 1
            if response is not None:
                response()
        host.confirmed = left

    def _start_write(self, host: Host, write: Write) -> None:
        store = host.store
        assert store is not None
        installed: list[SnapshotMeta | None] = []
        host.unfinished = [lambda: installed.append(store.write(write))]
        delay = self.rng.uniform(0.0002, 0.003)
        if self.rng.random() < self.faults.slow_disk:
            delay = self.rng.uniform(0.05, 1.0)

        def done() -> None:
            if not self._survives(host, host.unfinished[0]):
                return
            host.unfinished = []
            if installed[0] is not None:
                self._restore(host, installed[0])
                host.proposals = {}
            assert host.node is not None
            host.node.advance(write, self.clock(host), installed=installed[0])
            self._pump(host)

        self._for(host, delay, done)

    def _survives(self, host: Host, job: Callable[[], object]) -> bool:
        """Whether the disk does this; the server stops when not."""
        try:
            job()
        except StorageFailed:
            self._stop(host)
            host.disk.lose_power()
            return False
        return True

    def _apply(self, host: Host, entry: Entry) -> None:
        data = entry.data
        host.state = zlib.crc32(data, host.state + entry.index)
        command = self.commands.get(data)
        found = None
        if command is not None:
            found = host.keys.get(command.key)
            if not command.is_conditional or found == command.expected:
                host.keys[command.key] = command.value
        self.invariants.applied(host, entry)
        proposal = host.proposals.pop(entry.index, None)
        if proposal is not None and proposal[0] == entry.term:
            self.acknowledged[proposal[1]] = entry.index
            self.invariants.highest_acknowledged = max(self.invariants.highest_acknowledged, entry.index)
            if proposal[2] is not None:
                proposal[2](found)

    def _save_snapshot(self, host: Host, node: Peer) -> None:
        store, meta = host.store, node.snapshot_meta()
        assert store is not None
        data = msgspec.msgpack.encode((host.state, host.keys))
        host.saving = lambda: store.save_snapshot(meta, [data])

        def saved() -> None:
            assert host.saving is not None
            if not self._survives(host, host.saving):
                return
            compaction = node.compact(meta, self.clock(host))
            host.saving = None

            def compact() -> None:
                is_done: list[bool] = []
                if self._survives(host, lambda: is_done.append(store.compact(compaction))) and not is_done[0]:
                    self._for(host, 0.002, compact)

            self._for(host, 0.002, compact)
            self._pump(host)

        self._for(host, self.rng.uniform(0.001, 0.3), saved)

    def _provide_chunk(self, host: Host, wanted: ChunkWanted) -> None:
        assert host.node is not None
        assert host.store is not None
        try:
            data, is_last, term = host.store.read_snapshot(wanted.index, wanted.offset, self.config.chunk_bytes)
        except NotFound:
            host.node.chunk_unavailable(wanted, self.clock(host))
        else:
            host.node.provide_chunk(wanted, data, self.clock(host), is_last=is_last, snapshot_term=term)
        self._pump(host)

    # -- clients

    def arrive(self, host: Host, action: Callable[[], None]) -> None:
        """A client's call reaches this host: at once, after its pause, or never when it is down."""
        if host.paused_until > self.now:
            self._for(host, 0.0, action)
        elif host.node is not None:
            action()

    def leader(self) -> str | None:
        """The live leader of the highest term."""
        found = [host for host in self.live() if host.node is not None and host.node.role is Role.LEADER]
        return max(found, key=lambda host: host.node.term).name if found else None

    def wait_leader(self, seconds: float = 15.0) -> str:
        """A leader that has committed in its term."""
        self.run_until(
            lambda: (name := self.leader()) is not None and self.node(name).is_ready_for_changes, seconds, "a leader"
        )
        name = self.leader()
        assert name is not None
        return name

    def propose(self, name: str, data: bytes, answer: Callable[[int | None], None] | None = None) -> int | None:
        """Give a command to that server; None when it does not take it. `answer` hears what the key held before."""
        host, node = self.hosts[name], self.node(name)
        try:
            index = node.propose(data, self.clock(host))
        except NotLeader, LimitExceeded:
            return None
        host.proposals[index] = (node.term, data, answer)
        self._pump(host)
        return index

    def propose_all(self, name: str, commands: Sequence[bytes]) -> None:
        """These arrive together, as under load, if that server takes them."""
        host, node = self.hosts[name], self.node(name)
        with suppress(NotLeader, LimitExceeded):
            for data in commands:
                host.proposals[node.propose(data, self.clock(host))] = (node.term, data, None)
        self._pump(host)

    def commit(self, data: bytes, seconds: float = 15.0) -> int:
        """Propose until acknowledged, as a client with retries does (each try is a new command to the log)."""
        end = self.now + seconds
        while data not in self.acknowledged:
            assert self.now < end, f"{data!r} was not committed\n" + self.describe()
            name = self.leader()
            if name is not None:
                self.propose(name, data)
            self.run(0.2)
        return self.acknowledged[data]

    def read(self, name: str, answer: Callable[[], None] | None = None) -> None:
        """A linearizable read; `answer` is called when the state of that server may be looked at for it."""
        host = self.hosts[name]
        try:
            read_id = self.node(name).request_read()
        except NotLeader:
            return
        host.reads[read_id] = (self.invariants.highest_acknowledged, answer)
        self._pump(host)

    def change(self, name: str, wanted: Configuration) -> bool:
        host = self.hosts[name]
        try:
            self.node(name).propose_configuration(wanted, self.clock(host))
        except NotLeader, Refused:
            return False
        self._pump(host)
        return True

    def follow(self, name: str) -> Configuration:
        """Make that server a learner; the configuration with it, committed."""
        leader = self.wait_leader()
        wanted = self.node(leader).log.configuration.with_learner(Server(name, f"{name}:8300"))
        assert self.change(leader, wanted)
        self.run(1.0)
        return wanted

    def transfer(self, name: str, target: str | None = None) -> bool:
        host = self.hosts[name]
        try:
            self.node(name).transfer_leadership(target, self.clock(host))
        except NotLeader, Refused:
            return False
        self._pump(host)
        return True

    def describe(self) -> str:
        lines = [f"t={self.now:.3f}"]
        for host in self.hosts.values():
            node = host.node
            if node is None:
                lines.append(f"{host.name}: down")
            else:
                log = node.log
                lines.append(
                    f"{host.name}: {node.role.value} term {node.term} leader {node.leader_id} last {log.last_index}@"
                    f"{log.last_term} commit {log.commit} applied {log.applied} stable {log.stable} base {log.base} "
                    f"voters {log.configuration.voter_ids} installing {node._installation.is_complete}"
                )
        return "\n".join(lines)

    # -- the end

    def recover(self) -> None:
        """Faults end, and the cluster must work again: with every server, then with a bare majority of them.

        Each time a write must commit within ten of the longest election timeouts. At the end all must agree.
        """
        self.faults = Faults()
        self._restart_all()
        seconds = 10 * 2 * self.config.election_timeout_s
        self.commit(b"with every server", seconds)
        configuration = self.node(self.wait_leader()).log.configuration
        self.run_until(lambda: self._has_converged(), 30.0, "all members to agree")
        voters = [voter for voter in configuration.voter_ids if not self.hosts[voter].is_lost]
        for name in self.rng.sample(voters, len(voters) - majority(len(configuration.voters))):
            self.crash(name)
        self.commit(b"with a majority", seconds)
        self._restart_all()
        self.run_until(lambda: self._has_converged(), 30.0, "all members to agree")
        for data, index in self.acknowledged.items():
            if index in self.committed:
                assert self.committed[index][1] == data, f"acknowledged {data!r} was lost"

    def _restart_all(self) -> None:
        self.heal()
        for host in self.hosts.values():
            host.disk.fails_in = None
            host.paused_until = min(host.paused_until, self.now)
            if host.node is None and not host.is_lost:
                self.start(host.name)

    def _has_converged(self) -> bool:
        leader = self.leader()
        if leader is None:
            return False
        top = self.node(leader).log
        members = [self.hosts[name] for name in top.configuration.server_ids if not self.hosts[name].is_lost]
        applied = {(host.node.log.applied, host.state) for host in members if host.node is not None}
        is_whole = not any(host.disk.withholds_vote for host in members)
        return is_whole and len(applied) == 1 and top.applied == top.last_index
