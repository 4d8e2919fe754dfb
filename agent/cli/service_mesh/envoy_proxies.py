"""The registration that `mesh connect envoy` runs Envoy for: finding it, or registering a gateway."""

from typing import Any, cast

import click

from agent.cli.common.client import Api, Json
from agent.cli.service_mesh.envoy_addresses import flag_address, is_bindable
from agent.common.http.api_basics import segment
from agent.system.net.addresses import join_address
from mesh.model.catalog import GATEWAY_KINDS, MESH_GATEWAY_KIND, SIDECAR_KIND, TERMINATING_KIND
from mesh.model.owners import OWNER
from mesh.names import fold
from mesh.proxy_settings import ProxySettings

Registered = dict[str, Any]  # a response of /v1/agent/service/:id

GATEWAY_PORT = 8443  # Consul's default


def read_proxy(api: Api, proxy_id: str, kind: str) -> Registered:
    """Return the registration with this ID. It must be a proxy, and of this `kind` unless that is empty."""
    found = cast(Registered | None, api.get_or_none(f"/v1/agent/service/{segment(proxy_id)}"))
    if found is None:
        api.fail(f"this agent has no proxy with the ID {proxy_id}; /v1/agent/services lists its services")
    if not found.get("Kind"):
        api.fail(f"the service {proxy_id} is neither a sidecar nor a gateway; use -sidecar-for {proxy_id}")
    if kind and found["Kind"] != kind:
        api.fail(f"the kind of {proxy_id} is {found['Kind']}, not {kind}; correct -gateway or -proxy-id")
    return found


def find_sidecar(api: Api, service_id: str) -> str:
    """Return the ID of the only sidecar of a service instance."""
    found = [
        one["ID"]
        for one in _services(api, SIDECAR_KIND)
        if fold(one.get("Proxy", {}).get("DestinationServiceID", "")) == fold(service_id)
    ]
    advice = "-sidecar-for takes the ID of a service with `connect { sidecar_service {} }` that the token may read"
    return _single_id(api, found, f"sidecar for {service_id}", advice)


def find_gateway(api: Api, kind: str, name: str) -> str:
    """Return the ID of the only gateway of this kind, and with this name unless that is empty."""
    found = [one["ID"] for one in _services(api, kind) if not name or fold(one["Service"]) == fold(name)]
    return _single_id(api, found, f"{kind} {name}".strip(), "add -register to register one")


def _services(api: Api, kind: str) -> list[Registered]:
    return [
        one for one in cast(dict[str, Registered], api.get("/v1/agent/services")).values() if one.get("Kind") == kind
    ]


def _single_id(api: Api, found: list[str], wanted: str, advice: str) -> str:
    if not found:
        api.fail(f"this agent has no {wanted}; {advice}")
    if len(found) > 1:
        api.fail(f"this agent has more than one {wanted} ({', '.join(sorted(found))}); choose one with -proxy-id")
    return found[0]


def gateway_definition(
    kind: str,
    name: str,
    service_id: str,
    *,
    address: str,
    wan_address: str,
    binds: tuple[str, ...],
    deregister_s: float,
) -> dict[str, Json]:
    """Return the registration of an external gateway, from the values of the flags."""
    host, port = flag_address("-address", address, default_port=GATEWAY_PORT) if address else ("", GATEWAY_PORT)
    tagged: dict[str, Json] = {"lan": {"Address": host, "Port": port}} if host else {}
    config: dict[str, Json] = {OWNER: "external"}
    no_default_bind = ProxySettings.envoy_gateway_no_default_bind.key
    if not host:  # the check connects to loopback, and the agent's `bind_addr` may be another address
        config[ProxySettings.bind_address.key] = "127.0.0.1" if binds else "0.0.0.0"
    binds_ports = kind in (MESH_GATEWAY_KIND, TERMINATING_KIND)  # the others take their ports from their listeners
    if wan_address:
        wan_host, wan_port = flag_address("-wan-address", wan_address, default_port=port)
        tagged["wan"] = {"Address": wan_host, "Port": wan_port}
        if binds_ports and not binds and is_bindable(host) and is_bindable(wan_host):  # as in Consul
            config |= {no_default_bind: True, ProxySettings.envoy_gateway_bind_tagged_addresses.key: True}
    checked = host or "127.0.0.1", port
    if binds:
        named: dict[str, Json] = {}
        for text in reversed(binds):
            label, equals, value = text.partition("=")
            if not label or not equals:
                raise click.BadParameter(f"{text!r} is not in the form NAME=IP:PORT", param_hint="-bind-address")
            bind_host, bind_port = flag_address("-bind-address", value, default_port=port)
            named[label] = {"Address": bind_host or "0.0.0.0", "Port": bind_port}
            if binds_ports:  # otherwise the check goes to /ready's port, which is open even without any listener
                checked = {"": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}.get(bind_host, bind_host), bind_port
        config |= {no_default_bind: True, ProxySettings.envoy_gateway_bind_addresses.key: named}
    check: Json = {
        "Name": f"{kind} listening",
        "TCP": join_address(checked),
        "Interval": "10s",
        "DeregisterCriticalServiceAfter": f"{deregister_s:f}s",
    }
    identity: dict[str, Json] = {"Kind": kind, "Name": name, "ID": service_id, "Address": host, "Port": port}
    return {**identity, "TaggedAddresses": tagged, "Proxy": {"Config": config}, "Check": check}


def register_gateway(api: Api, definition: dict[str, Json]) -> None:
    """Register a gateway, unless a service that is no gateway has its ID."""
    service_id = str(definition["ID"])
    former = cast(Registered | None, api.get_or_none(f"/v1/agent/service/{segment(service_id)}"))
    if former is not None and former.get("Kind") not in GATEWAY_KINDS:
        api.fail(f"the service {service_id} of this agent is not a gateway; choose another -service or -proxy-id")
    api.put("/v1/agent/service/register", body=definition)
    click.echo(f"Registered {definition['Kind']}: {service_id}", err=True)


def set_owner(api: Api, proxy_id: str, owner: str) -> bool:
    """Make the workers or an external process the proxy's owner. Return whether that was a change."""
    result = api.put(f"/v1/agent/proxy/owner/{segment(proxy_id)}", body={"Owner": owner})
    return isinstance(result, dict) and result.get("Changed") is True
