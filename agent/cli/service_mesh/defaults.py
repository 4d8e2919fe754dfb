"""`mesh defaults`: the mesh-wide proxy settings, and the removal of those that an upgrade has written."""

import json
from collections.abc import Iterator
from functools import partial
from typing import Any, cast

import click

from agent.cli.common.client import Api, Json, connect
from agent.cli.common.flags import FreeCommand, api_flags, format_flag
from agent.cli.common.local_writes import note_local_write
from agent.cli.common.output import print_json, print_table, printable
from agent.cli.common.propagation import waits_for_proxies
from agent.cli.service_mesh.resources import VALIDATION_S_MAX, print_changes
from agent.common.definitions.resources import read_resources
from mesh.model.config.config_entry import CLUSTER_DEFAULTS, GENERAL_KINDS, ConfigEntry
from mesh.model.config.ownership import INITIAL_KEY, MIGRATED_KEY
from mesh.names import fold
from mesh.proxy_settings import ALWAYS_ON, SETTINGS, ProxySettings, keeps_default
from mesh.rules.effective.http_settings import http_settings
from mesh.state.migrations.defaults import STORED_DEFAULTS

_KIND, _NAME = CLUSTER_DEFAULTS
_PROTOCOL = ProxySettings.protocol.key


@click.command(cls=FreeCommand)
@click.option("-update", is_flag=True, help="Remove the protocol tcp that an upgrade has written.")
@api_flags
@format_flag
@partial(waits_for_proxies, only_with=("update",))
def defaults(*, update: bool, output_format: str, **_: object) -> None:
    """List the mesh-wide proxy settings with their sources.

    The upgrade of a cluster that did not detect protocols writes the protocol tcp to proxy-defaults. This command
    previews its removal. It never changes a setting of your own.
    """
    api = connect(answer_timeout_s=VALIDATION_S_MAX)
    entries = {kind: general_entry(api, kind) for kind in GENERAL_KINDS}
    migrated = list(filter(_has_migrated_protocol, entries.values()))
    if update and migrated:
        for entry in migrated:
            replace_defaults(api, entry, _without_migrated_protocol(entry))
        entries, migrated = {kind: general_entry(api, kind) for kind in GENERAL_KINDS}, []
    cluster, own = (entry.get("Config") or {} for entry in entries.values())
    if output_format == "json":
        print_json({"Cluster": cluster, "NewClusters": cast(Json, STORED_DEFAULTS), "ProxyDefaults": own})
        return
    keys = (key for key in {**STORED_DEFAULTS, **cluster, **own} if key not in ALWAYS_ON)
    print_table(("Setting", "In effect", "Source", "Default"), [_row(key, entries) for key in keys])
    if migrated:
        click.echo("\n`mesh defaults -update` would make these changes:\n")
        documents = {entry["Kind"]: json.dumps(_without_migrated_protocol(entry)).encode() for entry in migrated}
        print_changes(api, read_resources(documents), (), "pretty")
        if dormant := list(_dormant_settings(api)):
            click.echo(printable(f"\nThese settings need HTTP, and would begin to apply: {', '.join(dormant)}"))


def _dormant_settings(api: Api) -> Iterator[str]:
    """Yield the settings that have no effect because their service has the mesh-wide `tcp`."""
    rows = [
        row
        for kind in ("service-defaults", "service-resolver")
        for row in cast(list[Any], api.get(f"/v1/config/{kind}"))
    ]
    declared = {fold(row["Name"]) for row in rows if row.get("Protocol")}
    for row in rows:
        for setting in (
            () if fold(row["Name"]) in declared else http_settings(ConfigEntry(row["Kind"], row["Name"], row))
        ):
            yield f"{setting.field} of {setting.service}"


def _has_migrated_protocol(entry: dict[str, Any]) -> bool:
    return MIGRATED_KEY in (entry.get("Meta") or {}) and (entry.get("Config") or {}).get(_PROTOCOL) == "tcp"


def _without_migrated_protocol(entry: dict[str, Any]) -> dict[str, Any]:
    kept = {field: value for field, value in entry.items() if value and not field.endswith("Index")}
    meta = {key: value for key, value in entry["Meta"].items() if key not in (MIGRATED_KEY, INITIAL_KEY)}
    config = {key: value for key, value in entry["Config"].items() if key != _PROTOCOL}
    if entry["Kind"] == _KIND:
        config[_PROTOCOL] = STORED_DEFAULTS[_PROTOCOL]
    return kept | {"Meta": meta, "Config": config}


def _row(key: str, entries: dict[str, dict[str, Any]]) -> tuple[str, str, str, str]:
    """Return a setting's key, its value, the source of that value, and its default."""
    default = STORED_DEFAULTS.get(key)
    for kind, entry in reversed(entries.items()):
        value = (entry.get("Config") or {}).get(key)
        if not keeps_default(key, value) and (kind != _KIND or value != default):
            is_migrated = key == _PROTOCOL and _has_migrated_protocol(entry)
            return key, _shown(key, value), f"{kind} (from the upgrade)" if is_migrated else kind, _shown(key, default)
    return key, _shown(key, default), "built in", _shown(key, default)


def with_fields(stored: dict[str, Any], **fields: object) -> dict[str, Any]:
    """Return the entry cluster-defaults with some fields changed."""
    kept: dict[str, Any] = {key: stored[key] for key in ("Meta", "Config", "MetricsPort") if key in stored}
    return {"Kind": _KIND, "Name": _NAME, **kept, **fields}


def replace_defaults(api: Api, stored: dict[str, Any], wanted: dict[str, Any]) -> None:
    if not api.put("/v1/config", {"cas": str(stored.get("ModifyIndex", 0))}, body=wanted):
        api.fail(f"{wanted['Kind']} has changed meanwhile; run the command again")
    note_local_write(api)


def general_entry(api: Api, kind: str = _KIND) -> dict[str, Any]:
    return cast(dict[str, Any], api.get_or_none(f"/v1/config/{kind}/{_NAME}") or {})


def _shown(key: str, value: object) -> str:
    if value is None and key in SETTINGS:
        return SETTINGS[key].shown_default.strip("`") or json.dumps(SETTINGS[key].default)
    return value if isinstance(value, str) else json.dumps(value)
