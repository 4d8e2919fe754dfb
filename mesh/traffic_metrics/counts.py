"""Request counts by outcome and latency, for one caller and one service."""

import math
from collections.abc import Mapping, Sequence
from itertools import zip_longest
from typing import Literal, get_args

import msgspec

# Upper bounds in milliseconds: Envoy's default histogram buckets.
BOUNDS_MS = (
    0.5, 1.0, 5.0, 10.0, 25.0, 50.0, 100.0, 250.0, 500.0, 1000.0, 2500.0, 5000.0, 10000.0, 30000.0, 60000.0, 300000.0,
    600000.0, 1800000.0, 3600000.0,
)  # fmt: skip
# The reasons why a service's sidecar resets a TCP connection. Agents exchange their positions, so a new one goes last.
CutReason = Literal["idle", "age", "denied", "untrusted", "revoked", "listener", "outdated"]
CUT_REASONS: tuple[CutReason, ...] = get_args(CutReason)
ROUTINE_CUTS = frozenset(("idle", "age"))  # a pool expects these
_FAILURES_PER_CUT = 10  # a client fails a few requests before it has replaced a connection
FEW_FOR_MEDIAN = 20
FEW_FOR_P99 = 100
_Z = 1.96  # the z-score of a 95 % confidence interval
_SPARSE = 5  # with fewer samples in a bucket, interpolation would be meaningless


class Counts(msgspec.Struct, frozen=True, array_like=True):
    """Request counts by outcome, and a latency histogram.

    `requests` is the total. It includes the numbers in `failed` and in `refused` (4xx responses). `denied` is the
    number of denials by an intention. If the caller has a sidecar, these are also included in `refused`. `latencies` is
    the count in each histogram bucket, without trailing empty buckets.

    `failed` includes `overflowed` (rejected by the caller's circuit breaker) and `not_http` (connections to an HTTP
    service that carried another protocol).

    `bytes_sent` and `bytes_received` are those of the caller's TCP connections, including open ones.

    `unreached` are the TCP connections that the destination's sidecar could not pass to its application.

    `total_ms` is the sum of the latencies. For TCP, it is the time in which the caller's bytes had no response yet.
    `retries` are in addition to `requests`, and `retries_denied` are those that a retry budget prevented. `limited`
    are the attempts that an instance rejected at its limit of concurrent requests.

    `cuts` are the TCP connections that the destination's sidecar has reset, for each of `CUT_REASONS`. The caller's
    sidecar cannot tell those from resets by the application, so the merged report takes them out of `failed`.
    """

    requests: int = 0
    failed: int = 0
    refused: int = 0
    denied: int = 0
    latencies: tuple[int, ...] = ()
    overflowed: int = 0
    not_http: int = 0
    bytes_sent: int = 0
    bytes_received: int = 0
    unreached: int = 0
    total_ms: float = 0.0
    retries: int = 0
    retries_denied: int = 0
    limited: int = 0
    cuts: tuple[int, ...] = ()

    def __add__(self, other: Counts) -> Counts:
        return Counts(
            self.requests + other.requests,
            self.failed + other.failed,
            self.refused + other.refused,
            self.denied + other.denied,
            added(self.latencies, other.latencies),
            self.overflowed + other.overflowed,
            self.not_http + other.not_http,
            self.bytes_sent + other.bytes_sent,
            self.bytes_received + other.bytes_received,
            self.unreached + other.unreached,
            self.total_ms + other.total_ms,
            self.retries + other.retries,
            self.retries_denied + other.retries_denied,
            self.limited + other.limited,
            added(self.cuts, other.cuts) if other.cuts else self.cuts,
        )

    def since(self, before: Counts) -> Counts:
        """Return the increase in each counter since the earlier counts `before`.

        If the number of requests or denials has decreased, the counters were reset, and the current counts are
        returned.
        """
        if self.requests < before.requests or self.denied < before.denied:
            return self
        latencies = [a - b for a, b in zip_longest(self.latencies, before.latencies, fillvalue=0)]
        return Counts(
            self.requests - before.requests,
            max(0, self.failed - before.failed),
            max(0, self.refused - before.refused),
            self.denied - before.denied,
            trimmed([max(0, count) for count in latencies]),
            max(0, self.overflowed - before.overflowed),
            max(0, self.not_http - before.not_http),
            max(0, self.bytes_sent - before.bytes_sent),
            max(0, self.bytes_received - before.bytes_received),
            max(0, self.unreached - before.unreached),
            max(0.0, self.total_ms - before.total_ms),
            max(0, self.retries - before.retries),
            max(0, self.retries_denied - before.retries_denied),
            max(0, self.limited - before.limited),
            trimmed([max(0, a - b) for a, b in zip_longest(self.cuts, before.cuts, fillvalue=0)]),
        )

    @property
    def failed_at_either_end(self) -> int:
        """The failures including `unreached`. Callers see some of those as resets, so the two are not added."""
        return max(self.failed, self.unreached)

    @property
    def cuts_by_reason(self) -> dict[str, int]:
        return {reason: count for reason, count in zip(CUT_REASONS, self.cuts, strict=False) if count}

    @property
    def is_empty(self) -> bool:
        """True if there were no requests, denials, failures, cuts, bytes or waits."""
        has_data = self.bytes_sent or self.bytes_received or self.total_ms >= 1.0
        return not (self.requests or self.denied or self.failed_at_either_end or self.cuts or has_data)

    @property
    def failed_at_least(self) -> float:
        """A lower bound on the error rate: the lower end of the 95 % Wilson score interval."""
        if not self.failed or not self.requests:
            return 0.0
        share, number = min(1.0, self.failed / self.requests), self.requests
        middle = share + _Z * _Z / (2 * number)
        spread = _Z * math.sqrt(share * (1 - share) / number + _Z * _Z / (4 * number * number))
        return max(0.0, (middle - spread) / (1 + _Z * _Z / number))


NOTHING = Counts()


class Stalled(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """The stalled requests or TCP connections that are still open. `ages` is a histogram like `Counts.latencies`."""

    ages: tuple[int, ...] = ()
    oldest_s: float = 0.0

    def __add__(self, other: Stalled) -> Stalled:
        return Stalled(ages=added(self.ages, other.ages), oldest_s=max(self.oldest_s, other.oldest_s))


NONE_STALLED = Stalled()


class Percentile(msgspec.Struct, frozen=True):
    """A latency percentile. If `is_bound` is true, the actual percentile is at most `milliseconds`."""

    milliseconds: float
    is_bound: bool


def cuts_explain(cuts: Mapping[str, int], failed: float) -> bool:
    """Return whether the connections that a caller has lost, by reason, are enough for its `failed` requests."""
    return _FAILURES_PER_CUT * sum([count for reason, count in cuts.items() if reason not in ROUTINE_CUTS]) >= failed


def added(one: Sequence[int], other: Sequence[int]) -> tuple[int, ...]:
    """Return the sum of two histograms."""
    return tuple([a + b for a, b in zip_longest(one, other, fillvalue=0)])


def trimmed(latencies: Sequence[int]) -> tuple[int, ...]:
    """Return the histogram without its trailing empty buckets."""
    size = len(latencies)
    while size and not latencies[size - 1]:
        size -= 1
    return tuple(latencies[:size])


def percentile(latencies: Sequence[int], share: float, bounds_ms: Sequence[float]) -> Percentile | None:
    """Estimate a percentile of a latency histogram. `share` is between 0 and 1, such as 0.99 for p99.

    `bounds_ms` holds the upper bound of each bucket. The estimate is interpolated within its bucket, or is the bucket's
    upper bound if the bucket has fewer than 5 samples. Return None if the histogram has fewer than 20 samples, or fewer
    than 100 for a percentile above the median.
    """
    number = sum(latencies)
    if number < (FEW_FOR_MEDIAN if share <= 0.5 else FEW_FOR_P99):
        return None
    wanted, below = share * number, 0
    for bucket, count in enumerate(latencies):
        if count and below + count >= wanted:
            if bucket >= len(bounds_ms):
                break
            least, most = bounds_ms[bucket - 1] if bucket else 0.0, bounds_ms[bucket]
            if count < _SPARSE:
                return Percentile(most, is_bound=True)
            return Percentile(least + (most - least) * (wanted - below) / count, is_bound=False)
        below += count
    return Percentile(bounds_ms[-1], is_bound=False)  # above the highest bound
