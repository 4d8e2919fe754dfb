"""The stored forms of resources.

Up to 0.9.0, a resource that an older agent would misread had a harmless stand-in as its `spec`, and the real one under
another key. Such rows remain until `Level.NO_OLD_FORMS`, and in a secondary until its primary has that level. Agents of
`PREVIOUS` also write `with_full_spec`, so the release after this one must run the step again. Readers therefore call
`plain_entry`. Rewriting an entry as it arrives would make such an agent find a difference, and write it again, each
time that it compares.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from msgspec.structs import replace

from mesh.model.config.config_entry import RESOURCE, ConfigEntry

_ROUTES: Final = ("HTTPRoute/", "GRPCRoute/", "TCPRoute/", "TLSRoute/")
_WITH_OLD_FORMS: Final = (
    *_ROUTES, "AuthorizationPolicy/", "Canary/", "DestinationRule/", "ServiceEntry/", "Telemetry/", "VirtualService/",
)  # fmt: skip
_REAL_SPECS: Final = ("dry_run_spec", "full_spec", "provider_spec", "connections_spec")  # the last one present counts
_OLD_KEYS: Final = (*_REAL_SPECS, "reviewed")
_REAL_FILTER: Final = "requestFilter"  # in an item of a Telemetry's `accessLogging`
_NOT_SERVICES: Final = ("Gateway", "ListenerSet", "ServiceEntry", "Hostname")


def plain_entry(entry: ConfigEntry) -> ConfigEntry:
    """Return an entry that has its real spec as `spec`, and nowhere else. This never raises."""
    if entry.kind != RESOURCE or not entry.name.startswith(_WITH_OLD_FORMS):
        return entry
    if "plain" not in entry.__dict__:
        body = _plain_body(entry)
        entry.__dict__["plain"] = None if body == entry.body else replace(entry, body=body)
    plain: ConfigEntry | None = entry.__dict__["plain"]
    return plain or entry


def with_full_spec(entry: ConfigEntry) -> ConfigEntry:
    """Repeat the spec of a route for a gateway or an external host as `full_spec`, where 0.9.0 looked for it."""
    spec = entry.body.get("spec")
    if entry.name.startswith("VirtualService/"):
        gateways = spec.get("gateways") if isinstance(spec, dict) else None
        is_needed = isinstance(gateways, list | tuple) and any(name != "mesh" for name in gateways)
    else:
        is_needed = entry.name.startswith(_ROUTES) and any(kind in _NOT_SERVICES for kind in _kinds_in(spec))
    return replace(entry, body={**entry.body, "full_spec": spec}) if is_needed else entry


def notes_without_effect(notes: Iterable[str]) -> list[str]:
    """Return the notes about parts without effect, for a resource that is stored without their positions."""
    return [note for note in notes if "no effect" in note]


def _plain_body(entry: ConfigEntry) -> dict[str, object]:
    body = {key: value for key, value in entry.body.items() if key not in _OLD_KEYS}
    if real_specs := [entry.body[key] for key in _REAL_SPECS if key in entry.body]:
        body["spec"] = real_specs[-1]
    if "dry_run_spec" in entry.body:
        body["dry_run"] = True
    spec = body.get("spec")
    is_telemetry = entry.name.startswith("Telemetry/")
    if is_telemetry and isinstance(spec, dict) and isinstance(rules := spec.get("accessLogging"), list):
        body["spec"] = {**spec, "accessLogging": [_with_real_filter(rule) for rule in rules]}
    return body


def _with_real_filter(rule: object) -> object:
    if not isinstance(rule, dict) or _REAL_FILTER not in rule:
        return rule
    return {key: value for key, value in rule.items() if key != _REAL_FILTER} | {"filter": rule[_REAL_FILTER]}


def _kinds_in(value: object) -> Iterator[object]:
    """Yield the kind of each reference in a route's spec."""
    if isinstance(value, dict):
        yield value.get("kind")
        value = list(value.values())
    for member in value if isinstance(value, list | tuple) else ():
        yield from _kinds_in(member)
