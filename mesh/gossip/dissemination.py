"""Dissemination of broadcasts: queues, piggybacking and gossip rounds (SWIM §4.1).

Membership messages (alive, suspect, dead) and Serf messages have separate queues. Broadcasts are piggybacked on pings
and acks. While any are queued, a periodic gossip round also sends them to a few random members.
"""

import math
from collections.abc import Callable, Hashable

from mesh.gossip.broadcast import BroadcastQueue, retransmit_limit
from mesh.gossip.config import GossipConfig
from mesh.gossip.members import NodeRecord
from mesh.gossip.membership import Membership
from mesh.gossip.messages import NodeState
from mesh.gossip.packet import (
    COMPOUND_HEADER_BYTES,
    COMPOUND_PART_BYTES,
    COMPOUND_PARTS_MAX,
    PacketCodec,
    compound,
)
from mesh.gossip.timers import Timers

# The share of each packet reserved for queued Serf messages, so that churn cannot starve them (memberlist #299).
_USER_SHARE = 0.2


class Dissemination:
    """The component that queues a node's gossip broadcasts and packs them into outgoing UDP packets.

    `emit` is a callback that receives the destination and the bytes of each packet to send.
    """

    def __init__(
        self,
        membership: Membership,
        *,
        codec: PacketCodec,
        config: GossipConfig,
        timers: Timers,
        emit: Callable[[tuple[str, int], bytes], None],
    ) -> None:
        self._membership = membership
        self._codec = codec
        self._config = config
        self._timers = timers
        self._emit = emit
        # The maximum size of one message in a compound packet.
        self.message_bytes_max = (
            config.packet_bytes_max - codec.overhead_bytes - COMPOUND_HEADER_BYTES - COMPOUND_PART_BYTES
        )
        self._system = BroadcastQueue(bytes_max=self.message_bytes_max)
        self._user = BroadcastQueue(bytes_max=self.message_bytes_max)
        self._tokens = 0
        self._on_sent: dict[int, Callable[[float], None]] = {}
        self._scheduled = False
        self._gossiped_at = -math.inf

    @property
    def user_queue_length(self) -> int:
        return len(self._user)

    def queue_system(self, key: Hashable, message: bytes, now: float, *, token: int | None = None) -> None:
        """Queue an alive, suspect or dead message for broadcast, replacing any queued message with the same `key`.

        `token` is an optional ID from `new_token`. Raise LimitExceeded if the message cannot fit in a packet.
        """
        self._queue(self._system, key, message, now, token)

    def queue_user(self, key: Hashable, message: bytes, now: float, *, token: int | None = None) -> None:
        """Queue a Serf message for broadcast, replacing any queued message with the same `key`.

        `token` is an optional ID from `new_token`. Raise LimitExceeded if the message cannot fit in a packet.
        """
        self._queue(self._user, key, message, now, token)

    def new_token(self, told: Callable[[float], None]) -> int:
        """Register `told` as a completion callback, and return the ID (token) to queue with the broadcast.

        The callback runs once, with the current time, when the broadcast has been sent for the last time, is replaced
        by a newer message, or is dropped.
        """
        self._tokens += 1
        self._on_sent[self._tokens] = told
        return self._tokens

    def finish(self, token: int, now: float) -> None:
        """Call the completion callback of the broadcast with this token, unless it has already been called."""
        on_sent = self._on_sent.pop(token, None)
        if on_sent is not None:
            on_sent(now)

    def send(self, endpoint: tuple[str, int], message: bytes) -> None:
        """Send a message without piggybacked broadcasts."""
        record = self._membership.at(endpoint)
        checksum = record is not None and record.versions[1] >= 5
        self._emit(endpoint, self._codec.seal(message, checksum=checksum))

    def send_with_rumours(self, endpoint: tuple[str, int], message: bytes, now: float) -> None:
        """Send a message, and add as many queued broadcasts as fit in the same packet.

        Broadcasts are added only if `endpoint` belongs to a known member. Otherwise a small ping with a forged source
        address could cause a large packet to be sent to a victim.
        """
        known = self._membership.at(endpoint) is not None
        broadcasts = self._take_broadcasts(self.message_bytes_max - len(message), now) if known else []
        self.send(endpoint, compound([message, *broadcasts]) if broadcasts else message)

    def resume(self, now: float) -> None:
        """Schedule a gossip round if broadcasts are queued. Call this when a member joins."""
        if not self._scheduled and (self._system or self._user):
            self._scheduled = True
            due = max(now, self._gossiped_at + self._config.gossip_interval_s)
            self._timers.schedule(due, self._round)

    def prune(self, now: float) -> int:
        """Drop the most-sent broadcasts from queues that are over their length limit. Return how many were dropped."""
        retained_max = max(self._config.queue_depth_min, 2 * len(self._membership.records))
        total = 0
        for queue in (self._system, self._user):
            dropped, tokens = queue.prune(retained_max)
            total += dropped
            for token in tokens:
                self.finish(token, now)
        return total

    def _queue(self, queue: BroadcastQueue, key: Hashable, message: bytes, now: float, token: int | None) -> None:
        replaced = queue.enqueue(key, message, token=token)
        if replaced is not None:
            self.finish(replaced, now)
        self.resume(now)

    def _take_broadcasts(self, bytes_free: int, now: float) -> list[bytes]:
        if not self._system and not self._user:
            return []
        limit = retransmit_limit(multiplier=self._config.retransmit_multiplier, members=self._membership.live_count)
        reserved = int(bytes_free * _USER_SHARE) if self._user else 0
        system, finished = self._system.take(
            bytes_free=bytes_free - reserved,
            part_bytes=COMPOUND_PART_BYTES,
            parts_max=COMPOUND_PARTS_MAX - 1,
            limit=limit,
        )
        left = bytes_free - sum(len(message) + COMPOUND_PART_BYTES for message in system)
        user, finished_user = self._user.take(
            bytes_free=left,
            part_bytes=COMPOUND_PART_BYTES,
            parts_max=COMPOUND_PARTS_MAX - 1 - len(system),
            limit=limit,
        )
        for token in finished + finished_user:
            self.finish(token, now)
        return system + user

    def _round(self, now: float) -> None:
        self._scheduled = False
        self._gossiped_at = now
        targets = self._membership.next_peers(
            self._config.gossip_nodes, lambda record: self._receives_broadcasts(record, now)
        )
        for record in targets:
            broadcasts = self._take_broadcasts(self.message_bytes_max + COMPOUND_PART_BYTES, now)
            if not broadcasts:
                break
            self.send(record.endpoint, compound(broadcasts) if len(broadcasts) > 1 else broadcasts[0])
        # Without peers, stop the rounds. They resume when a member joins.
        if targets:
            self.resume(now)

    def _receives_broadcasts(self, record: NodeRecord, now: float) -> bool:
        """Return True if broadcasts should be sent to this node: it is live, or was declared dead only recently.

        A node that was wrongly declared dead must receive that message in order to refute it.
        """
        if record.state == NodeState.DEAD:
            return now - record.changed_at <= self._config.gossip_to_the_dead_s
        return record.is_live
