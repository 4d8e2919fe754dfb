"""Evaluation of a canary: the request counters of all sidecars, compared with thresholds."""

from collections.abc import Iterable, Sequence

import msgspec

from mesh.proxy.target_report import TargetReport


class ResponseCounts(msgspec.Struct, frozen=True):
    """Counters for the outcomes of a set of requests. The fields are those of `TargetReport`."""

    requests: int = 0
    errors: int = 0
    latencies: tuple[int, ...] = ()

    def less(self, other: "ResponseCounts") -> "ResponseCounts":
        """Return the increase of these counters since the earlier reading `other`."""
        before = (*other.latencies, *(0,) * len(self.latencies))
        return ResponseCounts(
            self.requests - other.requests,
            self.errors - other.errors,
            tuple(now - then for now, then in zip(self.latencies, before, strict=False)),
        )

    def more(self, other: "ResponseCounts") -> "ResponseCounts":
        """Return the sum of both sets of counters."""
        size = max(len(self.latencies), len(other.latencies))
        one, two = ((*latencies, *(0,) * (size - len(latencies))) for latencies in (self.latencies, other.latencies))
        return ResponseCounts(
            self.requests + other.requests, self.errors + other.errors, tuple(map(sum, zip(one, two, strict=True)))
        )

    @property
    def error_percent(self) -> float:
        """The percentage of requests that failed."""
        return 100.0 * self.errors / self.requests if self.requests else 0.0

    def latency_ms(self, quantile: float, bounds_ms: Sequence[float]) -> float:
        """Return the latency at a quantile, assuming an even distribution within each bucket."""
        wanted = quantile * sum(self.latencies)
        least = 0.0
        for count, most in zip(self.latencies, bounds_ms, strict=False):
            if count and wanted <= count:
                return least + (most - least) * wanted / count
            wanted -= count
            least = most
        return least


class Limits(msgspec.Struct, frozen=True):
    """The thresholds of a canary.

    They apply from `requests_min` requests on. A `p99_ms_max` of 0 allows any latency.
    """

    error_percent_max: float
    p99_ms_max: float
    requests_min: int

    def problem(self, seen: ResponseCounts, bounds_ms: Sequence[float]) -> str:
        """Describe the exceeded threshold (error rate or p99). Return "" if there is none or too few requests."""
        if seen.requests < self.requests_min:
            return ""
        if seen.error_percent > self.error_percent_max:
            return (
                f"{seen.errors} of {seen.requests} requests failed: {seen.error_percent:.3g} %, more than "
                f"{self.error_percent_max:g} %"
            )
        p99_ms = seen.latency_ms(0.99, bounds_ms)
        if 0 < self.p99_ms_max < p99_ms:
            return f"p99 latency is {p99_ms:.0f} ms, more than {self.p99_ms_max:g} ms"
        return ""


class Watch:
    """The total counters of one subset since the first reading. Workers may start, stop or reset their counters."""

    def __init__(self, subset: str) -> None:
        self.seen = ResponseCounts()
        self._subset = subset
        self._last: dict[str, ResponseCounts] = {}  # by worker
        self._knows_all = False

    def look(self, reports: Iterable[TargetReport], *, complete: bool) -> None:
        """Add a reading of the current counters. `complete` is True if every agent has responded."""
        for report in reports:
            if report.target.rpartition(".")[0] != self._subset:
                continue
            now = ResponseCounts(report.requests, report.errors, report.latencies)
            before = self._last.get(report.worker)
            if before is None and not self._knows_all:
                before = now  # the counters may include requests from before the first reading
            if before is None or now.requests < before.requests:
                before = ResponseCounts()
            if now.requests > before.requests:
                self.seen = self.seen.more(now.less(before))
            self._last[report.worker] = now
        self._knows_all = self._knows_all or complete
