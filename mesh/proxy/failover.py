"""Failover after connection failures, for targets that have endpoints in other clusters.

Health checks take seconds, and behind a cut link they never arrive. Outlier detection ejects a tenth of the endpoints
by default. Neither moves traffic when a whole site or a mesh gateway dies, so such targets have two more rules:

- An endpoint that cannot be connected to is suspended, and then gets one trial request after each penalty.
- A request that has failed to connect twice in a priority level continues in the next one.

An application's errors never suspend an endpoint. A suspended endpoint is still the last resort, so that an unreachable
remote cluster does not prolong a short local outage.
"""

from collections.abc import Sequence
from typing import Final, Protocol, TypeVar

ATTEMPTS_PER_LEVEL: Final = 2  # one dead instance or gateway must not send a request to another region
SPARE_ATTEMPTS_MAX: Final = 14  # failed connections of one request that do not count as retries
PENALTY_S_MIN: Final = 1.0
PENALTY_S_MAX: Final = 16.0  # a trial may cost its request the connect timeout, but traffic must return soon
NEVER: Final = float("inf")


class Suspension:
    """The connection failures of one endpoint. It gets no traffic until `ends_at`, unless that is NEVER."""

    __slots__ = ("_penalty_s", "ends_at")

    def __init__(self) -> None:
        self.ends_at = NEVER
        self._penalty_s = 0.0

    @property
    def is_failing(self) -> bool:
        """Return whether the endpoint is suspended or awaits its trial."""
        return self._penalty_s > 0.0

    def failed(self, now: float) -> bool:
        """Record a failed connection attempt. Return whether it has suspended the endpoint."""
        if self.ends_at != NEVER:
            return False
        self._penalty_s = min(PENALTY_S_MAX, max(PENALTY_S_MIN, 2.0 * self._penalty_s))
        self.ends_at = now + self._penalty_s
        return True

    def began(self, now: float) -> bool:
        """Record the start of an attempt. A trial counts as failed until it succeeds, so that there is only one."""
        return self._penalty_s > 0.0 and self.failed(now)

    def succeeded(self) -> bool:
        """Record that the endpoint was reached. Return whether that has ended a suspension."""
        was_suspended = self.ends_at != NEVER
        self.ends_at, self._penalty_s = NEVER, 0.0
        return was_suspended

    def wake(self, now: float) -> bool:
        """Admit a trial if the penalty is over, and return whether it is."""
        if now < self.ends_at:
            return False
        self.ends_at = NEVER
        return True


class Standby(Protocol):
    """An endpoint as failover sees it. `eligible` is like `usable`, but ignores a suspension."""

    @property
    def place(self) -> str: ...
    @property
    def mesh_sni(self) -> str: ...
    @property
    def usable(self) -> bool: ...
    @property
    def eligible(self) -> bool: ...


S = TypeVar("S", bound=Standby)


def spare_attempts(levels: int) -> int:
    """Return how many failed connections a request may have, besides its retries, in a target with these levels."""
    return min(SPARE_ATTEMPTS_MAX, ATTEMPTS_PER_LEVEL * levels)


def next_candidates(levels: Sequence[Sequence[S]], tried: Sequence[object]) -> tuple[int, list[S]]:
    """Return the level and the equally good endpoints for a request's next attempt. The list is empty if none is left.

    Another gateway and another instance come first, because a failure does not show which of the two has died.
    """
    known = {id(one) for one in tried}
    failed = [[one for one in level if id(one) in known] for level in levels]
    places = [one.place for some in failed for one in some]
    names = {one.mesh_sni for some in failed for one in some}
    best, at = (len(tried) + 1, 0, 0, 0), 0
    found: list[S] = []
    for number, level in enumerate(levels):
        rounds = len([one for one in failed[number] if not one.usable]) // ATTEMPTS_PER_LEVEL
        for one in level:
            if one.eligible and id(one) not in known:
                rank = (rounds, int(not one.usable), number, 2 * places.count(one.place) + int(one.mesh_sni in names))
                if rank < best:
                    best, found, at = rank, [one], number
                elif rank == best:
                    found.append(one)
    return at, found
