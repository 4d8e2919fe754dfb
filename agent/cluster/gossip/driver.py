"""The gossip driver: UDP for probes and broadcasts, TCP for push-pull state exchange, both on one port."""

import ipaddress
import logging
import os
import random
import socket
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial

import trio
from msgspec.structs import replace

from agent.cluster.gossip.servers import JOIN_TOKEN_ADVICE
from agent.cluster.gossip.streams import GossipStreams, TruncatedStream
from agent.common.config.moved_address import NO_SUCH_ADDRESS, is_lost
from agent.common.parsing.error_texts import cause_of_join_rejection
from agent.system.logs.repeats import RepeatedLog
from agent.system.net.addresses import join_address
from agent.system.net.endpoints import bind_sockets, resolve
from agent.system.tasks.gate import Gate
from agent.system.tasks.subscribers import Subscribers
from mesh.diagnosis.causes import Cause, Caused, as_caused, restate
from mesh.errors import Code, ConfigError, MeshError, ProtocolError, Unreachable
from mesh.gossip.admission import AdmissionRule, admit_all
from mesh.gossip.config import GossipConfig
from mesh.gossip.coordinate import Coordinate
from mesh.gossip.events import GossipEvent, MemberEvent, MemberJoined, MemberReaped, NameConflicted, QueryReceived
from mesh.gossip.fields import host_of
from mesh.gossip.internal_queries import KeepKeys, skip_saving
from mesh.gossip.keyring import NONCE_BYTES, Keyring
from mesh.gossip.lamport import Clocks
from mesh.gossip.links import is_linked
from mesh.gossip.members import Member, Status
from mesh.gossip.messages import Ack, NodeState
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
from mesh.gossip.packet import DATAGRAM_BYTES_MAX
from mesh.gossip.serf import RetentionRule, keep_as_configured
from mesh.gossip.serf_messages import encode_tags
from mesh.gossip.stream import Greeting, PushPull, StreamError, encode_stream
from mesh.gossip.wire_error import WireError

_LOG = logging.getLogger("mesh.gossip")

_STATE_EXCHANGES = Gate()

# Limits on concurrent streams. The inbound limit is memberlist's cap on concurrent push-pulls.
INBOUND_STREAMS_MAX = 128
INBOUND_STREAMS_PER_HOST_MAX = 32  # keeps one host from occupying all inbound streams
_FAILED_EXCHANGES_MAX = 1024
OUTBOUND_STREAMS_MAX = 32
# Packets read before other tasks get a turn.
_DATAGRAM_BATCH = 64
_ACCEPT_RETRY_S = 0.1
_JOIN_CONCURRENCY = 8
_REJOIN_STAGGER_S = 0.5  # how long `rejoin` waits for one peer before it also tries the next
# Limits of `reconnect`. Its timeout applies first to all pings, then to all state exchanges.
RECONNECT_PINGS_MAX = 128
RECONNECT_TIMEOUT_S = 1.0
_QUIET_REASONS = frozenset({"refuted", "probe-failed", "stall"})


async def _keep_keys_apart(_endpoint: tuple[str, int], _is_named: bool) -> bool:  # noqa: FBT001 - a callback
    return False


class QueryResult:
    """The outcome of a Serf query: the members that acknowledged it, and the responses by member name."""

    def __init__(self) -> None:
        self.acks: set[str] = set()
        self.answers: dict[str, bytes] = {}
        self.ended = trio.Event()


class GossipDriver:
    """One agent's member of one gossip pool: it runs the gossip protocol on a UDP and a TCP socket.

    - `bind` and `advertise` are (IP address, port) pairs. If the bind port is 0, a free port is chosen. If the
      advertise port is 0, the bound port is advertised.
    - `on_event` is called with each gossip event, in order, from the driver's tasks. It must not block or raise.
    - `keys` are AES keys of 16, 24 or 32 bytes. The first one encrypts outgoing messages. Without keys, gossip is
      plaintext. The keys are held in the `keyring` attribute, which may be changed at any time.
    - `keep_keys` is a function that saves the keys. It is called when a keyring operation in the pool changes them.
    - `admit` is a function that can reject a member by its name and tags, and with it any join that includes it.
    - `admit_member` is such a function that rejects only the member itself, with the event MemberRejected.
    - `retention` is a function that determines how long a member stays listed after it fails or leaves.

    Raises ConfigError for invalid keys or addresses, and LimitExceeded if the encoded tags exceed 512 bytes.
    """

    def __init__(
        self,
        *,
        name: str,
        bind: tuple[str, int],
        advertise: tuple[str, int],
        tags: Mapping[str, str],
        config: GossipConfig,
        keys: Sequence[bytes] = (),
        rng: random.Random,
        on_event: Callable[[GossipEvent], None],
        admit: AdmissionRule = admit_all,
        admit_member: AdmissionRule = admit_all,
        retention: RetentionRule = keep_as_configured,
        keep_keys: KeepKeys = skip_saving,
    ) -> None:
        for label, host in (("bind", bind[0]), ("advertise", advertise[0])):
            try:
                ipaddress.ip_address(host)
            except ValueError as error:
                raise ConfigError(f"gossip {label} address {host!r} is not an IP address") from error
        self._name = name
        self._bind = bind
        self._advertise = advertise
        self._tags = dict(tags)
        self._config = config
        self.keyring = Keyring(keys, partial(os.urandom, NONCE_BYTES)) if keys else None
        self._rng = rng
        self._on_event = on_event
        self._admit = admit
        self._admit_member = admit_member
        self._retention = retention
        self._keep_keys = keep_keys
        self.join_error = ""
        """The error for each address of the latest join, or "" if that join succeeded or a member has appeared."""
        self.member_events = Subscribers[[MemberEvent]]()
        self.answer_greeting: Callable[[Greeting], Greeting] = lambda _: Greeting()
        """Callback that returns the response to a greeting."""
        self.resolve_key_mismatch: Callable[[tuple[str, int], bool], Awaitable[bool]] = _keep_keys_apart
        """Callback for a join that failed for lack of a common key. It gets the peer's address and whether `join` named
        that, and returns whether to try again. It may raise a MeshError with a better reason."""
        self.expects_other_keys: Callable[[], bool] = bool
        """Callback that is true if joins normally begin with a key mismatch, which is then not logged."""
        self.source_problem: Callable[[str], str] = lambda _: ""
        """Callback that returns the reason to reject all traffic from an IP address, or ""."""
        self.dials = Subscribers[[str]]()
        """Notified of each IP address that `join` or `rejoin` is about to call."""
        self._clocks = Clocks()
        self._node = self._make_node(advertise[1] or bind[1] or 1)
        self._udp: socket.socket | None = None
        self._nursery: trio.Nursery | None = None
        self._pump_scope = trio.CancelScope()
        self._left = trio.Event()
        self._broadcast_done: dict[int, trio.Event] = {}
        self._queries: dict[int, QueryResult] = {}
        self._inbound = 0
        self._inbound_from: Counter[str] = Counter()
        self._failed_exchanges: set[tuple[str, int]] = set()
        self._outbound = 0
        self._streams = GossipStreams(lambda: self._node.stream_decoder())
        self._repeats = RepeatedLog(_LOG)

    @property
    def counters(self) -> Mapping[str, int]:
        """Counts of dropped packets, dropped streams and other notable events since startup, by reason."""
        return self._node.counters

    @property
    def address(self) -> tuple[str, int]:
        """The IP address and port that gossip listens on. Port 0 is replaced by the chosen port when `run` starts."""
        return self._bind

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Bind the sockets and serve until cancelled. Raises ConfigError if the address cannot be bound."""
        udp, tcp = self._open_sockets()
        with udp, tcp:
            self._udp = udp
            try:
                async with trio.open_nursery() as nursery:
                    self._nursery = nursery
                    self._node.start(trio.current_time())
                    self._flush()
                    nursery.start_soon(self._feed_datagrams, udp)
                    nursery.start_soon(self._accept_streams, trio.socket.from_stdlib_socket(tcp))
                    nursery.start_soon(self._pump)
                    task_status.started()
            finally:
                self._nursery = None
                self._udp = None

    def resume(self, clocks: Clocks) -> None:
        """Restore the Lamport clocks of the previous run. Call this before `run`."""
        self._clocks = clocks
        self._node = self._make_node(self._node.local_member().port)

    def set_keys(self, keys: Sequence[bytes]) -> None:
        """Replace the keyring."""
        self.keyring = Keyring(keys, partial(os.urandom, NONCE_BYTES)) if keys else None
        self._node.set_keyring(self.keyring)

    def allow_plaintext(self, *, incoming: bool, outgoing: bool) -> None:
        """Accept or send unencrypted messages despite a keyring, while the pool begins to encrypt."""
        self._node.allow_plaintext(incoming=incoming, outgoing=outgoing)

    def forget_members(self) -> None:
        """Start again as the only member, so that nothing from the former pool reaches the next one."""
        others = [member for member in self._node.members() if member.name != self._name]
        if not others:
            return
        self._clocks = self._node.clocks()
        self._node = self._make_node(self._node.local_member().port)
        self._node.start(trio.current_time())
        for query in self._queries.values():
            query.ended.set()
        for member in others:
            self._report(MemberReaped(replace(member, status="failed")))
        self._flush()

    async def greet(self, endpoint: tuple[str, int], greeting: Greeting) -> Greeting:
        """Send a greeting and return the response, which is empty if the peer sends none."""
        request = encode_stream(greeting, keyring=None, label=self._config.label)
        with suppress(Unreachable, ProtocolError):
            reply = await self._streams.exchange(endpoint, request, self._config.stream_timeout_s)
            if isinstance(reply, Greeting):
                return reply
        return Greeting()

    def clocks(self) -> Clocks:
        """Return Serf's Lamport clocks, to be saved for the next run."""
        return self._node.clocks()

    async def join(self, addresses: Sequence[str], *, ignore_history: bool = True) -> int:
        """Join the pool through each address (`host`, `host:port` or `[v6]:port`) and return how many were reached.

        `run` must have started. If `ignore_history` is true, user events from before the join are not delivered.
        Returns 0 if all addresses point to this agent itself. Otherwise, if no member is reached, raises Unreachable
        with the error for each address.
        """
        return await self._join(addresses, ignore_history=ignore_history, skips_known=False)

    async def rejoin(self, addresses: Sequence[str]) -> int:
        """Join as `join` does, but through one address after another, and deliver the user events that were missed.

        After the first success, it skips the members that are known to be alive, because each exchange carries the
        whole member list. The others are still tried: they may have restarted too, and formed a separate pool.
        """
        return await self._join(addresses, ignore_history=False, skips_known=True)

    async def _join(self, addresses: Sequence[str], *, ignore_history: bool, skips_known: bool) -> int:
        failures: dict[str, str] = {}
        reached, found_itself = 0, False
        limiter = trio.CapacityLimiter(_JOIN_CONCURRENCY)

        async def join_one(endpoint: tuple[str, int], finished: trio.Event) -> None:
            nonlocal reached
            async with limiter:
                if not (skips_known and reached and self._node.is_alive_at(endpoint)):
                    self.dials.tell(endpoint[0])
                    failure = await self._push_pull(
                        endpoint, join=True, ignore_history=ignore_history, is_named=not skips_known
                    )
                    if failure is None:
                        reached += 1
                        if skips_known:  # the remaining addresses may take minutes to fail
                            self._announce_join()
                    else:
                        failures[join_address(endpoint)] = failure
            finished.set()

        async with trio.open_nursery() as nursery:
            for address in addresses:
                try:
                    endpoints = await resolve(
                        address, default_port=self._bind[1], timeout_s=self._config.stream_timeout_s
                    )
                except Unreachable as error:
                    failures[address] = str(error)
                    continue
                others = [endpoint for endpoint in endpoints if not self._is_own(endpoint)]
                found_itself |= len(others) < len(endpoints)
                for endpoint in others:
                    finished = trio.Event()
                    nursery.start_soon(join_one, endpoint, finished)
                    if skips_known:
                        with trio.move_on_after(_REJOIN_STAGGER_S):
                            await finished.wait()
        ordered = dict(sorted(failures.items()))
        reasons = restate("; ".join(f"{address}: {reason}" for address, reason in ordered.items()), *ordered.values())
        self.join_error = "" if reached else reasons
        if not reached:
            if found_itself and not failures:
                return 0
            text = f"no gossip member could be joined: {reasons or 'no address was given'}"
            if reasons.cause == Cause.GOSSIP_KEY and self.keyring is None:
                text += f". To obtain the key and a certificate, {JOIN_TOKEN_ADVICE}"
            code = Code.JOIN_FAILED if reasons.cause == Cause.OTHER else Code.JOIN_REJECTED
            raise Unreachable(restate(text, reasons), code=code)
        if not skips_known:
            self._announce_join()
        return reached

    def _announce_join(self) -> None:
        self._node.announce_join(trio.current_time())
        self._flush()

    async def responding(self, members: Sequence[Member]) -> list[Member]:
        """Return the members that respond to a ping over TCP, under their names and at their addresses."""
        responding: list[Member] = []
        limiter = trio.CapacityLimiter(RECONNECT_PINGS_MAX)

        async def ping(member: Member) -> None:
            async with limiter:
                endpoint, request = (member.address, member.port), self._node.ping_request(member.name)
                with suppress(Unreachable, ProtocolError):
                    if isinstance(await self._streams.exchange(endpoint, request, RECONNECT_TIMEOUT_S), Ack):
                        responding.append(member)

        with trio.move_on_after(RECONNECT_TIMEOUT_S):
            async with trio.open_nursery() as nursery:
                for member in members:
                    if not is_linked(member):
                        nursery.start_soon(ping, member)
        return responding

    async def reconnect(self, members: Sequence[Member]) -> set[str]:
        """Ping failed members over TCP, and exchange state with those that respond. Return the names now alive.

        A member that responds was declared failed by mistake, for example while this host was cut off.
        """
        responding = await self.responding(members)
        with trio.move_on_after(RECONNECT_TIMEOUT_S):
            # The first exchange makes a member refute its failure, and the second returns the refutation.
            for member in responding * 2:
                if self._has_status(member.name, "failed"):
                    await self._push_pull((member.address, member.port), join=True)
        return {member.name for member in members if self._has_status(member.name, "alive")}

    def _has_status(self, name: str, status: Status) -> bool:
        member = self._node.member(name)
        return member is not None and member.status == status

    async def has_twin_at(self, endpoint: tuple[str, int]) -> bool:
        """Return whether another agent with this one's name and node ID runs at `endpoint`. `run` need not be active.

        Raises Unreachable or ProtocolError.
        """
        exchange, timeout_s = self._streams.exchange, self._config.stream_timeout_s
        if not isinstance(await exchange(endpoint, self._node.ping_request(self._name), timeout_s), Ack):
            return False
        # The ping shows only the name, and may have reached this agent itself through another of its addresses.
        reply = await exchange(endpoint, self._node.push_pull_request(join=True), timeout_s)
        return isinstance(reply, PushPull) and any(
            (one.name, one.state, (host_of(one.address), one.port)) == (self._name, NodeState.ALIVE, endpoint)
            and self._node.is_same_node(one.meta, encode_tags(self.local_member().tags))
            for one in reply.nodes
        )

    def _is_own(self, endpoint: tuple[str, int]) -> bool:
        """Return whether the (IP address, port) pair `endpoint` is one of this agent's own gossip addresses."""
        local, (host, port) = self._node.local_member(), self._bind
        is_everywhere = ipaddress.ip_address(host).is_unspecified
        return endpoint in (self._bind, (local.address, local.port)) or (
            is_everywhere and endpoint[1] == port and ipaddress.ip_address(endpoint[0]).is_loopback
        )

    async def leave(self) -> None:
        """Announce that this agent is leaving the pool, and wait until the announcement has spread or timed out.

        The caller should then cancel `run`.
        """
        self._node.leave(trio.current_time())
        self._flush()
        limit_s = 2 * self._config.broadcast_timeout_s + self._config.leave_propagate_s + 1
        with trio.move_on_after(limit_s):
            await self._left.wait()

    async def force_leave(self, name: str, *, prune: bool = False) -> bool:
        """Mark the failed member `name` as left. Return False if there is no such member, and True otherwise.

        If `prune` is true, the member is also removed from the member list.
        """
        token = self._node.force_leave(name, prune=prune, now=trio.current_time())
        if token:
            self._broadcast_done[token] = trio.Event()
        self._flush()
        if token:
            with trio.move_on_after(self._config.broadcast_timeout_s):
                await self._broadcast_done[token].wait()
            self._broadcast_done.pop(token, None)
        return token is not None

    def prune(self, name: str) -> None:
        """Remove a failed member from the lists of all members, even if this agent has never known it."""
        self._node.prune(name, trio.current_time())
        self._flush()

    def fire_event(self, name: str, payload: bytes) -> None:
        """Broadcast a user event to all members, including this one. Raises LimitExceeded if it exceeds 512 bytes."""
        self._node.fire_event(name, payload, now=trio.current_time())
        self._flush()

    async def query(
        self,
        name: str,
        payload: bytes = b"",
        *,
        nodes: Sequence[str] = (),
        tags: Mapping[str, str] | None = None,
        wants_ack: bool = False,
        relay_factor: int = 0,
        timeout_s: float | None = None,
    ) -> QueryResult:
        """Send a Serf query and return the responses, once all targeted members have responded or the query times out.

        `nodes` restricts the query to the members with those names. `tags` restricts it to members whose tags match the
        given regular expressions.
        """
        identity = self._node.queries.ask(
            name,
            payload,
            trio.current_time(),
            nodes=nodes,
            tags=tags,
            wants_ack=wants_ack,
            relay_factor=relay_factor,
            timeout_s=timeout_s,
        )
        result = self._queries[identity] = QueryResult()
        self._flush()
        try:
            await result.ended.wait()  # the core's timer ends every query
        finally:
            del self._queries[identity]
        return result

    def answer(self, received: QueryReceived, payload: bytes) -> None:
        """Send `payload` as this member's response to the Serf query `received`, which was delivered to `on_event`.

        Raises LimitExceeded if the response is too large or the query has already timed out.
        """
        self._node.queries.answer(received, payload, trio.current_time())
        self._flush()

    def coordinate(self) -> Coordinate:
        """Return this member's network coordinate."""
        return self._node.coordinates.local

    def coordinates(self) -> dict[str, Coordinate]:
        """Return the known network coordinates by member name, including this member's."""
        return {**self._node.coordinates.peers, self._name: self._node.coordinates.local}

    def members(self) -> tuple[Member, ...]:
        """Return all members, including the local one, sorted by name."""
        return self._node.members()

    def local_member(self) -> Member:
        return self._node.local_member()

    def set_tags(self, tags: Mapping[str, str]) -> None:
        """Replace the local member's tags. Raises LimitExceeded if they exceed 512 bytes when encoded."""
        self._node.set_tags(tags, trio.current_time())
        self._tags = dict(tags)
        self._flush()

    def statistics(self) -> dict[str, str]:
        """Return statistics with the same keys as `serf info`."""
        return self._node.statistics()

    def _make_node(self, port: int) -> GossipNode:
        return GossipNode(
            name=self._name,
            address=self._advertise[0],
            port=port,
            tags=self._tags,
            config=self._config,
            keyring=self.keyring,
            rng=self._rng,
            # Wall-clock time increases across restarts, so the pool accepts the new incarnation immediately. If the
            # clock went back, the node refutes the pool's suspicion with a higher incarnation.
            incarnation=max(1, min(int(time.time()), 2**32 - 2**16)),
            admit=self._admit,
            admit_member=self._admit_member,
            retention=self._retention,
            keep_keys=self._keep_keys,
            clocks=self._clocks,
        )

    def _open_sockets(self) -> tuple[socket.socket, socket.socket]:
        """Bind and return the UDP and TCP sockets, which share one port. Raises ConfigError if binding fails."""
        host = self._bind[0]
        remedy = NO_SUCH_ADDRESS if is_lost(host) else "free the port or set -bind, -serf-lan-port or -serf-wan-port"
        udp, tcp = bind_sockets(*self._bind, backlog=INBOUND_STREAMS_MAX, purpose="gossip", remedy=remedy)
        port = int(tcp.getsockname()[1])
        self._bind = (host, port)
        if not self._advertise[1]:
            self._advertise = (self._advertise[0], port)
        if self._advertise[1] != self._node.local_member().port:
            self._node = self._make_node(self._advertise[1])
        return udp, tcp

    # UDP.

    async def _feed_datagrams(self, udp: socket.socket) -> None:
        while True:
            await trio.lowlevel.wait_readable(udp)
            now = trio.current_time()
            for _ in range(_DATAGRAM_BATCH):
                try:
                    data, source = udp.recvfrom(DATAGRAM_BYTES_MAX + 1)
                except BlockingIOError, InterruptedError:
                    break
                except OSError as error:
                    # Linux reports here that an earlier packet hit a closed port. Probes detect the failure.
                    self._node.note("receive-failed", f"reading gossip packets: {error}")
                    break
                if problem := self.source_problem(source[0]):
                    self._node.note("not-admitted", f"dropped a gossip packet: {problem}")
                else:
                    self._node.receive_datagram(data, (source[0], source[1]), now)
            self._flush()

    def _send_datagram(self, output: SendDatagram) -> None:
        if self._udp is None:
            return
        try:
            self._udp.sendto(output.data, output.endpoint)
        except OSError as error:
            # UDP is unreliable anyway: treat a full buffer or an unreachable network as packet loss.
            self._node.counters["send-failed"] += 1
            self._log("send-failed", f"cannot send to {join_address(output.endpoint)}: {error}")

    # The core's timer and its outputs.

    async def _pump(self) -> None:
        while True:
            deadline = self._node.next_deadline()
            if deadline > trio.current_time():
                # `_flush` moves this deadline when a packet starts or ends a timer.
                with trio.CancelScope(deadline=deadline) as self._pump_scope:
                    await trio.sleep_forever()
            else:
                await trio.lowlevel.checkpoint()
            now = trio.current_time()
            if self._node.next_deadline() <= now:
                self._node.handle_timer(now)
            self._flush()

    def _flush(self) -> None:
        for output in self._node.take_outputs():
            match output:
                case SendDatagram():
                    self._send_datagram(output)
                case ConnectAndPushPull():
                    self._start_outbound(partial(self._push_pull_quietly, output))
                case ConnectAndPing():
                    self._start_outbound(partial(self._ping, output))
                case BroadcastFinished():
                    event = self._broadcast_done.get(output.token)
                    if event is not None:
                        event.set()
                case QueryAnswered():
                    self._record_response(output)
                case QueryEnded():
                    if output.identity in self._queries:
                        self._queries[output.identity].ended.set()
                case LeaveCompleted():
                    self._left.set()
                case Notice():
                    self._log(output.reason, output.text)
                case _:
                    self._report(output)
        self._pump_scope.deadline = self._node.next_deadline()

    def _record_response(self, output: QueryAnswered) -> None:
        result = self._queries.get(output.identity)
        if result is None:
            return  # the caller was cancelled
        if output.payload is None:
            result.acks.add(output.node)
        else:
            result.answers[output.node] = output.payload

    def _report(self, event: GossipEvent) -> None:
        if isinstance(event, NameConflicted):
            self._node.counters["name-conflict"] += 1
            self._log(
                "name-conflict",
                f"another node at {event.address}:{event.port} claims the name of {event.member.name} "
                f"({event.member.address}:{event.member.port}); it is rejected while that member may be alive. "
                "Give each node a unique name. A node that changed its address regains its name within seconds",
            )
        elif isinstance(event, MemberEvent):
            member = event.member
            _LOG.info("%s: %s %s:%d", type(event).__name__, member.name, member.address, member.port)
            if isinstance(event, MemberJoined) and not is_linked(self.local_member()):
                self.join_error = ""
            self.member_events.tell(event)
        self._on_event(event)

    def _log(self, reason: str, text: str) -> None:
        """Log `text`, at most once every 10 seconds for each `reason`, with a count of the suppressed messages."""
        if self.keyring is None and self.expects_other_keys():
            return  # this agent is not admitted yet, and members still contact the one that had its address
        self._repeats.log(reason, logging.INFO if reason in _QUIET_REASONS else logging.WARNING, "%s", text)

    # TCP, outbound.

    def _start_outbound(self, action: Callable[[], Awaitable[None]]) -> None:
        if self._nursery is None:
            return
        if self._outbound >= OUTBOUND_STREAMS_MAX:
            self._node.counters["outbound-limit"] += 1
            return
        self._outbound += 1
        self._nursery.start_soon(self._run_outbound, action)

    async def _run_outbound(self, action: Callable[[], Awaitable[None]]) -> None:
        try:
            await action()
        finally:
            self._outbound -= 1

    async def _push_pull_quietly(self, output: ConnectAndPushPull) -> None:
        failure = await self._push_pull(output.endpoint, join=output.join)
        if failure is None:
            self._failed_exchanges.discard(output.endpoint)
            return
        self._node.counters["push-pull-failed"] += 1
        # One failure is normal while a member restarts.
        level = logging.WARNING if output.endpoint in self._failed_exchanges else logging.INFO
        if len(self._failed_exchanges) >= _FAILED_EXCHANGES_MAX:
            self._failed_exchanges.pop()
        self._failed_exchanges.add(output.endpoint)
        text = "exchanging state with %s failed: %s"
        self._repeats.log("push-pull-failed", level, text, join_address(output.endpoint), failure)

    async def _push_pull(
        self, endpoint: tuple[str, int], *, join: bool, ignore_history: bool = False, is_named: bool = False
    ) -> str | None:
        """Exchange gossip state with the member at `endpoint` over TCP. Return an error message, or None on success."""
        exchange, keyring = (
            partial(self._exchange_state, endpoint, join=join, ignore_history=ignore_history),
            self.keyring,
        )
        failure = await exchange()
        if not (join and failure and as_caused(failure).cause == Cause.GOSSIP_KEY):
            return failure
        try:
            is_resolved = self.keyring is not keyring or await self.resolve_key_mismatch(endpoint, is_named)
        except MeshError as error:
            return as_caused(error)
        return await exchange() if is_resolved else failure

    async def _exchange_state(self, endpoint: tuple[str, int], *, join: bool, ignore_history: bool) -> str | None:
        try:
            reply = await self._streams.exchange(
                endpoint, self._node.push_pull_request(join=join), self._config.stream_timeout_s
            )
        except (Unreachable, ProtocolError) as error:
            is_another_port = isinstance(error, TruncatedStream) or (
                isinstance(error, WireError) and error.reason == "type"
            )
            return f"{error}; is {endpoint[1]} its gossip port?" if join and is_another_port else as_caused(error)
        if isinstance(reply, StreamError):
            cause = reply.text.cause if isinstance(reply.text, Caused) else cause_of_join_rejection(reply.text)
            return Caused(f"the peer refused: {reply.text}", Cause.JOIN_REJECTED if cause == Cause.OTHER else cause)
        if not isinstance(reply, PushPull):
            return "the peer sent an unexpected message instead of its state"
        now = trio.current_time()
        problem = self._node.receive_push_pull_reply(reply, endpoint[0], now, ignore_history=ignore_history)
        self._flush()
        return problem or None

    async def _ping(self, output: ConnectAndPing) -> None:
        timeout_s = output.deadline - trio.current_time()
        if timeout_s <= 0:
            return
        try:
            reply = await self._streams.exchange(output.endpoint, output.data, timeout_s)
        except Unreachable, ProtocolError:
            # A dead member is expected not to respond. The probe's timeout handles that.
            return
        if isinstance(reply, Ack) and reply.sequence == output.sequence:
            self._node.receive_stream_ack(output.sequence, trio.current_time())
            self._flush()

    # TCP, inbound.

    async def _accept_streams(self, listener: trio.socket.SocketType) -> None:
        listener_nursery = self._nursery
        assert listener_nursery is not None
        while True:
            try:
                connection, source = await listener.accept()
            except OSError as error:
                # Out of descriptors (EMFILE, ENFILE), or the connection was reset in the backlog. Keep listening.
                self._node.counters["accept-failed"] += 1
                self._log("accept-failed", f"accepting a gossip stream: {error}; retrying")
                await trio.sleep(_ACCEPT_RETRY_S)
                continue
            host = source[0]
            if not self._node.hears(host):
                self._flush()
                connection.close()
                continue
            if self._inbound >= INBOUND_STREAMS_MAX or self._inbound_from[host] >= INBOUND_STREAMS_PER_HOST_MAX:
                self._node.counters["stream-limit"] += 1
                self._log(
                    "stream-limit",
                    f"rejected a gossip stream from {host}: too many are open "
                    f"({self._inbound_from[host]} from that host, {self._inbound} in total)",
                )
                connection.close()
                continue
            self._inbound += 1
            self._inbound_from[host] += 1
            listener_nursery.start_soon(self._serve_stream, connection, host)

    async def _serve_stream(self, connection: trio.socket.SocketType, host: str) -> None:
        try:
            with connection, trio.move_on_after(self._config.stream_timeout_s) as scope:
                await self._handle_stream(trio.SocketStream(connection), host)
            if scope.cancelled_caught:
                self._node.counters["stream-timeout"] += 1
                self._log("stream-timeout", f"a gossip stream from {host} stalled and was closed")
        except (trio.BrokenResourceError, OSError) as error:
            self._node.counters["stream-broken"] += 1
            _LOG.debug("gossip stream from %s broke: %s", host, error)
        finally:
            self._inbound -= 1
            self._inbound_from[host] -= 1
            if not self._inbound_from[host]:
                del self._inbound_from[host]

    async def _handle_stream(self, stream: trio.SocketStream, host: str) -> None:
        try:
            message = await self._streams.read_message(stream)
        except Unreachable:
            # The peer closed before sending a complete message: probably a port scan or a health check.
            self._node.counters["stream-cut"] += 1
            return
        except WireError as error:
            if error.reason == "decrypt" and self.expects_other_keys():
                self._node.counters[error.reason] += 1
            else:
                self._node.refuse(error, host)
                self._flush()
            await stream.send_all(self._node.refusal(as_caused(error)))
            return
        if isinstance(message, Greeting):
            await stream.send_all(encode_stream(self.answer_greeting(message), keyring=None, label=self._config.label))
            return
        if problem := self.source_problem(host):
            self._node.note("not-admitted", f"rejected a gossip stream: {problem}")
            self._flush()
            await stream.send_all(self._node.refusal(Caused(problem, Cause.JOIN_REJECTED)))
            return
        if isinstance(message, PushPull):  # its cost grows with the pool, and many members may rejoin together
            await _STATE_EXCHANGES.enter()
        reply = self._node.receive_stream(message, host, trio.current_time())
        self._flush()
        if reply is not None:
            await stream.send_all(reply)
