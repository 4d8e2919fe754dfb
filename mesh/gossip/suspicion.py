"""Suspicion timeouts: how long a member that is suspected of failure has to prove that it is alive.

The algorithm is LHA-Suspicion from Lifeguard (arXiv:1707.00788).
"""

import math


def suspicion_min_s(*, multiplier: int, members: int, probe_interval_s: float) -> float:
    """Return the minimum seconds between suspecting a member and declaring it dead.

    The formula is `multiplier` x max(1, log10(`members`)) x `probe_interval_s`, where `members` is the pool's size.
    """
    return multiplier * max(1.0, math.log10(max(1, members))) * probe_interval_s


def suspicion_timeout_s(*, confirmations: int, expected: int, min_s: float, max_s: float) -> float:
    """Return the seconds between suspecting a member and declaring it dead.

    `confirmations` is the number of other members that also suspect it. The timeout falls logarithmically from `max_s`
    without confirmations to `min_s` with `expected` confirmations. If `expected` is 0, it is `min_s`.
    """
    assert confirmations >= 0
    assert expected >= 0
    if expected < 1:
        return min_s
    fraction = math.log(confirmations + 1) / math.log(expected + 1)
    return max(min_s, max_s - (max_s - min_s) * fraction)


class Suspicion:
    """The state of one suspected failure: which members reported it, when it began, and when it times out."""

    def __init__(self, *, accuser: str, expected: int, min_s: float, max_s: float, now: float) -> None:
        # The first accuser does not count as a confirmation.
        self._accusers = {accuser}
        self._expected = expected
        self._min_s = min_s
        self._max_s = max_s
        self._started_at = now
        self._not_before = -math.inf
        self._was_repeated = False

    @property
    def confirmations(self) -> int:
        return len(self._accusers) - 1

    @property
    def deadline(self) -> float:
        """The time at which the suspect is declared dead unless it has refuted."""
        timeout_s = suspicion_timeout_s(
            confirmations=min(self.confirmations, self._expected),
            expected=self._expected,
            min_s=self._min_s,
            max_s=self._max_s,
        )
        return max(self._started_at + timeout_s, self._not_before)

    @property
    def latest(self) -> float:
        """The time at which the maximum suspicion timeout ends, regardless of confirmations by other members."""
        return self._started_at + self._max_s

    def confirm(self, accuser: str) -> bool:
        """Record that the member named `accuser` also suspects this node, which shortens the timeout.

        Return True if the confirmation was counted and should be rebroadcast. Return False if that member was already
        counted, or if there are enough confirmations.
        """
        if self.confirmations >= self._expected or accuser in self._accusers:
            return False
        self._accusers.add(accuser)
        return True

    def repeat_if_unconfirmed(self, accuser: str, now: float) -> bool:
        """Extend the suspicion once if only `accuser` has raised it. Return True if it should be broadcast again."""
        if self._accusers != {accuser} or not self._expected or self._was_repeated:
            return False
        self._was_repeated = True
        self.postpone(now + self._min_s)
        return True

    def postpone(self, until: float) -> None:
        """Extend the deadline to at least `until`.

        This is needed after the local process has stalled, because the suspect's refutation may still be unread.
        """
        self._not_before = max(self._not_before, until)
