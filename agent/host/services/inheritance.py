"""What a sidecar inherits from its application: health, maintenance and weights.

Callers read only the sidecar's row. Unless the sidecar has an alias check of its application, the agent therefore adds
one. That check is derived from the registrations, and never stored.
"""

from collections.abc import Callable, Iterable

from msgspec.structs import replace

from agent.host.services.local_files import StoredService
from mesh.model.catalog import SIDECAR_KIND, Service, Weights
from mesh.model.check import INHERITED_HEALTH_PREFIX, CheckDefinition
from mesh.names import fold


def application_of(stored: StoredService, find: Callable[[str], Service | None]) -> Service | None:
    """Return the local service that a registration is the sidecar of, or None."""
    proxy = stored.service.proxy
    if stored.service.kind != SIDECAR_KIND or proxy is None:
        return None
    if stored.sidecar_of:
        return find(stored.sidecar_of)
    named = find(proxy.destination_service_id)
    # The proxy's token may write only the service that it names, and the ID may be another's.
    return named if named and not named.kind and fold(named.service) == fold(proxy.destination_service_name) else None


def has_inherited_weights(stored: StoredService) -> bool:
    """Return whether a registration is that of a sidecar which sets no weights."""
    if stored.inherits_weights is None:
        return stored.service.kind == SIDECAR_KIND and stored.service.weights == Weights()
    return stored.inherits_weights


def with_inherited_weights(stored: StoredService, application: Service | None) -> StoredService:
    """Return a registration with the weights of its application, unless it has its own."""
    weights = application.weights if application else Weights()
    if weights == stored.service.weights or not has_inherited_weights(stored):
        return stored
    return replace(stored, service=replace(stored.service, weights=weights), inherits_weights=True)


def inherited_check_id(sidecar_id: str) -> str:
    return INHERITED_HEALTH_PREFIX + sidecar_id


def inherited_check(
    sidecar: Service, application: Service | None, checks: Iterable[CheckDefinition], node_name: str
) -> CheckDefinition | None:
    """Return the alias check that a sidecar needs in addition to its own `checks`, or None.

    One without checks or a local application mirrors its node, because only a check shows that it confirms calls.
    """
    check_id, owner = inherited_check_id(sidecar.service_id), sidecar.service_id
    own = [check for check in checks if fold(check.check_id) != fold(check_id)]
    if application is None:
        return None if own else CheckDefinition("Node Health", check_id, owner, alias_node=node_name)
    mirrored = {fold(check.alias_service) for check in own if fold(check.alias_node) in ("", fold(node_name))}
    if fold(application.service_id) in mirrored:
        return None
    return CheckDefinition("Service Health", check_id, owner, alias_service=application.service_id)
