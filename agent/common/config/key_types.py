"""The definition of one configuration key."""

from typing import Literal

import msgspec

Kind = Literal[
    "text",
    "address",
    "addresses",
    "boolean",
    "integer",
    "port",
    "number",
    "duration",
    "texts",
    "text_map",
    "duration_map",
    "definition",
    "definitions",
]


class Key(msgspec.Struct, frozen=True):
    """A configuration key.

    `help` is its description in the reference. `attribute` is its dotted path in AgentConfig, or empty if the loader
    handles the key by name.
    """

    kind: Kind
    help: str
    attribute: str = ""
    low: float = 0
    high: float = 2**31 - 1
    only: object = None  # the only supported value, if there is just one
    negative_as: int | None = None  # the value for "unlimited", if Consul treats every negative number as that
    is_harmless: bool = False  # another value than `only` affects neither access nor routing, and gets a warning
