"""The service registrations of a pod, as bodies for `PUT /v1/agent/service/register`."""

from collections.abc import Iterator
from typing import Final

import msgspec
from msgspec.structs import replace

from mesh.capture.source_ip import PRESERVE_SOURCE_IP
from mesh.kubernetes.catalog import instance_labels
from mesh.kubernetes.enrollment.accounts import DEFAULT_ACCOUNT, account_identity, listing_services
from mesh.kubernetes.workload import INBOUND_PORT, OUTBOUND_PORT, Enrollment, Workload, WorkloadGateway, WorkloadService
from mesh.model.addresses.ports import PORTS_MAX, is_never_http
from mesh.model.addresses.wan_addresses import WAN
from mesh.model.addresses.workload_ports import WORKLOAD_PORTS, WorkloadPorts
from mesh.model.catalog import DECLARED_TAGS, EDGE_KINDS, INBOUND_REDIRECT_PORT, INDIRECT_PORTS, ServicePort
from mesh.model.kubernetes_services import readiness_check_id
from mesh.proxy_settings import ProxySettings

_ID_PART_MAX: Final = 110  # two parts, the UID's prefix and the sidecar's suffix fit in the 255 bytes of an ID
_NEVER: Final = "87600h"  # the check needs no heartbeat, because gossip reports an agent that has failed


class Instance(msgspec.Struct, frozen=True, kw_only=True):
    """One service of one pod. `body` is registered with `token`, and `is_ready` is the pod's readiness."""

    service_id: str
    uid: str
    body: dict[str, object]
    token: str
    is_ready: bool
    is_last_resort: bool
    is_former: bool
    has_left: bool

    def __repr__(self) -> str:
        return f"Instance({self.service_id!r})"


def id_prefix(workload: Workload) -> str:
    """Return the start of the service IDs of a pod."""
    return f"{workload.name[:_ID_PART_MAX]}-{workload.uid[:8]}-"


def instances_of(enrollment: Enrollment, address: str, *, is_remote: bool) -> Iterator[Instance]:
    """Yield the instances of a pod that has `address`. `is_remote` means that the agent runs outside of the pod."""
    workload = enrollment.workload
    if workload is None:
        return
    for service in workload.services:
        labels = workload.labels | service.former_labels
        meta, tags = instance_labels(workload.namespace, workload.service_account, workload.name, labels, service.meta)
        # The UID separates a StatefulSet's new pod from its predecessor, whose containers may still be stopping.
        service_id = id_prefix(workload) + service.name[:_ID_PART_MAX]
        check = {"CheckID": readiness_check_id(service_id), "Name": "Kubernetes readiness", "TTL": _NEVER}
        body: dict[str, object] = {
            "ID": service_id,
            "Name": service.name,
            "Address": address,
            "Meta": meta,
            "Tags": tags,
            "Check": check,
        }
        if workload.gateway is not None:
            body |= _gateway(workload.gateway, service, address)
        else:
            sidecar = _sidecar(workload, service, service_id, address, is_remote=is_remote)
            body |= {"Ports": _ports(service), "Connect": {"SidecarService": sidecar}}
        yield Instance(
            service_id=service_id,
            uid=workload.uid,
            body=body,
            token=enrollment.token,
            is_ready=service.is_ready,
            is_last_resort=service.is_last_resort,
            is_former=service.is_former,
            has_left=bool(service.former_labels),
        )


def _ports(service: WorkloadService) -> list[dict[str, object]]:
    return [
        {"Name": one.name, "Port": one.target_port, "ServicePort": one.port, "Protocol": one.protocol}
        for one in service.ports
    ]


def _indirect_ports(workload: Workload, service: WorkloadService) -> list[int]:
    """Return the service's target ports at which a call to the pod's own IP belongs to another service."""
    owners = {port: names[0] for port, names in listing_services(workload.services).items()}
    ports = {port.target_port for port in service.ports}
    return sorted(port for port in ports if owners[port] != service.name or port in workload.kept_ports)


def _originals(workload: Workload) -> dict[str, str]:
    """Return the original of each Service that a Canary has generated."""
    first = {
        service.name: port.intentions[0] for service in workload.services for port in service.ports if port.intentions
    }
    return {name: original for name, original in first.items() if name != original}


def _deciding_services(workload: Workload) -> dict[int, tuple[str, ...]]:
    """Return the services whose intentions and policies decide about each port, in the same order for all sidecars."""
    originals = _originals(workload)
    found: dict[int, list[str]] = {}
    for port, kept in workload.kept_ports.items():
        found.setdefault(port, []).extend(kept or (workload.services[0].name,))
    for port, names in listing_services(workload.services).items():
        found.setdefault(port, []).extend(service for name in names for service in (originals.get(name, name), name))
    return {port: tuple(dict.fromkeys(names)) for port, names in found.items()}


def _closed_ports(workload: Workload, service: WorkloadService) -> tuple[int, ...]:
    """Return the service's target ports that no caller reaches without the proxy."""
    direct = {*workload.open_ports, *workload.api_server_ports, *workload.exclusions.inbound_ports}
    return tuple(sorted({port.target_port for port in service.ports} - direct)) if workload.is_transparent else ()


def _workload_ports(workload: Workload, service: WorkloadService) -> WorkloadPorts:
    deciding, identity = _deciding_services(workload), workload.services[0]
    targets = (port.target_port for port in service.ports[:PORTS_MAX])
    intentions = {port: deciding[port] for port in targets if deciding[port] != (service.name,)}
    direct = {port: deciding[port] for port in workload.kept_ports} if service is identity else {}
    shared = direct | intentions
    listed = (port for listing in workload.services for port in listing.ports)
    maybe_http = {
        port.target_port for port in listed if not is_never_http(ServicePort(port.name, 0, protocol=port.protocol))
    }
    account = workload.service_account
    has_own_account = account != DEFAULT_ACCOUNT and identity.name == account_identity(account, workload.namespace)
    names = {name for of_port in shared.values() for name in of_port}
    ports = WorkloadPorts(
        closed=_closed_ports(workload, service),
        intentions=intentions,
        namespace=workload.namespace,
        account=identity.name if has_own_account else "",
        originals={name: original for name, original in _originals(workload).items() if name in names},
        not_http=tuple(sorted((shared.keys() & listing_services(workload.services).keys()) - maybe_http)),
    )
    if service is not identity:
        return ports
    others = {*workload.reserved_ports, *workload.exclusions.inbound_ports, *listing_services(workload.services)}
    others |= {one.proxy_port for one in workload.services}
    return replace(
        ports,
        direct=direct,
        all=workload.all_ports,
        others=tuple(sorted(others)) if workload.all_ports else (),
        is_service=bool(service.ports or service.cluster_ips or service.is_former),
    )


def _sidecar(
    workload: Workload, service: WorkloadService, service_id: str, address: str, *, is_remote: bool
) -> dict[str, object]:
    transparent: dict[str, object] = {"DialedDirectly": True}  # a call to the pod's own IP needs mTLS too
    config: dict[str, object] = {ProxySettings.network_namespace.key: workload.uid} if is_remote else {}
    proxy: dict[str, object] = {
        # Kubernetes would send the connection to the pod's address. Without redirection, only loopback is protected.
        "LocalServiceAddress": address if workload.is_transparent else "127.0.0.1",
        "Mode": "direct",
        "TransparentProxy": transparent,
        "Config": config,
    }
    if service is workload.services[0]:
        if workload.is_transparent:
            transparent["OutboundListenerPort"] = OUTBOUND_PORT
            proxy["Mode"] = "transparent"
        proxy["Upstreams"] = [
            {"DestinationName": one.service, "LocalBindPort": one.local_port, "Datacenter": one.datacenter}
            | ({"DestinationPeer": one.peer} if one.peer else {})
            | ({"DestinationType": "prepared_query"} if one.is_query else {})
            for one in workload.upstreams
        ]
    for_kept = workload.services[0] if workload.kept_ports else None
    if not is_remote and service is next((one for one in workload.services if one.ports), for_kept):
        config[INBOUND_REDIRECT_PORT] = INBOUND_PORT
    if workload.preserves_source_ip:
        config[PRESERVE_SOURCE_IP] = True
    if indirect := _indirect_ports(workload, service):
        config[INDIRECT_PORTS] = indirect
    config[WORKLOAD_PORTS] = msgspec.to_builtins(_workload_ports(workload, service), str_keys=True)
    # Consul's clients know only the first tag, which gets the cluster IP in the pod's own family.
    cluster_ips = sorted(service.cluster_ips, key=lambda one: (":" in one) != (":" in address))
    port = service.ports[0].port if service.ports else 0
    return {
        "Port": service.proxy_port,
        "TaggedAddresses": {
            tag: {"Address": one, "Port": port} for tag, one in zip(DECLARED_TAGS, cluster_ips, strict=False)
        },
        "Check": {"Name": "Application readiness", "AliasService": service_id},
        "Proxy": proxy,
    }


def _gateway(gateway: WorkloadGateway, service: WorkloadService, address: str) -> dict[str, object]:
    config = {
        ProxySettings.managed_gateway.key: True,
        # `kubectl port-forward` connects over loopback.
        ProxySettings.bind_address.key: "::" if ":" in address else "0.0.0.0",
        ProxySettings.port_map.key: {str(listener): own for listener, own in gateway.port_map},
    }
    if gateway.port_aliases:
        config[ProxySettings.port_aliases.key] = {str(alias): port for alias, port in gateway.port_aliases}
    if gateway.topology is not None:
        config[ProxySettings.gateway_topology.key] = msgspec.to_builtins(gateway.topology)
    port = 0 if gateway.kind in EDGE_KINDS else service.proxy_port
    body: dict[str, object] = {"Kind": gateway.kind, "Port": port, "Proxy": {"Config": config}}
    if gateway.wan_address:
        body["TaggedAddresses"] = {WAN: {"Address": gateway.wan_address, "Port": gateway.wan_port}}
    return body
