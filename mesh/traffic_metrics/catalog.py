"""The facts that the ranking of suspects needs, and that traffic does not show: health and placement."""

from collections import Counter
from collections.abc import Mapping

import msgspec

from mesh.model.change import Journal
from mesh.model.check import SERF_HEALTH_NAME
from mesh.model.summary import CatalogSummary
from mesh.names import fold
from mesh.traffic_metrics.report import TrafficMetrics
from mesh.traffic_metrics.trends import WINDOW_S


class Catalog(msgspec.Struct, frozen=True, kw_only=True):
    """The nodes and the health of the services, by their folded names.

    `down` are the services without a healthy instance, and `recovered` have become healthy in the last minute.
    `lost_nodes` are the nodes that gossip has declared failed.
    """

    nodes: Mapping[str, frozenset[str]] = {}
    down: frozenset[str] = frozenset()
    recovered: frozenset[str] = frozenset()
    lost_nodes: frozenset[str] = frozenset()


def catalog_of(summary: CatalogSummary, journal: Journal, metrics: TrafficMetrics) -> Catalog:
    """Collect the facts from a server's summary and journal."""
    services = {fold(service.name): service for service in summary.services}
    nodes = {name: frozenset(service.nodes) for name, service in services.items()}
    for name, account in metrics.accounts:
        nodes[account] = nodes.get(account, frozenset()) | nodes.get(name, frozenset())
    down = {name for name, service in services.items() if service.instances.critical == service.instances.total}
    # A service outside the catalog may be external. Calls to a removed one may still be counted, or fail over.
    idle = {fold(change.service) for change in journal.changes if change.kind == "instance"} - services.keys()
    # An instance without a health check stays passing when its application stops.
    silent = Counter(fold(instance.service) for instance in metrics.silent)
    idle |= {name for name, count in silent.items() if name in services and count >= services[name].instances.total}
    idle -= {fold(edge.destination) for edge in metrics.edges if not edge.trend.gap.is_idle}
    began_s = max((edge.last_at_s for edge in metrics.edges), default=0.0) - WINDOW_S
    recovered = (name for name, since in journal.since.items() if since.status == "passing" and since.at_s > began_s)
    checks = (check for service in summary.services for check in (service.failing, *service.other_failing) if check)
    return Catalog(
        nodes=nodes,
        down=frozenset(down | idle),
        recovered=frozenset(map(fold, recovered)),
        lost_nodes=frozenset(check.node for check in checks if check.name == SERF_HEALTH_NAME),
    )
