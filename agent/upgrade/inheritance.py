"""The sidecars that did not follow their service's health or weights in PREVIOUS, and begin to on an upgraded host."""

from collections import Counter
from collections.abc import Iterator

from agent.upgrade.change import Change
from agent.upgrade.cluster import StoredCluster, service_of
from mesh.model.catalog import SIDECAR_KIND, Service, Weights
from mesh.model.check import NodeHealth
from mesh.names import fold


def inherited_health(cluster: StoredCluster) -> Iterator[Change]:
    """Yield the instances that get calls although their service is critical or in maintenance."""
    for row, sidecar, application in _pairs(cluster):
        critical = {fold(check.service_id) for check in row.checks if check.status == "critical"}
        is_alias = any(check.type == "alias" and check.service_id == sidecar.service_id for check in row.checks)
        gets_calls = critical.isdisjoint(("", fold(sidecar.service_id)))
        if gets_calls and fold(application.service_id) in critical and not is_alias:
            yield Change(
                kind="moved",
                subject=f"{application.service_id} on {row.node.node}",
                text="is critical or in maintenance, which its sidecar's own checks hide, and stops getting calls",
                fix="if it should get calls, fix or remove its failing check, or end its maintenance",
            )


def inherited_weights(cluster: StoredCluster) -> Iterator[Change]:
    """Yield the services whose weights begin to apply to the calls through their sidecars."""
    instances = Counter(fold(service_of(sidecar)) for sidecar in cluster.sidecars)
    for _row, sidecar, application in _pairs(cluster):
        if sidecar.weights == Weights() != application.weights and instances[fold(application.service)] > 1:
            yield Change(
                kind="moved",
                subject=f"calls to {application.service}",
                text="begin to follow the weights of its instances, because their sidecars set none",
                fix="copy the weights to sidecar_service, or remove them if the shares should stay equal",
            )


def _pairs(cluster: StoredCluster) -> Iterator[tuple[NodeHealth, Service, Service]]:
    """Yield each sidecar with its node and its application's registration."""
    for row in cluster.nodes:
        applications = {(fold(one.service_id), fold(one.service)): one for one in row.services if not one.kind}
        for sidecar in row.services:
            if sidecar.kind == SIDECAR_KIND and sidecar.proxy is not None:
                key = fold(sidecar.proxy.destination_service_id), fold(sidecar.proxy.destination_service_name)
                if key in applications:
                    yield row, sidecar, applications[key]
