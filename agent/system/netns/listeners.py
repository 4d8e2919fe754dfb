"""The broker's copies of listening sockets, and the claims that keep each of them open."""

import math
import os
from collections.abc import Hashable, Iterator
from dataclasses import dataclass, field
from typing import NoReturn

import trio
from msgspec.structs import replace

from agent.system.netns.protocol import Slot

# How long connections wait in the backlog for an agent that has disconnected. Kubelet restarts a container within
# this time unless it crashes repeatedly. Afterwards connections are refused, so that callers fail over.
ABANDONED_S = 60.0


@dataclass
class Stored:
    """A listening socket. `holders` has the agents and other brokers that claim it, each with its number of workers."""

    descriptor: int
    holders: dict[Hashable, int] = field(default_factory=dict)
    kept_until: float = 0.0  # even without a holder


class ListenerStore:
    """The listening sockets by slot. A socket is closed once it has no holder, or `ABANDONED_S` after losing one."""

    def __init__(self) -> None:
        self._stored: dict[Slot, Stored] = {}
        self._workers_max = 0
        self._abandoned = trio.Event()

    def __len__(self) -> int:
        return len(self._stored)

    def __iter__(self) -> Iterator[tuple[Slot, Stored]]:
        return iter(list(self._stored.items()))

    def get(self, slot: Slot) -> Stored | None:
        """Return the socket of a slot, or None."""
        return self._stored.get(slot)

    def put(self, slot: Slot, descriptor: int) -> Stored:
        """Take ownership of a slot's socket, and close the previous one. Its claims remain."""
        self._workers_max = max(self._workers_max, slot.number + 1)
        stored = self._stored.get(slot)
        if stored is None:
            stored = self._stored[slot] = Stored(descriptor)
        else:
            os.close(stored.descriptor)
            stored.descriptor = descriptor
        return stored

    def hold(self, slot: Slot, holder: Hashable, workers: int) -> None:
        """Add a claim to a stored socket, and close those on its address for which the claimant has no worker.

        Such a socket then ends with its last worker. A copy here would keep it accepting connections for nobody.
        """
        stored = self._stored[slot]
        stored.holders[holder] = workers
        stored.kept_until = 0.0
        for number in range(workers, self._workers_max):
            if (surplus := replace(slot, number=number)) in self._stored:
                self._close(surplus)

    def release(self, slot: Slot, holder: Hashable) -> None:
        """Remove a claim, and close the socket if that was its last one."""
        stored = self._stored.get(slot)
        if stored is not None and stored.holders.pop(holder, None) is not None and not stored.holders:
            self._close(slot)

    def abandon(self, slot: Slot, holder: Hashable, now: float) -> None:
        """Remove a claim from a stored socket, but keep the socket for the holder's successor."""
        stored = self._stored[slot]
        stored.holders.pop(holder, None)
        stored.kept_until = now + ABANDONED_S
        self._abandoned.set()

    async def run(self, pause_s: float) -> NoReturn:
        """Close each abandoned socket when its time is up. The pause between two scans merges their deadlines."""
        while True:
            self._abandoned = trio.Event()
            self.expire(trio.current_time())
            await trio.sleep(pause_s)
            with trio.move_on_at(min((kept.kept_until for _, kept in self if not kept.holders), default=math.inf)):
                await self._abandoned.wait()

    def expire(self, now: float) -> None:
        """Close the unclaimed sockets whose time is up."""
        for slot, stored in self:
            if not stored.holders and now >= stored.kept_until:
                self._close(slot)

    def remove(self, namespace: str) -> None:
        """Close all sockets of a namespace."""
        for slot in [slot for slot in self._stored if slot.namespace == namespace]:
            self._close(slot)

    def _close(self, slot: Slot) -> None:
        os.close(self._stored.pop(slot).descriptor)
