"""Flow control and liveness of one peering stream.

A sender has at most WINDOW unacknowledged updates. The receiver can therefore always read, and sees heartbeats even
while it delays updates to protect its Raft log. Changes coalesce at the sender in the meantime.
"""

import math
from collections import deque
from typing import Final

import msgspec

from mesh.errors import ProtocolError, Unreachable
from mesh.peering.messages import (
    SMALL_BYTES_MAX,
    STREAM_MESSAGES,
    UPDATE_BYTES_MAX,
    Ack,
    Close,
    Heartbeat,
    StreamMessage,
    Synced,
    Update,
)
from mesh.peering.validation import printable_reason

WINDOW: Final = 8
HEARTBEATS_MAX: Final = 64  # that a peer may send for each of ours; they arrive together after a stall

# A peer's share of the Raft log: 8 small updates or 512 KiB a second, after a burst that fits a large first sync.
BUDGET_BYTES_PER_S: Final = 512 * 1024
BUDGET_BYTES_MAX: Final = 32 * 1024 * 1024
UPDATE_COST_MIN: Final = 64 * 1024
CLUSTER_COST: Final = 512 * 1024  # a new gateway reaches every agent
BUNDLE_COST: Final = 4 * 1024 * 1024  # for new roots every proxy replaces its TLS contexts and idle connections
STREAM_COST: Final = 1024 * 1024  # for a new stream both sides read all that they share


class Timing(msgspec.Struct, frozen=True):
    """The intervals and timeouts of peering streams."""

    heartbeat_s: float = 3.0
    timeout_s: float = 15.0  # without any message, or without an acknowledgement that is due
    grace_s: float = 5.0  # without a stream before the state is FAILING; covers an election
    report_s: float = 1.0  # between two writes of a peering's state
    first_dial_s: float = 1.0  # Consul's clients expect to read the state ESTABLISHING
    retry_first_s: float = 0.2
    retry_last_s: float = 5.0
    stagger_s: float = 0.5  # before the next address is dialed as well
    establish_s: float = 6.0  # in which a token's addresses are dialed again


class Budget:
    """A token bucket for the work that one peer causes. It outlives streams, so reconnecting does not refill it."""

    def __init__(self) -> None:
        self._full_at = -math.inf

    def spend(self, cost: int, now: float) -> None:
        """Take `cost` bytes from the bucket, which may go into debt."""
        self._full_at = max(self._full_at, now) + cost / BUDGET_BYTES_PER_S

    def ready_at(self) -> float:
        """Return the time from which the bucket has no debt."""
        return self._full_at - BUDGET_BYTES_MAX / BUDGET_BYTES_PER_S


class Link:
    """The state machine of one stream. Its methods raise ProtocolError or Unreachable if the stream must end."""

    def __init__(self, timing: Timing, budget: Budget, now: float) -> None:
        self._timing = timing
        self._budget = budget
        self._inbox: deque[tuple[Update, int]] = deque()  # with their sizes; an update stays until it is stored
        self._unacknowledged: deque[bool] = deque()  # true for Synced
        self._outputs: list[bytes] = []
        self._progress_at = self._received_at = self._heartbeat_due_at = now
        self._heartbeats = 0
        self._has_sent_all = self._has_received_all = False
        self.last_heartbeat_at: float | None = None
        self.last_received_at: float | None = None
        self.last_sent_at: float | None = None
        self.is_deleted = False
        """True once the peer has reported that it deleted the peering."""

    @property
    def is_synced(self) -> bool:
        """True once each side has stored the other's first synchronization."""
        return self._has_sent_all and self._has_received_all

    @property
    def can_send(self) -> bool:
        """True if the window has room for an update."""
        return len(self._unacknowledged) < WINDOW

    def send(self, message: StreamMessage, now: float) -> None:
        """Queue a message. An update needs `can_send`."""
        if isinstance(message, Update):
            assert self.can_send
            if not self._unacknowledged:
                self._progress_at = now
            self._unacknowledged.append(isinstance(message, Synced))
            self.last_sent_at = now
        self._outputs.append(STREAM_MESSAGES.encode(message))

    def receive(self, payload: bytes, now: float) -> None:
        """Process one frame from the peer."""
        message = STREAM_MESSAGES.decode(payload, bytes_max=UPDATE_BYTES_MAX)
        self._received_at = now
        if isinstance(message, Update):
            if len(self._inbox) >= WINDOW:
                raise ProtocolError(f"more than {WINDOW} updates arrived without waiting for an acknowledgement")
            self._inbox.append((message, len(payload)))
            self.last_received_at = now
        elif len(payload) > SMALL_BYTES_MAX:
            raise ProtocolError(f"a control message of {len(payload)} bytes is larger than {SMALL_BYTES_MAX}")
        elif isinstance(message, Ack):
            if not self._unacknowledged:
                raise ProtocolError("an acknowledgement arrived for an update that was not sent")
            self._has_sent_all |= self._unacknowledged.popleft()
            self._progress_at = now
        elif isinstance(message, Close):
            self.is_deleted = message.is_deleted
            raise Unreachable(f"the peer closed the stream: {printable_reason(message.reason)}")
        else:
            self._heartbeats += 1
            self.last_heartbeat_at = now
            if self._heartbeats > HEARTBEATS_MAX:
                raise ProtocolError("too many heartbeats arrived")

    def next_update(self, now: float) -> Update | None:
        """Return the oldest update if the peer's budget allows it. Call `acknowledge` once it is stored."""
        return self._inbox[0][0] if self._inbox and now >= self._budget.ready_at() else None

    def acknowledge(self, cost: int, now: float) -> None:
        """Confirm the oldest update, whose `cost` is usually the size of its log entries."""
        update, size = self._inbox.popleft()
        self._budget.spend(max(UPDATE_COST_MIN, size, cost), now)
        self._has_received_all |= isinstance(update, Synced)
        self.send(Ack(), now)

    def next_update_at(self) -> float:
        """Return the time from which `next_update` has a result, or infinity."""
        return self._budget.ready_at() if self._inbox else math.inf

    def next_deadline(self) -> float:
        """Return the time at which to call `handle_timer`."""
        waits_since = min(self._received_at, self._progress_at if self._unacknowledged else math.inf)
        return min(self._heartbeat_due_at, waits_since + self._timing.timeout_s)

    def handle_timer(self, now: float) -> None:
        """Send a heartbeat if one is due, and detect a stalled stream."""
        timeout_s = self._timing.timeout_s
        if now >= self._received_at + timeout_s:
            raise Unreachable(f"the stream has stalled: nothing arrived for {timeout_s:g} s")
        if self._unacknowledged and now >= self._progress_at + timeout_s:
            raise Unreachable(f"the stream has stalled: the peer stored no update for {timeout_s:g} s")
        if now >= self._heartbeat_due_at:
            self._heartbeat_due_at, self._heartbeats = now + self._timing.heartbeat_s, 0
            self.send(Heartbeat(), now)

    def take_outputs(self) -> list[bytes]:
        """Return and forget the payloads to send."""
        outputs, self._outputs = self._outputs, []
        return outputs
