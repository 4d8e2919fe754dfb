"""The names for which a leader has signed certificates, so that other names need no revocation.

The record is not replicated, because signing must not wait for a write. It is therefore complete only for hosts that
first joined under this leader, and for all hosts once the certificates of earlier leaders have expired.
"""

from collections.abc import Iterable
from typing import Final

from mesh.names import fold

RECORDS_MAX: Final = 100_000


class SignedNames:
    """The record of one leader. When it is full, it starts again as after an election."""

    def __init__(self, now: float) -> None:
        self.restart(now)

    def restart(self, now: float) -> None:
        """Assume that any host may have a certificate for any name."""
        self._since = now
        self._new_hosts: set[str] = set()
        self._signed: set[tuple[str, str]] = set()

    def add_host(self, node: str, now: float) -> None:
        """Record that no earlier leader has known a host."""
        self._new_hosts.add(fold(node))
        self._limit(now)

    def add(self, node: str, names: Iterable[str], now: float) -> None:
        """Record a certificate that is being signed."""
        self._signed.update((fold(node), name) for name in names)
        self._limit(now)

    def names_of(self, node: str) -> set[str]:
        """Return the names that this leader has signed for a host."""
        host = fold(node)
        return {name for holder, name in self._signed if holder == host}

    def may_hold(self, node: str, name: str, *, life_s: float, now: float) -> bool:
        """Return False if a host certainly has no certificate for a name. None lasts longer than `life_s`."""
        is_complete = fold(node) in self._new_hosts or now - self._since > life_s
        return not is_complete or (fold(node), name) in self._signed

    def _limit(self, now: float) -> None:
        if len(self._signed) + len(self._new_hosts) > RECORDS_MAX:
            self.restart(now)
