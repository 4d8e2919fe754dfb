"""Migration of registrations that an earlier release stored."""

import logging

from msgspec.structs import replace

from agent.common.definitions.check import RENAMED_PREFIX, is_reserved_id
from agent.common.definitions.sidecar import probes_absent_listener
from agent.host.services.local_files import FileChange, LocalFiles, StoredCheck, StoredService
from mesh.model.catalog import MESH_GATEWAY_KIND, Proxy
from mesh.model.check import NODE_MAINTENANCE_ID, SERVICE_MAINTENANCE_PREFIX, CheckDefinition
from mesh.model.ports import with_parent_ports
from mesh.names import fold
from mesh.proxy_settings import ProxySettings

_LOG = logging.getLogger("mesh.local_state")


def migrate(files: LocalFiles, services: list[StoredService], checks: list[StoredCheck]) -> list[FileChange]:
    """Update the stored `services` and `checks` in place, and return the file changes that must be stored."""
    _inherit_ports(services)
    _drop_checks_of_absent_listeners(services)
    _leave_mesh_gateways_unmanaged(services)
    return rename_reserved(files, services, checks)


def _inherit_ports(services: list[StoredService]) -> None:
    """Give each sidecar the named ports of its parent, as a new registration would."""
    parents = {fold(stored.service.service_id): stored.service for stored in services if stored.service.ports}
    for index, stored in enumerate(services):
        parent, proxy = parents.get(fold(stored.sidecar_of)), stored.service.proxy
        if parent is not None and proxy is not None:
            services[index] = replace(stored, service=replace(stored.service, proxy=with_parent_ports(proxy, parent)))


def _drop_checks_of_absent_listeners(services: list[StoredService]) -> None:
    """Remove the listening check that releases up to 0.6.0 gave to the sidecar of a service without a port."""
    by_id = {stored.service.service_id: stored.service for stored in services}
    for index, stored in enumerate(services):
        if parent := by_id.get(stored.sidecar_of):
            kept = (check for check in stored.checks if not probes_absent_listener(check, stored.service, parent))
            services[index] = replace(stored, checks=tuple(kept))


def _leave_mesh_gateways_unmanaged(services: list[StoredService]) -> None:
    """Set `managed_gateway = false` on the mesh gateways of earlier releases, so that an upgrade opens no WAN port."""
    for index, stored in enumerate(services):
        service, proxy = stored.service, stored.service.proxy or Proxy()
        if service.kind == MESH_GATEWAY_KIND and not stored.runs_mesh_gateways:
            proxy = replace(proxy, config={ProxySettings.managed_gateway.key: False, **proxy.config})
            services[index] = replace(stored, service=replace(service, proxy=proxy))


def rename_reserved(files: LocalFiles, services: list[StoredService], checks: list[StoredCheck]) -> list[FileChange]:
    """Give new IDs to the stored checks that use a reserved ID, updating `services` and `checks` in place.

    Returns the file changes that store the new IDs.
    """
    changes: list[FileChange] = []
    for index, stored in enumerate(services):
        renamed = tuple(map(_rename_reserved, stored.checks))
        if renamed != stored.checks:
            services[index] = replace(stored, checks=renamed)
            changes.append(files.service(fold(stored.service.service_id), services[index]))
    for index, check in enumerate(checks):
        definition = _rename_reserved(check.definition)
        if definition is not check.definition:
            checks[index] = replace(check, definition=definition)
            changes.append(files.check(fold(definition.check_id), checks[index]))
            changes.append(files.check(fold(check.definition.check_id), None))
    return changes


def _rename_reserved(check: CheckDefinition) -> CheckDefinition:
    """Return the check with a prefix added to its ID if the ID is reserved, and unchanged otherwise.

    The check is renamed instead of dropped, because without it an unhealthy service could look healthy.
    """
    maintenance_id = SERVICE_MAINTENANCE_PREFIX + check.service_id if check.service_id else NODE_MAINTENANCE_ID
    is_maintenance = check.type == "maintenance" and fold(check.check_id) == fold(maintenance_id)
    if is_maintenance or not is_reserved_id(check.check_id):
        return check
    renamed = replace(check, check_id=RENAMED_PREFIX + check.check_id)
    _LOG.warning("the stored check %s was renamed to %s because its ID is reserved", check.check_id, renamed.check_id)
    return renamed
