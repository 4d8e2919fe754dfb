"""The metrics settings of Envoy's bootstrap: Consul's tags, and the sinks."""

from collections.abc import Mapping
from typing import Final

from mesh.envoy.bootstrap_keys import invalid, ip_and_port, object_of, objects_of, string_of
from mesh.envoy.proto import duration, set_fields, socket_address
from mesh.envoy.resources import TYPE_PREFIX, Json
from mesh.model.duration import parse_duration_ns

_LABEL: Final = "[^.~]+"
# The parts of a cluster's name, each with the separator after it. The first two are optional.
_CLUSTER_PARTS: Final = (
    ("custom_hash", "~"),
    *((name, r"\.") for name in ("service_subset", "service", "namespace", "datacenter", "routing_type")),
    ("trust_domain", r"\."),
)
_OPTIONAL_PARTS: Final = 2
_UPSTREAM_PARTS: Final = ("service", "namespace", "partition", "datacenter")
_FLUSH_S_MAX: Final = 300  # Envoy's limit


def _cluster_pattern(first: int, last: int) -> str:
    """Return a regular expression that extracts the parts from `first` to `last` of a cluster's name.

    Envoy removes the first group from the metric's name, and uses the second as the tag's value.
    """
    if first == last:
        pieces = [f"({_LABEL})" if index == first else _LABEL for index in range(len(_CLUSTER_PARTS))]
    else:
        pieces = [_LABEL] * len(_CLUSTER_PARTS)
        pieces[last] += ")"
    name = "".join(
        f"(?:{piece}{end})?" if index < _OPTIONAL_PARTS else piece + end
        for index, (piece, (_, end)) in enumerate(zip(pieces, _CLUSTER_PARTS, strict=True))
    )
    return rf"^cluster\.({'' if first == last else '('}{name}consul(?:~[^.]*)?\.)"


def _upstream_pattern(wanted: str) -> str:
    labels = r"\.".join(f"({_LABEL})" if part == wanted else _LABEL for part in _UPSTREAM_PARTS)
    return rf"^(?:tcp|http)\.upstream\.({labels}\.)"


def _extracted_tags() -> dict[str, str]:
    names = [name for name, _ in _CLUSTER_PARTS]
    spans = {name: (index, index) for index, name in enumerate(names)}
    spans |= {"target": (0, names.index("datacenter")), "full_target": (0, names.index("trust_domain"))}
    tags = {f"consul.destination.{name}": _cluster_pattern(*span) for name, span in spans.items()}
    return tags | {f"consul.upstream.{part}": _upstream_pattern(part) for part in _UPSTREAM_PARTS}


def _stats_config(config: Mapping[str, object], service: str, datacenter: str) -> Json:
    given = config.get("envoy_stats_tags") or []
    tags = [given] if isinstance(given, str) else given
    if not isinstance(tags, list | tuple) or not all(isinstance(tag, str) and tag.partition("=")[0] for tag in tags):
        raise invalid("envoy_stats_tags", 'expected a list such as ["team=shop"]')
    fixed = {
        "local_cluster": service,
        "consul.source.service": service,
        "consul.source.namespace": "default",
        "consul.source.partition": "default",
        "consul.source.datacenter": datacenter,
    }
    fixed |= {name: value if equals else "1" for name, equals, value in (tag.partition("=") for tag in tags)}
    extracted = [{"tag_name": name, "regex": regex} for name, regex in _extracted_tags().items() if name not in fixed]
    constant = [{"tag_name": name, "fixed_value": value} for name, value in fixed.items() if value]
    return {"stats_tags": extracted + constant, "use_all_default_tags": True}


def _sink(config: Mapping[str, object], key: str, name: str, message: str, environment: Mapping[str, str]) -> Json:
    url = string_of(config, key)
    if url.startswith("$"):
        variable = url[1:].strip("{}")
        if not (url := environment.get(variable, "")):
            raise invalid(key, f"the environment variable {variable} is not set")
    scheme, _, rest = url.replace("${HOST_IP}", environment.get("HOST_IP", "${HOST_IP}")).partition("://")
    address: Json
    if scheme == "udp":
        address = socket_address(*ip_and_port(key, rest))
    elif scheme == "unix" and rest:
        address = {"pipe": {"path": rest}}
    else:
        raise invalid(key, "expected udp://IP:PORT, unix://PATH, or $VARIABLE with one of them")
    sink = {"@type": f"{TYPE_PREFIX}envoy.config.metrics.v3.{message}", "address": address}
    return {"name": f"envoy.stat_sinks.{name}", "typed_config": sink}


def _flush_interval(config: Mapping[str, object]) -> str:
    key = "envoy_stats_flush_interval"
    if not (text := string_of(config, key)):
        return ""
    try:
        seconds = parse_duration_ns(text) / 1e9
    except ValueError:
        seconds = 0
    if not 0 < seconds < _FLUSH_S_MAX:
        raise invalid(key, f"{text!r} is not a duration below {_FLUSH_S_MAX}s, such as 10s")
    return duration(seconds)


def stats_fields(config: Mapping[str, object], service: str, datacenter: str, environment: Mapping[str, str]) -> Json:
    """Return the bootstrap's fields for metrics. Raises InvalidRequest."""
    kinds = (("envoy_statsd_url", "statsd", "StatsdSink"), ("envoy_dogstatsd_url", "dog_statsd", "DogStatsdSink"))
    sinks = [_sink(config, key, name, message, environment) for key, name, message in kinds if string_of(config, key)]
    replaced = object_of(config, "envoy_stats_config_json")
    return set_fields(
        stats_config=_stats_config(config, service, datacenter) if replaced is None else replaced,
        stats_sinks=sinks + objects_of(config, "envoy_extra_stats_sinks_json"),
        stats_flush_interval=_flush_interval(config),
    )
