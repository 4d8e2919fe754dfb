"""The containers that `docker compose up` has left unstarted because of a deferred start.

The HEALTHCHECK of a deferred container fails. Compose then gives up on the services that depend on its health, after it
has already replaced their containers. Mesh starts those in Compose's place, under the same conditions.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Final

from mesh.workloads.labels import COMPOSE_PROJECT, COMPOSE_SERVICE

_DEPENDS_ON: Final = "com.docker.compose.depends_on"  # such as `db:service_healthy:false,cache:service_started:false`
_CREATION_S: Final = 120.0  # Compose creates all containers before it starts the first


def is_left_behind(labels: Mapping[str, str], created_at: float, deferrals: Iterable[tuple[float, float]]) -> bool:
    """Return whether a container with dependencies was created during one of its project's deferrals."""
    return bool(labels.get(_DEPENDS_ON)) and any(begin - _CREATION_S <= created_at <= end for begin, end in deferrals)


def met_conditions(status: str, health: str, exit_code: int) -> set[str]:
    """Return the conditions of `depends_on` that a container meets."""
    if status == "running":
        return {"service_started", "service_healthy"} if health == "healthy" else {"service_started"}
    return {"service_started", "service_completed_successfully"} if (status, exit_code) == ("exited", 0) else set()


def has_ready_dependencies(labels: Mapping[str, str], project: Collection[tuple[Mapping[str, str], set[str]]]) -> bool:
    """Return whether all its dependencies are ready. `project` has each container's labels and `met_conditions`."""
    for dependency in labels[_DEPENDS_ON].split(","):
        service, condition, *_ = *dependency.split(":"), ""  # an old Compose stores no condition
        replicas = [met for other, met in project if other.get(COMPOSE_SERVICE) == service]
        if not replicas or not all(condition in met for met in replicas):
            return False
    return True


def restarts_with(labels: Mapping[str, str], other: Mapping[str, str]) -> bool:
    """Return whether Compose stops a container while it replaces the `other`, because of `restart: true`."""
    dependencies = (item.split(":") for item in labels.get(_DEPENDS_ON, "").split(","))
    names = {parts[0] for parts in dependencies if parts[2:] == ["true"]}
    return labels.get(COMPOSE_PROJECT) == other.get(COMPOSE_PROJECT) and other.get(COMPOSE_SERVICE) in names
