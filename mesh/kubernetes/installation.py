"""The state of an installation that the chart cannot render: its defaults, and whether its keys may be generated."""

from collections.abc import Sequence
from typing import Final

from mesh.kubernetes.objects import Object

RECORD: Final = "mesh-installation"  # a ConfigMap in Mesh's namespace
VERSION_KEY: Final = "defaults-version"
CA_KEY: Final = "ca.crt"
VERSION_ANNOTATION: Final = "mesh/defaults-version"
OLDEST: Final = "0.3"
NEWEST: Final = "0.8"  # as in the chart's `mesh.defaultsVersions`
# Helm and Argo CD delete an object that the chart no longer renders, unless the live object has these annotations.
KEEP: Final = {
    "helm.sh/resource-policy": "keep",
    "argocd.argoproj.io/sync-options": "Prune=false,Delete=false",
    "argocd.argoproj.io/compare-options": "IgnoreExtraneous",
}


def first_version(settings: Object | None, keys: Object | None, *, has_run: bool) -> str:
    """Return the defaults of an installation without a record.

    `settings` is the controller's ConfigMap and `keys` the generated Secret, on both of which 0.4.0 noted the version.
    `has_run` is true if a controller has held the Lease.
    """
    noted = (one.metadata.annotations.get(VERSION_ANNOTATION) for one in (settings, keys) if one)
    return next(filter(None, noted), OLDEST if keys or has_run else NEWEST)


def record_data(version: str) -> dict[str, str]:
    """Return the record's keys for a version. The chart's pods read them as environment variables."""
    return {VERSION_KEY: version, "guard": "false" if version == OLDEST else "true"}


def used_volumes(claims: Sequence[Object], servers: Object | None, led_at: str) -> list[str]:
    """Return the names of the servers' claims that may hold data. `led_at` is the last renewal of the Lease.

    A new StatefulSet creates its claims before the keys exist, and no controller leads until they do.
    """
    if servers is None:
        return [one.metadata.name for one in claims]
    used_before = max(servers.metadata.creation_timestamp or "", led_at)[:19]  # whole seconds, in UTC
    return [one.metadata.name for one in claims if (one.metadata.creation_timestamp or "")[:19] < used_before]
