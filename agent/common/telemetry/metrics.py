"""The agent's own metrics, with Consul's names.

Components record values in a shared `Metrics` object. It renders Consul's JSON format (the last complete 10 s interval)
and Prometheus text (totals since startup).
"""

import math
import re
import time
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from itertools import chain
from typing import Annotated, Literal, TypedDict

from agent.common.telemetry.names import MetricNames
from mesh.errors import MeshError

INTERVAL_S = 10.0  # the interval of go-metrics' in-memory sink, which Consul's JSON format reports
SAMPLES_KEPT = 1024  # per name, for quantiles
NAMES_MAX = 2048  # a safeguard only: label sets come from configuration, never from requests

Labels = tuple[tuple[str, str], ...]
MetricKey = tuple[str, Labels]
EventKind = Literal["counter", "sample", "gauge"]
MetricEvent = tuple[EventKind, MetricKey, float]
Reading = tuple[Mapping[str, str], float]  # the labels and the value of one series

_QUANTILES = (0.5, 0.9, 0.99)


class MetricRow(TypedDict):
    """One entry of `Counters` or `Samples` in /v1/agent/metrics: a metric's statistics over a 10 s interval."""

    Name: Annotated[str, "The metric name"]
    Count: Annotated[int, "The number of recorded values"]
    Rate: Annotated[float, "The sum per second"]
    Sum: Annotated[float, "The sum of the values"]
    Min: Annotated[float, "The smallest value"]
    Max: Annotated[float, "The largest value"]
    Mean: Annotated[float, "The mean of the values"]
    Stddev: Annotated[float, "The standard deviation of the values"]
    Labels: Annotated[dict[str, str], "The metric labels"]


class Gauge(TypedDict):
    """The current value of a gauge."""

    Name: Annotated[str, "The metric name"]
    Value: Annotated[float, "The current value"]
    Labels: Annotated[dict[str, str], "The metric labels"]


class MetricsForm(TypedDict):
    """The response body of /v1/agent/metrics: the metrics of one 10 s interval, in Consul's JSON format."""

    Timestamp: Annotated[str, "The time of the interval"]
    Gauges: Annotated[list[Gauge], "The current values of the gauges"]
    Points: Annotated[list[str], "Always empty"]
    Counters: Annotated[list[MetricRow], "The statistics of each counter"]
    Samples: Annotated[list[MetricRow], "The statistics of each timer or other sampled value"]


class _Aggregate:
    """Count, sum, minimum, maximum and sum of squares of the values in one interval."""

    __slots__ = ("count", "maximum", "minimum", "squares", "total")

    def __init__(self) -> None:
        self.count = 0
        self.total = self.squares = 0.0
        self.minimum, self.maximum = math.inf, -math.inf

    def add(self, value: float) -> None:
        self.count += 1
        self.total += value
        self.squares += value * value
        if value < self.minimum:  # `min` and `max` cost three times as much, and this runs for every request
            self.minimum = value
        if value > self.maximum:
            self.maximum = value

    def row(self, name: str, labels: Labels) -> MetricRow:
        spread = 0.0
        if self.count > 1:
            spread = math.sqrt(max(0.0, (self.squares - self.total**2 / self.count) / (self.count - 1)))
        return {
            "Name": name,
            "Count": self.count,
            "Rate": self.total / INTERVAL_S,
            "Sum": self.total,
            "Min": self.minimum,
            "Max": self.maximum,
            "Mean": self.total / self.count,
            "Stddev": spread,
            "Labels": dict(labels),
        }


class _Interval:
    def __init__(self, number: int) -> None:
        self.number = number
        self.start_s = number * INTERVAL_S
        self.end_s = (number + 1) * INTERVAL_S
        self.counters: dict[MetricKey, _Aggregate] = {}
        self.samples: dict[MetricKey, _Aggregate] = {}


class _Series:
    """The samples of one metric: totals since startup, recent values, and the current interval's aggregate."""

    __slots__ = ("_aggregate", "_interval", "_key", "_metrics", "count", "recent", "total")

    def __init__(self, metrics: Metrics, key: MetricKey) -> None:
        self._metrics = metrics
        self._key = key
        self._interval: _Interval | None = None
        self._aggregate = _Aggregate()
        self.count = 0
        self.total = 0.0
        self.recent: deque[float] = deque(maxlen=SAMPLES_KEPT)

    def add(self, value: float) -> None:
        """Record one sample."""
        self.count += 1
        self.total += value
        self.recent.append(value)
        interval = self._metrics.interval()
        if interval is not self._interval:
            self._interval = interval
            self._aggregate = interval.samples[self._key] = _Aggregate()
        self._aggregate.add(value)
        for tap in self._metrics.taps:
            tap.append(("sample", self._key, value))


class Metrics:
    """The counters, gauges and samples of one agent.

    Metrics are recorded under dotted names such as `consul.rpc.query`. The `names` attribute applies the configured
    prefix and filter when they are exported.
    """

    def __init__(self, unix_time_s: Callable[[], float], names: MetricNames | None = None) -> None:
        self.names = names or MetricNames()
        self._unix_time_s = unix_time_s
        self.taps: list[deque[MetricEvent]] = []  # the queues of open `tapped` contexts
        self._current = _Interval(self._interval_number())
        self._last = _Interval(self._current.number - 1)
        self._totals: dict[MetricKey, float] = defaultdict(float)
        self._series: dict[MetricKey, _Series] = {}
        self._gauges: dict[MetricKey, Callable[[], float]] = {}
        self._labelled_gauges: dict[str, Callable[[], Iterable[Reading]]] = {}

    def _interval_number(self) -> int:
        return int(self._unix_time_s() // INTERVAL_S)

    def interval(self) -> _Interval:
        """Return the aggregates of the current 10 s interval, starting a new interval if the previous one has ended."""
        if self._current.start_s <= self._unix_time_s() < self._current.end_s:
            return self._current
        number = self._interval_number()
        if number != self._current.number:
            # After a gap, the previous interval is an empty one, not the last one that had data.
            self._last = self._current if number == self._current.number + 1 else _Interval(number - 1)
            self._current = _Interval(number)
        return self._current

    def count(self, name: str, value: float = 1, **labels: str) -> None:
        """Add `value` to a counter."""
        key = _key(name, labels)
        if key not in self._totals and len(self._totals) >= NAMES_MAX:
            return
        self._totals[key] += value
        _add(self.interval().counters, key, value)
        for tap in self.taps:
            tap.append(("counter", key, value))

    def sample(self, name: str, value: float, **labels: str) -> None:
        """Record one measurement of a summary metric, such as a latency.

        Durations are in milliseconds, as in Consul.
        """
        self.sampler(name, **labels)(value)

    def sampler(self, name: str, **labels: str) -> Callable[[float], None]:
        """Return a function that records samples for this metric. It is faster than repeated `sample` calls."""
        key = _key(name, labels)
        series = self._series.get(key)
        if series is None:
            series = _Series(self, key)
            if len(self._series) >= NAMES_MAX:
                return series.recent.append  # over the limit: these samples are never exported
            self._series[key] = series
        return series.add

    def gauge(self, name: str, read: Callable[[], float], **labels: str) -> None:
        """Register a gauge. `read` is called whenever metrics are exported, and must not raise or block."""
        self._gauges[_key(name, labels)] = read

    def labelled_gauge(self, name: str, read: Callable[[], Iterable[Reading]]) -> None:
        """Register a gauge whose series come and go. `read` returns the current ones, and must not raise or block."""
        self._labelled_gauges[name] = read

    @contextmanager
    def tapped(self, events_max: int) -> Iterator[deque[MetricEvent]]:
        """Yield a queue that receives every counter increment and sample that is recorded while the context is open.

        The queue holds at most `events_max` events. When it is full, the oldest are dropped.
        """
        tap: deque[MetricEvent] = deque(maxlen=events_max)
        self.taps.append(tap)
        try:
            yield tap
        finally:
            self.taps = [other for other in self.taps if other is not tap]  # `remove` would compare by equality

    def gauges(self) -> Iterator[tuple[MetricKey, float]]:
        """Yield the key and current value of each gauge."""
        for key, read in self._gauges.items():
            yield key, read()
        for name, read_all in self._labelled_gauges.items():
            yield from ((_key(name, labels), value) for labels, value in read_all())

    def json_form(self) -> MetricsForm:
        """Return the response body of /v1/agent/metrics."""
        self.interval()
        shown = self._last
        stamp = time.strftime("%Y-%m-%d %H:%M:%S +0000 UTC", time.gmtime(shown.number * INTERVAL_S))
        return {
            "Timestamp": stamp,
            "Gauges": [
                {"Name": name, "Value": value, "Labels": dict(labels)}
                for (key, labels), value in sorted(self.gauges())
                if (name := self.names.shown(key, is_gauge=True))
            ],
            "Points": [],
            "Counters": self._rows(shown.counters),
            "Samples": self._rows(shown.samples),
        }

    def _rows(self, aggregates: Mapping[MetricKey, _Aggregate]) -> list[MetricRow]:
        return [aggregates[key].row(name, key[1]) for key in sorted(aggregates) if (name := self.names.shown(key[0]))]

    def prometheus_text(self, *, with_hostname: bool = True) -> str:
        """Return all metrics since startup in Prometheus text format 0.0.4."""
        families: dict[tuple[str, str], list[str]] = {}
        for (name, labels), value in self.gauges():
            family = _family(self.names.shown(name, is_gauge=with_hostname))
            if family:
                families.setdefault((family, "gauge"), []).append(f"{family}{_text(labels)} {_number(value)}")
        for (name, labels), total in self._totals.items():
            if family := _family(self.names.shown(name)):
                families.setdefault((family, "counter"), []).append(f"{family}{_text(labels)} {_number(total)}")
        for (name, labels), series in self._series.items():
            family = _family(self.names.shown(name))
            if not family or not series.count:
                continue
            rows = families.setdefault((family, "summary"), [])
            ordered = sorted(series.recent)
            for quantile in _QUANTILES:
                value = ordered[min(len(ordered) - 1, int(quantile * len(ordered)))]
                rows.append(f"{family}{_text((*labels, ('quantile', str(quantile))))} {_number(value)}")
            rows.append(f"{family}_sum{_text(labels)} {_number(series.total)}")
            rows.append(f"{family}_count{_text(labels)} {_number(series.count)}")
        lines = []
        for (family, kind), rows in sorted(families.items()):
            lines += [f"# TYPE {family} {kind}", *rows]
        return "".join(f"{line}\n" for line in lines)

    async def exposition(self) -> Iterable[str]:
        """Return the agent's own metrics as Prometheus text. This has the same signature as in `MergedMetrics`."""
        return [self.prometheus_text()]


class MergedMetrics:
    """An exporter of the agent's own metrics together with those of its proxy worker processes."""

    def __init__(self, metrics: Metrics, worker_text: Callable[[], Awaitable[Iterable[str]]]) -> None:
        """Create the exporter. `worker_text` is a function that returns the proxy workers' metrics as Prometheus text.

        If that function raises MeshError, only the agent's own metrics are exported.
        """
        self._metrics = metrics
        self._worker_text = worker_text

    def json_form(self) -> MetricsForm:
        """Return the response body of /v1/agent/metrics in Consul's JSON format, which omits the workers' metrics."""
        return self._metrics.json_form()

    async def exposition(self, *, with_hostname: bool = True) -> Iterable[str]:
        """Return the agent's and the workers' metrics as Prometheus text, in pieces of whole lines."""
        text = self._metrics.prometheus_text(with_hostname=with_hostname)
        try:
            return chain([text], await self._worker_text())
        except MeshError:
            return [text]


def _add(aggregates: dict[MetricKey, _Aggregate], key: MetricKey, value: float) -> None:
    aggregate = aggregates.get(key)
    if aggregate is None:
        aggregate = aggregates[key] = _Aggregate()
    aggregate.add(value)


def _key(name: str, labels: Mapping[str, str]) -> MetricKey:
    return name, tuple(sorted(labels.items())) if labels else ()


def _family(name: str) -> str:
    return re.sub(r"[^a-zA-Z0-9_:]", "_", name)


def _text(labels: Labels) -> str:
    if not labels:
        return ""
    pairs = (f'{_family(name)}="{_escape_label(value)}"' for name, value in labels)
    return "{" + ",".join(pairs) + "}"


def _escape_label(value: str) -> str:
    return value.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")


def _number(value: float) -> str:
    return str(int(value)) if value == int(value) else repr(value)
