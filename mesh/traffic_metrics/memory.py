"""One agent's history of request counts: in detail for the last minute, and per minute for the last hour."""

from collections import Counter, deque
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Final

import msgspec
from msgspec.structs import replace

from mesh.names import fold
from mesh.traffic_metrics.counts import NONE_STALLED, NOTHING, Counts, Stalled
from mesh.traffic_metrics.egress import EgressRow
from mesh.traffic_metrics.gaps import Flow, Gap, has_success
from mesh.traffic_metrics.instances import InstanceMetrics, InstanceSum, with_confirmed_latencies, without_latency
from mesh.traffic_metrics.routes import RouteCounts, merge_routes

MINUTES = 60
WINDOW_S_MAX = MINUTES * 60.0
EDGES_MAX = 4000  # per minute; the quietest edges above this are merged under the source `*`
LONG_CALL_S: Final = 5.0  # an HTTP call that lasts this long, such as a WebSocket or a gRPC stream, counts as open
ABSENT_S_MAX: Final = 600.0  # a worker that has not reported for this long has exited
ENVOY_REPORT_S = 10.0  # Envoy reports each open connection and request this often

Edge = tuple[str, str, str]  # source, destination, protocol
ServiceRoutes = tuple[tuple[str, tuple[RouteCounts, ...]], ...]  # a service is listed for each of its listeners


class Counted(msgspec.Struct, frozen=True, array_like=True):
    """The requests from one caller (`source`) to one service, as counted by one proxy worker process.

    The pair of `number` and `source` identifies the counter for as long as that process runs. `open` is the current
    number of TCP connections, or of HTTP calls that have lasted `LONG_CALL_S`.
    """

    number: int
    source: str
    destination: str
    protocol: str
    counts: Counts
    open: int = 0
    stalled: Stalled = NONE_STALLED
    open_failed: int = 0  # the part of `open` that has already counted as failed

    @property
    def key(self) -> tuple[int, str, str]:
        return self.number, self.source, self.protocol


class ExportFailure(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """A reason why spans or access logs are lost. `service` is empty if it concerns all proxies of the node."""

    node: str = ""
    service: str = ""
    reason: str
    fix: str
    header: str = ""  # the trace header, if its format is the reason


class Shown(msgspec.Struct, frozen=True):
    """A snapshot of all request counters of one proxy worker process, and its uptime in seconds (`lived_s`).

    Unlike the other counts, those of `instances` and `routes` are since the previous snapshot. If it `is_partial`, it
    lacks some of the rows that are as they were then.
    """

    lived_s: float
    rows: tuple[Counted, ...]
    egress: tuple[EgressRow, ...] = ()
    instances: tuple[InstanceMetrics, ...] = ()
    routes: ServiceRoutes = ()
    export_failures: tuple[ExportFailure, ...] = ()
    is_partial: bool = False


class Reading(msgspec.Struct, frozen=True):
    """The requests counted in one time interval, for each combination of source, destination and protocol.

    `stalled` is the state at its end. For the edges that began to fail within a minute, `before_failures` has the end
    of the last poll without failures, and the counts until then.
    """

    began_at: float
    ended_at: float
    edges: dict[Edge, Counts]
    stalled: dict[Edge, Stalled] = {}
    instances: tuple[InstanceMetrics, ...] = ()  # kept only for the last minute
    routes: dict[str, bytes] = {}  # by service; encoded, because an hour of them as objects would take megabytes
    before_failures: dict[Edge, tuple[float, Counts]] = {}

    def counts(self) -> Iterator[tuple[Edge, Counts]]:
        """Return the counts, and then the `ages`."""
        return chain(self.edges.items(), self.ages())

    def ages(self) -> Iterator[tuple[Edge, Counts]]:
        """Return the ages of the stalled requests as latencies."""
        return ((edge, Counts(latencies=one.ages)) for edge, one in self.stalled.items() if edge[2] == "http")

    def routes_of(self, service: str) -> list[RouteCounts]:
        """Return the routes of a service."""
        packed = self.routes.get(service)
        return msgspec.msgpack.decode(packed, type=list[RouteCounts]) if packed else []


class _Snapshot(msgspec.Struct, frozen=True, kw_only=True):
    """A worker's counters at the time `at`, by `Counted.key`."""

    counters: dict[tuple[int, str, str], Counts]
    lived_s: float
    at: float


class _Interval:
    """The calls since the last poll."""

    def __init__(self) -> None:
        self.edges: dict[Edge, Counts] = {}
        self.instances = InstanceSum()
        self.routes: dict[str, list[RouteCounts]] = {}


class Memory:
    """One agent's history of request counts, built by periodically polling its proxy worker processes.

    Times are monotonic seconds unless noted.
    """

    def __init__(self) -> None:
        self._workers: dict[int, _Snapshot] = {}
        self._interval = _Interval()
        self._open: dict[int, list[Counted]] = {}  # by worker, the rows with open connections
        self._read_at: float | None = None
        self._first_read_at = 0.0
        self._readings: deque[Reading] = deque()  # the last minute
        self._minutes: deque[tuple[int, Reading]] = deque(maxlen=MINUTES + 1)  # keyed by Unix minute
        self._last_at: dict[Edge, float] = {}  # in Unix time
        self._flows: dict[Edge, Flow] = {}
        self._called_earlier: set[str] = set()  # the destinations in the counters that a previous agent has read
        self.unix_offset_s = 0.0  # Unix time minus monotonic time

    def add(self, worker: int, shown: Shown, now: float) -> None:
        """Add a worker's calls since its previous snapshot to the current interval.

        A process that started after the first poll is counted from zero, even if it missed a poll. For an older
        process that appears for the first time, only later increases are recorded, because its counts may be from any
        time while the agent was down.
        """
        before = self._workers.get(worker)
        if before is not None and shown.lived_s < before.lived_s:
            before = None  # another process has got its ID
        counters = {row.key: row.counts for row in shown.rows}
        if shown.is_partial and before is not None:
            counters = before.counters | counters
        self._workers[worker] = _Snapshot(counters=counters, lived_s=shown.lived_s, at=now)
        interval = self._interval
        self._open[worker] = [row for row in shown.rows if row.open or row.stalled.ages]
        if self._read_at is None or (before is None and shown.lived_s > now - self._first_read_at):
            self._called_earlier.update(fold(row.destination) for row in shown.rows)
            return
        interval.instances.add(shown.instances)
        for service, rows in shown.routes:
            interval.routes.setdefault(fold(service), []).extend(rows)
        for row in shown.rows:
            new = row.counts.since(NOTHING if before is None else before.counters.get(row.key, NOTHING))
            if not new.is_empty:
                edge = (row.source, row.destination, row.protocol)
                interval.edges[edge] = interval.edges[edge] + new if edge in interval.edges else new

    def take(self, workers: Mapping[int, Shown], now: float, unix_s: float) -> None:
        """`add` these snapshots, and end the current interval."""
        for worker, shown in workers.items():
            self.add(worker, shown, now)
        began_at, self._read_at = self._read_at, now
        self.unix_offset_s = unix_s - now
        interval, self._interval = self._interval, _Interval()
        self._workers = {worker: last for worker, last in self._workers.items() if now - last.at < ABSENT_S_MAX}
        self._last_at.update(dict.fromkeys(self.open, unix_s))
        if began_at is None:
            self._first_read_at = now
            return
        packed = {service: _pack(rows) for service, rows in interval.routes.items() if rows}
        confirmed = with_confirmed_latencies(interval.instances.total())
        reading = Reading(began_at, now, interval.edges, stalled=self.stalled, instances=confirmed, routes=packed)
        self._remember(reading, unix_s)

    def keep_open(self, running: Container[int]) -> None:
        """Forget the open connections of all other workers. Their counters stay, as one may only be reconnecting."""
        self._open = {worker: rows for worker, rows in self._open.items() if worker in running}

    @property
    def open(self) -> Counter[Edge]:
        """The open connections of each edge at the latest poll, however long ago they were opened."""
        total: Counter[Edge] = Counter()
        for row in chain.from_iterable(self._open.values()):
            total[row.source, row.destination, row.protocol] += row.open
        return total

    @property
    def open_failed(self) -> Counter[Edge]:
        """The part of `open` that has already counted as failed."""
        total: Counter[Edge] = Counter()
        for row in chain.from_iterable(self._open.values()):
            total[row.source, row.destination, row.protocol] += row.open_failed
        return total

    @property
    def stalled(self) -> dict[Edge, Stalled]:
        """The stalled requests of each edge at the latest poll."""
        total: dict[Edge, Stalled] = {}
        for row in chain.from_iterable(self._open.values()):
            if row.stalled.ages:
                edge = row.source, row.destination, row.protocol
                total[edge] = total.get(edge, NONE_STALLED) + row.stalled
        return total

    def instances(self, seconds: float, degraded: Iterable[str] = ()) -> tuple[InstanceMetrics, ...]:
        """Return the instances of the services that have problems, for the last `seconds` but at most a minute."""
        total = InstanceSum()
        measured: set[tuple[str, str]] = set()  # only an endpoint's latest calls show whether it is slow
        for age, reading in enumerate(reversed(_latest(self._readings, seconds))):
            rows = (
                without_latency(row) if (row.service, row.address) in measured else row for row in reading.instances
            )
            rows = (replace(row, refused_polls=1 << age) if row.refused else row for row in rows)
            total.add(
                replace(row, ejection="", ejected_s=0.0, unanswered_s=0.0, stalls={}) if age else row for row in rows
            )
            measured.update((row.service, row.address) for row in reading.instances if row.succeeded)
        return total.of_troubled_services(degraded)

    def window(self, seconds: float) -> tuple[float, dict[Edge, Counts]]:
        """Return the request counts of about the last `seconds`, by source, destination and protocol.

        The result is a pair: the seconds actually covered, and the counts. The period is rounded to whole polling
        intervals, or to whole minutes if it is longer than a minute. The latencies include the stalled requests.
        """
        chosen = self._covering(seconds)
        if not chosen:
            return 0.0, {}
        total: dict[Edge, Counts] = {}
        for edge, counts in chain(*(reading.edges.items() for reading in chosen), chosen[-1].ages()):
            total[edge] = total[edge] + counts if edge in total else counts
        return chosen[-1].ended_at - chosen[0].began_at, total

    def routes(self, service: str, seconds: float) -> tuple[RouteCounts, ...]:
        """Return the routes of a service, whose name must be in lower case, for the same period as `window`."""
        chosen = self._covering(seconds)
        rows = merge_routes(row for reading in chosen for row in reading.routes_of(service))
        covered_s = chosen[-1].ended_at - chosen[0].began_at if chosen else 0.0
        return tuple(replace(row, rate=row.counts.requests / covered_s) for row in rows if covered_s)

    def past(self) -> tuple[list[Reading], list[Reading]]:
        """Return the polls of the last minute, and the finished minutes that began before those, both newest first."""
        polls = self._covering(60.0)
        minutes = [minute for _, minute in self._minutes][-2::-1]
        return polls[::-1], [minute for minute in minutes if minute.began_at <= polls[0].began_at]

    def gap(self, edge: Edge, polls: Sequence[Reading]) -> Gap:
        """Return the gap in an edge's successful calls. `polls` are the latest ones, newest first."""
        is_idle = not any(edge in poll.edges or edge in poll.stalled for poll in polls)
        if edge not in self._flows or not polls:
            return Gap(seconds=WINDOW_S_MAX, is_idle=is_idle)
        return self._flows[edge].gap(polls[0].ended_at, self.unix_offset_s, is_idle=is_idle)

    def _covering(self, seconds: float) -> list[Reading]:
        return _latest(self._readings if seconds <= 60.0 else [reading for _, reading in self._minutes], seconds)

    def minutes(self, service: str = "") -> dict[int, Counts]:
        """Return the counts of requests to `service` for each recorded minute, keyed by minutes since the epoch.

        `service` must be in lower case. If it is empty, the requests to all services are counted.
        """
        return {
            minute: sum(
                (counts for edge, counts in reading.counts() if not service or service == fold(edge[1])),
                start=NOTHING,
            )
            for minute, reading in self._minutes
        }

    def recorded_from(self, service: str = "") -> int:
        """Return the first minute that has all of this host's calls to `service`, or 0 if none is known."""
        first = int((self._first_read_at + self.unix_offset_s) // 60)
        if service in self._called_earlier or (not service and self._called_earlier):
            return first + 1
        return first if any(service in ("", fold(edge[1])) for edge in self._last_at) else 0

    @property
    def last_at(self) -> Mapping[Edge, float]:
        """The Unix time of the latest request or open connection of each edge that was seen in the last hour."""
        return self._last_at

    def _remember(self, reading: Reading, unix_s: float) -> None:
        self._readings.append(reading)
        for edge, counts in reading.edges.items():
            self._last_at[edge] = unix_s
            if has_success(edge[2], counts):
                self._flows.setdefault(edge, Flow()).add(counts, reading.began_at, reading.ended_at)
        while self._readings[0].ended_at <= reading.ended_at - 60.0:
            self._readings.popleft()
        minute, reading = int(unix_s // 60), replace(reading, instances=())
        if self._minutes and self._minutes[-1][0] >= minute:  # also when the clock was set back
            minute, former = self._minutes.pop()
            reading = _merge_readings(former, reading)
        self._minutes.append((minute, _limit_edges(reading)))
        for edge in [edge for edge, at in self._last_at.items() if at <= unix_s - WINDOW_S_MAX]:
            del self._last_at[edge]
            self._flows.pop(edge, None)


def _latest(readings: Sequence[Reading], seconds: float) -> list[Reading]:
    """Return the readings of about the last `seconds`, and at least the last one."""
    if not readings:
        return []
    last = readings[-1]
    since = last.ended_at - seconds - 0.5 * (last.ended_at - last.began_at)
    return [one for one in readings if one.began_at >= since] or [last]


def _merge_readings(one: Reading, other: Reading) -> Reading:
    edges, before_failures = dict(one.edges), dict(one.before_failures)
    for edge, counts in other.edges.items():
        if counts.failed and not (earlier := edges.get(edge, NOTHING)).failed and edge not in one.stalled:
            before_failures[edge] = one.ended_at, earlier
        edges[edge] = edges[edge] + counts if edge in edges else counts
    routes = one.routes | {name: _pack(one.routes_of(name) + other.routes_of(name)) for name in other.routes}
    return Reading(
        one.began_at, other.ended_at, edges, stalled=other.stalled, routes=routes, before_failures=before_failures
    )


def _pack(rows: Iterable[RouteCounts]) -> bytes:
    return msgspec.msgpack.encode(merge_routes(rows))


def _limit_edges(reading: Reading) -> Reading:
    if len(reading.edges) <= EDGES_MAX:
        return reading
    busiest = sorted(reading.edges.items(), key=lambda item: -item[1].requests)
    edges = dict(busiest[:EDGES_MAX])
    for (_, destination, protocol), counts in busiest[EDGES_MAX:]:
        other = "*", destination, protocol
        edges[other] = edges.get(other, NOTHING) + counts
    before_failures = {edge: before for edge, before in reading.before_failures.items() if edge in edges}
    return replace(reading, edges=edges, before_failures=before_failures)
