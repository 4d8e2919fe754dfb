from typing import Literal

import msgspec

from agent.api.common.struct_bodies import struct_schema


class Body(msgspec.Struct, frozen=True, kw_only=True):
    ports: tuple[int, ...] | None = None
    is_on: bool | None = None
    mode: Literal["a", "b"] | None = None


def test_an_optional_field_is_described_with_its_own_type():
    assert struct_schema(Body)["properties"] == {
        "ports": {"type": ["array", "null"], "items": {"type": "integer"}, "default": None},
        "is_on": {"type": ["boolean", "null"], "default": None},
        "mode": {"type": ["string", "null"], "enum": ["a", "b", None], "default": None},
    }
