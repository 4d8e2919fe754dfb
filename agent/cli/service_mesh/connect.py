"""`mesh connect ca|envoy|expose|proxy|redirect-traffic`."""

import shlex
from typing import Any

import click

from agent.cli.common import client
from agent.cli.common.client import Api
from agent.cli.common.flags import GoGroup, api_flags, json_only_flag
from agent.cli.common.known_services import warn_unknown
from agent.cli.common.output import print_json
from agent.cli.common.propagation import waits_for_proxies
from agent.cli.common.repeats import Repeat, Setting, is_given, reset_flag
from agent.cli.common.value_file import read_value
from agent.cli.forwarding.commands import proxy
from agent.cli.local.redirect_traffic import redirect_traffic
from agent.cli.security.revocations import warn_of_outage_limits
from agent.cli.service_mesh.ca_roots import csr, import_chain, retire
from agent.cli.service_mesh.envoy import envoy
from agent.cli.service_mesh.outage_tolerance import CONFIGURATION, has_outage_tolerance, outage_tolerance
from agent.common.http.api_basics import segment


@click.group(cls=GoGroup)
def connect() -> None:
    """Run Envoy, and manage the service CA, ingress listeners and traffic redirection."""


connect.add_command(envoy)
connect.add_command(proxy)
connect.add_command(redirect_traffic)


@connect.group(cls=GoGroup)
def ca() -> None:
    """Configure the service CA, run it under your own CA, and retire its old roots."""


ca.add_command(csr)
ca.add_command(import_chain)
ca.add_command(retire)
ca.add_command(outage_tolerance)


@ca.command("get-config")
@api_flags
@json_only_flag
def get_config(**_: object) -> None:
    """Print the service CA's configuration as JSON."""
    print_json(client.connect().get(CONFIGURATION))


@ca.command("set-config")
@click.option("-config-file", required=True, help="The new configuration (JSON; `-` is standard input).")
@click.option(
    "-force-without-cross-signing",
    is_flag=True,
    help="Rotate without cross-signing the new root certificate with the old one.",
)
@api_flags
@waits_for_proxies
def set_config(*, config_file: str, force_without_cross_signing: bool, **_: object) -> None:
    """Update the CA configuration. A new key or certificate rotates the root without failing requests."""
    api = client.connect()
    wanted = read_value(api, config_file)
    if not isinstance(wanted, dict):
        api.fail(f"{config_file} must hold a JSON object with Provider and Config, as get-config prints it")
    if force_without_cross_signing:
        wanted["ForceWithoutCrossSigning"] = True
    had_tolerance = has_outage_tolerance(api)
    api.put(CONFIGURATION, body=wanted)
    click.echo("Configuration updated!")
    if has_outage_tolerance(api):
        warn_of_outage_limits(api)
    elif had_tolerance:
        click.echo("Warning: the outage tolerance is now off; `mesh connect ca outage-tolerance` sets it", err=True)


@connect.command()
@click.option("-ingress-gateway", "gateway", required=True, help="The gateway's service name.")
@click.option("-service", required=True, help="The service to expose.")
@click.option(
    "-port", type=click.IntRange(1, 65535), required=True, help="The gateway port on which to expose the service."
)
@click.option("-protocol", default="tcp", show_default=True, help="The protocol of the gateway's listener.")
@click.option(
    "-host", "hosts", cls=Setting, multiple=True, help="A host name to route to the service. May be repeated."
)
@api_flags
@waits_for_proxies
@reset_flag
def expose(*, gateway: str, service: str, port: int, protocol: str, reset: bool, **_: object) -> None:
    """Add a service to an ingress-gateway config entry, and create an intention that allows the gateway to call it.

    Every running instance of the gateway then listens on the port. `mesh gateway` starts one.

    Prefer `mesh expose`, which also starts the gateway and gets a certificate.
    """
    api = client.connect()
    entry = api.get_or_none(f"/v1/config/ingress-gateway/{segment(gateway)}")
    if not isinstance(entry, dict):
        entry = {"Kind": "ingress-gateway", "Name": gateway, "Listeners": [], "ModifyIndex": 0}
    was_exposed = _add_service(api, entry, port, protocol, service)
    unchanged_since = int(str(entry["ModifyIndex"]))
    if api.put("/v1/config", {"cas": unchanged_since}, body=entry) is not True:
        api.fail(f"ingress-gateway/{gateway} was changed in the meantime; nothing was written, try again")
    click.echo(f'Successfully updated config entry for ingress service "{gateway}"')
    warn_unknown(api, (service,))
    pair = {"source": gateway, "destination": service}
    existing = api.get_or_none("/v1/connect/intentions/exact", pair)
    if isinstance(existing, dict) and existing.get("Action") != "deny":  # L7 permissions stay
        click.echo(f'Intention already exists for "{gateway}" -> "{service}"')
    elif isinstance(existing, dict) and was_exposed and not reset:
        click.echo(f"Note: an intention denies {gateway} => {service}; -reset allows it again", err=True)
    else:
        api.put("/v1/connect/intentions/exact", pair, body={"SourceType": "consul", "Action": "allow"})
        click.echo(f'Successfully set up intention for "{gateway}" -> "{service}"')
    instances = api.aside(f"/v1/catalog/service/{segment(gateway)}", {"filter": 'ServiceKind == "ingress-gateway"'})
    if instances == []:
        start = shlex.join(("mesh", "gateway", "-kind=ingress-gateway", gateway))
        click.echo(f"Note: nothing listens yet. On each host that should accept the traffic, run: {start}", err=True)


def _add_service(api: Api, entry: dict[str, Any], port: int, protocol: str, name: str) -> bool:
    """Add a service to the listener on `port` of an ingress-gateway entry, in place. Return whether it was there.

    Create the listener if it is missing. Exit with an error if it uses another protocol.
    """
    listener = next((one for one in entry["Listeners"] if one["Port"] == port), None)
    if listener is None:
        entry["Listeners"].append(listener := {"Port": port, "Protocol": protocol, "Services": []})
    former = next((one for one in listener["Services"] if one["Name"] == name), None)
    if listener["Protocol"] != protocol and (is_given("protocol") or not former):
        api.fail(f"port {port} of the gateway uses protocol {listener['Protocol']}; use that protocol, or another port")
    before = {"Name": name, "Hosts": (former and former.get("Hosts")) or []}
    repeat = Repeat({"hosts": before["Hosts"]})
    wanted = {"Name": name, "Hosts": list(repeat.flags["hosts"])}
    if former:
        click.echo(f'Updating service definition for "{name}" on listener with port {port}')
        stored = before | {key: value for key, value in former.items() if value}
        listener["Services"][listener["Services"].index(former)] = repeat.merge(name, before, stored, wanted)
    else:
        listener["Services"].append(wanted)
    return former is not None
