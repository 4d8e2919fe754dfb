"""Serf queries: a request is broadcast, and the targeted members respond directly until a timeout."""

import math
import random
from collections.abc import Callable, Hashable, Mapping, Sequence

from mesh.errors import InvalidRequest, LimitExceeded
from mesh.gossip.config import GossipConfig
from mesh.gossip.dissemination import Dissemination
from mesh.gossip.events import QueryReceived
from mesh.gossip.fields import host_of
from mesh.gossip.lamport import SeenWindow
from mesh.gossip.members import Member, NodeRecord
from mesh.gossip.membership import Membership
from mesh.gossip.messages import NodeState, User, encode
from mesh.gossip.outputs import Output, QueryAnswered, QueryEnded
from mesh.gossip.query_messages import UINT32_MAX, Query, QueryResponse, Relay, encode_filters, matches_filters
from mesh.gossip.serf import SerfLayer
from mesh.gossip.serf_messages import encode_query, encode_relay
from mesh.gossip.timers import Timer, Timers

# Serf's default size limits for an encoded query and response. Each fits in one packet.
QUERY_BYTES_MAX = 1024
RESPONSE_BYTES_MAX = 1024
RELAY_FACTOR_MAX = 5
# The limit on this node's concurrent queries. More would indicate a runaway loop.
_OPEN_MAX = 256
_INTERNAL_PREFIX = "_serf_"
# The default timeout in gossip rounds: a generous bound on the time for a broadcast to reach all members.
_TIMEOUT_ROUNDS = 16


class _Open:
    """A Serf query that this node sent and that has not ended yet.

    `awaited` is the set of names of the targeted members that have not responded.
    """

    def __init__(self, query: Query, awaited: set[str], timer: Timer) -> None:
        self.query = query
        self.awaited = awaited
        self.timer = timer
        self.acked: set[str] = set()
        self.answered: set[str] = set()


class Queries:
    """The component that sends Serf queries, collects their responses, and responds to other members' queries.

    `answer_internal` is the callback for Serf's built-in queries, whose names start with `_serf_`. It returns the
    response payload, or None if no response should be sent.
    """

    def __init__(
        self,
        members: SerfLayer,
        membership: Membership,
        rumours: Dissemination,
        *,
        config: GossipConfig,
        rng: random.Random,
        timers: Timers,
        emit: Callable[[Output], None],
        answer_internal: Callable[[str, bytes], bytes | None],
    ) -> None:
        self._members = members
        self._membership = membership
        self._rumours = rumours
        self._config = config
        self._rng = rng
        self._timers = timers
        self._emit = emit
        self._handle_internal = answer_internal
        self._seen: SeenWindow[int] = SeenWindow()
        self._open: dict[int, _Open] = {}

    @property
    def time(self) -> int:
        """The current value of the Lamport clock that orders queries."""
        return self._seen.clock.time

    def witness(self, time: int) -> None:
        """Advance the Lamport clock for queries beyond `time`, which was received from a peer."""
        self._seen.clock.witness(time)

    def resume(self, time: int) -> None:
        """Restore the Lamport clock for queries to the saved `time` after a restart. Older queries are ignored."""
        self._seen.resume(time)

    def ask(
        self,
        name: str,
        payload: bytes,
        now: float,
        *,
        nodes: Sequence[str] = (),
        tags: Mapping[str, str] | None = None,
        wants_ack: bool = False,
        relay_factor: int = 0,
        timeout_s: float | None = None,
    ) -> int:
        """Broadcast a Serf query and return its ID.

        `nodes` limits the query to members with these names, and `tags` to members whose tags match these regular
        expressions. `relay_factor` is the number of other members through which each response is also sent.

        Raise LimitExceeded if the query is too large or too many queries are in flight. Raise InvalidRequest unless
        `relay_factor` is between 0 and 5.
        """
        if not 0 <= relay_factor <= RELAY_FACTOR_MAX:
            raise InvalidRequest(f"a relay factor of {relay_factor} is not in 0..{RELAY_FACTOR_MAX}")
        if len(self._open) >= _OPEN_MAX:
            raise LimitExceeded(f"{_OPEN_MAX} gossip queries are already in flight; retry when one has finished")
        local = self._membership.local
        identity = self._rng.randint(1, UINT32_MAX)
        while identity in self._open:
            identity = self._rng.randint(1, UINT32_MAX)
        query = Query(
            time=self.time,
            identity=identity,
            address=local.address,
            port=local.port,
            node=local.name,
            name=name,
            payload=payload,
            filters=encode_filters(nodes, tags or {}),
            wants_ack=wants_ack,
            relay_factor=relay_factor,
            timeout_s=self._timeout_s() if timeout_s is None else timeout_s,
        )
        message = encode_query(query)
        if len(message) > QUERY_BYTES_MAX:
            raise LimitExceeded(f"a gossip query of {len(message)} bytes exceeds the limit of {QUERY_BYTES_MAX}")
        awaited = {one.name for one in self._members.members() if self._is_awaited(query, one)}
        timer = self._timers.schedule(now + query.timeout_s, lambda _: self._end(identity))
        self._open[identity] = _Open(query, awaited, timer)
        self._seen.clock.increment()
        self._rumours.queue_user(_key(query), encode(User(message)), now)
        self.receive(query, now)
        return identity

    def receive(self, query: Query, now: float) -> Hashable:
        """Handle a received Serf query: if it is addressed to this node, respond or report it as an event.

        Return the key under which the caller should queue the query for rebroadcast. Return None if the query is a
        duplicate, is too old, or asks not to be rebroadcast.
        """
        if not self._seen.is_new(query.time, query.identity):
            return None
        local = self._members.member(self._membership.local.name)
        assert local is not None, "the local member is never forgotten"
        if matches_filters(query.filters, local.name, local.tags):
            received = QueryReceived(query, now + query.timeout_s)
            if query.wants_ack:
                self._respond(query, QueryResponse(query.time, query.identity, local.name, is_ack=True))
            if query.name.startswith(_INTERNAL_PREFIX):
                payload = self._handle_internal(query.name.removeprefix(_INTERNAL_PREFIX), query.payload)
                if payload is not None:
                    self.answer(received, payload, now)
            else:
                self._emit(received)
        return _key(query) if query.is_broadcast else None

    def answer(self, received: QueryReceived, payload: bytes, now: float) -> None:
        """Send this node's response to a query. Raise LimitExceeded if it is too large or the query has timed out."""
        query = received.query
        if now > received.deadline:
            raise LimitExceeded(f"the gossip query {query.name!r} ended before it was answered")
        response = QueryResponse(query.time, query.identity, self._membership.local.name, payload)
        size = len(encode_query(response))
        if size > RESPONSE_BYTES_MAX:
            raise LimitExceeded(
                f"the response to gossip query {query.name!r} has {size} bytes; the limit is {RESPONSE_BYTES_MAX}"
            )
        self._respond(query, response)

    def receive_answer(self, answer: QueryResponse) -> None:
        """Process a response. Duplicates, and responses that arrive after the query has ended, are ignored."""
        found = self._open.get(answer.identity)
        if found is None or found.query.time != answer.time:
            return
        received = found.acked if answer.is_ack else found.answered
        if answer.node in received or answer.node not in self._members:
            return
        received.add(answer.node)
        self._emit(QueryAnswered(answer.identity, answer.node, None if answer.is_ack else answer.payload))
        if not answer.is_ack:
            found.awaited.discard(answer.node)
            if not found.awaited:
                self._end(answer.identity)

    def _end(self, identity: int) -> None:
        found = self._open.pop(identity, None)
        if found is not None:
            found.timer.cancel()
            self._emit(QueryEnded(identity))

    def _respond(self, query: Query, response: QueryResponse) -> None:
        local = self._membership.local
        if (query.address, query.port) == (local.address, local.port):
            self.receive_answer(response)
            return
        requester = self._membership.at((host_of(query.address), query.port)) if query.address else None
        if requester is None:
            return  # respond only to members, or a forged query could make the pool flood any address
        message = encode_query(response)
        self._rumours.send(requester.endpoint, encode(User(message)))

        def relays(record: NodeRecord) -> bool:
            return record is not requester and record.state == NodeState.ALIVE

        for relay in self._membership.next_peers(min(query.relay_factor, RELAY_FACTOR_MAX), relays):
            wrapped = encode_relay(Relay(requester.address, requester.port, message), requester.name)
            self._rumours.send(relay.endpoint, encode(User(wrapped)))

    def _is_awaited(self, query: Query, member: Member) -> bool:
        return member.status == "alive" and matches_filters(query.filters, member.name, member.tags)

    def _timeout_s(self) -> float:
        scale = math.ceil(math.log10(self._membership.live_count + 1))
        return self._config.gossip_interval_s * _TIMEOUT_ROUNDS * scale


def _key(query: Query) -> Hashable:
    return "query", query.time, query.identity
