"""The progress of a move from Consul: where each service runs, and how far the two catalogs agree."""

from collections.abc import Sequence

import msgspec

from mesh.migrate.consul.catalog_mirror import SIDECAR, Node, Side, copies_of, copy_name, hosts_in, plan_copies
from mesh.names import fold


class Count(msgspec.Struct, rename="pascal"):
    """The number of a service's instances in one cluster."""

    healthy: int = 0
    total: int = 0


class ServiceProgress(msgspec.Struct, frozen=True, rename="pascal"):
    """The instances of a service or gateway in each cluster, without their sidecars."""

    name: str
    kind: str
    consul: Count
    mesh: Count


class Host(msgspec.Struct, frozen=True, rename="pascal"):
    """A node with services. `agent` is the status of its agent."""

    node: str
    address: str
    agent: str
    services: list[str]


def services_of(consul: Sequence[Node], mesh: Sequence[Node]) -> list[ServiceProgress]:
    """Count each service's instances in both catalogs, without the mirror's copies."""
    found: dict[str, ServiceProgress] = {}
    for catalog in (consul, mesh):
        for node in hosts_in(catalog):
            for service in (one for one in node.workloads if one.kind != SIDECAR):
                row = found.setdefault(
                    service.service, ServiceProgress(service.service, service.kind, Count(), Count())
                )
                count = row.consul if catalog is consul else row.mesh
                count.total += 1
                count.healthy += node.health_of(service).status != "critical"
    return [found[name] for name in sorted(found)]


def hosts_of(catalog: Sequence[Node]) -> list[Host]:
    """Return the hosts on which a cluster runs services."""
    hosts = []
    for node in hosts_in(catalog):
        names = {one.service for one in node.workloads if one.kind != SIDECAR} or {
            one.service for one in node.workloads
        }
        hosts.append(Host(node.node, node.address, node.agent_status, sorted(names)))
    return sorted(hosts, key=lambda host: host.node)


def stale_copies(consul: Sequence[Node], mesh: Sequence[Node], *, with_sidecars: bool, node: str = "") -> list[str]:
    """Return the copies that differ from their originals. With `node`, compare only the copies of that host."""
    directions: tuple[tuple[Side, Sequence[Node], Sequence[Node]], ...] = (
        ("consul", consul, mesh),
        ("mesh", mesh, consul),
    )
    stale = set()
    for side, source, target in directions:
        plan = plan_copies(copies_of(source, side, with_sidecars=with_sidecars), target, side)
        names = {write.node for write in plan.writes}.union(plan.blocked)
        stale |= {name for name in names if not node or fold(name) == fold(copy_name(node, side))}
    return sorted(stale)
