"""Finds the applications' own registrations for units. See `mesh.workloads.lifecycle.registrations`."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

import trio

from agent.host.services.local_state import LocalState
from agent.host.services.own_addresses import is_this_host
from agent.system.net.addresses import LOOPBACK
from mesh.acl.automatic_ports import is_contested, port_objection
from mesh.acl.ports import HeldPort
from mesh.model.addresses.discovered import Claim
from mesh.model.addresses.networks import canonical_address
from mesh.model.catalog import Node, Service
from mesh.model.host_workloads import LISTED_AS_KEY, WorkloadSpec
from mesh.model.security.authors import Author
from mesh.names import fold
from mesh.proxy.routing.external_match import is_ip_address
from mesh.workloads.lifecycle.applications import Applications
from mesh.workloads.lifecycle.instances import HostInstances
from mesh.workloads.lifecycle.registrations import Description, Link, description_of, is_port_unknown, own_registration

RESOLVE_S: Final = 1.0  # a registration waits for it
_HOST_NAME_LOOPBACKS: Final = LOOPBACK, "127.0.1.1"  # at which /etc/hosts usually has the host's own name


class UnitRegistrations:
    """The registrations that can describe this host's units."""

    def __init__(
        self, state: LocalState, instances: HostInstances, applications: Applications, node: Callable[[], Node]
    ) -> None:
        self._state = state
        self._instances = instances
        self._of_service = applications.of_service
        self._node = node
        self._expected = applications.expected
        self._resolved: dict[str, set[str]] = {}  # the addresses of the registered host names, without loopback

    def ports(self, name: str) -> tuple[int, ...]:
        """Return the ports that a service has registered on this host, and that its units may take."""
        named = (
            service for service in (*self._of_service(name), *self._expected.values()) if fold(service.service) == name
        )
        here = (service for service in named if 0 < service.port < 65536 and self._is_here(service))
        return tuple(sorted({service.port for service in here if self._objection(service) is None}))

    def contested_ports(self, spec: WorkloadSpec) -> tuple[int, ...]:
        """Return the ports that a unit may not take, and its own if it must release that to another listener."""
        if not spec.registers_port:
            return ()
        here = filter(self._is_here, self._of_service(spec.service))
        denied = {service.port for service in here if 0 < service.port < 65536 and self._objection(service)}
        own = (port for port in spec.ports if is_contested(self._state.tenants, spec.service, port, self._is_host))
        return tuple(sorted(denied.union(own)))

    def _author(self, service: Service) -> Author:
        """Return the author of a registration. One that is not stored yet has no permissions."""
        tenant = self._state.tenants.get(fold(service.service_id))
        return tenant.author if tenant and self._state.service(service.service_id) is service else Author()

    def _objection(self, service: Service) -> HeldPort | None:
        name = fold(service.service)
        specs = (instance.spec for instance in self._instances.of_service(name))
        if any(spec and spec.registers_port and service.port in spec.ports for spec in specs):
            return None  # the unit already has it
        return port_objection(self._state.tenants, name, self._author(service), service.port, self._is_host)

    async def resolve(self, name: str) -> None:
        """Look up a service's new host names. Spring registers that of the first interface, whichever Mesh uses."""
        hosts = {service.address for service in (*self._of_service(name), *self._expected.values())} - {
            "",
            *self._resolved,
        }
        for host in (host for host in hosts if not is_ip_address(host)):
            used = {service.address for service in (*self._state.services(), *self._expected.values())}
            self._resolved = {known: found for known, found in self._resolved.items() if known in used} | {host: set()}
            with trio.move_on_after(RESOLVE_S), suppress(OSError, ValueError):
                found = {str(row[4][0]) for row in await trio.socket.getaddrinfo(host, None)}
                self._resolved[host] = {address for address in found if not _loopbacks(address)}

    def _is_here(self, service: Service) -> bool:
        return self._is_host(service.address)

    def _is_host(self, address: str) -> bool:
        node = self._node()
        return node.address in self._resolved.get(address, ()) or is_this_host(address, node)

    def link(self, workload_id: str, spec: WorkloadSpec, *, claims_port: bool) -> Link:
        if spec.kind == "command":
            return Link(is_unlisted=True)  # discovery must not return a command, which has no port
        candidates = self._of_service(spec.service)
        if spec.kind == "container":
            return Link(
                claim=_claim(spec, "") if claims_port else "", hint=next(self._separate(spec, candidates), None)
            )
        entry = self._state.service(self._state.entry_id(workload_id))
        candidates = self._of_service(spec.service, entry.meta.get(LISTED_AS_KEY, "") if entry else "")
        at_port = [service for service in candidates if service.port in (*spec.ports, 0)]
        own = own_registration(spec, list(filter(self._is_here, at_port)), ())
        stored = self._instances.description(spec.service, spec.name)
        description = description_of(own, self._author(own)) if own else stored
        description = description or (Description() if spec.registers_port else None)
        return Link(
            service_id=own.service_id if own else "",
            description=description,
            is_unlisted=bool(description or (candidates and not spec.ports)),
            claim=_claim(spec, own.address if own else "") if claims_port else "",
            guarded_ports=spec.guarded_ports,
            hint=next(self._hints(spec, [own] if own else candidates), None),
            is_port_unknown=is_port_unknown(spec) and not claims_port,  # a held restart keeps its claim
            operator_keys=tuple(sorted(spec.labels)) if description else (),
        )

    def _separate(self, spec: WorkloadSpec, registrations: list[Service]) -> Iterator[tuple[str, str]]:
        for service in (service for service in registrations if service.port and not self._has_sidecar(service)):
            text = f"calls to the address that {service.service_id} has registered do not use the mesh"
            yield text, f"call {spec.service} by name"

    def _hints(self, spec: WorkloadSpec, registrations: list[Service]) -> Iterator[tuple[str, str]]:
        address = self._node().address
        for service in (service for service in registrations if service.port):
            dialed = self._resolved.get(service.address) or {canonical_address(service.address) or address}
            is_other = address not in dialed and not all(map(_loopbacks, dialed))
            if spec.registers_port and not spec.ports and self._is_here(service) and (held := self._objection(service)):
                yield _port_denial(service, held)
            elif service.port in spec.ports or (spec.registers_port and not spec.ports):
                if is_other or not self._is_here(service):
                    text = f"{service.service_id} registers {service.address}, but only calls to {address} use the mesh"
                    yield f"{text}, and others fail at a closed port", "register that address, or none"
            elif not spec.ports and not self._has_sidecar(service):
                text = f"{service.service_id} is registered at port {service.port}, outside the mesh"
                yield text, "if that is this unit, add it again with -port auto"

    def _has_sidecar(self, service: Service) -> bool:
        return bool(self._state.tenants.sidecars_of(fold(service.service_id)))


def _port_denial(service: Service, held: HeldPort) -> tuple[str, str]:
    user, fix = "Mesh itself", "give the application another port"
    if held.use.use != "listen":  # a reader of the unit's status may not be allowed to know that service's name
        user, fix = "another service", f"{fix}, deregister the other service, or add the unit again with that -port"
    return f"{service.service_id} registers port {service.port}, which {user} uses, so it stays outside the mesh", fix


def _claim(spec: WorkloadSpec, address: str) -> str:
    is_leaving = spec.port_access == "leaving"
    return Claim(
        port=spec.ports[0], more_ports=spec.ports[1:], loopbacks=_loopbacks(address), is_leaving=is_leaving
    ).encode()


def _loopbacks(address: str) -> tuple[str, ...]:
    """Return the loopback addresses that callers on this host may dial for a registered address."""
    if is_ip_address(address):
        return (address,) if ip_address(address).is_loopback else ()
    return _HOST_NAME_LOOPBACKS if address else ()
