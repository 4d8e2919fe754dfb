"""Sending and receiving of Serf's messages: join and leave announcements, user events and queries."""

from collections.abc import Callable, Hashable

from mesh.errors import LimitExceeded
from mesh.gossip.dissemination import Dissemination
from mesh.gossip.events import GossipEvent, UserEventReceived
from mesh.gossip.fields import host_of
from mesh.gossip.lamport import Clocks, SeenWindow
from mesh.gossip.membership import Membership
from mesh.gossip.messages import User, encode
from mesh.gossip.queries import Queries
from mesh.gossip.query_messages import Query, QueryResponse, Relay
from mesh.gossip.serf import SerfLayer
from mesh.gossip.serf_messages import (
    JoinIntent,
    LeaveIntent,
    SerfPushPull,
    UserEvent,
    decode_serf,
    decode_serf_push_pull,
    encode_intent,
    encode_serf_push_pull,
    encode_user_event,
)

# The limit on name plus payload. This is Serf's default, and it fits in one packet.
EVENT_BYTES_MAX = 512
# A push-pull includes the newest events up to this size, which is Serf's 512 slots at the default event size.
_RECENT_BYTES_MAX = 512 * EVENT_BYTES_MAX


class SerfTraffic:
    """The handler that receives, rebroadcasts and originates Serf messages."""

    def __init__(
        self,
        members: SerfLayer,
        membership: Membership,
        rumours: Dissemination,
        *,
        queries: Queries,
        emit: Callable[[GossipEvent], None],
        note: Callable[[str, str], None],
    ) -> None:
        self._members = members
        self._membership = membership
        self._rumours = rumours
        self._queries = queries
        self._emit = emit
        self._note = note
        self._events: SeenWindow[tuple[bytes, bytes]] = SeenWindow()

    def statistics(self) -> dict[str, str]:
        """Return queue and clock statistics, under the keys that Serf uses."""
        return {
            "event_queue": "0",
            "event_time": str(self._events.clock.time),
            "intent_queue": str(self._rumours.user_queue_length),
            "query_queue": "0",
            "query_time": str(self._queries.time),
        }

    def clocks(self) -> Clocks:
        """Return the current Lamport times of Serf's three clocks."""
        return Clocks(self._members.clock.time, self._events.clock.time, self._queries.time)

    def resume(self, clocks: Clocks) -> None:
        """Restore the clocks after a restart, so that earlier events and queries are not delivered again."""
        self._members.clock.witness(clocks.members - 1)
        self._events.resume(clocks.events)
        self._queries.resume(clocks.queries)

    def receive(self, payload: bytes, now: float) -> None:
        """Decode and apply one Serf message, and rebroadcast it if it is a new announcement, event or query.

        Raise WireError if the message is malformed.
        """
        match decode_serf(payload):
            case JoinIntent() as intent:
                if self._members.apply_join(intent, now):
                    self._pass_on(("intent", intent.node), payload, now)
            case LeaveIntent() as intent:
                if self._members.apply_leave(intent, now):
                    self._pass_on(("intent", intent.node), payload, now)
            case UserEvent() as event:
                if self._apply_event(event):
                    self._pass_on(("event", event.time, event.name, event.payload), payload, now)
            case Query() as query:
                key = self._queries.receive(query, now)
                if key is not None:
                    self._pass_on(key, payload, now)
            case QueryResponse() as response:
                self._queries.receive_answer(response)
            case Relay() as relay:
                endpoint = (host_of(relay.address), relay.port)
                # Relay only to members, or this node would be an open relay.
                if self._membership.at(endpoint) is not None and len(relay.payload) < self._rumours.message_bytes_max:
                    self._rumours.send(endpoint, encode(User(relay.payload)))

    def queue_intent(self, intent: JoinIntent | LeaveIntent, now: float, *, token: int | None = None) -> None:
        """Queue a join or leave announcement for broadcast.

        `token` is the optional ID of a callback (see `Dissemination.new_token`) that runs when the broadcast ends.
        """
        self._rumours.queue_user(("intent", intent.node), encode(User(encode_intent(intent))), now, token=token)

    def fire_event(self, name: str, payload: bytes, *, coalesce: bool, now: float) -> None:
        """Send a user event to all members, including this one.

        Raise LimitExceeded if the name and the payload together exceed 512 bytes.
        """
        size = len(name.encode()) + len(payload)
        if size > EVENT_BYTES_MAX:
            raise LimitExceeded(f"the user event's name and payload total {size} bytes; the limit is {EVENT_BYTES_MAX}")
        event = UserEvent(self._events.clock.time, name.encode(), payload, coalesce)
        self._events.clock.increment()
        self._apply_event(event)
        key = ("event", event.time, event.name, event.payload)
        self._rumours.queue_user(key, encode(User(encode_user_event(event))), now)

    # Push-pull.

    def state(self, *, summary: bool) -> bytes:
        """Return Serf's encoded state, to send to a peer in a push-pull (state sync).

        If `summary` is true, the Lamport times of joins and leaves are included only for members that have left.
        """
        recent: list[UserEvent] = []
        free = _RECENT_BYTES_MAX
        for time, events in self._events.newest_first():
            free -= sum(len(name) + len(payload) for name, payload in events)
            if free < 0:
                break
            recent += [UserEvent(time, name, payload) for name, payload in events]
        left, times = self._members.departed(), self._members.status_times()
        state = SerfPushPull(
            time=self._members.clock.time,
            status_times={name: times[name] for name in left} if summary else times,
            left=left,
            event_time=self._events.clock.time,
            query_time=self._queries.time,
            events=tuple(reversed(recent)),
        )
        return encode_serf_push_pull(state)

    def merge(self, user_state: bytes, now: float, *, ignore_history: bool) -> None:
        """Merge the encoded Serf state that a peer sent in a push-pull. Raise WireError if it is malformed.

        If `ignore_history` is true, the past user events in that state are not delivered.
        """
        state = decode_serf_push_pull(user_state)
        # Subtract 1, because the peer has not yet sent a message with its current time.
        self._members.clock.witness(max(state.time - 1, 0))
        self._events.clock.witness(max(state.event_time - 1, 0))
        self._queries.witness(max(state.query_time - 1, 0))
        self._members.merge(state.status_times, state.left, now)
        if ignore_history:
            self._events.ignore_before(state.event_time)
        for event in state.events:
            self._apply_event(event)

    # Internals.

    def _apply_event(self, event: UserEvent) -> bool:
        is_new = self._events.is_new(event.time, (event.name, event.payload))
        if is_new:
            self._emit(UserEventReceived(event.time, event.name.decode("utf-8", "replace"), event.payload))
        return is_new

    def _pass_on(self, key: Hashable, payload: bytes, now: float) -> None:
        try:
            self._rumours.queue_user(key, encode(User(payload)), now)
        except LimitExceeded as error:
            self._note("oversized", f"cannot rebroadcast a Serf message: {error}")
