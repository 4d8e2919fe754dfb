"""The state of an installation that the chart cannot render: its record, and whether its keys may be generated."""

from collections.abc import Sequence
from typing import Final

from mesh.kubernetes.objects import Object

RECORD: Final = "mesh-installation"  # a ConfigMap in Mesh's namespace
CA_KEY: Final = "ca.crt"
CONFIG_FILE: Final = "config.yaml"  # in the ConfigMap mesh-controller
# Helm and Argo CD delete an object that the chart no longer renders, unless the live object has these annotations.
KEEP: Final = {
    "helm.sh/resource-policy": "keep",
    "argocd.argoproj.io/sync-options": "Prune=false,Delete=false",
    "argocd.argoproj.io/compare-options": "IgnoreExtraneous",
}


def used_volumes(claims: Sequence[Object], servers: Object | None, led_at: str) -> list[str]:
    """Return the names of the servers' claims that may hold data. `led_at` is the last renewal of the Lease.

    A new StatefulSet creates its claims before the keys exist, and no controller leads until they do.
    """
    if servers is None:
        return [one.metadata.name for one in claims]
    used_before = max(servers.metadata.creation_timestamp or "", led_at)[:19]  # whole seconds, in UTC
    return [one.metadata.name for one in claims if (one.metadata.creation_timestamp or "")[:19] < used_before]
