"""The requests of a service by route: a method and a path template that was learned from traffic.

`path_template` replaces segments that look like IDs. Names, such as those in `/users/ann`, look like any other word, so
a segment is also collapsed to `*` where it has many values. A value that stands out among them stays, because random
paths would otherwise hide the real routes beside them. Workers see different values, so each merge collapses again.

If too many routes remain, those that fail most or are slowest keep their rows, and the heaviest get the other rows.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from mesh.traffic_metrics.counts import Counts

ROUTES_MAX: Final = 80  # of a service; the lightest of any more count as `OTHER`
WORST_MAX: Final = 10  # rows that are reserved for the failing routes, and as many for the slowest
VALUES_MAX: Final = 72  # of one segment; few APIs have more resources on one level
RARE_VALUES_MAX: Final = 24  # the same for values that had fewer than `REPEATED` requests
REPEATED: Final = 3
STANDS_OUT: Final = 3.0  # times the weight of the heaviest value beyond `VALUES_MAX`, or else of the lightest
_FAILURE_WEIGHT: Final = 10.0  # in requests
_REQUEST_MS: Final = 50.0  # the latency that weighs as much as one more request
_DEPTH_MAX: Final = 8  # above that of any template

RouteKey = tuple[str, str]  # the method and the path template
GRPC: Final = "gRPC"  # in place of the method; its paths are never collapsed
OTHER: Final[RouteKey] = ("*", "/**")


class RouteCounts(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """The requests of one route. `total_ms` is the sum of their latencies. Only an agent's report has the `rate`."""

    key: RouteKey
    counts: Counts
    total_ms: float
    rate: float = 0.0
    extra_ms: float = 0.0  # also only there: the part of `total_ms` beyond the normal, if the route has slowed down

    def __add__(self, other: RouteCounts) -> RouteCounts:
        counts, total_ms = self.counts + other.counts, self.total_ms + other.total_ms
        rate, extra_ms = self.rate + other.rate, self.extra_ms + other.extra_ms
        return RouteCounts(key=self.key, counts=counts, total_ms=total_ms, rate=rate, extra_ms=extra_ms)

    @property
    def mean_ms(self) -> float:
        return self.total_ms / max(1, self.counts.requests)


class RouteScore:
    """The totals that decide whether a route gets a row. A worker lets them decay, so they are not whole numbers."""

    __slots__ = ("failed", "requests", "total_ms")

    def __init__(self, requests: float = 0.0, failed: float = 0.0, total_ms: float = 0.0) -> None:
        self.requests = requests
        self.failed = failed
        self.total_ms = total_ms

    def add(self, requests: float, failed: float, total_ms: float) -> None:
        self.requests += requests
        self.failed += failed
        self.total_ms += total_ms

    def decay(self, factor: float) -> None:
        self.requests *= factor
        self.failed *= factor
        self.total_ms *= factor

    @property
    def weight(self) -> float:
        """The number of requests. Failures and latency add to it, unless they may be chance."""
        trouble = _FAILURE_WEIGHT * self.failed + self.total_ms / _REQUEST_MS
        return self.requests + (trouble if self.requests >= REPEATED else 0.0)


def collapse(scores: Mapping[RouteKey, RouteScore], rare_max: int = RARE_VALUES_MAX) -> dict[RouteKey, RouteKey]:
    """Return the route that each template counts for. There are at most `ROUTES_MAX`, besides `OTHER`."""
    routes = {key: key for key in scores}
    if len(routes) <= rare_max:
        return routes
    weights = {key: score.weight for key, score in scores.items()}
    paths = {key: key[1].split("/", _DEPTH_MAX) for key in weights if key[0] != GRPC and key != OTHER}
    routes.update(_collapse_level(paths, weights, 1, rare_max))
    totals = {route: RouteScore() for route in sorted({*routes.values()})}
    for key, route in routes.items():
        totals[route].add(scores[key].requests, scores[key].failed, scores[key].total_ms)
    kept = _kept_routes(totals)
    return {key: route if route in kept else OTHER for key, route in routes.items()}


def _kept_routes(scores: Mapping[RouteKey, RouteScore]) -> set[RouteKey]:
    """Choose the routes that get a row. Adding `REPEATED` to each divisor ranks a single bad request lower."""
    heaviest = sorted(scores, key=lambda key: -scores[key].weight)
    failing = sorted(heaviest, key=lambda key: -scores[key].failed / (scores[key].requests + REPEATED))
    slowest = sorted(heaviest, key=lambda key: -scores[key].total_ms / (scores[key].requests + REPEATED))
    return set(list(dict.fromkeys(failing[:WORST_MAX] + slowest[:WORST_MAX] + heaviest))[:ROUTES_MAX])


def _collapse_level(
    paths: Mapping[RouteKey, list[str]], weights: Mapping[RouteKey, float], depth: int, rare_max: int
) -> Iterator[tuple[RouteKey, RouteKey]]:
    """Collapse the segments from `depth` on, in paths whose earlier segments are equal."""
    values: dict[str, float] = {}
    for key, segments in paths.items():
        if depth < len(segments) and segments[depth] not in ("", "*", "**"):
            values[segments[depth]] = values.get(segments[depth], 0.0) + weights[key]
    collapsed = _variable_values(values, rare_max)
    below: dict[str, dict[RouteKey, list[str]]] = {}
    for key, segments in paths.items():
        if depth >= len(segments):
            yield key, (key[0], "/".join(segments))
            continue
        if segments[depth] in collapsed:
            segments[depth] = "*"
        below.setdefault(segments[depth], {})[key] = segments
    for group in below.values():
        yield from _collapse_level(group, weights, depth + 1, rare_max)


def _variable_values(weights: Mapping[str, float], rare_max: int) -> set[str]:
    """Return the values of one segment that become `*`."""
    if len(weights) <= VALUES_MAX and sum(one < REPEATED for one in weights.values()) <= rare_max:
        return set()
    usual = sorted(weights.values(), reverse=True)[: VALUES_MAX + 1][-1]
    return {value for value, weight in weights.items() if weight < max(REPEATED, STANDS_OUT * usual)}


def sum_routes(rows: Iterable[RouteCounts], routes: Mapping[RouteKey, RouteKey] = {}) -> tuple[RouteCounts, ...]:
    """Add up the rows of each route. `routes` has the keys that count for another."""
    total: dict[RouteKey, RouteCounts] = {}
    for row in rows:
        key = routes.get(row.key, row.key)
        total[key] = total[key] + row if key in total else replace(row, key=key)
    return tuple(total.values())


def merge_routes(rows: Iterable[RouteCounts]) -> tuple[RouteCounts, ...]:
    """Add up and collapse the rows of one service. Only a worker has enough history to call a value rare."""
    summed = sum_routes(rows)
    scores = {row.key: RouteScore(row.counts.requests, row.counts.failed, row.total_ms) for row in summed}
    return sum_routes(summed, collapse(scores, VALUES_MAX))
