"""`mesh admission`, and the descriptions of admission entries that other commands print."""

from typing import Any, Final

import click

from agent.cli.common.client import Api, connect
from agent.cli.common.flags import GoGroup, api_flags, format_flag
from agent.cli.common.output import print_json, print_table
from agent.common.http.api_basics import segment
from mesh.errors import format_list

ADMISSIONS: Final = "/v1/operator/admissions"
_TLS: Final = "/v1/operator/tls"
NAMED_MAX: Final = 10

type Entry = dict[str, Any]


def read_entries(api: Api, usable_by: str = "") -> list[Entry]:
    """Return the entries in effect, or none if they cannot be read."""
    found: Any = api.aside(ADMISSIONS, {"usable-by": usable_by} if usable_by else None)
    return found or []


def described(entry: Entry) -> str:
    """Return whom an entry admits, with the hosts that have joined by it."""
    match entry["Kind"], entry["Address"]:
        case "host", address:
            text = f"{entry['Node']} at {address}" if address else f"{entry['Node']}, with its approved key"
        case "network", "private":
            text = "any host in a private network"
        case "network", "machine" | "loopback":
            text = "any agent on a server's machine"
        case "network", network:
            text = f"any host in {network}"
        case "key", _:
            text = "any host with the gossip key"
        case _:
            text = f"{'any host' if entry['Node'] == '*' else entry['Node']} with this join token"
    users = ["over 256 hosts"] if entry["Admitted"] == ["*"] else entry["Admitted"]
    return f"{text}; used by {format_list(users, NAMED_MAX)}" if users else text


def ended_by_requirement(api: Api, *, ends_client_key: bool = False) -> list[str]:
    """Describe the entries that are in use, and admit no host once certificates are required."""
    entries, lines = read_entries(api), []
    if hosts := sorted({entry["Node"] for entry in entries if entry["Kind"] == "host"}):
        lines.append(
            f"joining without a join token, after the loss of a data directory: {format_list(hosts, NAMED_MAX)}"
        )
    is_generated = isinstance(tls := api.aside(_TLS), dict) and tls.get("GeneratedGossipKey")
    for entry in entries:
        is_ended = entry["Kind"] == "network" or (entry["ID"] == "key:client" and (ends_client_key or is_generated))
        if is_ended and entry["Admitted"] and entry["Address"] not in ("machine", "loopback"):
            lines.append(f"joining as {described(entry)}")
    return lines


@click.group("admission", cls=GoGroup)
def admission() -> None:
    """Show and change the list of hosts, networks, join tokens and keys by which a host may join."""


@admission.command("list")
@api_flags
@format_flag
def list_entries(*, output_format: str, **_: object) -> None:
    """List every way in which a host without a certificate can join."""
    api = connect()
    found: Any = api.get(ADMISSIONS)
    if output_format == "json":
        print_json(found)
        return
    rows = [[entry["ID"], entry["Role"], entry.get("ExpirationTime", "never"), described(entry)] for entry in found]
    print_table(["ID", "Role", "Expires", "Admits"], rows)
    if isinstance(tls := api.aside(_TLS), dict) and tls["Open"]:
        click.echo(f"\n{tls['Open']}.")


@admission.command("add")
@click.option(
    "-network", default="", metavar="CIDR", help="Admit every client in this network, or in any `private` one."
)
@click.option("-gossip-key", is_flag=True, help="Admit the hosts that have the gossip key, after that entry has ended.")
@click.option("-role", type=click.Choice(["client", "server"]), default="client", help="With -gossip-key: their role.")
@api_flags
def add(*, network: str, gossip_key: bool, role: str, **_: object) -> None:
    """Add a lasting entry. For the other kinds, see `mesh join-token`."""
    entry: Any = connect().put(ADMISSIONS, body={"Network": network, "GossipKey": gossip_key, "Role": role})
    click.echo(f"{entry['ID']} admits {described(entry)} as a {role}.")


@admission.command("end")
@click.argument("entry_id", metavar="ID")
@api_flags
def end(*, entry_id: str, **_: object) -> None:
    """End an entry. The hosts that have joined by it stay members."""
    connect().delete(f"{ADMISSIONS}/{segment(entry_id)}")
    click.echo(f"{entry_id} admits no more hosts.")
