"""Parsing of the messages that a registration gives in Envoy's JSON."""

import re
from typing import Final

import msgspec

from mesh.envoy.builder import Builder
from mesh.envoy.proto import with_typed_routers
from mesh.envoy.resources import CLUSTER, LISTENER, Json
from mesh.errors import InvalidRequest

NOT_APPLIED: Final = "the override is not applied"
MESSAGE_TYPES: Final = {
    "envoy_public_listener_json": LISTENER,
    "envoy_local_cluster_json": CLUSTER,
    "envoy_listener_json": LISTENER,
    "envoy_cluster_json": CLUSTER,
    "envoy_listener_tracing_json": (
        "envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager.Tracing"
    ),
}


def parse_override(builder: Builder, key: str, port: int = 0) -> Json | None:
    """Return the message in a key of the proxy's `Config` or, with `port`, of the upstream on that local port.

    An invalid value is reported, and the last valid one stays, because it may have filters that restrict access.
    """
    given = (builder.options.upstream_configs[port] if port else builder.options.config).get(key)
    if not given:
        return None
    if (key, port) not in builder.overrides:
        try:
            builder.overrides[key, port] = _message(builder, MESSAGE_TYPES[key], given)
        except InvalidRequest as error:
            builder.overrides[key, port] = last = builder.former.overrides.get((key, port))
            builder.approximate(f"{key} {error}", NOT_APPLIED if last is None else "its last valid value stays")
    return builder.overrides[key, port]


def _message(builder: Builder, type_name: str, given: object) -> Json:
    """Parse an override. Its own fields are converted from camel case, which protobuf's JSON also allows."""
    try:
        parsed = with_typed_routers(msgspec.json.decode(given) if isinstance(given, str) else given)
    except (msgspec.DecodeError, RecursionError, UnicodeError) as error:
        raise InvalidRequest(f"is not valid JSON ({error})") from None
    if not isinstance(parsed, dict):
        raise InvalidRequest("is not a JSON object")
    message = {name: value for name, value in fields_of(parsed).items() if name != "@type"}
    if type_name == LISTENER and not (isinstance(message.get("name"), str) and message["name"]):
        raise InvalidRequest("has no name")
    if builder.validate is not None:
        try:
            builder.validate(type_name, message)
        except InvalidRequest as error:
            raise InvalidRequest(f"does not match Envoy's API ({error})") from None
    return message


def fields_of(message: object) -> Json:
    """Return a message with the names of its fields in snake case. Raise TypeError if it is no object."""
    if not isinstance(message, dict):
        raise TypeError
    return {re.sub("[A-Z]", lambda found: f"_{found[0].lower()}", name): value for name, value in message.items()}
