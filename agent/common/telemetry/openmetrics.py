"""Conversion to OpenMetrics, the format that Prometheus prefers. It adds exemplars to latency histograms."""

from collections.abc import Iterable, Iterator, Mapping

OPENMETRICS = "application/openmetrics-text"
CONTENT_TYPE = f"{OPENMETRICS}; version=1.0.0; charset=utf-8"

Example = tuple[str, float, float]  # an exemplar: trace ID, milliseconds, Unix time


def as_openmetrics(pieces: Iterable[str], examples: Mapping[str, Example]) -> Iterator[str]:
    """Convert pieces of Prometheus text. `examples` maps a histogram bucket (name and labels) to its exemplar."""
    for piece in pieces:
        if "# TYPE " in piece or (examples and "_bucket{" in piece):
            yield "".join([f"{_converted(line, examples)}\n" for line in piece.removesuffix("\n").split("\n")])
        else:
            yield piece
    yield "# EOF\n"


def _converted(line: str, examples: Mapping[str, Example]) -> str:
    if line.startswith("# TYPE "):
        return _type(*line.split(" ")[2:4])
    example = examples.get(line.rpartition(" ")[0])
    return line if example is None else f"{line} {_shown(example)}"


def _type(family: str, kind: str) -> str:
    """Return the OpenMetrics `# TYPE` line for a metric family.

    OpenMetrics requires counter names to end in `_total`, so a counter without that suffix gets the type `unknown`.
    """
    if kind == "counter" and family.endswith("_total"):
        family = family.removesuffix("_total")
    elif kind in ("counter", "untyped"):
        kind = "unknown"
    return f"# TYPE {family} {kind}"


def _shown(example: Example) -> str:
    trace_id, milliseconds, at_s = example
    return f'# {{trace_id="{trace_id}"}} {milliseconds:.6g} {at_s:.3f}'
