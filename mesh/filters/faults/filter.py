"""The random decisions of fault injection."""

import random

from mesh.filters.faults import Abort, Delay


def is_drawn(percent: float, rng: random.Random) -> bool:
    """Return True for `percent` of the calls."""
    return percent >= 100.0 or rng.random() * 100.0 < percent


def delay_s(delay: Delay | None, rng: random.Random) -> float:
    """Return the seconds by which to delay this request, or 0 for no delay."""
    return delay.delay_s if delay is not None and is_drawn(delay.percent, rng) else 0.0


def abort_status(abort: Abort | None, rng: random.Random) -> int:
    """Return the status with which to abort this request, or 0 to continue. As in Envoy, a delay comes first."""
    return abort.status if abort is not None and is_drawn(abort.percent, rng) else 0
