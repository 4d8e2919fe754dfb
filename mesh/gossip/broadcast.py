"""The broadcast queue. Each message is sent a limited number of times, least-sent first (SWIM §4.1)."""

import math
from collections.abc import Hashable, Iterator

import msgspec

from mesh.errors import LimitExceeded

# Broadcasts that do not fit in the rest of a packet are skipped. After this many skips, move on to the next tier.
_MISFITS_MAX = 32


def retransmit_limit(*, multiplier: int, members: int) -> int:
    """Return how many times this node sends each broadcast: `multiplier` x ceil(log10(`members` + 1)).

    `members` is the number of live members in the gossip pool.
    """
    return multiplier * math.ceil(math.log10(members + 1))


class QueuedBroadcast(msgspec.Struct, eq=False):
    """A gossip message in the broadcast queue, with the number of times that it has been sent.

    `token` is an optional ID. The queue returns it when the message leaves the queue, so the caller can be notified.
    """

    key: Hashable
    message: bytes
    token: int | None
    transmits: int = 0


class BroadcastQueue:
    """A queue of broadcasts in which a new message replaces an older one with the same key."""

    def __init__(self, *, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._tiers: dict[int, dict[Hashable, QueuedBroadcast]] = {}
        self._by_key: dict[Hashable, QueuedBroadcast] = {}

    def __len__(self) -> int:
        return len(self._by_key)

    def enqueue(self, key: Hashable, message: bytes, *, token: int | None = None) -> int | None:
        """Queue `message` for broadcast, replacing any queued message with the same `key`.

        `token` is an optional ID by which the caller tracks the broadcast. Return the token of the replaced message, or
        None. Raise LimitExceeded if the message cannot fit in a packet. (memberlist would keep it queued forever.)
        """
        if len(message) > self._bytes_max:
            raise LimitExceeded(f"gossip message of {len(message)} bytes exceeds the packet limit of {self._bytes_max}")
        replaced = self._by_key.get(key)
        if replaced is not None:
            self._remove(replaced)
        broadcast = QueuedBroadcast(key, message, token)
        self._by_key[key] = broadcast
        self._tiers.setdefault(0, {})[key] = broadcast
        return replaced.token if replaced is not None else None

    def take(self, *, bytes_free: int, part_bytes: int, parts_max: int, limit: int) -> tuple[list[bytes], list[int]]:
        """Select the queued messages to put in one packet, least-sent first.

        Select at most `parts_max` messages. They must fit in `bytes_free`, with `part_bytes` of overhead each. A
        message leaves the queue once it has been sent `limit` times.

        Return the selected messages, and the tracking IDs (tokens) of the messages that have now left the queue.
        """
        if not self._by_key:
            return [], []
        chosen: list[QueuedBroadcast] = []
        for tier in sorted(self._tiers):
            misfits = 0
            for broadcast in self._newest_first(tier):
                if len(chosen) >= parts_max or bytes_free <= part_bytes or misfits >= _MISFITS_MAX:
                    break
                if len(broadcast.message) + part_bytes > bytes_free:
                    misfits += 1
                    continue
                bytes_free -= len(broadcast.message) + part_bytes
                chosen.append(broadcast)
        finished: list[int] = []
        for broadcast in chosen:
            self._remove(broadcast)
            broadcast.transmits += 1
            if broadcast.transmits < limit:
                self._by_key[broadcast.key] = broadcast
                self._tiers.setdefault(broadcast.transmits, {})[broadcast.key] = broadcast
            elif broadcast.token is not None:
                finished.append(broadcast.token)
        return [queued.message for queued in chosen], finished

    def prune(self, retained_max: int) -> tuple[int, list[int]]:
        """Drop the most-sent messages until at most `retained_max` remain in the queue.

        Return the number of dropped messages, and the tracking IDs (tokens) of those that had one.
        """
        dropped, tokens = 0, []
        while len(self._by_key) > retained_max:
            tier = self._tiers[max(self._tiers)]
            broadcast = next(iter(tier.values()))
            self._remove(broadcast)
            dropped += 1
            if broadcast.token is not None:
                tokens.append(broadcast.token)
        return dropped, tokens

    def _newest_first(self, tier: int) -> Iterator[QueuedBroadcast]:
        return reversed(self._tiers[tier].values())

    def _remove(self, broadcast: QueuedBroadcast) -> None:
        del self._by_key[broadcast.key]
        tier = self._tiers[broadcast.transmits]
        del tier[broadcast.key]
        if not tier:
            del self._tiers[broadcast.transmits]
