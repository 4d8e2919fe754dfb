"""One node of a gossip pool, as a state machine without I/O.

The driver calls `start` once, then `receive_*` for input and `handle_timer` at `next_deadline()`. After each call it
executes `take_outputs()`. Calls never block, and `now` (monotonic seconds) must never decrease.

Peers that agree exchange a digest instead of their whole state. memberlist takes the digest for a small state, and
responds with its own state.
"""

import math
import random
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Literal

from mesh.errors import LimitExceeded
from mesh.gossip.accusations import OwnAccusations
from mesh.gossip.admission import Admission, AdmissionRule, admit_all
from mesh.gossip.awareness import Awareness
from mesh.gossip.config import GossipConfig
from mesh.gossip.coordinates import CoordinateLearner, decode_coordinate, encode_coordinate
from mesh.gossip.dissemination import Dissemination
from mesh.gossip.events import MemberRejected, NameConflicted
from mesh.gossip.fields import address_of, host_of
from mesh.gossip.internal_queries import InternalQueries, KeepKeys, skip_saving
from mesh.gossip.keyring import Keyring
from mesh.gossip.lamport import Clocks
from mesh.gossip.members import Member, NodeRecord, Status
from mesh.gossip.membership import Membership
from mesh.gossip.messages import (
    VERSIONS,
    Ack,
    Alive,
    Dead,
    IndirectPing,
    Message,
    Nack,
    NodeState,
    NodeStateEntry,
    Ping,
    Suspect,
    User,
    encode,
)
from mesh.gossip.outputs import (
    BroadcastFinished,
    ConnectAndPing,
    ConnectAndPushPull,
    LeaveCompleted,
    Notice,
    Output,
    SendDatagram,
)
from mesh.gossip.packet import PacketCodec, compound
from mesh.gossip.probe import Prober
from mesh.gossip.queries import Queries
from mesh.gossip.serf import RetentionRule, SerfLayer, keep_as_configured
from mesh.gossip.serf_messages import JoinIntent, LeaveIntent, decode_tags, encode_tags
from mesh.gossip.serf_traffic import SerfTraffic
from mesh.gossip.stream import Greeting, PushPull, StreamDecoder, StreamError, StreamMessage, StreamUser, encode_stream
from mesh.gossip.timers import Timers
from mesh.gossip.wire_error import WireError

_NEW_CLOCKS = Clocks()
IDENTITY_TAG = "id"  # as in Consul: the node ID, a UUID stored in the data directory
# Above this many members, each doubling of the pool adds one base interval to the time between push-pulls.
_PUSH_PULL_SCALE_FROM = 32
# A new member repeats the push-pull after these numbers of probe intervals. When many nodes join together, some
# broadcasts miss members, and the next regular push-pull may be minutes away (memberlist needs 95 s for 2,000 nodes).
_SETTLE_INTERVALS = (2.0, 5.0, 10.0)

# This many consecutive push-pulls send only a summary, provided that the peer's digest matches. The next one sends the
# full state, because the digest does not cover the Lamport times of intents.
_SUMMARIES = 3


def _entry_at(message: PushPull, host: str) -> NodeStateEntry | None:
    return next((entry for entry in message.nodes if host_of(entry.address) == host), None)


class GossipNode:
    """The gossip state machine, which combines SWIM membership, probing, dissemination and the Serf layer.

    `address` is an IP address. `admit` rejects the members of another pool, and any join that includes one.
    `admit_member` rejects only the member itself. `retention` sets how long departed members are kept.
    `queries` sends and answers queries. `keep_keys` is called to save the keys after each keyring change. `clocks` are
    the Lamport times saved before a restart. Tags that encode to more than 512 bytes raise LimitExceeded.
    """

    def __init__(
        self,
        *,
        name: str,
        address: str,
        port: int,
        tags: Mapping[str, str],
        config: GossipConfig,
        keyring: Keyring | None,
        rng: random.Random,
        incarnation: int = 1,
        admit: AdmissionRule = admit_all,
        admit_member: AdmissionRule = admit_all,
        retention: RetentionRule = keep_as_configured,
        keep_keys: KeepKeys = skip_saving,
        clocks: Clocks = _NEW_CLOCKS,
    ) -> None:
        self.counters: Counter[str] = Counter()
        self._config = config
        self._rng = rng
        self._admission = Admission(config)
        self._admit = admit
        self._admit_member = admit_member
        self._codec = PacketCodec(
            keyring=keyring, label=config.label, accepts_plain=config.accepts_plain, sends_plain=config.sends_plain
        )
        self._timers = Timers()
        self._awareness = Awareness(config.awareness_score_max)
        self._outputs: list[Output] = []
        # The `now` of the current call.
        self._now = 0.0
        packed = address_of(address)
        local = NodeRecord(
            name, packed, host_of(packed), port, encode_tags(tags), VERSIONS, incarnation, NodeState.ALIVE, 0.0
        )
        accusations = OwnAccusations(self._awareness, probe_interval_s=config.probe_interval_s)
        self._membership = Membership(
            local, config=config, rng=rng, timers=self._timers, observer=self, accusations=accusations
        )
        self._prober = Prober(
            self._membership,
            awareness=self._awareness,
            config=config,
            rng=rng,
            timers=self._timers,
            port=self,
            accusations=accusations,
        )
        self._serf = SerfLayer(
            name,
            config=config,
            rng=rng,
            emit=self._emit,
            refute_leave=self._announce_presence,
            retention=retention,
        )
        self._rumours = Dissemination(
            self._membership, codec=self._codec, config=config, timers=self._timers, emit=self._emit_packet
        )
        internal = self._internal = InternalQueries(self._serf, keyring, keep_keys)
        # Only needs to differ between nodes. A separate generator leaves the sequence of `rng` undisturbed.
        self.coordinates = CoordinateLearner(random.Random(name))
        self.queries = Queries(
            self._serf,
            self._membership,
            self._rumours,
            config=config,
            rng=rng,
            timers=self._timers,
            emit=self._emit,
            answer_internal=internal.answer,
        )
        self._traffic = SerfTraffic(
            self._serf, self._membership, self._rumours, queries=self.queries, emit=self._emit, note=self.note
        )
        self._traffic.resume(clocks)
        self._stalled_at = -math.inf
        self._exchanges_till_whole = _SUMMARIES
        self._life: Literal["running", "leaving", "left"] = "running"
        self._serf.node_joined(local)

    # Driver interface.

    def start(self, now: float) -> None:
        self._now = now
        self._membership.local.changed_at = now
        self._prober.start(now)
        self._timers.schedule(now + self._rng.random() * self._push_pull_interval_s(), self._push_pull_round)
        self._timers.schedule(now + self._config.reap_interval_s, self._reap_round)
        self._timers.schedule(now + self._config.reconnect_interval_s, self._reconnect_round)

    def adopt(self, peers: Iterable[GossipNode], now: float) -> None:
        """Add `peers` as established members, without broadcasts or events.

        Simulations use this to start with a formed pool instead of simulating every join.
        """
        for peer in peers:
            local = peer._membership.local
            if local.name not in self._membership.records:
                self._serf.adopt(self._membership.adopt(local, now), peer._serf)

    def next_deadline(self) -> float:
        """Return the time at which the next timer is due. Call `handle_timer` at that time."""
        return self._timers.next_deadline()

    def handle_timer(self, now: float) -> None:
        self._now = now
        late_s = now - self._timers.next_deadline()
        if late_s > self._config.stall_s and now - self._stalled_at >= self._config.probe_interval_s:
            self._stalled_at = now
            self._awareness.apply(1)
            self.note("stall", f"the gossip timer ran {late_s:.2f} s late: this host was suspended or is overloaded")
        if late_s > self._config.probe_timeout_s:
            # Acks that arrived during the stall are still unread, so do not blame the peers.
            self._prober.abandon()
            self._membership.postpone_deaths(now + self._config.probe_interval_s)
        self._timers.run_due(now)

    def take_outputs(self) -> list[Output]:
        """Return and clear the queued actions for the caller: packets to send, connections to open, and events."""
        outputs = self._outputs
        self._outputs = []
        return outputs

    def receive_datagram(self, data: bytes, source: tuple[str, int], now: float) -> None:
        """Process one UDP packet. Malformed messages are counted and dropped."""
        self._now = now
        if not self.hears(source[0]):
            return
        try:
            datagram = self._codec.open(data)
        except WireError as error:
            self._reject(error, source[0])
            return
        for problem in datagram.problems:
            self._reject(problem, source[0])
        asked = False
        for message in datagram.messages:
            if isinstance(message, Ping | IndirectPing):
                # Answer only one ping per packet. More would allow flooding any address with acks.
                if asked:
                    self.counters["repeated-ping"] += 1
                    continue
                asked = True
            self._receive(message, source, now)

    def hears(self, host: str) -> bool:
        """Return True if the IP address `host` is in the allowed networks. Otherwise queue a log message."""
        allowed = self._admission.allows(host)
        if not allowed:
            self.note("network", f"dropped gossip traffic: {host} is in none of the allowed networks")
        return allowed

    def set_keyring(self, keyring: Keyring | None) -> None:
        """Replace the keyring of a running node."""
        self._codec.keyring = self._internal.keyring = keyring

    def allow_plaintext(self, *, incoming: bool, outgoing: bool) -> None:
        """Accept or send unencrypted messages despite a keyring, in addition to what the configuration allows."""
        self._codec.accepts_plain = incoming or self._config.accepts_plain
        self._codec.sends_plain = outgoing or self._config.sends_plain

    def stream_decoder(self) -> StreamDecoder:
        """Return a new decoder for one gossip message that arrives over TCP."""
        return StreamDecoder(
            keyring=self._codec.keyring, label=self._config.label, accepts_plain=self._codec.accepts_plain
        )

    def receive_stream(self, message: StreamMessage, source_host: str, now: float) -> bytes | None:
        """Process a message from an accepted connection. Return the response to send, if any."""
        self._now = now
        match message:
            case PushPull():
                problem = self._inadmissible_member(message)
                if problem:
                    self.note("not-admitted", f"{source_host} may not join: {problem}")
                    return self.refusal(problem)
                # A sender behind NAT has another address. Mesh lists its own entry first, but memberlist need not.
                sender = _entry_at(message, source_host) or next(iter(message.nodes), None)
                if problem := self._reject_sender(sender, now):
                    return self.refusal(problem)
                # Respond with the state before the merge, so that the peer sees and can refute accusations against it.
                response = self._push_pull_response(message)
                self._merge(message, source_host, now)
                return response
            case Ping():
                if message.node and message.node != self._membership.local.name:
                    self.note("misdirected", f"a stream ping from {source_host} is for {message.node}, not this node")
                    return None
                return self._stream_bytes(Ack(message.sequence))
            case StreamUser():
                self._receive_user(message.payload, source_host, now)
                return None
            case Greeting():  # for the agent, not for the pool
                return None
            case Ack() | StreamError():
                self._reject(WireError("type", "the stream starts with a response instead of a request"), source_host)
                return None

    def refusal(self, text: str) -> bytes:
        """Return an encoded error message with `text`, to send to a peer whose TCP request is rejected."""
        return self._stream_bytes(StreamError(text))

    def push_pull_request(self, *, join: bool) -> bytes:
        """Return the encoded request that starts a push-pull (a sync of member lists over TCP).

        It has the full member list if `join` is true, and at least every fourth time. Otherwise it has a summary.
        """
        summary = not join and self._exchanges_till_whole > 0
        self._exchanges_till_whole = self._exchanges_till_whole - 1 if summary else _SUMMARIES
        digest = self._membership.digest() if summary else b""
        return self._push_pull_bytes(join=join, digest=digest, summary=summary, peer_states=())

    def receive_push_pull_reply(
        self, message: PushPull, source_host: str, now: float, *, ignore_history: bool = False
    ) -> str:
        """Merge the member list that a peer sent in response to a push-pull (state sync).

        Return "" on success, or the reason why it was rejected. If `ignore_history` is true, skip past user events.
        """
        self._now = now
        problem = self._inadmissible_member(message) or self._reject_sender(_entry_at(message, source_host), now)
        if not problem:
            self._merge(message, source_host, now, ignore_history=ignore_history)
            if message.digest and message.nodes and message.digest != self._membership.digest():
                # The digests differ after the merge, so the peer is missing something. Its own entry comes first.
                peer = message.nodes[0]
                self._exchanges_till_whole = 0
                self._outputs.append(ConnectAndPushPull((host_of(peer.address), peer.port), join=False))
        return problem

    def ping_request(self, name: str) -> bytes:
        """Return an encoded ping to send over TCP, outside a probe. Only the member with this name acknowledges it."""
        return self._stream_bytes(Ping(0, name))

    def receive_stream_ack(self, sequence: int, now: float) -> None:
        """Record that the fallback ping over TCP with this sequence number was acknowledged in time."""
        self._now = now
        self._prober.receive_stream_ack(sequence)

    def refuse(self, error: WireError, source_host: str) -> None:
        """Count a malformed TCP message from `source_host`, and queue a log message about it."""
        self._reject(error, source_host)

    # Agent interface.

    def announce_join(self, now: float) -> None:
        """Broadcast that this node has joined the pool. Call this after at least one successful join."""
        self._now = now
        if self._life == "running":
            self._announce_presence()
            for intervals in _SETTLE_INTERVALS:
                delay_s = self._config.probe_interval_s * intervals * (0.75 + self._rng.random() / 2)
                self._timers.schedule(now + delay_s, self._push_pull)

    def set_tags(self, tags: Mapping[str, str], now: float) -> None:
        """Replace and broadcast the local tags. Raise LimitExceeded if they encode to more than 512 bytes."""
        self._now = now
        meta = encode_tags(tags)
        if meta != self._membership.local.meta and self._life == "running":
            self._membership.set_local_meta(meta)

    def leave(self, now: float) -> None:
        """Start leaving the pool gracefully. A LeaveCompleted output follows once the leave has been broadcast."""
        self._now = now
        if self._life != "running":
            return
        self._life = "leaving"
        self._serf.leaving = True
        intent = LeaveIntent(self._serf.clock.time, self._membership.local.name)
        self._serf.clock.increment()
        self._serf.apply_leave(intent, now)
        self._after_broadcast(
            self._declare_left, lambda token: self._traffic.queue_intent(intent, self._now, token=token)
        )

    def force_leave(self, name: str, *, prune: bool, now: float) -> int | None:
        """Broadcast that the failed member `name` has left. If the member is in fact alive, it refutes this.

        Return the ID that BroadcastFinished will carry, 0 if there are no peers, or None if the member is unknown.
        """
        self._now = now
        if name not in self._serf:
            return None
        intent = self._apply_leave(name, prune=prune)
        if not self._has_company():
            return 0
        token = self._rumours.new_token(lambda _: self._outputs.append(BroadcastFinished(token)))
        self._traffic.queue_intent(intent, self._now, token=token)
        return token

    def prune(self, name: str, now: float) -> None:
        """Remove a failed member from the lists of all members, even if this node has never known it."""
        self._now = now
        self._traffic.queue_intent(self._apply_leave(name, prune=True), now)

    def _apply_leave(self, name: str, *, prune: bool) -> LeaveIntent:
        intent = LeaveIntent(self._serf.clock.time, name, prune)
        self._serf.clock.increment()
        self._serf.apply_leave(intent, self._now)
        return intent

    def fire_event(self, name: str, payload: bytes, *, coalesce: bool = False, now: float) -> None:
        """Send a user event to all members, including this one. Raise LimitExceeded if it exceeds 512 bytes."""
        self._now = now
        self._traffic.fire_event(name, payload, coalesce=coalesce, now=now)

    def clocks(self) -> Clocks:
        """Return the current values of Serf's Lamport clocks, so that the agent can save them for a restart."""
        return self._traffic.clocks()

    def members(self) -> tuple[Member, ...]:
        """Return all members, including the local one, sorted by name."""
        return self._serf.members()

    def statuses(self) -> dict[str, Status]:
        return self._serf.statuses()

    def member(self, name: str) -> Member | None:
        """Return the named member, or None if it is unknown."""
        return self._serf.member(name)

    def is_alive_at(self, endpoint: tuple[str, int]) -> bool:
        """Return True if the member at this gossip address is alive and not suspected."""
        record = self._membership.at(endpoint)
        return record is not None and record.state == NodeState.ALIVE

    def local_member(self) -> Member:
        member = self._serf.member(self._membership.local.name)
        assert member is not None, "the local member is never forgotten"
        return member

    def statistics(self) -> dict[str, str]:
        """Return member counts, queue lengths, clocks and the health score, under the keys that Serf uses."""
        return {
            **self._traffic.statistics(),
            "encrypted": "true" if self._codec.keyring is not None else "false",
            "failed": str(self._serf.count("failed")),
            "health_score": str(self._awareness.score),
            "left": str(self._serf.count("left")),
            "member_time": str(self._serf.clock.time),
            "members": str(len(self._serf.names)),
            **({"udp_blocked": "true"} if self._prober.is_udp_blocked else {}),
        }

    # Callbacks of MembershipObserver and ProbePort.

    def admits(self, name: str, host: str, meta: bytes) -> bool:
        problem = "" if self._admission.allows(host) else f"{host} is in none of the allowed networks"
        problem = problem or self._admit(name, decode_tags(meta))
        if problem:
            self.note("not-admitted", f"rejected member {name} at {host}: {problem}")
        return not problem

    def rejection_of(self, name: str, meta: bytes) -> str:
        return "" if self._admit_member is admit_all else self._admit_member(name, decode_tags(meta))

    def node_rejected(self, alive: Alive, reason: str) -> None:
        self.counters["not-admitted"] += 1
        tags = decode_tags(alive.meta)
        member = Member(alive.node, host_of(alive.address), alive.port, tags, "alive", *alive.versions)
        self._emit(MemberRejected(member, reason))

    def is_same_node(self, old_meta: bytes, new_meta: bytes) -> bool:
        identity = decode_tags(old_meta).get(IDENTITY_TAG)
        return bool(identity) and identity == decode_tags(new_meta).get(IDENTITY_TAG)

    def node_joined(self, record: NodeRecord, now: float) -> None:
        self._serf.node_joined(record)
        self._rumours.resume(now)

    def node_updated(self, record: NodeRecord) -> None:
        self._serf.node_updated(record)

    def node_departed(self, record: NodeRecord, now: float) -> None:
        self._serf.node_departed(record, now)

    def broadcast(self, name: str, message: Message, *, token: int | None = None) -> None:
        try:
            self._rumours.queue_system(name, encode(message), self._now, token=token)
        except LimitExceeded as error:
            # Happens with a small packet size, a long label and large tags. Push-pulls still deliver the state.
            self.note("oversized", f"cannot broadcast the state of {name}: {error}")

    def tell(self, endpoint: tuple[str, int], message: Message) -> None:
        self._rumours.send(endpoint, encode(message))

    def refuted(self, accuser: str) -> None:
        self._awareness.apply(1)
        self.note(
            "refuted", f"refuted a suspect, dead or stale alive message about this node from {accuser or 'a peer'}"
        )

    def name_conflicted(self, record: NodeRecord, host: str, port: int) -> None:
        member = self._serf.member(record.name)
        # A pruned member has only a SWIM record left, and a conflict with that is not worth reporting.
        if member is not None:
            self._emit(NameConflicted(member, host, port))

    def send(self, endpoint: tuple[str, int], message: Message) -> None:
        self._rumours.send_with_rumours(endpoint, encode(message), self._now)

    def ack_payload(self, endpoint: tuple[str, int]) -> bytes:
        """Return this node's encoded network coordinate for a ping ack, or b"" if `endpoint` is not a member."""
        return encode_coordinate(self.coordinates.local) if self._membership.at(endpoint) is not None else b""

    def ping_answered(self, record: NodeRecord, round_trip_s: float, payload: bytes) -> None:
        try:
            coordinate = decode_coordinate(payload) if payload else None
        except WireError as error:
            self._reject(error, record.host)
            return
        if coordinate is not None:
            self.coordinates.learn(record.name, coordinate, round_trip_s)

    def send_together(self, endpoint: tuple[str, int], messages: tuple[Message, ...]) -> None:
        self._rumours.send(endpoint, compound([encode(message) for message in messages]))

    def ping_over_stream(self, record: NodeRecord, ping: Ping, deadline: float) -> None:
        self._outputs.append(ConnectAndPing(record.endpoint, ping.sequence, self._stream_bytes(ping), deadline))

    def note(self, reason: str, text: str) -> None:
        self.counters[reason] += 1
        self._outputs.append(Notice(reason, text))

    # Receiving.

    def _receive(self, message: Message, source: tuple[str, int], now: float) -> None:
        match message:
            case Ping():
                self._prober.receive_ping(message, source)
            case Ack():
                self._prober.receive_ack(message, now)
            case IndirectPing():
                self._prober.receive_indirect_ping(message, source, now)
            case Nack():
                self._prober.receive_nack(message)
            case Alive():
                self._membership.apply_alive(message, now)
            case Suspect():
                self._membership.apply_suspect(message, now)
            case Dead():
                self._membership.apply_dead(message, now)
            case User():
                self._receive_user(message.payload, source[0], now)

    def _receive_user(self, payload: bytes, source_host: str, now: float) -> None:
        try:
            self._traffic.receive(payload, now)
        except WireError as error:
            self._reject(error, source_host)

    def _merge(self, message: PushPull, source_host: str, now: float, *, ignore_history: bool = False) -> None:
        for problem in message.problems:
            self._reject(problem, source_host)
        if uninformed := self._membership.merge(message.nodes, now):
            for endpoint in self._rng.sample(uninformed, min(len(uninformed), self._config.gossip_nodes)):
                self._outputs.append(ConnectAndPushPull(endpoint, join=False))
        if message.user_state:
            try:
                self._traffic.merge(message.user_state, now, ignore_history=ignore_history)
            except WireError as error:
                self._reject(error, source_host)

    def _push_pull_response(self, message: PushPull) -> bytes:
        digest = self._membership.digest() if message.digest else b""
        agreed = bool(digest) and digest == message.digest
        return self._push_pull_bytes(join=message.join, digest=digest, summary=agreed, peer_states=message.nodes)

    def _push_pull_bytes(
        self, *, join: bool, digest: bytes, summary: bool, peer_states: tuple[NodeStateEntry, ...]
    ) -> bytes:
        """Encode this node's member list for a push-pull. The peer's own entries, `peer_states`, are omitted."""
        known = set(peer_states)
        entries = tuple(entry for entry in self._membership.entries(summary=summary) if entry not in known)
        user_state = self._traffic.state(summary=summary)
        return self._stream_bytes(PushPull(join, entries, user_state, digest=digest))

    def _inadmissible_member(self, message: PushPull) -> str:
        """Check each live member in a peer's join against the admission rule. Return the first error, or ""."""
        if message.join and self._admit is not admit_all:
            for entry in message.nodes:
                if entry.state in (NodeState.ALIVE, NodeState.SUSPECT):
                    problem = self._admit(entry.name, decode_tags(entry.meta))
                    if problem:
                        return problem
        return ""

    def _reject_sender(self, sender: NodeStateEntry | None, now: float) -> str:
        """Reject the sender of a push-pull if it does not pass `admit_member`. Return the reason, or ""."""
        if sender is None or sender.state != NodeState.ALIVE:
            return ""
        if reason := self.rejection_of(sender.name, sender.meta):
            self._membership.merge((sender,), now)
        return reason

    def _stream_bytes(self, message: PushPull | Ping | Ack | StreamError) -> bytes:
        keyring = None if self._codec.sends_plain else self._codec.keyring
        return encode_stream(message, keyring=keyring, label=self._config.label)

    def _reject(self, error: WireError, source_host: str) -> None:
        self.note(error.reason, f"dropped a gossip message from {source_host}: {error}")

    def _emit(self, output: Output) -> None:
        self._outputs.append(output)

    def _emit_packet(self, endpoint: tuple[str, int], data: bytes) -> None:
        self._outputs.append(SendDatagram(endpoint, data))

    # Periodic work.

    def _push_pull_round(self, now: float) -> None:
        self._timers.schedule(now + self._push_pull_interval_s(), self._push_pull_round)
        self._push_pull(now)

    def _push_pull(self, now: float) -> None:
        if self._life != "running":
            return
        for record in self._membership.next_peers(1, lambda peer: peer.state == NodeState.ALIVE):
            self._outputs.append(ConnectAndPushPull(record.endpoint, join=False))

    def _push_pull_interval_s(self) -> float:
        members = self._membership.live_count
        scale = 1
        if members > _PUSH_PULL_SCALE_FROM:
            scale += math.ceil(math.log2(members) - math.log2(_PUSH_PULL_SCALE_FROM))
        return self._config.push_pull_interval_s * scale

    def _reconnect_round(self, now: float) -> None:
        self._timers.schedule(now + self._config.reconnect_interval_s, self._reconnect_round)
        endpoint = self._serf.reconnect_candidate() if self._life == "running" else None
        if endpoint is not None:
            self._outputs.append(ConnectAndPushPull(endpoint, join=True))

    def _reap_round(self, now: float) -> None:
        self._timers.schedule(now + self._config.reap_interval_s, self._reap_round)
        for name in self._serf.reap(now):
            self.coordinates.forget(name)
        # Serf's record is the tombstone. Keep the node's last incarnation for as long as that record exists.
        for name in sorted(self._membership.records.keys() - self._serf.names):
            record = self._membership.records[name]
            if not record.is_live and now - record.changed_at > self._config.gossip_to_the_dead_s:
                self._membership.forget(name)
        dropped = self._rumours.prune(now)
        if dropped:
            self.note("queue-overflow", f"{dropped} gossip messages dropped: the broadcast queue is full")

    # Joining and leaving.

    def _announce_presence(self) -> None:
        intent = JoinIntent(self._serf.clock.time, self._membership.local.name)
        self._serf.apply_join(intent, self._now)
        self._traffic.queue_intent(intent, self._now)

    def _has_company(self) -> bool:
        return self._membership.live_count > (1 if self._membership.local.is_live else 0)

    def _after_broadcast(self, action: Callable[[float], None], queue: Callable[[int], None]) -> None:
        """Call `queue(token)` to broadcast, then `action` when that ends or times out (now, if there are no peers)."""

        def told(at: float) -> None:
            timer.cancel()
            action(at)

        token = self._rumours.new_token(told)
        limit_at = self._now + self._config.broadcast_timeout_s
        timer = self._timers.schedule(limit_at, lambda at: self._rumours.finish(token, at))
        queue(token)
        if not self._has_company():
            self._rumours.finish(token, self._now)

    def _declare_left(self, now: float) -> None:
        self._membership.leaving = True
        self._after_broadcast(self._propagate, lambda token: self._membership.declare_left(now, token=token))

    def _propagate(self, now: float) -> None:
        # Keep answering probes from members that have not seen the leave yet, or they would report a failure.
        self._timers.schedule(now + self._config.leave_propagate_s, self._complete_leave)

    def _complete_leave(self, now: float) -> None:
        self._life = "left"
        self._outputs.append(LeaveCompleted())
