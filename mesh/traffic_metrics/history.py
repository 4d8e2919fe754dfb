"""The trends of one agent's edges and routes, from its stored hour."""

from collections.abc import Iterator, Sequence
from itertools import zip_longest
from statistics import median_high
from typing import Final

from msgspec.structs import replace

from mesh.names import fold
from mesh.traffic_metrics import trends
from mesh.traffic_metrics.counts import NONE_STALLED, NOTHING, Counts
from mesh.traffic_metrics.memory import Edge, Memory, Reading
from mesh.traffic_metrics.report import MetricsRequest, TrafficMetrics, build_report
from mesh.traffic_metrics.routes import RouteCounts, sum_routes
from mesh.traffic_metrics.trends import WINDOW_S, Period, Trend

SAMPLED_MINUTES_MAX: Final = 15  # spread over the hour; this bounds the cost of a query
_IDLE_POLLS: Final = 3  # the one before them may have the calls that failed when the traffic stopped


def report_with_trends(memory: Memory, request: MetricsRequest) -> TrafficMetrics:
    """Build an agent's report. That of the last minute also has what `suspects.rank` needs."""
    report = build_report(memory, request)
    if request.window_s != WINDOW_S:
        return report
    history = _History(memory)
    if report.routes is not None:
        return replace(report, routes=tuple(history.with_extra_time(fold(request.service), report.routes)))
    edges = tuple(replace(e, trend=history.trend((e.source, e.destination, e.protocol))) for e in report.edges)
    changed = (e for e in edges if e.trend.since_s or trends.rejects_more(e.counts, e.trend.normal.counts))
    if degraded := {edge.destination for edge in changed}:
        report = replace(report, instances=memory.instances(WINDOW_S, degraded))
    return replace(report, edges=edges, mix_ms=history.mix_ms())


class _History:
    """A view of a `Memory` for one query."""

    def __init__(self, memory: Memory) -> None:
        self._memory = memory
        self._polls, self._minutes = memory.past()
        older = self._minutes[1:] if self._minutes[2:] else self._minutes  # the newest one overlaps the window
        self._sampled = older[::-1][:: 1 + len(older) // (SAMPLED_MINUTES_MAX + 1)]

    def trend(self, edge: Edge) -> Trend:
        """Return the trend of an edge."""
        minutes = [_period(minute, edge) for minute in self._sampled if edge in minute.edges]
        normal = trends.total(chosen := trends.normal_minutes(minutes))
        # The traffic may have begun at the end of its first minute.
        rate = median_high([m.counts.requests / m.seconds for m in chosen if m is not minutes[0]] or [0.0])
        recent = tuple(_period(poll, edge) for poll in self._polls)
        gap = self._memory.gap(edge, self._polls[:_IDLE_POLLS])
        calls = trends.calls_since_failure(recent)
        trend = Trend(normal=normal, recent=(), normal_rate=rate, gap=gap, calls_since_failure=calls)
        if not normal.counts.is_empty and not any(trends.is_degraded(poll, normal) for poll in recent):
            return trend
        since_s = trends.onset(self._past(edge), normal)
        # The minute of the onset may have so few failures that it looks normal.
        ended = (minute for minute in self._sampled if minute.ended_at + self._memory.unix_offset_s <= since_s)
        if earlier := [
            period for minute in ended if edge in minute.edges and (period := _period(minute, edge)) in chosen
        ]:
            normal = trends.total(earlier)
        return replace(trend, normal=normal, recent=recent, since_s=since_s)

    def _past(self, edge: Edge) -> Iterator[tuple[float, Period]]:
        """Yield the periods with their starts, newest first. A minute in which failures began is split there."""
        offset_s = self._memory.unix_offset_s
        for poll in self._polls:
            yield poll.began_at + offset_s, _period(poll, edge)
        for minute, previous in zip_longest(self._minutes, self._minutes[1:]):
            period = _period(minute, edge)
            if edge in minute.before_failures and not (previous and _period(previous, edge).counts.failed):
                at, counts = minute.before_failures[edge]
                yield at + offset_s, Period(counts=period.counts.since(counts), seconds=max(1.0, minute.ended_at - at))
                period = Period(counts=counts, seconds=max(1.0, at - minute.began_at))
            yield minute.began_at + offset_s, period

    def with_extra_time(self, service: str, routes: Sequence[RouteCounts]) -> Iterator[RouteCounts]:
        """Set `extra_ms` of the routes that have slowed down."""
        for route, periods in zip(routes, self._compare(service, routes)[0], strict=True):
            yield replace(route, extra_ms=trends.extra_ms(*periods)) if trends.is_slower(*periods) else route

    def mix_ms(self) -> dict[str, float]:
        """Return `trends.mix_ms` for each local service, unless all its routes are fast."""
        found = {}
        for service in sorted({service for poll in self._polls for service in poll.routes}):
            routes = self._memory.routes(service, WINDOW_S)
            if any(route.mean_ms > trends.EXTRA_MS_MIN for route in routes):
                found[service] = trends.mix_ms(*self._compare(service, routes))
        return found

    def _compare(self, service: str, routes: Sequence[RouteCounts]) -> tuple[list[tuple[Period, Period]], Period]:
        """Return each route's calls with its normal, and the normal of the whole service."""
        minutes = [rows for minute in self._sampled if (rows := minute.routes_of(service))]
        totals = [sum(map(_route_period, rows), Period()) for rows in minutes]
        normal = trends.normal_minutes(totals)
        usual = sum_routes(row for rows, total in zip(minutes, totals, strict=True) if total in normal for row in rows)
        by_key = {row.key: _route_period(row) for row in usual}
        return [(_route_period(route), by_key.get(route.key, Period())) for route in routes], trends.total(normal)


def _route_period(route: RouteCounts) -> Period:
    return Period(counts=replace(route.counts, total_ms=route.total_ms))


def _period(reading: Reading, edge: Edge) -> Period:
    """Return an edge's calls. Here a stalled call counts as failed for as long as it hangs."""
    counts = reading.edges.get(edge, NOTHING)
    if (uncounted := sum(reading.stalled.get(edge, NONE_STALLED).ages) - counts.failed) > 0:
        counts += Counts(requests=uncounted, failed=uncounted)
    return Period(counts=counts, seconds=max(1.0, reading.ended_at - reading.began_at))
