"""`mesh maint`."""

from functools import partial

import click

from agent.cli.common.client import Api, Json, connect
from agent.cli.common.flags import GoCommand, api_flags, format_flag
from agent.cli.common.output import print_json, printable
from agent.cli.common.propagation import waits_for_proxies
from agent.common.http.api_basics import segment
from mesh.model.check import NODE_MAINTENANCE_ID, SERVICE_MAINTENANCE_PREFIX


@click.command(cls=GoCommand)
@click.option("-enable", is_flag=True, help="Turn on maintenance mode for the node or the service.")
@click.option("-drain", is_flag=True, help="With -enable: wait up to ten seconds for callers to move elsewhere.")
@click.option("-disable", is_flag=True, help="Turn off maintenance mode.")
@click.option("-reason", default="", help="With -enable: the reason to show to other operators.")
@click.option(
    "-service", "service_id", default="", help="Act on the local service with this ID instead of the whole node."
)
@api_flags
@format_flag
@partial(waits_for_proxies, only_with=("enable", "disable"))
def maint(
    *, enable: bool, drain: bool, disable: bool, reason: str, service_id: str, output_format: str, **_: object
) -> None:
    """Put the agent's node or one of its services into maintenance mode. Without flags, show what is in that mode.

    Instances in maintenance mode are excluded from DNS and from `?passing` queries.
    """
    if enable and disable:
        raise click.UsageError("-enable and -disable cannot be used together")
    if (reason or drain) and not enable:
        raise click.UsageError(f"{'-reason' if reason else '-drain'} needs -enable")
    api = connect()
    if not (enable or disable):
        if service_id:
            raise click.UsageError(
                "-service needs -enable or -disable; omit all three to list what is in maintenance mode"
            )
        _show(api, output_format)
        return
    params = {"enable": "true" if enable else "false"} | ({"reason": reason} if reason else {})
    if drain:
        params["drain"] = "true"
    state = "enabled" if enable else "disabled"
    if service_id:
        api.put(f"/v1/agent/service/maintenance/{segment(service_id)}", params)
        click.echo(f'Service maintenance is now {state} for "{service_id}"')
    else:
        api.put("/v1/agent/maintenance", params)
        click.echo(f"Node maintenance is now {state}")


def _show(api: Api, output_format: str) -> None:
    checks = api.get("/v1/agent/checks")
    assert isinstance(checks, dict)
    found = [check for name, check in sorted(checks.items()) if isinstance(check, dict) and _is_maintenance(name)]
    if output_format == "json":
        print_json(list[Json](found))
        return
    for check in found:
        if check["CheckID"] == NODE_MAINTENANCE_ID:
            click.echo(f"Node:\n  Name:   {check['Node']}")
        else:
            click.echo(f"Service:\n  ID:     {printable(str(check['ServiceID']))}")
        click.echo(f"  Reason: {printable(str(check['Notes']))}\n")


def _is_maintenance(check_id: str) -> bool:
    return check_id == NODE_MAINTENANCE_ID or check_id.startswith(SERVICE_MAINTENANCE_PREFIX)
