"""Frees the ID of a unit's entry for its application. See `mesh.workloads.lifecycle.registrations`."""

from msgspec.structs import replace

from agent.common.definitions import ServiceDefinition
from agent.host.services.local_files import StoredService
from mesh.model.catalog import Service
from mesh.model.check import CheckDefinition
from mesh.model.host_workloads import ASIDE_SUFFIX, KIND_KEY
from mesh.names import fold


def yields_id(unit: Service, other: Service) -> bool:
    """Return whether the first of two entries with one ID is a unit's, and the second can be its application's."""
    is_application = not other.kind and KIND_KEY not in other.meta
    return unit.meta.get(KIND_KEY) == "unit" and is_application and fold(other.service) == unit.service


def check_aside(check: CheckDefinition, workload_id: str) -> CheckDefinition:
    names = {workload_id: workload_id + ASIDE_SUFFIX}
    owner, target = (names.get(name, name) for name in (check.service_id, check.alias_service))
    return replace(check, service_id=owner, alias_service=target)


def part_aside[PartT: (ServiceDefinition, StoredService)](part: PartT, workload_id: str) -> PartT:
    """Return a unit's entry under its other ID, or its sidecar with checks that refer to that ID."""
    service = part.service if part.service.kind else replace(part.service, service_id=workload_id + ASIDE_SUFFIX)
    return replace(part, service=service, checks=tuple(check_aside(check, workload_id) for check in part.checks))
