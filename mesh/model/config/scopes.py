"""Scopes, which group config entries and resources by the sidecars that they can affect.

A sidecar reads only its own scopes, so `scopes_of` may name too many but never too few. A resource of an unknown kind
or shape is mesh-wide. Servers and agents of different versions must agree on the name of each scope.

Servers derive the index from the stored entries, and all agents that need a scope share one query.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Final

import msgspec

from mesh.model.config.config_entry import GENERAL_KINDS, RESOURCE, ConfigEntry
from mesh.model.intentions.intention import is_audit
from mesh.model.linked_services import destination_of
from mesh.names import fold, is_service_wildcard, split_qualified_name

MESH_WIDE: Final = "mesh"
AUDITED: Final = "audited"  # service-defaults in audit mode, whose services any transparent sidecar may call
SERVICE_ENTRIES: Final = "service-entries"
WORKLOAD_ENTRIES: Final = "workload-entries"
GATEWAYS: Final = "gateways"  # gateways, their routes, and the certificates and grants that they refer to
ANY_LABEL: Final = "any-label"  # the union of all label scopes

_MESH_WIDE_KINDS: Final = ("mesh", *GENERAL_KINDS, "jwt-provider")
_SERVICE_KINDS: Final = (
    "service-defaults", "service-router", "service-splitter", "service-resolver", "service-traffic",
)  # fmt: skip
_GATEWAY_KINDS: Final = (
    "ingress-gateway", "terminating-gateway", "api-gateway", "http-route", "tcp-route", "inline-certificate",
    "file-system-certificate",
)  # fmt: skip
SCOPED_KINDS: Final = (*_MESH_WIDE_KINDS, *_SERVICE_KINDS, *_GATEWAY_KINDS, RESOURCE)

ROOT_NAMESPACE: Final = "istio-system"

# By resource kind, the paths of all fields that name a service. Lists along a path are searched item by item.
_HOST_PATHS: Final = {
    "VirtualService": (
        "hosts",
        "http.mirror.host",
        *(f"{routes}.destination.host" for routes in ("http.route", "http.mirrors", "tcp.route", "tls.route")),
    ),
    "DestinationRule": ("host",),
    "Canary": ("host",),
}
_ROUTE_KINDS: Final = ("HTTPRoute", "GRPCRoute", "TCPRoute", "TLSRoute")
CALLING_FILTERS: Final = ("requestMirror", "externalAuth")  # the filters of a route that have a backend
BACKEND_PATHS: Final = ("rules.backendRefs", *(f"rules.filters.{one}.backendRef" for one in CALLING_FILTERS))
_NAME_PATHS: Final = tuple(f"{path}.name" for path in ("parentRefs", *BACKEND_PATHS))
_KIND_PATHS: Final = tuple(f"{path.removesuffix('name')}kind" for path in _NAME_PATHS)


class _Resource(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of a stored resource, as `mesh.rules.resources.document.entry_of` writes it."""

    kind: str
    name: str
    namespace: str = "default"
    spec: dict[str, object] = {}
    source: str = ""
    notes: tuple[str, ...] = ()
    full_spec: object = None  # an agent of PREVIOUS repeats `spec` here
    dry_run: bool = False
    by_namespace: bool = False
    annotations: dict[str, str] = {}


class _UnexpectedType(Exception):
    """A field of a resource has an unexpected type."""


def service_scope(service: str) -> str:
    """Return the scope of a service's defaults and routing rules. `service` is a name or `namespace/name`."""
    return f"service:{fold(service.rpartition('/')[2])}"


def service_scopes(service: str) -> tuple[str, ...]:
    """Return the scopes that may configure a service of the catalog. Resources call `api_shop` by the name `api`."""
    name = split_qualified_name(service)[0]
    return (service_scope(service),) if name == service else (service_scope(service), service_scope(name))


def label_scope(name: str, value: str) -> str:
    """Return the scope of the resources that select workloads by this label."""
    return f"label:{name}={fold(value)}"


def scopes_of(entry: ConfigEntry) -> frozenset[str]:
    """Return an entry's scopes, or none if sidecars do not use its kind. The state machine needs this not to raise.

    A stored entry must have passed through `mesh.state.migrations.resources.plain_entry`.
    """
    known: frozenset[str] | None = entry.__dict__.get("scopes")
    if known is None:
        try:
            known = frozenset(_scopes(entry))
        except _UnexpectedType, msgspec.ValidationError:
            known = frozenset((MESH_WIDE,))
        entry.__dict__["scopes"] = known
    return known


def affected_scopes(entry: ConfigEntry) -> frozenset[str]:
    """Return a resource's scopes, with the backends of a gateway's route, whose sidecars do not read it."""
    spec, scopes = entry.body.get("spec"), scopes_of(entry)
    with suppress(_UnexpectedType, msgspec.ValidationError):
        if isinstance(spec, dict) and entry.body.get("kind") in _ROUTE_KINDS:
            return scopes.union(_named_scopes(spec))
    return scopes


def _scopes(entry: ConfigEntry) -> Iterator[str]:
    if entry.kind in _MESH_WIDE_KINDS:
        yield MESH_WIDE
    elif entry.kind in _SERVICE_KINDS:
        yield service_scope(entry.name)
        if entry.kind == "service-defaults" and is_audit(entry.meta):
            yield AUDITED
        if entry.kind == "service-defaults" and destination_of(entry) is not None:
            yield GATEWAYS  # the wildcard of a terminating gateway stands for it
    elif entry.kind in _GATEWAY_KINDS:
        yield GATEWAYS
    elif entry.kind == RESOURCE:
        yield from tuple(_resource_scopes(msgspec.convert(entry.body, _Resource))) or (MESH_WIDE,)


def _resource_scopes(resource: _Resource) -> Iterator[str]:
    spec = resource.spec
    if resource.kind == "VirtualService" and set(_strings(spec, "gateways")) - {"", "mesh"}:
        yield GATEWAYS
    match resource.kind:
        case "VirtualService" if not spec.get("hosts"):  # a delegate, which any other may name
            yield MESH_WIDE
        case "Gateway.networking.istio.io" | "Ingress" | "IngressClass":
            yield GATEWAYS
        case "DestinationRule" if any(map(is_service_wildcard, _strings(spec, "host"))):
            yield MESH_WIDE
        case "VirtualService" | "DestinationRule" | "Canary":
            # A route also affects its destinations: it gives them subsets and the protocol http.
            hosts = (host for path in _HOST_PATHS[resource.kind] for host in _strings(spec, path))
            yield from (scope for host in hosts for scope in _host_scopes(host))
        case "Gateway" | "ListenerSet" | "GatewayClass" | "ReferenceGrant" | "Namespace" | "BackendTLSPolicy":
            yield GATEWAYS
        case kind if kind in _ROUTE_KINDS:
            yield from _route_scopes(spec)
        case "ServiceEntry":
            yield SERVICE_ENTRIES
            for host in _strings(spec, "hosts"):
                yield service_scope(host)
                yield from _host_scopes(host)
        case "Secret" | "ConfigMap" | "Issuer" | "ClusterIssuer" | "Certificate" | "AcmeAccount" | "Order":
            yield GATEWAYS
        case "WorkloadEntry":
            yield WORKLOAD_ENTRIES
        case "AuthorizationPolicy" | "RequestAuthentication":
            labels, targets = _labels(spec, "selector", "matchLabels"), _targets(spec)
            for selector in [{"app": target} for target in targets] or [labels]:
                yield from _selector_scopes(resource.namespace, selector)
        case "PeerAuthentication":
            yield from _selector_scopes(resource.namespace, _labels(spec, "selector", "matchLabels"))
        case "Telemetry" if "targetRefs" in spec:
            for target in _targets(spec):
                yield from _selector_scopes(resource.namespace, {"app": target})
        case "Sidecar" | "Telemetry":
            labels = _labels(spec, "selector", "matchLabels") or _labels(spec, "workloadSelector", "labels")
            yield from _selector_scopes(resource.namespace, labels)


def _route_scopes(spec: Mapping[str, object]) -> Iterator[str]:
    """Yield the scopes of a Gateway API route. No sidecar needs one whose parents are all gateways."""
    kinds = {kind for path in _KIND_PATHS for kind in _strings(spec, path)}
    if not kinds.isdisjoint(("ServiceEntry", "Hostname")):
        yield from (GATEWAYS, SERVICE_ENTRIES, *_named_scopes(spec))
        return
    parents = msgspec.convert(spec.get("parentRefs") or [], list[dict[str, object]])
    services = [parent for parent in parents if parent.get("kind") not in ("Gateway", "ListenerSet")]
    if len(services) < len(parents):
        yield GATEWAYS
    if services or not parents:
        yield from _named_scopes({**spec, "parentRefs": services})


def _named_scopes(spec: Mapping[str, object]) -> Iterator[str]:
    for name in (name for path in _NAME_PATHS for name in _strings(spec, path)):
        yield service_scope(name)
        yield service_scope(name.rpartition(".")[2])  # route tables read `a.b` as the subset a of b


def _host_scopes(host: str) -> Iterator[str]:
    """Yield the scope of a host in a routing rule. All external hosts share that of the ServiceEntries."""
    name, *rest = host.rstrip(".").split(".")
    is_service = not rest or rest[1:] in (["svc"], ["svc", "cluster", "local"])
    yield service_scope(name) if is_service else SERVICE_ENTRIES


def _selector_scopes(namespace: str, selector: Mapping[str, str]) -> tuple[str, ...]:
    """Return the scopes for a selector. A selected workload has all of its labels, so any one of them will do."""
    labels = dict(selector) if namespace == ROOT_NAMESPACE else {**selector, "namespace": namespace}
    if not labels:
        return (MESH_WIDE,)
    # Prefer the label that the fewest workloads are likely to share.
    name = min(labels, key=lambda name: (name == "namespace", name == "version", name != "app", name))
    return label_scope(name, labels[name]), ANY_LABEL


def _labels(spec: Mapping[str, object], field: str, member: str) -> dict[str, str]:
    selector = spec.get(field)
    if selector is None:
        return {}
    if not isinstance(selector, dict):
        raise _UnexpectedType
    return msgspec.convert(selector.get(member) or {}, dict[str, str])


def _targets(spec: Mapping[str, object]) -> list[str]:
    """Return the services in `targetRefs`. An invalid list makes a policy apply to its whole namespace."""
    references = spec.get("targetRefs")
    if references is None:
        return []
    names = [one.get("name") for one in msgspec.convert(references, list[dict[str, object]])]
    if not names:
        raise _UnexpectedType
    return msgspec.convert(names, list[str])


def _strings(spec: Mapping[str, object], path: str) -> list[str]:
    """Return the strings at a dotted path. A missing last field counts as the empty string, as it does for agents."""
    values: list[object] = [spec]
    fields = path.split(".")
    for depth, field in enumerate(fields, start=1):
        found: list[object] = []
        for value in values:
            if not isinstance(value, dict):
                raise _UnexpectedType
            member = value.get(field)
            if member is not None:
                found += member if isinstance(member, list | tuple) else (member,)
            elif depth == len(fields):
                found.append("")
        values = found
    return msgspec.convert(values, list[str])
