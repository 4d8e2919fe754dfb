"""`mesh keyring`."""

import click

from agent.cli.common.client import Json, connect
from agent.cli.common.flags import GoCommand, api_flags, format_flag
from agent.cli.common.output import print_json

_PATH = "/v1/operator/keyring"


@click.command(cls=GoCommand)
@click.option("-list", "list_keys", is_flag=True, help="Show all keys, and how many members have each.")
@click.option("-list-primary", is_flag=True, help="Show the primary keys, which encrypt outgoing gossip.")
@click.option("-install", metavar="KEY", help="Install this key on all members. Generate one with `mesh keygen`.")
@click.option("-use", metavar="KEY", help="Make this installed key the primary key on all members.")
@click.option("-remove", metavar="KEY", help="Remove this key from all members. It must not be the primary key.")
@click.option(
    "-relay-factor",
    type=click.IntRange(0, 5),
    default=0,
    help="Each member also relays its response through this many other members, in case a packet is lost.",
)
@click.option("-local-only", is_flag=True, help="With -list: skip the WAN pool.")
@api_flags
@format_flag
def keyring(
    *,
    list_keys: bool,
    list_primary: bool,
    install: str | None,
    use: str | None,
    remove: str | None,
    relay_factor: int,
    local_only: bool,
    output_format: str,
    **_: object,
) -> None:
    """Manage the gossip encryption keys of all members. To rotate: -install, then -use, then -remove the old key."""
    changes = {"-install": ("POST", install), "-use": ("PUT", use), "-remove": ("DELETE", remove)}
    requested = [(method, key) for method, key in changes.values() if key]
    if len(requested) + list_keys + list_primary != 1:
        raise click.UsageError("specify exactly one of -list, -list-primary, -install, -use and -remove")
    api = connect()
    params: dict[str, str | int] = {"relay-factor": relay_factor}
    if requested:
        ((method, key),) = requested
        words = {"POST": "Installing new", "PUT": "Changing primary", "DELETE": "Removing"}[method]
        click.echo(f"==> {words} gossip encryption key...")
        api.call(method, _PATH, params, body={"Key": key})
        return
    params |= {"local-only": "true"} if local_only else {}
    if output_format == "json":
        print_json(api.get(_PATH, params))
        return
    click.echo(f"==> Gathering installed {'primary ' if list_primary else ''}encryption keys...")
    reports = api.get(_PATH, params)
    assert isinstance(reports, list)
    for report in reports:
        assert isinstance(report, dict)
        _print_pool(report, "PrimaryKeys" if list_primary else "Keys")


def _print_pool(report: dict[str, Json], field: str) -> None:
    pool = "WAN" if report["WAN"] else f"{report['Datacenter']} (LAN)"
    click.echo(f"\n{pool}:")
    keys, messages = report[field], report.get("Messages")
    assert isinstance(keys, dict)
    for key, count in keys.items():
        click.echo(f"  {key} [{count}/{report['NumNodes']}]")
    for node, text in messages.items() if isinstance(messages, dict) else ():
        click.echo(f"  {node}: {text}", err=True)
