"""The Prometheus text format, version 0.0.4. It is generated in pieces, so that no scrape is ever in memory whole."""

from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache

from agent.dataplane.telemetry.metrics import Vector, columns_of, is_classed

Labels = tuple[tuple[str, str], ...]  # sorted
Scalars = dict[str, dict[Labels, int | float]]  # by the metric's name
Vectors = dict[str, dict[Labels, Vector]]

LINES_AT_ONCE = 500  # less than a millisecond of work

_GAUGES = (
    "_active", "_allocated", "_heap_size", "_healthy", "_total_gauge", "_live", "_uptime", "membership_total", "_open",
    "_ejected", "mesh_workers",
)  # fmt: skip


@lru_cache(16_384)
def _pair(key: str, value: str) -> str:
    escaped = value.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
    return f'{key}="{escaped}"'


def forget_labels() -> None:
    """Empty the cache of labels. Its scattered entries keep the memory of removed listeners from being returned."""
    _pair.cache_clear()


def sample_name(name: str, labels: dict[str, str]) -> str:
    """Format a series as `name{label="value",...}`, with sorted labels."""
    return name + _braced(sorted(labels.items()))


def _braced(labels: Iterable[tuple[str, str]]) -> str:
    text = ",".join([_pair(key, value) for key, value in labels])
    return f"{{{text}}}" if text else ""


def is_gauge(name: str) -> bool:
    """Return whether the metric is a gauge."""
    return name.endswith(_GAUGES)


def prometheus_text(scalars: Scalars, vectors: Vectors) -> Iterator[str]:
    """Yield the text of all series in pieces of whole lines, sorted by metric."""
    texts: dict[Labels, str] = {}  # many metrics have the same labels
    for name in sorted(scalars.keys() | vectors.keys()):
        is_histogram = name in vectors and not is_classed(name)
        yield f"# TYPE {name} {'histogram' if is_histogram else 'gauge' if is_gauge(name) else 'counter'}\n"
        yield from _scalar_lines(name, scalars.get(name, {}), texts)
        yield from _vector_lines(name, vectors.get(name, {}))


def _scalar_lines(name: str, series: Mapping[Labels, int | float], texts: dict[Labels, str]) -> Iterator[str]:
    lines: list[str] = []
    for labels, value in series.items():
        text = texts.get(labels)
        if text is None:
            text = texts[labels] = _braced(labels)
        lines.append(f"{name}{text} {value:.15g}\n")
        if len(lines) >= LINES_AT_ONCE:
            yield "".join(lines)
            lines = []
    yield "".join(lines)


def _vector_lines(name: str, series: Mapping[Labels, Vector]) -> Iterator[str]:
    columns = [(name + suffix, _pair(label, text) if label else "") for suffix, label, text in columns_of(name)]
    varying = columns_of(name)[0][1]
    lines: list[str] = []
    for labels, values in series.items():
        before = "".join([f"{_pair(key, text)}," for key, text in labels if key < varying])
        after = "".join([f",{_pair(key, text)}" for key, text in labels if key > varying])
        for (shown, pair), value in zip(columns, values, strict=True):
            if pair:
                lines.append(f"{shown}{{{before}{pair}{after}}} {value:.15g}\n")
            else:
                lines.append(f"{shown}{_braced(labels)} {value:.15g}\n")
        if len(lines) >= LINES_AT_ONCE:
            yield "".join(lines)
            lines = []
    yield "".join(lines)
