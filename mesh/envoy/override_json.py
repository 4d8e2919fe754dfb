"""Parsing of the messages that a registration gives in Envoy's JSON."""

import re
from collections.abc import Mapping
from typing import Final

import msgspec

from mesh.envoy.builder import Builder
from mesh.envoy.proto import with_typed_routers
from mesh.envoy.resources import Json

NOT_APPLIED: Final = "the override is not applied"


def parse_override(builder: Builder, config: Mapping[str, object], key: str) -> Json | None:
    """Return the message that a key of `config` has as JSON, or None if it has none or an invalid one.

    The names of the message's own fields are converted from camel case, which protobuf's JSON also allows.
    """
    given = config.get(key)
    if not given:
        return None
    try:
        parsed = msgspec.json.decode(given) if isinstance(given, str) else given
        parsed = with_typed_routers(parsed)
    except (msgspec.DecodeError, RecursionError, UnicodeError) as error:
        builder.approximate(f"{key} is not valid JSON ({error})", NOT_APPLIED)
        return None
    if not isinstance(parsed, dict):
        builder.approximate(f"{key} is not a JSON object", NOT_APPLIED)
        return None
    return {name: value for name, value in fields_of(parsed).items() if name != "@type"}


def fields_of(message: object) -> Json:
    """Return a message with the names of its fields in snake case. Raise TypeError if it is no object."""
    if not isinstance(message, dict):
        raise TypeError
    return {re.sub("[A-Z]", lambda found: f"_{found[0].lower()}", name): value for name, value in message.items()}
