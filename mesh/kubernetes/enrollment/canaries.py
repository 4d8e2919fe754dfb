"""The Services that Flagger generates for a Canary, which inherit the access rules of the Canary's original Service.

Only an owner reference with the Canary's UID relates them, within one namespace. Nothing is copied: each of their ports
lists the original among the services whose intentions decide.
The name must also fit, because Flagger leaves its former Services behind when a Canary gets another original.
"""

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from mesh.kubernetes.enrollment.placement import Placement, Problem
from mesh.kubernetes.objects import Service
from mesh.kubernetes.resources.kinds import CustomKind, Resource
from mesh.kubernetes.workload import WorkloadPort, WorkloadService
from mesh.names import is_service_label, qualified_name

CANARY: Final = CustomKind("Canary", "istio", "flagger.app", ("v1beta1",))
_UNKNOWN: Final = "The Service is not in the mesh, because its Canary is missing or now names another Service."
_UNOWNED: Final = "The Service inherits no intentions, because no Canary owns it. Delete it, and Flagger recreates it."

CanaryId = tuple[str, str]  # the namespace and the UID


def original_of(canary: Resource) -> str:
    """Return the catalog name of the Service that a Canary's callers dial, or "" if no Service can have its name."""
    parts = (canary.spec.get("service"), canary.spec.get("targetRef"))
    name = next((str(part["name"]) for part in parts if isinstance(part, dict) and part.get("name")), "")
    return qualified_name(name, canary.metadata.namespace) if is_service_label(name) and "_" not in name else ""


def canary_of(service: Service) -> CanaryId | None:
    """Return the Canary that owns a Service."""
    for owner in service.metadata.owner_references:
        if (owner.api_version.partition("/")[0], owner.kind) == (CANARY.group, CANARY.name):
            return service.metadata.namespace, owner.uid
    return None


class Inheritance:
    """The originals of the Services that select one pod. `canaries` has each Canary's.

    `services` lacks those with an unknown original, whose denies they could not enforce.
    """

    def __init__(self, selecting: list[Service], canaries: Mapping[CanaryId, str]) -> None:
        self.services: list[Service] = []
        self._originals: dict[str, str] = {}
        self._problems: list[Problem] = []
        for service in selecting:
            name, namespace, canary = service.metadata.name, service.metadata.namespace, canary_of(service)
            stem, _, role = name.rpartition("-")
            own, original = qualified_name(name, namespace), qualified_name(stem, namespace)
            if role not in ("primary", "canary"):
                pass
            elif canary is None:
                if original in canaries.values():
                    self._problems.append(Problem("IntentionsNotInherited", _UNOWNED, name))
            elif canaries.get(canary) == original:
                self._originals[own] = original
            elif canaries.get(canary) != own:
                self._problems.append(Problem("ServiceIgnored", _UNKNOWN, name))
                continue
            self.services.append(service)

    def apply(self, placement: Placement) -> Placement:
        """Return the placement with each original before its generated Service, wherever that one decides."""
        workload = placement.workload
        if workload is None or not (self._originals or self._problems):
            return placement
        services = tuple(
            replace(service, ports=tuple(self._port(service, port) for port in service.ports))
            for service in workload.services
        )
        kept = {port: self._with_originals(names) for port, names in workload.kept_ports.items()}
        problems = (*placement.problems, *sorted(self._problems))
        return replace(placement, workload=replace(workload, services=services, kept_ports=kept), problems=problems)

    def _with_originals(self, names: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(dict.fromkeys(found for name in names for found in (self._originals.get(name, name), name)))

    def _port(self, service: WorkloadService, port: WorkloadPort) -> WorkloadPort:
        original = self._originals.get(service.name)
        return replace(port, intentions=(original, service.name)) if original else port
