"""The extra time and failures on one edge of the service graph, and whether they are more than chance."""

import math
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Final

from msgspec.structs import replace

from mesh.names import fold
from mesh.traffic_metrics import trends
from mesh.traffic_metrics.counts import NOTHING, Counts
from mesh.traffic_metrics.report import EdgeMetrics
from mesh.traffic_metrics.trends import WINDOW_S, Period, Trend

CALLS_MIN: Final = 3
LASTING_POLLS: Final = 4  # of the window's six; a restart or a pause for garbage collection is shorter
STANDS_OUT: Final = 6.0  # times the delay of unrelated services
Z_MIN: Final = 3.0  # standard deviations
_Z_MIN_IF_DRASTIC: Final = 2.0
_DRASTIC_FACTOR: Final = 4.0


class Symptoms:
    """An edge's last minute, compared with `normal`. `extra_ms`, `failed` and `rejected` are totals beyond that."""

    def __init__(self, edge: EdgeMetrics, normal: Period) -> None:
        self.edge, self.normal = edge, normal
        self.source, self.destination = fold(edge.source), fold(edge.destination)
        self.pool: Symptoms | None = None  # the calls of all callers, if those fail
        self.is_cut = False  # its destination has no healthy instance, and its calls have ceased to succeed
        self.has_resumed = False  # an outage of its destination, or a deny, has just ended
        self.is_tcp = edge.protocol != "http"
        counts, usual, hanging = edge.counts, normal.counts, sum(edge.stalled.ages)
        if hanging:
            total_ms = counts.total_ms + trends.estimate_ms(edge.stalled.ages)
            counts = replace(counts, failed=max(counts.failed, hanging), total_ms=total_ms)
        self.counts, now = counts, Period(counts=counts)
        self.calls = max(1, counts.requests, counts.failed, counts.denied)
        self.failed = self._excess(counts.failed, usual.failed) if trends.fails_more(now, normal) else 0.0
        self.is_stalled = self.is_tcp and hanging > 0  # the callers' bytes cannot be delivered
        if 2 * hanging >= self.calls or self.is_stalled:  # callers that wait make no further calls
            self.failed = counts.failed
        self.rejected = self._excess(max(counts.refused, counts.denied), max(usual.refused, usual.denied))
        self.extra_ms = trends.extra_ms(now, normal)
        self.is_slow = self.is_slower = self.extra_ms > 0 and trends.is_slower(now, normal)
        if self.is_tcp:  # a blocking read, as from a queue, is normally unanswered for most of the time
            self.is_slow = self.is_slow and usual.total_ms / normal.seconds < 500.0 * max(1, edge.open)
        elif self.is_slow:
            self.is_slow = _has_shifted(*trends.comparable(counts, usual))

    @property
    def delay_ms(self) -> float:
        """The extra time of the average call."""
        return self.extra_ms / self.calls

    @property
    def can_block_caller(self) -> bool:
        """True if the extra time can keep a thread or a pooled connection busy, so that the caller's requests queue."""
        return self.is_slow and self.extra_ms >= 1000.0 * WINDOW_S / 2

    @property
    def can_fail_check(self) -> bool:
        """True if its calls have lately hung or mostly failed, so that a caller's health check may fail with them."""
        mostly_fails = self.failed > 0 and 2 * self.counts.failed >= self.calls
        return (self.is_stalled or self.can_block_caller or mostly_fails) and self.lasts()

    @property
    def surplus_failed(self) -> float:
        """The failures beyond the normal error rate, even if they may be chance."""
        return max(self.failed, self.counts.failed - self.calls * trends.failed_share(self.normal.counts))

    def lasts(self, *, delay_ms: float = 0.0, upstreams: Sequence[Symptoms] = ()) -> bool:
        """Return whether failures or a delay have lasted, and are not over. Those of `upstreams` do not count.

        A rarely used edge needs them in each poll that has calls.
        """
        if self.edge.trend.recent is None or (self.pool and self.pool.lasts(delay_ms=math.inf, upstreams=upstreams)):
            return True
        polls = {}
        for age, poll in enumerate(self.edge.trend.recent):
            below = [(edge, own) for edge in upstreams for own in (edge.edge.trend.recent or ())[age : age + 1]]
            failed = poll.counts.failed - sum(own.counts.failed for edge, own in below if edge.failed)
            own_ms = trends.extra_ms(poll, self.normal) - sum(trends.extra_ms(own, edge.normal) for edge, own in below)
            calls = self.calls * poll.seconds / WINDOW_S if self.is_tcp else poll.counts.requests
            is_slow = trends.is_slower(poll, self.normal) and own_ms >= delay_ms * calls
            if not poll.counts.is_empty:
                polls[age] = is_slow or (min(failed, self.failed) > 0 and trends.fails_more(poll, self.normal))
        results = list(polls.values())
        is_constant = bool(polls) and all(results) and max(polls) - min(polls) + 1 >= LASTING_POLLS
        has_no_gap = all(map(any, pairwise(results[: LASTING_POLLS + 1])))
        return is_constant or (sum(results) >= LASTING_POLLS and has_no_gap)

    def ignore_long_calls(self) -> None:
        """Take the calls of over five seconds out of the extra time."""
        now = Period(counts=trends.without_long_calls(self.counts))
        self.extra_ms, self.is_slower = trends.extra_ms(now, self.normal), trends.is_slower(now, self.normal)
        self.is_slow &= self.is_slower

    def _excess(self, count: int, usual: int) -> float:
        total = max(self.normal.counts.requests, usual)
        if count < CALLS_MIN or (usual and z_score(count, self.calls, usual, total) < Z_MIN):
            return 0.0
        if 0 < count * total < self.calls:  # the normal has too few calls to show even one failure at this rate
            return 0.0
        return count - self.calls * usual / max(1, total)


def pool_callers(edges: Sequence[Symptoms]) -> None:
    """Confirm the symptoms that are more than chance only for all callers of a service together."""
    groups: dict[str, list[Symptoms]] = {edge.destination: [] for edge in edges if edge.counts.failed or edge.is_slower}
    for edge in edges:
        if edge.destination in groups and not edge.is_tcp:
            groups[edge.destination].append(edge)
    for group in (group for group in groups.values() if len(group) > 1):
        counts, trend = sum((e.counts for e in group), NOTHING), sum((e.edge.trend for e in group), Trend())
        pool = Symptoms(EdgeMetrics("", "", "http", 0.0, counts, trend=trend), trend.normal)
        for edge in group:
            edge.is_slow |= edge.is_slower and pool.is_slow
            if pool.failed and trends.fails_more(Period(counts=edge.counts), edge.normal):
                edge.pool, edge.failed = pool, edge.failed or pool.failed * edge.counts.failed / counts.failed


def _has_shifted(now: Counts, normal: Counts) -> bool:
    """Return whether significantly more calls exceed some bucket's bound. A single outlier moves only the mean."""
    calls, usual = sum(now.latencies), sum(normal.latencies)
    is_drastic = trends.mean_ms(now) >= _DRASTIC_FACTOR * trends.mean_ms(normal)
    return any(
        z_score(calls - faster, calls, sum(normal.latencies[bucket + 1 :]), usual)
        >= (_Z_MIN_IF_DRASTIC if is_drastic else Z_MIN)
        for bucket, faster in enumerate(accumulate(now.latencies))
        if calls - faster >= min(calls, CALLS_MIN)
    )


def z_score(count: int, total: int, usual: int, usual_total: int) -> float:
    """Return the statistic of the two-proportion z-test."""
    pooled = (count + usual) / (total + usual_total)
    variance = pooled * (1 - pooled) * (1 / total + 1 / usual_total)
    return (count / total - usual / usual_total) / math.sqrt(variance) if variance > 0 else 0.0
