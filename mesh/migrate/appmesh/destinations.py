"""The manifests that describe a service as a destination: its protocol, limits, subsets and traffic policy."""

from collections.abc import Mapping, Sequence

from mesh.migrate.appmesh.access import NETWORKING
from mesh.migrate.appmesh.names import Service, manifest_name
from mesh.migrate.appmesh.nodes import Node
from mesh.migrate.appmesh.routes import subset_name
from mesh.migrate.conversion import Field, Json, Report, resource

Origination = Mapping[Node, Mapping[int, Json | None]]


def service_defaults(service: Service, protocols: Sequence[str], at: Field, report: Report) -> Json:
    """Return the entry that sets a service's protocol. A service with HTTP routes must not declare `tcp`."""
    protocol = next((one for one in protocols if one != "tcp"), "tcp")
    if len(set(protocols)) > 1:
        report.warn(
            at,
            f"{service.catalog_name} has several protocols and gets {protocol}; set each port's `Protocol` in the "
            "registration, or its `appProtocol` in Kubernetes",
        )
    return {"Kind": "service-defaults", "Name": service.catalog_name, "Protocol": protocol}


def add_destination(nodes: Sequence[Node], origination: Origination, report: Report) -> None:
    """Add the manifests for the nodes of one service, which all have listeners."""
    service, origin = nodes[0].service, nodes[0].resource.origin
    name, title = manifest_name(service.name), ", ".join(one.resource.title for one in nodes)
    listeners = [one for node in nodes for one in node.listeners]
    if service.is_external:
        protocols = {one.port: one.protocol for one in listeners}
        ports = [{"number": port, "name": f"{one}-{port}", "protocol": one.upper()} for port, one in protocols.items()]
        entry = {"hosts": [service.name], "location": "MESH_EXTERNAL", "resolution": "DNS", "ports": ports}
        report.add(resource(NETWORKING, "ServiceEntry", name, service.namespace, entry), origin, title)
    else:
        body = service_defaults(service, [one.protocol for one in listeners], origin, report)
        timeouts = [(one.field, one.request_timeout_ms) for one in listeners if one.protocol != "tcp"]
        body["LocalRequestTimeoutMs"] = _highest_limit(timeouts, "request timeout", report)
        limits = [(one.field, one.connections_max) for one in listeners]
        body["MaxInboundConnections"] = _highest_limit(limits, "connection limit", report)
        report.add(body, origin, title)
    whole = [(one, _policy(one, origination)) for one in nodes if not one.subset]
    for node, policy in whole:
        if policy != whole[0][1]:
            text = f"{whole[0][0].name} is the same service, and its limits and outlier detection apply"
            report.warn(node.resource.spec["listeners"], f"{text}; tell them apart with -service {node.name}=NAME")
    subsets = [
        {"name": subset_name(one), "labels": one.subset, "trafficPolicy": _policy(one, origination)}
        for one in nodes
        if one.subset
    ]
    rule = {"host": service.name, "trafficPolicy": whole[0][1] if whole else None, "subsets": subsets or None}
    comment = f"{title}\nApp Mesh's defaults: round robin, no limits (2147483647), and no ejection (0 errors)"
    report.add(resource(NETWORKING, "DestinationRule", name, service.namespace, rule), origin, comment)


def _highest_limit(limits: Sequence[tuple[Field, int]], what: str, report: Report) -> int | None:
    """Return the highest of the listeners' limits, or None if one of them has none."""
    values = [limit for _field, limit in limits]
    loosest = max(values) if values and all(values) else 0
    for field, limit in limits:
        if limit != loosest:
            report.warn(field, f"a service has one {what} for all ports and subsets, so this listener's is raised")
    return loosest or None


def _policy(node: Node, origination: Origination) -> Json:
    by_port = {one.port: one.policy | {"tls": origination.get(node, {}).get(one.port)} for one in node.listeners}
    first = by_port[node.listeners[0].port]
    if all(one == first for one in by_port.values()):
        return first
    return {"portLevelSettings": [{"port": {"number": port}, **one} for port, one in by_port.items()]}
