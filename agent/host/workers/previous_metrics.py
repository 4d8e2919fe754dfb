"""The metrics of a replaced worker of PREVIOUS, which sends them as one Prometheus text."""

import re
from collections.abc import Iterator

from agent.dataplane.control import MetricPage
from agent.dataplane.telemetry.metrics import CLASS_LABEL, Column, columns_of, is_classed
from agent.host.workers.series import Series

_LABEL = re.compile(r'([^{,=]+)="((?:[^"\\]+|\\.)*+)"')
_ESCAPE = re.compile(r"\\(.)")


def parse_series(text: str) -> Series:
    """Return the series of a text. Raises ValueError if it is malformed."""
    page, series = MetricPage(), Series()
    indexes: dict[tuple[tuple[str, str], ...], int] = {}
    groups: dict[tuple[str, int], dict[Column, float]] = {}
    for name, labels, value in _samples(text):
        family, column = _column_of(name, labels)
        index = indexes.setdefault(tuple(labels.items()), len(indexes))
        if column is None:
            page.scalars.setdefault(name, []).append((index, value))
        else:
            groups.setdefault((family, index), {})[column] = value
    page.labels.extend(map(dict, indexes))
    for (family, index), values in groups.items():
        if values.keys() == set(columns_of(family)):  # otherwise the worker's limit of series has cut it
            page.vectors.setdefault(family, []).append((index, tuple([values[one] for one in columns_of(family)])))
    series.add(page)
    return series


def _samples(text: str) -> Iterator[tuple[str, dict[str, str], float]]:
    for line in text.split("\n"):
        if line and not line.startswith("#"):
            series, _, value = line.rpartition(" ")
            name, _, labels = series.partition("{")
            yield name, {key: _unescaped(escaped) for key, escaped in _LABEL.findall(labels)}, float(value)


def _unescaped(text: str) -> str:
    return _ESCAPE.sub(lambda found: "\n" if found[1] == "n" else found[1], text) if "\\" in text else text


def _column_of(name: str, labels: dict[str, str]) -> tuple[str, Column | None]:
    """Return a series' metric and its column in a vector, and remove that column's label from `labels`."""
    family, _, part = name.rpartition("_")
    if part == "bucket":
        return family, ("_bucket", "le", labels.pop("le", ""))
    if part in ("sum", "count"):
        return family, (f"_{part}", "", "")
    if is_classed(name) and CLASS_LABEL in labels:
        return name, ("", CLASS_LABEL, labels.pop(CLASS_LABEL))
    return name, None
