"""Finds the listening ports that belong in a container's registration.

A server that opens a port for each transfer, as passive FTP does, would otherwise cause a Raft entry and a new
configuration of its neighbours with each. Calls reach such a port without being configured for it.
"""

import math
from collections.abc import Set
from typing import Final

from mesh.workloads.other_ports import EPHEMERAL_PORT_MIN, OPENING_S

LASTING_S: Final = 2.0
_KNOWN_MAX: Final = 64


class LastingPorts:
    """The listening `ports` that have been open for LASTING_S, now or earlier.

    A start does not wait: the first ports count immediately, and for OPENING_S all that the kernel has not chosen.
    """

    def __init__(self) -> None:
        self.ports: frozenset[int] = frozenset()
        self._opened_at: dict[int, float] = {}
        self._known: dict[int, None] = {}  # those that have lasted, the least recently open first
        self._first_opened_at = math.inf

    def observe(self, listening: Set[int], now: float) -> bool:
        """Take over the current ports, and return whether `ports` has changed."""
        self._opened_at = {port: self._opened_at.get(port, now) for port in listening}
        if listening:
            self._first_opened_at = min(self._first_opened_at, now)
        for port, opened_at in self._opened_at.items():
            if now >= opened_at + LASTING_S:
                self._known.pop(port, None)
                self._known[port] = None
        former, self.ports = self.ports, frozenset(filter(self._counts, listening))
        for port in [*self._known][: -max(_KNOWN_MAX, len(listening))]:
            del self._known[port]
        return self.ports != former

    def _counts(self, port: int) -> bool:
        after_first_s = self._opened_at[port] - self._first_opened_at
        return port in self._known or not after_first_s or (port < EPHEMERAL_PORT_MIN and after_first_s < OPENING_S)
