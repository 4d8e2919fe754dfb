"""Strict readers for the `envoy_*` keys of `Proxy.Config` that go into the bootstrap. Each error names its key."""

import ipaddress
from collections.abc import Mapping
from typing import cast

import msgspec

from mesh.envoy.proto import with_typed_routers
from mesh.envoy.resources import Json
from mesh.errors import InvalidRequest

HostPort = tuple[str, int]


def invalid(key: str, problem: str) -> InvalidRequest:
    """Return the error for a key's value."""
    return InvalidRequest(f"{key} in Proxy.Config or proxy-defaults is invalid: {problem}")


def string_of(config: Mapping[str, object], key: str) -> str:
    """Return a key's string, or "" if it is not set."""
    value = config.get(key)
    if value is not None and not isinstance(value, str):
        raise invalid(key, "it must be a string")
    return (value or "").strip()


def objects_of(config: Mapping[str, object], key: str) -> list[Json]:
    """Return the JSON objects in a key's string. As in Consul, commas separate them, without brackets."""
    try:
        found = msgspec.json.decode(f"[{string_of(config, key)}]", type=list[Json])
        return [cast(Json, with_typed_routers(one)) for one in found]
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise invalid(key, f"expected JSON objects, separated by commas ({error})") from None


def object_of(config: Mapping[str, object], key: str) -> Json | None:
    """Return the JSON object in a key's string, or None if it is not set."""
    found = objects_of(config, key)
    if len(found) > 1:
        raise invalid(key, "expected one JSON object")
    return found[0] if found else None


def ip_and_port(key: str, text: str) -> HostPort:
    """Parse `IP:PORT`, `[IP]:PORT` or `:PORT`. Envoy resolves no names in these settings."""
    host, colon, port = text.rpartition(":")
    try:
        address = str(ipaddress.ip_address(host.removeprefix("[").removesuffix("]") or "0.0.0.0"))
    except ValueError:
        address = ""
    if not (address and colon and port.isascii() and port.isdigit() and len(port) < 6 and 0 < int(port) < 65536):
        raise invalid(key, f"{text!r} is not an IP address and a port, such as 127.0.0.1:9102")
    return address, int(port)
