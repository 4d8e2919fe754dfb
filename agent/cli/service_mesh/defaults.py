"""`mesh defaults`: the defaults of this cluster, and the move to those of a new cluster."""

import json
from functools import partial
from typing import Any, cast

import click

from agent.cli.common.client import Api, ErrorResponse, Json, connect
from agent.cli.common.flags import FreeCommand, api_flags, format_flag
from agent.cli.common.local_writes import note_local_write
from agent.cli.common.output import print_json, print_table, printable
from agent.cli.common.propagation import waits_for_proxies
from agent.cli.service_mesh.resources import VALIDATION_S_MAX, print_changes
from agent.common.definitions.resources import read_resources
from mesh.model.config_entry import CLUSTER_DEFAULTS, GENERAL_KINDS
from mesh.proxy_settings import CURRENT_DEFAULTS, SETTINGS, keeps_default

_KIND, _NAME = CLUSTER_DEFAULTS


@click.command(cls=FreeCommand)
@click.option("-update", is_flag=True, help="Move the cluster to the defaults of a new cluster.")
@api_flags
@format_flag
@partial(waits_for_proxies, only_with=("update",))
def defaults(*, update: bool, output_format: str, **_: object) -> None:
    """Show the cluster's defaults, and preview the move to those of a new cluster.

    A cluster keeps the defaults that it started with, also across upgrades. Your own settings, such as those in
    proxy-defaults, take precedence and are never changed.
    """
    api = connect(answer_timeout_s=VALIDATION_S_MAX)
    entries = {kind: general_entry(api, kind) for kind in GENERAL_KINDS}
    stored = entries[_KIND]
    config, own = (entry.get("Config") or {} for entry in entries.values())
    wanted = with_fields(stored, Config={**config, **CURRENT_DEFAULTS})
    is_current = wanted["Config"] == config
    if update and not is_current:
        replace_defaults(api, stored, wanted)
        config = wanted["Config"]
    if output_format == "json":
        print_json({"Cluster": config, "NewClusters": cast(Json, CURRENT_DEFAULTS), "ProxyDefaults": own})
        return
    rows = []
    for key in wanted["Config"]:
        is_own = key in own and not keeps_default(key, own[key])
        source = "proxy-defaults" if is_own else _KIND if key in config else "built in"
        rows.append(
            (key, _shown(key, (own if is_own else config).get(key)), source, _shown(key, CURRENT_DEFAULTS.get(key)))
        )
    print_table(("Setting", "In effect", "Source", "New clusters"), rows)
    if update or is_current:
        click.echo("\nThe cluster has the current defaults.")
        return
    click.echo("\n`mesh defaults -update` would make these changes:\n")
    document = json.dumps(wanted, indent=2).encode()
    print_changes(api, read_resources({_KIND: document}), (), "pretty")
    try:
        api.attempt("PUT", "/v1/resources", {"dry-run": ""}, body=document, accept=(403,))
    except ErrorResponse as error:  # during an upgrade, older agents may lack a setting
        click.echo(printable(f"\nThe update is not possible yet: {error.body}"))


def with_fields(stored: dict[str, Any], **fields: object) -> dict[str, Any]:
    """Return the entry cluster-defaults with some fields changed."""
    kept: dict[str, Any] = {key: stored[key] for key in ("Meta", "Config", "MetricsPort") if key in stored}
    return {"Kind": _KIND, "Name": _NAME, **kept, **fields}


def replace_defaults(api: Api, stored: dict[str, Any], wanted: dict[str, Any]) -> None:
    if not api.put("/v1/config", {"cas": str(stored.get("ModifyIndex", 0))}, body=wanted):
        api.fail(f"{_KIND} has changed meanwhile; run the command again")
    note_local_write(api)


def general_entry(api: Api, kind: str = _KIND) -> dict[str, Any]:
    return cast(dict[str, Any], api.get_or_none(f"/v1/config/{kind}/{_NAME}") or {})


def _shown(key: str, value: object) -> str:
    if value is None and key in SETTINGS:
        return SETTINGS[key].shown_default.strip("`") or json.dumps(SETTINGS[key].default)
    return value if isinstance(value, str) else json.dumps(value)
