"""The names with instances in several namespaces, whose callers no longer reach all of them."""

from collections.abc import Iterator

from agent.upgrade.change import Change, format_names
from agent.upgrade.cluster import StoredCluster
from mesh.proxyconfig.shared_names import namespaces_of
from mesh.resources.names import DEFAULT_NAMESPACE


def shared_names(cluster: StoredCluster) -> Iterator[Change]:
    for name, instances in cluster.instances.items():
        if namespaces := namespaces_of(name, (instance.row for instance in instances)):
            has_default = DEFAULT_NAMESPACE in namespaces
            yield Change(
                kind="moved" if has_default else "denied",
                subject=f"calls to {name}",
                text=f"it has instances in the namespaces {format_names(namespaces)}; a caller begins to reach only "
                f"those in its own, and other callers {'those in default' if has_default else 'none'}",
                fix=f"give all its instances one namespace, or route {name} to {name}.NAMESPACE.svc.cluster.local with "
                "a VirtualService in each caller's namespace",
            )
