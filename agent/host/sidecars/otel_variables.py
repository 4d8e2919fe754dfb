"""Warnings about `OTEL_*` environment variables that Mesh does not support, or whose values are invalid.

A warning never contains a value that could be a secret: a header, a URL, or the value of an unknown variable.
"""

import re
from collections.abc import Iterator, Mapping

from agent.dataplane.telemetry.otlp_settings import duration_s, header, split_names

_OTLP = "OTEL_EXPORTER_OTLP_"
_SIGNALS = ("TRACES", "METRICS", "LOGS")
_FOR_ONE_SIGNAL = re.compile(
    f"{_OTLP}(?:{'|'.join(_SIGNALS)})_"
    "(ENDPOINT|HEADERS|CERTIFICATE|CLIENT_CERTIFICATE|CLIENT_KEY|COMPRESSION|TIMEOUT|PROTOCOL|INSECURE)"
)
# These are validated where they are used.
_SUPPORTED = frozenset((
    "OTEL_RESOURCE_ATTRIBUTES", "OTEL_SERVICE_NAME", "OTEL_TRACES_SAMPLER", "OTEL_TRACES_SAMPLER_ARG",
    f"{_OTLP}CERTIFICATE", f"{_OTLP}CLIENT_CERTIFICATE",
))  # fmt: skip
_DURATIONS = frozenset((f"{_OTLP}TIMEOUT", "OTEL_METRIC_EXPORT_INTERVAL"))
_CHOICES = {
    "OTEL_SDK_DISABLED": ("true", "false"),
    f"{_OTLP}COMPRESSION": ("gzip", "none"),
    f"{_OTLP}PROTOCOL": ("http/protobuf",),
    f"{_OTLP}METRICS_TEMPORALITY_PREFERENCE": ("cumulative",),
    f"{_OTLP}METRICS_DEFAULT_HISTOGRAM_AGGREGATION": ("explicit_bucket_histogram",),
}
_LISTS = {
    "OTEL_PROPAGATORS": ("tracecontext", "baggage", "b3", "b3multi"),  # sidecars forward `baggage` unchanged
    **{f"OTEL_{signal}_EXPORTER": ("otlp", "none") for signal in _SIGNALS},
}


def variable_warnings(environment: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning for each `OTEL_*` variable that is ignored, in whole or in part. Empty ones count as not set."""
    given = {name: value.strip() for name, value in environment.items() if name.startswith("OTEL_") and value.strip()}
    for name, value in sorted(given.items()):
        if problem := _problem(name, value, given):
            yield f"{name} {problem}"


def _problem(variable: str, value: str, given: Mapping[str, str]) -> str:
    """Return the rest of the warning that starts with the variable's name, or "" if the variable takes effect."""
    specific = _FOR_ONE_SIGNAL.fullmatch(variable)
    name = _OTLP + specific[1] if specific else variable
    if name in _SUPPORTED:
        return ""
    if name in _CHOICES or name in _LISTS:
        supported = _CHOICES.get(name) or _LISTS[name]
        ignored = [one for one in (split_names(value) if name in _LISTS else [value.lower()]) if one not in supported]
        return f"has a value that is ignored: {', '.join(ignored)}; use {' or '.join(supported)}" if ignored else ""
    if name in _DURATIONS:
        return f"is ignored: {value!r} is not a number of milliseconds" if duration_s(value) is None else ""
    if name == f"{_OTLP}ENDPOINT":
        is_url = value.lower().startswith(("http://", "https://"))
        return "" if is_url else "must start with http:// or https://; nothing can be exported to it"
    if name == f"{_OTLP}HEADERS":
        invalid = [str(at) for at, pair in enumerate(value.split(","), 1) if pair.strip() and header(pair) is None]
        return f"has an entry that is ignored (number {', '.join(invalid)}); use name=value in ASCII" if invalid else ""
    if name == f"{_OTLP}CLIENT_KEY":
        has_certificate = any(other.endswith("_CLIENT_CERTIFICATE") for other in given)
        return "" if has_certificate else f"is ignored; also set {_OTLP}CLIENT_CERTIFICATE"
    if name == f"{_OTLP}INSECURE":
        return "is ignored because it applies only to gRPC; the endpoint's scheme, http or https, selects TLS"
    return "is not supported and is ignored; remove it from the agent's environment"
