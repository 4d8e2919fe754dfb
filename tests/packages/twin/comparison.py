"""The measure of the twin test: whether a route works again, and how much later than without Mesh."""

import math
from collections.abc import Sequence
from itertools import takewhile

import msgspec

LATER_S_MAX = 5.0


class Call(msgspec.Struct, frozen=True, kw_only=True):
    started_s: float
    ended_s: float
    error: str


def recovered_at_s(calls: Sequence[Call]) -> float:
    """Return the time since which all calls have succeeded: -inf if none has failed, and inf if the last has."""
    successes = list(takewhile(lambda call: not call.error, reversed(calls)))
    if not successes:
        return math.inf
    return -math.inf if len(successes) == len(calls) else successes[-1].ended_s


def later_s(mesh: Sequence[Call], plain: Sequence[Call], returned_s: float = -math.inf) -> float:
    """Return how long a route failed only with Mesh. The time before a needed part's return does not count."""
    failed_s = next((call.started_s for call in mesh if call.error), None)
    if failed_s is None:
        return 0.0
    return max(0.0, recovered_at_s(mesh) - max(failed_s, recovered_at_s(plain), returned_s))
