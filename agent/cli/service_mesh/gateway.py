"""`mesh gateway`."""

import ipaddress
import time
from collections.abc import Iterator
from typing import Any, cast

import click

from agent.cli.common.client import Api, Json, connect
from agent.cli.common.flags import FreeCommand, Pair, namespaced_api_flags
from agent.cli.common.gateway_trust import active_fingerprint
from agent.cli.common.output import printable
from agent.cli.common.propagation import waits_for_proxies
from agent.cli.common.repeats import note_kept, reset_flag
from agent.common.http.api_basics import segment
from agent.system.net.addresses import join_address, split_address
from mesh.gateways.default_labels import default_labels
from mesh.gateways.reports import CHECK_NAME, report_of_json
from mesh.model.catalog import EDGE_KINDS, GATEWAY_KINDS, MESH_GATEWAY_KIND, TERMINATING_KIND
from mesh.model.users import PORT_GRANT
from mesh.proxy.server_names import is_server_name
from mesh.proxy_settings import SETTINGS, ProxySettings

WAIT_S = 30.0
_POLL_S = 0.05
_API_GATEWAY, _INGRESS_GATEWAY = "api-gateway", "ingress-gateway"
MESH_PORT = 8443  # Consul's default
_PORT = click.IntRange(1, 65535)
_RESTRICTING_FLAGS = {
    ProxySettings.bind_address.key: "-bind",
    ProxySettings.local_networks.key: "-local-network",
    ProxySettings.trusted_proxies.key: "-trusted-proxy",  # without it, rules by address see only the load balancer
    ProxySettings.proxy_protocol.key: "-proxy-protocol",
    ProxySettings.max_connections_per_client.key: "-max-connections-per-client",
    ProxySettings.max_requests_per_second_per_client.key: "-max-requests-per-second-per-client",
}


def _port_map(_context: click.Context, _option: click.Parameter, given: tuple[str, ...]) -> dict[str, Json]:
    ports: dict[str, Json] = {}
    for text in given:
        numbers = [int(part) if part.isascii() and part.isdigit() and len(part) < 6 else 0 for part in text.split("=")]
        if len(numbers) != 2 or not all(0 < number < 65536 for number in numbers):
            raise click.BadParameter(f"{text!r} is not in the form LISTENER=HOST, such as 80=8080")
        if ports.setdefault(str(numbers[0]), numbers[1]) != numbers[1]:
            raise click.BadParameter(f"port {numbers[0]} is mapped twice")
    return ports


port_map_flag = click.option(
    "-port",
    ProxySettings.port_map.key,
    multiple=True,
    callback=_port_map,
    metavar="LISTENER=HOST",
    help="Serve a listener's port on another port of this host, such as 80=8080. May be repeated.",
)


def _networks(_context: click.Context, _option: click.Parameter, given: tuple[str, ...]) -> list[Json]:
    try:
        return [str(ipaddress.ip_network(text, strict=False)) for text in given]
    except ValueError as error:
        raise click.BadParameter(str(error)) from error


def _ip_address(_context: click.Context, _option: click.Parameter, given: str | None) -> str | None:
    try:
        return None if given is None else str(ipaddress.ip_address(given))
    except ValueError as error:
        raise click.BadParameter(str(error)) from error


@click.command(cls=FreeCommand)
@click.argument("name", default="gateway")
@click.option(
    "-kind",
    type=click.Choice(GATEWAY_KINDS),
    help="The service kind. [default: that of the config entry with this name, else api-gateway]",
)
@click.option("-id", "service_id", default="", help="The service ID. [default: NAME]")
@click.option("-address", default="", help="The address in the catalog, on which it listens. [default: the node's]")
@click.option(
    "-bind",
    ProxySettings.bind_address.key,
    callback=_ip_address,
    help="Listen on this IP address instead, such as 0.0.0.0.",
)
@port_map_flag
@click.option(
    "-ready-port",
    "-mesh-port",
    "ready_port",
    type=_PORT,
    help="The port in the catalog. Terminating and mesh gateways take calls there (default: 8443). Others respond to "
    "/ready.",
)
@click.option(
    "-wan-address",
    metavar="HOST[:PORT]",
    help="The address at which other clusters reach a mesh gateway. [default: -address, else the node's WAN address]",
)
@click.option(
    "-local-network",
    ProxySettings.local_networks.key,
    multiple=True,
    callback=_networks,
    metavar="CIDR",
    help="A network whose clients may reach other clusters through a mesh gateway. May be repeated. [default: the "
    "addresses of this datacenter's nodes and sidecars]",
)
@click.option(
    "-users",
    ProxySettings.accept_users.key,
    is_flag=True,
    help="Accept `mesh login`, `mesh forward` and `mesh run` from outside the network. With -kind mesh-gateway, also "
    "relay between clusters.",
)
@click.option("-label", "labels", type=Pair(), multiple=True, help="A label that selectors match. May be repeated.")
@click.option(
    "-trusted-proxy",
    ProxySettings.trusted_proxies.key,
    multiple=True,
    callback=_networks,
    metavar="CIDR",
    help="A network of load balancers whose X-Forwarded-* headers are believed. May be repeated.",
)
@click.option("-proxy-protocol", is_flag=True, help="Require the PROXY protocol from the trusted proxies.")
@click.option(
    "-max-connections-per-client",
    type=click.IntRange(0),
    help="The limit on open connections from one client address, or 0 for none. [default: by the worker's "
    "capacity; only for users: 1024; terminating and mesh gateways: 0]",
)
@click.option(
    "-max-requests-per-second-per-client",
    type=click.IntRange(0),
    help="The limit on requests from one client address. [default: none]",
)
@click.option("-stop", is_flag=True, help="Deregister the gateway. Its open connections are drained.")
@reset_flag
@namespaced_api_flags("The gateway's namespace. [default: istio-system for Istio's two default names, else default]")
@waits_for_proxies
def gateway(
    *,
    name: str,
    kind: str | None,
    service_id: str,
    address: str,
    ready_port: int | None,
    wan_address: str | None,
    labels: tuple[tuple[str, str], ...],
    stop: bool,
    of_namespace: str,
    reset: bool = False,
    **flags: Json,
) -> None:
    """Start a gateway on the local agent's host, and print its listeners and their problems.

    The gateway serves the Gateway resources and config entries that name it or select its labels. It runs until -stop,
    also across agent restarts. Running the command again replaces its settings without closing connections. Its
    addresses, labels, namespace, networks and limits stay if their flags are omitted.

    A mesh gateway needs no configuration. It relays calls to and from other datacenters and peers.

    To publish a service, prefer `mesh expose`, which also writes the routes and gets a certificate.
    """
    api, service_id = connect(), service_id or name
    former = cast(dict[str, Any] | None, api.get_or_none(f"/v1/agent/service/{segment(service_id)}"))
    if former is not None and former.get("Kind") not in GATEWAY_KINDS:
        api.fail(f"the service {service_id} of this agent is not a gateway; choose another name, or set -id")
    if stop:
        if former is None:
            api.fail(f"this agent has no gateway with the ID {service_id}")
        _stop(api, service_id)
        return
    # The flags are named after the settings. 0 is a value, but an empty list or False means that a flag is missing.
    config: dict[str, Json] = {
        key: value for key, value in flags.items() if key in SETTINGS and (value or type(value) is int)
    }
    meta = {**dict(labels), **({"namespace": of_namespace} if of_namespace else {})}
    if former is not None and not reset and kind in (None, former["Kind"]):
        address = _keep_restrictions(former, config, meta, address, has_kind=kind is not None)
    settings = ProxySettings(config)
    if settings.proxy_protocol and not settings.trusted_proxies:
        raise click.UsageError("-proxy-protocol needs -trusted-proxy with the networks of your load balancers")
    if settings.accept_users and kind is None and _is_users_only(api, former):
        config[ProxySettings.users_only.key] = True
    kind = kind or (MESH_GATEWAY_KIND if settings.accept_users and former is None else _kind_for(api, name, former))
    if kind != MESH_GATEWAY_KIND and (wan_address is not None or settings.local_networks or settings.accept_users):
        flag = "-users needs" if settings.accept_users else "-wan-address and -local-network need"
        raise click.UsageError(f"{flag} -kind mesh-gateway")
    port = ready_port or (0 if kind in EDGE_KINDS else MESH_PORT)
    definition: dict[str, Json] = {
        "Kind": kind,
        "Name": name,
        "ID": service_id,
        "Address": address,
        "Port": port,
        "Meta": {**default_labels(name), **meta},
        "Proxy": {"Config": {**config, ProxySettings.managed_gateway.key: True}},
    }
    if wan_address is not None:
        definition["TaggedAddresses"] = {"wan": _wan_address(wan_address, port)}
    # This removes the gateway's own check, which comes back with the result of the new settings.
    api.put("/v1/agent/service/register", {"replace-existing-checks": "true"}, body=definition)
    click.echo(f"Registered {definition['Kind']}: {service_id}")
    _report(api, service_id)
    if settings.accept_users:
        own = address or str(
            cast(dict[str, Any], api.aside("/v1/agent/self") or {}).get("Member", {}).get("Addr", "HOST")
        )
        public = join_address(split_address(wan_address or own, default_port=port) or (own, port))
        click.echo(
            "For each person or job that you have not added yet, run on a server: mesh user add NAME -calls SERVICE"
        )
        click.echo("If you use single sign-on instead of invitations, run on each laptop:")
        click.echo(f"  mesh context set -gateway {public} -ca-fingerprint {active_fingerprint(api)}")


def _keep_restrictions(
    former: dict[str, Any], config: dict[str, Json], meta: dict[str, str], address: str, *, has_kind: bool
) -> str:
    """Add the stored values of omitted flags to `config` and `meta`, and return the address."""
    stored, kept = (former.get("Proxy") or {}).get("Config") or {}, list[str]()
    flags = dict(_RESTRICTING_FLAGS)
    if ProxySettings(stored).users_only and not has_kind:  # or else it would relay between clusters
        flags[ProxySettings.accept_users.key] = "-users"
    for key, flag in flags.items():
        if key not in config and (value := stored.get(key)):
            config[key] = value
            values = value if isinstance(value, list) else [value]
            kept += (flag if item is True else f"{flag} {item}" for item in values)
    for key, label in (former.get("Meta") or {}).items():  # policies select by them
        if key not in meta and label != default_labels(former["Service"]).get(key):
            meta[key] = label
            kept.append(f"-label {key}={label}")
    if not address and (address := former.get("Address", "")):
        kept.append(f"-address {address}")
    note_kept(kept)
    return address


def _is_users_only(api: Api, former: dict[str, Any] | None) -> bool:
    """Return whether a gateway needs the setting `users_only`. A new one has it if the caller can grant the port.

    A host's own token cannot. Its gateway serves only users in any case, and reports a missing grant.
    """
    if former is not None:
        return ProxySettings((former.get("Proxy") or {}).get("Config") or {}).users_only
    own = cast(dict[str, Any], api.aside("/v1/agent/self") or {})
    body = {"Node": (node := own.get("Config", {}).get("NodeName", "")), "Names": [PORT_GRANT]}
    if is_granted := api.attempt("PUT", "/v1/acl/owners/grant", body=body, accept=(400, 401, 403, 404)).is_success:
        click.echo(printable(f"Granted {PORT_GRANT} to {node}."))
    return is_granted


def _wan_address(given: str, port: int) -> Json:
    address = split_address(given, default_port=port)
    if address is None or not is_server_name(address[0]):
        raise click.UsageError(f"-wan-address: {given!r} is not in the form HOST[:PORT], such as 203.0.113.7:8443")
    return {"Address": address[0], "Port": address[1]}


def _kind_for(api: Api, name: str, former: dict[str, Any] | None) -> str:
    for kind in (_API_GATEWAY, _INGRESS_GATEWAY, TERMINATING_KIND):
        if api.aside(f"/v1/config/{kind}/{segment(name)}"):
            return kind
    return _API_GATEWAY if former is None else str(former["Kind"])


def _polls() -> Iterator[None]:
    deadline = time.monotonic() + WAIT_S
    while time.monotonic() < deadline:
        yield
        time.sleep(_POLL_S)


def _report(api: Api, service_id: str) -> None:
    """Wait until the gateway has started, and print the output of its health check."""
    wanted = {"filter": f'Name == "{CHECK_NAME}"'}
    for _ in _polls():
        checks = cast(dict[str, dict[str, str]], api.get("/v1/agent/checks", wanted)).values()
        check = next((one for one in checks if one["ServiceID"] == service_id), None)
        if check is None or (report := report_of_json(check)).is_starting:
            continue
        for number, line in enumerate(check["Output"].splitlines()):
            is_note = number not in range(*report.problem_lines)
            click.echo(printable(line if is_note else f"Problem: {line}"), err=not is_note)
        if check["Status"] == "critical":
            api.fail(f"gateway {service_id} is not serving. It stays registered and retries until you use -stop")
        return
    api.fail(
        f"gateway {service_id} is registered, but has not started within {WAIT_S:g} s. Its agent needs a leader; "
        "see `mesh check`"
    )


def _stop(api: Api, service_id: str) -> None:
    api.put(f"/v1/agent/service/deregister/{segment(service_id)}")
    for _ in _polls():
        workers = cast(list[dict[str, Json]], api.aside("/v1/agent/proxy/workers") or [])
        if not any(one.get("Gateway") == service_id for one in workers):
            break
    click.echo(f"Stopped gateway: {service_id}")
