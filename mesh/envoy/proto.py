"""The JSON form of the protobuf messages that all of Envoy's resources use."""

from typing import Final

from mesh.envoy.resources import TYPE_PREFIX, Json

UINT32_MAX: Final = 2**32 - 1
ADS: Final[Json] = {"ads": {}, "resource_api_version": "V3"}  # the source of every resource that another one names
# The values of `StatusCode` from 400 on.
ERROR_STATUSES: Final = frozenset((*range(400, 418), *range(421, 425), 426, 428, 429, 431, *range(500, 509), 510, 511))
_DURATION_S_MAX: Final = 2**32  # Envoy rejects durations that overflow its nanosecond clock


def typed_config(message: str, fields: Json | None = None) -> Json:
    """Return an `Any`. `message` is the type's name below `envoy.extensions`."""
    return {"@type": f"{TYPE_PREFIX}envoy.extensions.{message}", **(fields or {})}


def extension(name: str, message: str, fields: Json | None = None) -> Json:
    """Return a filter, a transport socket or another named extension. `message` is as for `typed_config`."""
    return {"name": name, "typed_config": typed_config(message, fields)}


def discovered_filter(extensions: dict[str, Json], name: str, configuration: Json) -> Json:
    """Add a filter's configuration to the ECDS resources `extensions`, and return the filter that refers to it."""
    extensions[name] = {"name": name, "typed_config": configuration}
    return {"name": name, "config_discovery": {"config_source": ADS, "type_urls": [configuration["@type"]]}}


def duration(seconds: float) -> str:
    """Return a `Duration`. One above 0 is at least 1 ms, because Envoy would round it to 0, which means no limit."""
    bounded = min(max(seconds, 0.001), _DURATION_S_MAX) if seconds > 0 else 0
    return f"{bounded:.3f}".rstrip("0").removesuffix(".") + "s"


def socket_address(address: str, port: int) -> Json:
    """Return an `Address`."""
    return {"socket_address": {"address": address, "port_value": port}}


def fraction(percent: float) -> Json:
    """Return a `FractionalPercent`."""
    return {"numerator": round(percent * 10_000), "denominator": "MILLION"}


def added_header(name: str, value: str, *, action: str = "OVERWRITE_IF_EXISTS_OR_ADD") -> Json:
    """Return a `HeaderValueOption`. `value` may contain operators."""
    return {"header": {"key": name, "value": value}, "append_action": action}


def set_fields(**fields: object) -> Json:
    """Return the fields that are set, leaving out None, 0, False and empty values."""
    return {name: value for name, value in fields.items() if value}


def with_typed_routers(given: object) -> object:
    """Return a user's JSON with a type for each router filter that has only a name, as in Consul's examples.

    Envoy no longer finds a filter by its name.
    """
    if isinstance(given, list):
        return [with_typed_routers(one) for one in given]
    if not isinstance(given, dict):
        return given
    if given in ({"name": "envoy.filters.http.router"}, {"name": "envoy.router"}):
        return extension("envoy.filters.http.router", "filters.http.router.v3.Router")
    return {name: with_typed_routers(value) for name, value in given.items()}
