"""The service and check IDs and names that are reserved for Mesh itself. They are case-insensitive."""

from mesh.model.check import NODE_MAINTENANCE_ID, SERF_HEALTH_ID, SERVICE_MAINTENANCE_PREFIX, UNCONFIRMED_ROLE_PREFIX
from mesh.names import fold

SERVER_SERVICE = "consul"  # the name and the ID of the service that the leader registers for each server


def is_server_service(name_or_id: str) -> bool:
    """Return whether a service name or ID is `consul`, which is reserved for the servers' own service."""
    return fold(name_or_id) == SERVER_SERVICE


def is_serf_health(check_id: str) -> bool:
    """Return whether the ID is `serfHealth`, the check in which the leader reports whether a node is alive."""
    return fold(check_id) == fold(SERF_HEALTH_ID)


def is_unconfirmed_role(check_id: str) -> bool:
    """Return whether the ID is that of the check which the leader adds to the primary of a host that returns."""
    return fold(check_id).startswith(UNCONFIRMED_ROLE_PREFIX)


def maintenance_target(check_id: str) -> str | None:
    """Return the case-folded ID of the service that a maintenance mode check belongs to.

    Return "" for the node's maintenance check, and None if `check_id` is not a maintenance check.
    """
    key = fold(check_id)
    if key == NODE_MAINTENANCE_ID:
        return ""
    return key.removeprefix(SERVICE_MAINTENANCE_PREFIX) if key.startswith(SERVICE_MAINTENANCE_PREFIX) else None


def is_reserved_check(check_id: str) -> bool:
    """Return whether the ID is `serfHealth`, `_unconfirmed_role:*`, `_node_maintenance` or `_service_maintenance:*`."""
    return is_serf_health(check_id) or is_unconfirmed_role(check_id) or maintenance_target(check_id) is not None
