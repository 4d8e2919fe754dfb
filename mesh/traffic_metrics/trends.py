"""What is normal for an edge or a route, and since when its calls have differed from that.

The normal is the sum of those minutes of the last hour that resemble its best third. So neither earlier incidents nor
the present one count, until they fill two thirds of the history. Agents compute this only for a query.
"""

import math
from collections.abc import Iterable, Sequence
from itertools import pairwise, takewhile, zip_longest
from typing import Any, Final

import msgspec
from msgspec.structs import astuple, replace

from mesh.traffic_metrics.counts import BOUNDS_MS, NOTHING, Counts
from mesh.traffic_metrics.gaps import Gap

WINDOW_S: Final = 60.0  # the period that is compared with the normal
EXTRA_MS_MIN: Final = 50.0  # for each call
SLOW_FACTOR: Final = 1.5
FAILED_SHARE_MIN: Final = 0.01
FAILURE_MS: Final = 5000.0  # the delay that weighs as much as one failure
_WAIT_FACTOR: Final = 4.0  # for TCP, whose calls cannot be counted
_WAIT_MS_PER_S_MIN: Final = 50.0
_IDLE_S_MAX: Final = 1.5 * WINDOW_S  # within an incident, while callers back off
_IDLE_CALLS_MAX: Final = 10  # that a pause may lack by chance
_NORMAL_SPREAD: Final = 1.5
_SHORT_BUCKETS: Final = BOUNDS_MS.index(5000.0) + 1
_MIDDLES_MS: Final = tuple((low + high) / 2 for low, high in pairwise((0.0, *BOUNDS_MS, BOUNDS_MS[-1])))


class Period(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """The calls of some seconds."""

    counts: Counts = NOTHING
    seconds: float = WINDOW_S

    def __add__(self, other: Period) -> Period:
        """Add the calls that another host made at the same time."""
        return Period(counts=self.counts + other.counts, seconds=max(self.seconds, other.seconds))


class Trend(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """The past of an edge. `since_s` is the Unix time at which it degraded, or 0.

    `recent` has the polls of the window, newest first. It is empty if all were normal, and None if they are unknown.
    `calls_since_failure` is None while calls fail, or if it is unknown.
    """

    normal: Period = Period()
    recent: tuple[Period, ...] | None = None
    since_s: float = 0.0
    normal_rate: float = 0.0  # in requests per second; 0 if it is unknown
    gap: Gap = Gap()
    calls_since_failure: int | None = None

    def __add__(self, other: Trend) -> Trend:
        if self.recent is None or other.recent is None:
            known = other if self.recent is None else self
            return replace(known, gap=Gap(), calls_since_failure=None)  # the unknown one may have calls
        recent = tuple(a + b for a, b in zip_longest(self.recent, other.recent, fillvalue=Period(seconds=0.0)))
        since_s = min(self.since_s, other.since_s) or max(self.since_s, other.since_s)
        rate = self.normal_rate + other.normal_rate
        normal, gap = self.normal + other.normal, self.gap + other.gap
        own, others = self.calls_since_failure, other.calls_since_failure
        calls = None if own is None or others is None else own + others
        return Trend(
            normal=normal, recent=recent, since_s=since_s, normal_rate=rate, gap=gap, calls_since_failure=calls
        )


def estimate_ms(latencies: Sequence[int]) -> float:
    """Estimate the sum of a histogram."""
    return sum(count * middle for count, middle in zip(latencies, _MIDDLES_MS, strict=False))


def mean_ms(counts: Counts) -> float:
    """Return the mean latency. It is an estimate for a histogram without a sum, as from `without_long_calls`."""
    return (counts.total_ms or estimate_ms(counts.latencies)) / max(1, sum(counts.latencies))


def failed_share(counts: Counts) -> float:
    """Return the error rate."""
    return counts.failed / max(1, counts.requests, counts.failed)


def has_long_calls(counts: Counts) -> bool:
    """Return whether a call took over five seconds."""
    return any(counts.latencies[_SHORT_BUCKETS:])


def without_long_calls(counts: Counts) -> Counts:
    """Return the latencies of the calls that took at most five seconds."""
    return Counts(latencies=counts.latencies[:_SHORT_BUCKETS])


def comparable(now: Counts, normal: Counts) -> tuple[Counts, Counts]:
    """Return the latencies of both without long polls and streams, if such calls are normal."""
    if not has_long_calls(normal):
        return now, normal
    return without_long_calls(now), without_long_calls(normal)


def extra_ms(now: Period, normal: Period) -> float:
    """Return the time that callers have waited beyond the normal, or 0 if there is no normal."""
    if normal.counts.bytes_received:  # TCP, where the bytes that callers send stand for the load
        scale = max(now.seconds / normal.seconds, now.counts.bytes_sent / max(1, normal.counts.bytes_sent))
        return max(0.0, now.counts.total_ms - scale * normal.counts.total_ms)
    calls, usual = comparable(now.counts, normal.counts)
    return max(0.0, mean_ms(calls) - mean_ms(usual)) * sum(calls.latencies) if any(usual.latencies) else 0.0


def is_slower(now: Period, normal: Period) -> bool:
    """Return whether the extra time is large enough to matter."""
    extra = extra_ms(now, normal)
    if normal.counts.bytes_received:
        return extra > max(_WAIT_MS_PER_S_MIN * now.seconds, now.counts.total_ms * (1 - 1 / _WAIT_FACTOR))
    calls, usual = comparable(now.counts, normal.counts)
    return extra > sum(calls.latencies) * max(EXTRA_MS_MIN, (SLOW_FACTOR - 1) * mean_ms(usual))


def fails_more(now: Period, normal: Period) -> bool:
    """Return whether the error rate has doubled, or the success rate has halved."""
    usual = failed_share(normal.counts)
    return failed_share(now.counts) >= min(2 * usual, (1 + usual) / 2) + FAILED_SHARE_MIN


def rejects_more(now: Counts, normal: Counts) -> bool:
    """Return whether the share of 4xx responses has doubled."""
    return now.refused > now.requests * (2 * normal.refused / max(1, normal.requests) + FAILED_SHARE_MIN)


def is_degraded(now: Period, normal: Period) -> bool:
    """Return whether calls are slower or fail more than normally."""
    return fails_more(now, normal) or is_slower(now, normal)


def calls_since_failure(polls: Sequence[Period]) -> int | None:
    """Return the calls after the last of `polls` with a failure, or None if that is the newest, which comes first."""
    later = list(takewhile(lambda poll: not poll.counts.failed, polls))
    if len(later) == len(polls):
        return 0  # they may precede another host's failures
    return sum(poll.counts.requests for poll in later) if later else None


def normal_minutes(minutes: Sequence[Period]) -> Sequence[Period]:
    """Select the normal minutes. Errors are considered first, because failed calls can be very fast."""
    if not minutes:
        return ()
    for measure, slack in ((lambda minute: minute.counts.failed_at_least, 3 * FAILED_SHARE_MIN), (_pace_ms, 10.0)):
        values = [measure(minute) for minute in minutes]
        limit = _NORMAL_SPREAD * sorted(values)[(len(values) - 1) // 3] + slack
        minutes = [minute for minute, value in zip(minutes, values, strict=True) if value <= limit]
    return minutes


def total(minutes: Sequence[Period]) -> Period:
    """Add up periods that do not overlap."""
    columns = zip(*(astuple(minute.counts) for minute in minutes), strict=True)  # much faster than adding in pairs
    sums: list[Any] = [
        tuple(map(sum, zip_longest(*column, fillvalue=0))) if isinstance(column[0], tuple) else sum(column)
        for column in columns
    ]
    return Period(counts=Counts(*sums), seconds=sum(minute.seconds for minute in minutes) or WINDOW_S)


def _pace_ms(period: Period) -> float:
    return mean_ms(period.counts) if period.counts.latencies else period.counts.total_ms / period.seconds


def onset(past: Iterable[tuple[float, Period]], normal: Period) -> float:
    """Return the start of the latest degraded run of `past`, which has start times and is newest first, or else 0.

    A long pause in a busy edge also ends the run, because other hosts may have made the calls in that time.
    """
    since_s = healthy_s = idle_s = harm_ms = degraded_s = 0.0
    rate = normal.counts.requests / normal.seconds
    for began_s, period in past:
        if is_degraded(period, normal):
            own_ms = extra_ms(period, normal) + FAILURE_MS * period.counts.failed
            # A minute with half the harm of the later ones probably degraded in its middle.
            lasted_s = min(period.seconds, degraded_s * own_ms / harm_ms) if harm_ms else period.seconds
            since_s = min(since_s or math.inf, began_s + period.seconds - lasted_s)
            healthy_s, idle_s, harm_ms, degraded_s = 0.0, 0.0, harm_ms + own_ms, degraded_s + lasted_s
        elif period.counts.is_empty:
            if since_s and (idle_s := idle_s + period.seconds) > _IDLE_S_MAX and rate * idle_s > _IDLE_CALLS_MAX:
                break
        elif (healthy_s := healthy_s + period.seconds) > WINDOW_S / 4:
            break
    return since_s


def mix_ms(routes: Iterable[tuple[Period, Period]], normal: Period) -> float:
    """Return the extra time of a service that comes from more calls of its slow routes, or from new routes.

    `routes` has each route's calls and normal, and `normal` is that of the whole service.
    """
    calls, slowdown_ms = NOTHING, 0.0
    for now, usual in routes:
        calls += now.counts
        slowdown_ms += 0.0 if has_long_calls(usual.counts) else extra_ms(now, usual)
    # Unlike `extra_ms`, this has the long calls, which may be new to one caller although they are normal for another.
    with_long_ms = calls.total_ms - calls.requests * mean_ms(normal.counts) if normal.counts.requests else 0.0
    return max(0.0, max(with_long_ms, extra_ms(Period(counts=calls), normal)) - slowdown_ms)
