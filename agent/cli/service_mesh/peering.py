"""`mesh peering`: peerings with other clusters."""

from collections.abc import Sequence
from typing import cast

import click

from agent.cli.common.client import Json, connect
from agent.cli.common.flags import GoCommand, GoGroup, Pair, api_flags, format_flag
from agent.cli.common.output import print_columns, print_json, print_table, printable
from agent.cli.common.propagation import waits_for_proxies
from agent.common.http.api_basics import segment

_name_flag = click.option("-name", required=True, help="This cluster's name for the peer.")
_meta_flag = click.option("-meta", type=Pair(), multiple=True, help="Metadata of the peering. May be repeated.")


@click.group(cls=GoGroup)
def peering() -> None:
    """Manage peerings with other Mesh clusters."""


@peering.command("generate-token", cls=GoCommand)
@_name_flag
@click.option(
    "-server-external-addresses",
    "addresses",
    multiple=True,
    metavar="HOST:PORT,...",
    help="Addresses that the peer dials instead of the servers', such as a load balancer's.",
)
@_meta_flag
@api_flags
@format_flag
def generate_token(
    *, name: str, addresses: Sequence[str], meta: Sequence[tuple[str, str]], output_format: str, **_: object
) -> None:
    """Generate a token with which another cluster establishes a peering. It works once, and replaces any unused one."""
    external: Json = [address for given in addresses for address in given.split(",") if address]
    body: Json = {"PeerName": name, "Meta": dict(meta), "ServerExternalAddresses": external}
    result = connect().call("POST", "/v1/peering/token", body=body).json()
    if output_format == "json":
        print_json(result)
    else:
        click.echo(result["PeeringToken"])


@peering.command(cls=GoCommand)
@_name_flag
@click.option("-peering-token", "peering_token", required=True, help="The token that the other cluster generated.")
@_meta_flag
@api_flags
def establish(*, name: str, peering_token: str, meta: Sequence[tuple[str, str]], **_: object) -> None:
    """Establish a peering with the cluster that generated a token."""
    body: Json = {"PeerName": name, "PeeringToken": peering_token, "Meta": dict(meta)}
    connect().call("POST", "/v1/peering/establish", body=body)
    click.echo(f"Successfully established peering connection with {name}")


@peering.command("list", cls=GoCommand)
@api_flags
@format_flag
def list_peerings(*, output_format: str, **_: object) -> None:
    """List the peerings and their states."""
    rows = cast(list[dict[str, Json]], connect().get("/v1/peerings"))
    if output_format == "json":
        print_json(rows)
    elif not rows:
        click.echo("There are no peering connections.")
    else:
        print_table(
            ["Name", "State", "Imported Svcs", "Exported Svcs", "Meta"],
            [[str(row["Name"]), str(row["State"]), *_counts(row), ",".join(_pairs(row))] for row in rows],
        )


@peering.command(cls=GoCommand)
@_name_flag
@api_flags
@format_flag
def read(*, name: str, output_format: str, **_: object) -> None:
    """Show a peering, with the reason if it is failing."""
    row = _read(name)
    if output_format == "json":
        print_json(row)
        return
    stream, (imported, exported) = _object(row, "StreamStatus"), _counts(row)
    values: dict[str, object] = {
        "Name": row["Name"],
        "ID": row["ID"],
        "State": row["State"],
        "Problem": row.get("Problem"),
        "Meta": ", ".join(_pairs(row)),
        "Peer ID": row.get("PeerID"),
        "Peer Datacenter": _object(row, "Remote")["Datacenter"],
        "Peer Server Name": row.get("PeerServerName"),
        "Peer CA Pems": len(_strings(row, "PeerCAPems")),
        "Peer Server Addresses": ", ".join(_strings(row, "PeerServerAddresses")),
        "Imported Services": imported,
        "Exported Services": exported,
        "Last Heartbeat": stream["LastHeartbeat"],
        "Last Send": stream["LastSend"],
        "Last Receive": stream["LastReceive"],
        "Create Index": row["CreateIndex"],
        "Modify Index": row["ModifyIndex"],
    }
    print_columns([[f"{label}:", printable(str(value))] for label, value in values.items() if value])


@peering.command(cls=GoCommand)
@_name_flag
@api_flags
@waits_for_proxies
def delete(*, name: str, **_: object) -> None:
    """Delete a peering. The peer's services and its access to this cluster end immediately."""
    connect().delete(f"/v1/peering/{segment(name)}")
    click.echo(f"Successfully submitted peering connection, {name}, for deletion")


@peering.command("exported-services", cls=GoCommand)
@_name_flag
@api_flags
@format_flag
def exported_services(*, name: str, output_format: str, **_: object) -> None:
    """List the services that are exported to a peer."""
    services = _strings(_object(_read(name), "StreamStatus"), "ExportedServices")
    if output_format == "json":
        print_json(services)
    else:
        for service in services:
            click.echo(printable(service))


def _read(name: str) -> dict[str, Json]:
    api = connect()
    row = api.get_or_none(f"/v1/peering/{segment(name)}")
    if not isinstance(row, dict):
        api.fail(f"No peering with name {name} found; `mesh peering list` shows the peerings")
    return row


def _object(within: dict[str, Json], name: str) -> dict[str, Json]:
    value = within.get(name)
    return value if isinstance(value, dict) else {}


def _strings(within: dict[str, Json], name: str) -> list[str]:
    value = within.get(name)
    return list(map(str, value)) if isinstance(value, list) else []


def _counts(row: dict[str, Json]) -> list[str]:
    stream = _object(row, "StreamStatus")
    return [str(len(_strings(stream, name))) for name in ("ImportedServices", "ExportedServices")]


def _pairs(row: dict[str, Json]) -> list[str]:
    return [f"{key}={value}" for key, value in sorted(_object(row, "Meta").items())]
