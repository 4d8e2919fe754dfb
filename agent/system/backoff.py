"""Retry backoff and jitter for waits."""

import random

WAIT_JITTER_SHARE = 1 / 16  # up to this fraction is added at random, so that waits do not all end together


def backoff_s(failures: int, *, rng: random.Random, first_s: float, last_s: float) -> float:
    """Return the delay after `failures` consecutive failures.

    The delay doubles from `first_s` up to `last_s`, and is then scaled by a random factor between 0.5 and 1.
    """
    span_s = min(last_s, first_s * 2.0 ** min(failures - 1, 32))
    return span_s * rng.uniform(0.5, 1.0)


def denial_backoff_s(denials: int, *, rng: random.Random, first_s: tuple[float, float]) -> float:
    """Return the delay after `denials` consecutive ACL denials. It starts in the range `first_s`.

    An operator often fixes a denial within minutes, so the delay grows slowly: to 20 times as much after 200 denials.
    """
    return rng.uniform(*first_s) * min(max(1.0, denials / 10), 20.0)


def with_jitter(wait_s: float, rng: random.Random) -> float:
    """Return `wait_s` increased by a random amount of up to one sixteenth, so that waits do not all end together."""
    return wait_s * (1 + rng.random() * WAIT_JITTER_SHARE)
