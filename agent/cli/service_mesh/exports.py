"""`mesh services export|exported-services|imported-services`: services shared with peer clusters."""

import click

from agent.cli.common.client import Json, connect
from agent.cli.common.flags import GoCommand, api_flags, format_flag
from agent.cli.common.output import print_json, print_table
from agent.cli.common.propagation import waits_for_proxies

_ENTRY = "/v1/config/exported-services/default"


@click.command(cls=GoCommand)
@click.option("-name", required=True, help="The service to export.")
@click.option("-consumer-peers", required=True, metavar="PEER,...", help="The cluster peers that may call the service.")
@api_flags
@waits_for_proxies
def export(*, name: str, consumer_peers: str, **_: object) -> None:
    """Export a service to cluster peers, by updating the config entry exported-services/default."""
    peers = consumer_peers.split(",")
    if not all(peers):
        raise click.BadParameter(f"{consumer_peers!r} has an empty name", param_hint="-consumer-peers")
    api = connect()
    entry = api.get_or_none(_ENTRY)
    if not isinstance(entry, dict):
        entry = {"Kind": "exported-services", "Name": "default", "Services": [], "ModifyIndex": 0}
    services = entry["Services"]
    assert isinstance(services, list)
    service = next((one for one in services if isinstance(one, dict) and one["Name"] == name), None)
    if service is None:
        service = {"Name": name, "Consumers": []}
        services.append(service)
    consumers = service["Consumers"]
    assert isinstance(consumers, list)
    known = {str(one.get("Peer")) for one in consumers if isinstance(one, dict)}
    consumers.extend({"Peer": peer} for peer in dict.fromkeys(peers) if peer not in known)
    if api.put("/v1/config", {"cas": int(str(entry["ModifyIndex"]))}, body=entry) is not True:
        api.fail("exported-services/default was changed in the meantime; nothing was written, try again")
    click.echo(f'Successfully exported service "{name}" to cluster peers "{consumer_peers}"')


@click.command("exported-services", cls=GoCommand)
@click.option(
    "-consumerPeer", "consumer_peer", default="", help="List only the services that are exported to this cluster peer."
)
@api_flags
@format_flag
def exported_services(*, consumer_peer: str, output_format: str, **_: object) -> None:
    """List the exported services and their consumers."""
    found: list[dict[str, Json]] = []
    for row in _rows(connect().get("/v1/exported-services")):
        peers = _peers(row)
        if consumer_peer in ("", *peers):
            found.append({**row, "Consumers": {"Peers": [consumer_peer] if consumer_peer else peers}})
    if output_format == "json":
        print_json(found)
    elif not found:
        click.echo("No exported services found")
    else:
        rows = [[str(row["Service"]), f"Peer: {peer}"] for row in found for peer in _peers(row)]
        print_table(["Service", "Consumer"], rows)


def _peers(row: dict[str, Json]) -> list[Json]:
    consumers = row["Consumers"]
    peers = consumers["Peers"] if isinstance(consumers, dict) else []
    return peers if isinstance(peers, list) else []


@click.command("imported-services", cls=GoCommand)
@api_flags
@format_flag
def imported_services(*, output_format: str, **_: object) -> None:
    """List the services that are imported from peer clusters."""
    found = _rows(connect().get("/v1/imported-services"))
    if output_format == "json":
        print_json(found)
    elif not found:
        click.echo("No imported services found")
    else:
        print_table(["Service", "Source Peer"], [[str(row["Service"]), str(row["SourcePeer"])] for row in found])


def _rows(response: Json) -> list[dict[str, Json]]:
    return [row for row in response if isinstance(row, dict)] if isinstance(response, list) else []
