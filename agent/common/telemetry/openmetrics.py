"""Conversion to OpenMetrics, the format that Prometheus prefers. It adds exemplars to latency histograms."""

from collections.abc import Mapping

OPENMETRICS = "application/openmetrics-text"
CONTENT_TYPE = f"{OPENMETRICS}; version=1.0.0; charset=utf-8"

Example = tuple[str, float, float]  # an exemplar: trace ID, milliseconds, Unix time


def as_openmetrics(text: str, examples: Mapping[str, Example]) -> str:
    """Convert Prometheus text to OpenMetrics. `examples` maps a histogram bucket (name and labels) to its exemplar."""
    lines: list[str] = []
    for line in text.splitlines():
        if line.startswith("# TYPE "):
            lines.append(_type(*line.split(" ")[2:4]))
        else:
            example = examples.get(line.rpartition(" ")[0]) if "_bucket{" in line else None
            lines.append(line if example is None else f"{line} {_shown(example)}")
    return "".join(f"{line}\n" for line in (*lines, "# EOF"))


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
