"""The writes that give one cluster's catalog a copy of the other cluster's service instances.

A copy is on a node of its own, `host-in-consul` or `host-in-mesh`, because an agent removes services from its node that
it does not run. That node has neither an ID nor the check `serfHealth`, or the leader would remove it. Its metadata
marks it: a marked node is never copied, and no other node is ever changed.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, Literal

import msgspec
from msgspec.structs import replace

from mesh.errors import ProtocolError
from mesh.migrate.consul.items import MIRROR_SOURCE_META
from mesh.migrate.consul.objects import SYNTHETIC_META
from mesh.model.check import SERF_HEALTH_ID
from mesh.model.reserved import is_server_service
from mesh.names import fold

Side = Literal["consul", "mesh"]

SIDECAR: Final = "connect-proxy"
_CHECK_PREFIX: Final = "mirror:"
_KUBERNETES_META: Final = frozenset(("kubernetes-sync", SYNTHETIC_META))  # of Mesh's controller, and of consul-k8s
_OWN_VIRTUAL_IP: Final = "consul-virtual"  # each cluster assigns its own
_OWN_META_PREFIXES: Final = ("consul-", "external-")  # reserved, or an instruction to an external monitor


class Proxy(msgspec.Struct, frozen=True, rename="pascal", omit_defaults=True):
    """The part of a sidecar's registration that its callers need."""

    destination_service_name: str = ""
    destination_service_id: str = msgspec.field(default="", name="DestinationServiceID")


class Connect(msgspec.Struct, frozen=True, rename="pascal"):
    """The flag of a service that speaks mTLS without a sidecar."""

    native: bool = False


class Port(msgspec.Struct, frozen=True, rename="pascal"):
    """One of the named ports of a service."""

    port: int = 0
    default: bool = False


class Service(msgspec.Struct, frozen=True, rename="pascal", omit_defaults=True):
    """An instance. A copy has no `ports`, and so only the fields that every version of Consul accepts."""

    id: str = msgspec.field(name="ID")
    service: str
    kind: str = ""
    tags: list[str] | None = None
    address: str = ""
    tagged_addresses: dict[str, Any] | None = None
    meta: dict[str, str] | None = None
    port: int = 0
    ports: list[Port] | None = None
    weights: dict[str, int] | None = None
    proxy: Proxy | None = None
    connect: Connect | None = None

    @property
    def uses_mtls(self) -> bool:
        """True for a sidecar and for a native service."""
        return self.kind == SIDECAR or bool(self.connect and self.connect.native)


class Check(msgspec.Struct, frozen=True, rename="pascal"):
    """A health check. `service_id` is empty if it applies to the whole node."""

    check_id: str = msgspec.field(name="CheckID")
    status: str
    name: str = ""
    service_id: str = msgspec.field(default="", name="ServiceID")
    notes: str = ""


class Node(msgspec.Struct, frozen=True, rename="pascal"):
    """A row of /v1/internal/ui/nodes, the only endpoint that returns a whole catalog from one moment."""

    node: str
    address: str = ""
    tagged_addresses: dict[str, str] | None = None
    meta: dict[str, str] | None = None
    services: list[Service] | None = None
    checks: list[Check] | None = None
    peer_name: str = ""

    @property
    def copied_from(self) -> str:
        """The side from which the mirror copied this node, or ""."""
        return (self.meta or {}).get(MIRROR_SOURCE_META, "")

    @property
    def agent_status(self) -> str:
        """The status of the node's agent, or "" for an external node."""
        return next((one.status for one in self.checks or () if one.check_id == SERF_HEALTH_ID), "")

    @property
    def workloads(self) -> list[Service]:
        """The instances, except the servers' own."""
        return [one for one in self.services or () if not is_server_service(one.service)]

    def health_of(self, service: Service) -> Check:
        """Return one check with the combined status of an instance and its node."""
        failing = [one for one in self.checks or () if one.service_id in ("", service.id) and one.status != "passing"]
        status = "critical" if any(one.status != "warning" for one in failing) else "warning" if failing else "passing"
        # The names explain the status. The outputs would cause a write for each run of a check.
        notes = ", ".join(sorted(one.name or one.check_id for one in failing))
        return Check(_CHECK_PREFIX + service.id, status, "Mirrored health", service.id, notes)


class Write(msgspec.Struct, frozen=True):
    """A request to /v1/catalog/register or /v1/catalog/deregister."""

    verb: Literal["register", "deregister"]
    node: str
    body: dict[str, object]


class Plan(msgspec.Struct, frozen=True):
    """The writes in their order, and the names that a copy needs but another node has."""

    writes: list[Write]
    blocked: list[str]


def decode_catalog(body: bytes) -> list[Node]:
    """Decode a catalog, without the nodes of peers. Raise ProtocolError if it is malformed."""
    try:
        return [node for node in msgspec.json.decode(body, type=list[Node]) if not node.peer_name]
    except (msgspec.DecodeError, ValueError) as error:
        raise ProtocolError(f"the list of nodes is malformed: {error}") from error


def copy_name(node: str, side: Side) -> str:
    """Return the name of a node's copy. A suffix keeps ACL rules with `node_prefix` in effect."""
    return f"{node}-in-{side}"


def hosts_in(catalog: Sequence[Node]) -> list[Node]:
    """Return the nodes on which a cluster runs services: those with an agent, and those of a Kubernetes controller.

    Other external nodes do not move. They are copied from Consul under their own names, as keys are.
    """
    return [
        node
        for node in catalog
        if not node.copied_from
        and (node.agent_status or _KUBERNETES_META.intersection(node.meta or ()))
        and node.workloads
    ]


def copies_of(catalog: Sequence[Node], side: Side, *, with_sidecars: bool) -> dict[str, Node]:
    """Return the copies of a cluster's hosts, by the name of the original. Gateways serve only their own cluster."""
    copies = {}
    for node in hosts_in(catalog):
        services = [one for one in node.workloads if one.kind in ("", SIDECAR) and (with_sidecars or not one.uses_mtls)]
        if services:
            meta = {key: value for key, value in (node.meta or {}).items() if not key.startswith(_OWN_META_PREFIXES)}
            copies[node.node] = Node(
                copy_name(node.node, side),
                node.address,
                node.tagged_addresses or None,
                {**meta, MIRROR_SOURCE_META: side},
                [_comparable(one) for one in services],
                [node.health_of(one) for one in services],
            )
    return copies


def plan_copies(copies: Mapping[str, Node], target: Sequence[Node], side: Side) -> Plan:
    """Return the writes after which `target` has exactly these copies from `side`. Deletions come last."""
    present = {fold(node.node): node for node in target}
    writes: list[Write] = []
    blocked = []
    for copy in copies.values():
        old = present.pop(fold(copy.node), None)
        if old is not None and old.copied_from != side:
            blocked.append(copy.node)
        else:
            writes += _changes(copy, old or Node(""))
    writes += [
        Write("deregister", node.node, {"Node": node.node}) for node in present.values() if node.copied_from == side
    ]
    return Plan(sorted(writes, key=lambda write: write.verb == "deregister"), blocked)


def _changes(copy: Node, old: Node) -> Iterator[Write]:
    head = {"Node": copy.node, "Address": copy.address, "TaggedAddresses": copy.tagged_addresses, "NodeMeta": copy.meta}
    is_same = (copy.address, copy.tagged_addresses, copy.meta) == (old.address, old.tagged_addresses or None, old.meta)
    services = {one.id: _comparable(one) for one in old.services or ()}
    checks = {one.check_id: one for one in old.checks or ()}
    for service, check in zip(copy.services or (), copy.checks or (), strict=True):
        if (services.pop(service.id, None), checks.pop(check.check_id, None)) != (service, check) or not is_same:
            # One request writes both, so that an instance is never listed without its health.
            yield Write("register", copy.node, {**head, "Service": service, "Check": check})
            is_same = True
    for service_id in services:
        yield Write("deregister", copy.node, {"Node": copy.node, "ServiceID": service_id})
    for check in checks.values():
        if check.service_id not in services:
            yield Write("deregister", copy.node, {"Node": copy.node, "CheckID": check.check_id})


def _comparable(service: Service) -> Service:
    """Return the instance with one form for each empty field, since the two products format them differently."""
    addresses = {tag: one for tag, one in (service.tagged_addresses or {}).items() if tag != _OWN_VIRTUAL_IP}
    return replace(
        service,
        port=service.port or next((one.port for one in service.ports or () if one.default), 0),
        ports=None,
        tags=service.tags or None,
        tagged_addresses=addresses or None,
        meta=service.meta or None,
        proxy=service.proxy if service.kind == SIDECAR else None,
        connect=service.connect if service.connect and service.connect.native else None,
    )
