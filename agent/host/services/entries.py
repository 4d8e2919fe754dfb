"""The records in which `LocalState` holds each registered service and check.

A record can be converted to a `Tenant`, which pairs a registration with the permissions of its ACL token. The agent
uses tenants to decide which local ports a registration may use.
"""

from typing import Literal

import msgspec
from msgspec.structs import replace

from agent.host.services.local_files import StoredService
from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.tenants import UNLIMITED, Tenant
from mesh.errors import InvalidRequest
from mesh.model.catalog import Service
from mesh.model.check import Check, CheckDefinition
from mesh.model.host_workloads import KIND_KEY
from mesh.model.owners import registered_owner
from mesh.model.reserved import is_server_service
from mesh.model.security.authors import Grant

Source = Literal["api", "config"]

SCRIPTS_DISABLED: dict[Source, str] = {
    "api": "Scripts are disabled on this agent from remote calls; to enable, configure 'enable_script_checks' to true",
    "config": "Scripts are disabled on this agent; to enable, configure 'enable_script_checks' or "
    "'enable_local_script_checks' to true",
}


class ServiceEntry(msgspec.Struct, frozen=True):
    """A service that is registered on this agent.

    `authorizer` has the permissions of the ACL token that registered the service. It is not stored on disk, so it is
    None after a restart.
    """

    stored: StoredService
    source: Source
    authorizer: AclAuthorizer | None = None

    def granted(self, grant: Grant, authorizer: AclAuthorizer | None = None) -> ServiceEntry:
        """Return a copy of this entry that records the permissions of the ACL token that registered the service.

        `grant` is the summary of the token's host-level permissions, which is stored on disk. `authorizer`, if given,
        has the token's full set of permissions, which is kept only in memory.
        """
        return ServiceEntry(
            replace(self.stored, grant=grant), self.source, authorizer.actual if authorizer else self.authorizer
        )

    def continuing(self, former: ServiceEntry | None) -> ServiceEntry:
        """Return this entry with the `Service` object of the former one, if a workload's new run changes only checks.

        The sidecars' manager then reads nothing again. That would cost each restart time for every name in the mesh.
        """
        service = self.stored.service
        if former is None or not (service.proxy.is_host_workload if service.proxy else KIND_KEY in service.meta):
            return self
        stored = replace(former.stored, checks=self.stored.checks, registered_at_s=self.stored.registered_at_s)
        return replace(self, stored=stored) if (stored, former.source) == (self.stored, self.source) else self

    def left_to(self, check: CheckEntry, source: Source, token: str) -> CheckEntry:
        """Return the entry for an existing check when this service is registered again without that check.

        `source` and `token` belong to the new registration. If either has changed, the check is from now on treated as
        registered separately. It keeps the old token's permissions and does not gain those of the new token.
        """
        if not check.with_service or (self.source, self.stored.token) == (source, token):
            return check
        return replace(check, with_service=False, grant=service_tenant(self).grant)


class CheckEntry(msgspec.Struct, frozen=True):
    """A health check that is registered on this agent, with its definition and current status.

    If `with_service` is true, the check was part of a service's registration. It is then stored in that service's file
    and has that service's ACL permissions.
    """

    definition: CheckDefinition
    row: Check
    source: Source
    with_service: bool
    grant: Grant | None = None


def with_result(row: Check, former: Check) -> Check:
    """Return a check with the result of a former row. Causes do not carry over to another type of check."""
    row = replace(row, status=former.status, output=former.output, gateway=former.gateway)
    if row.type != former.type or row.type not in ("ttl", "alias", ""):
        return row
    return replace(row, cause=former.cause or "", is_repeatable=former.is_repeatable)


def of_service(row: Check, service: Service) -> Check:
    """Return a check with the name and the tags of its service."""
    return replace(row, service_name=service.service, service_tags=service.tags)


def is_reserved(service: Service) -> bool:
    """Return True if a service's name or ID is the one reserved for the servers' own service.

    The API rejects such a registration, but a stored file may have one.
    """
    return is_server_service(service.service) or is_server_service(service.service_id)


def service_tenant(entry: ServiceEntry) -> Tenant:
    """Return the service as a `Tenant`: its registration together with the permissions of the registering token.

    A service without stored permissions gets no host-level permissions if it was registered with a token, and all
    permissions if it was registered without one.
    """
    stored = entry.stored
    grant = stored.grant or (Grant() if stored.token else UNLIMITED)
    return Tenant(stored.service, stored.checks, grant, stored.token, entry.authorizer)


def check_tenant(entry: CheckEntry, service: Tenant | None) -> Tenant | None:
    """Return a `Tenant` (registration and permissions) for a service's check that was registered separately.

    Returns None for a node check, and for a check that was registered together with its service.
    """
    if entry.with_service or service is None:
        return None
    if entry.grant is None:  # its token's permissions are unknown
        return replace(service, checks=(entry.definition,), authorizer=None, is_check=True)
    return Tenant(service.service, (entry.definition,), entry.grant, is_check=True)


def reject_network_namespace(service: Service) -> None:
    """Raise InvalidRequest for a sidecar in another network namespace. Workers need a broker to serve one."""
    if service.proxy is not None and service.proxy.network_namespace and registered_owner(service) == "worker":
        raise InvalidRequest(
            f"Proxy.Config.network_namespace of {service.service_id} needs the setting netns_broker, "
            "which this agent does not have"
        )


def truncate_output(output: str, bytes_max: int) -> str:
    """Truncate a check's output to `bytes_max` bytes, and append the original size if it was longer."""
    data = output.encode("utf-8", "replace")
    if len(data) <= bytes_max:
        return output
    return f"{data[:bytes_max].decode('utf-8', 'ignore')} ... (captured {bytes_max} of {len(data)} bytes)"
