"""The instances that a call by name reaches if the name has instances in several namespaces.

Those of the caller's namespace come first, and then those of `default`. Health does not count, because an outage in
`prod` must not send its calls to `dev`. Any other caller reaches none, until a route chooses a namespace for it.
"""

from collections.abc import Iterable

from mesh.model.catalog import TERMINATING_KIND
from mesh.model.check import ServiceHealth
from mesh.resources.names import DEFAULT_NAMESPACE, SEVERAL_NAMESPACES, meta_namespace, service_namespace


def namespaces_of(service: str, rows: Iterable[ServiceHealth]) -> list[str]:
    """Return the namespaces of a service's instances if there are several, and otherwise none."""
    metadata = [row.service.meta for row in rows if row.service.kind != TERMINATING_KIND]
    if service_namespace(service, metadata) != SEVERAL_NAMESPACES:
        return []
    return sorted({meta_namespace((meta,)) for meta in metadata})


def called_namespace(caller: str, namespaces: Iterable[str]) -> str:
    """Return the namespace that a caller's namespace means by a shared name."""
    return caller if caller in namespaces else DEFAULT_NAMESPACE
