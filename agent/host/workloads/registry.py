"""The life cycle of this host's workloads: enrollment, health, draining and removal.

This is the driver of `mesh.workloads.instances`, which decides ports and successors.
"""

import logging
import socket
import zlib
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import chain, starmap
from typing import Final, Protocol, cast

import trio
from msgspec.structs import replace

from agent.cluster.ca.leaves import Leaf
from agent.cluster.state.backend import Backend
from agent.common.definitions import SIDECAR_SUFFIX
from agent.host.checks.runner import CheckRunner
from agent.host.services.local_state import LocalState
from agent.host.services.records import ServiceRecords
from agent.host.sidecars import SidecarManager
from agent.host.workers.views import WorkerViews
from agent.host.workloads.crashes import CrashRegistrations
from agent.host.workloads.definition import (
    require_id,
    with_link,
    workload_definition,
)
from agent.host.workloads.draining import DRAIN_POLL_S, DRAIN_S_MAX, QUIET_S, wait_for_last_calls, wait_until_idle
from agent.host.workloads.failed_calls import FailedCallLog
from agent.host.workloads.guests import guest_access
from agent.host.workloads.registrations import UnitRegistrations
from agent.host.workloads.restarts import Restarts
from agent.system.error_isolation import is_backing_off, isolate
from agent.system.net.addresses import LOOPBACK
from agent.system.net.listening import has_listener
from agent.system.polling import poll_until
from agent.system.progress import move_on_unless_starved
from agent.system.server_contact import ServerContact
from agent.system.ticks import tick_after
from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.ports import TRANSPARENT_PORT, declared_ports
from mesh.acl.tenants import AGENT
from mesh.effective.config import EffectiveConfig
from mesh.errors import Code, LimitExceeded, MeshError, NotFound, Refused, Unreachable
from mesh.model.catalog import Node, Proxy, Service
from mesh.model.check import SERVICE_MAINTENANCE_PREFIX, CheckDefinition, CheckStatus, maintenance_check
from mesh.model.discovered import DISCOVERED_KEY, address_digest
from mesh.model.egress import UNROUTED
from mesh.model.host_workloads import (
    ASIDE_SUFFIX,
    HANDSHAKES_KEY,
    KIND_KEY,
    NAME_KEY,
    OTHER_PORTS_KEY,
    PROJECT_KEY,
    SOURCE_IP_HINT,
    GuestAccess,
    WorkloadFailure,
    WorkloadKind,
    WorkloadSpec,
    WorkloadStatus,
    drain_check_id,
    health_check_id,
    probe_check_id,
)
from mesh.model.last_resort import NOT_PASSED_YET, STARTING, STOPPING
from mesh.model.other_ports import format_other_ports, parse_other_ports
from mesh.model.workload_ports import listening_ports
from mesh.names import fold
from mesh.proxy.sidecar_config import SidecarConfig
from mesh.proxy_settings import ProxySettings
from mesh.proxyconfig.captured import captured_addresses
from mesh.proxyconfig.neighbours import admits_only_neighbours, served_neighbours
from mesh.proxyconfig.unavailable import serving_addresses, unavailable_ports
from mesh.workloads.instances import Crash, Instance
from mesh.workloads.registrations import Link, linked_spec

_LOG = logging.getLogger("mesh.workloads")

SERVED_S: Final = 20.0  # for a certificate, and for the host's first worker to start
LOOK_S: Final = 2.0  # not every problem of a sidecar is announced
ANNOUNCE_S: Final = 1.0  # for a probe, and for callers to learn its result
RULES_S: Final = 3.0  # for root's process, which may be stopped
STORED_RULES_S: Final = 4.0  # after the agent's start, until a server has responded or the host counts as cut off
RESTART_POLL_S: Final = 0.2  # for the time limits of restarts, and for a successor's HTTP check
LEADER_S: Final = 4.0  # `docker inspect` hangs while a start waits
CAPTURE_S: Final = 3.0  # for root's process to find a registered port, once it has no other workload to enroll
CAPTURE_S_MAX: Final = 15.0  # while it has, as when many units restart together
FAILURES_MAX: Final = 256
_RANGE_FULL: Final = "new names may not resolve, because no address is left; set connect.virtual_ip_cidr_v4 to a /16"
_OTHER_FAMILY: Final = (
    "callers from other hosts appear at its own address, because Mesh reaches it by another IP version than theirs",
    "give that address no special trust, and restrict callers with intentions",
)
_NOT_ENROLLED: Final = "its successor could not be enrolled"
_UNKNOWN_PORT: Final = (
    "other hosts cannot call %s until a server returns, or until it can replace an instance of %s in the same subsets"
)
_UNHEALTHY: Final = "It is not running, or its own health check does not pass"
_UNREGISTERED: Final = "It has not registered itself; if it no longer does, remove the service and add it again"
_OUTPUTS: Final = {
    "passing": "",
    "starting": NOT_PASSED_YET,
    "unhealthy": "Its HEALTHCHECK fails",
    "critical": _UNHEALTHY,
}
OUTBOUND_PORTS: Final = range(15100, 16000)  # of the workloads in the host's network namespace


class Callers(Protocol):
    """The waits of `agent.host.propagation.HostPropagation` for the callers of this host's services."""

    async def announce(self) -> bool: ...

    async def wait_for_callers(self) -> bool: ...


class Workloads:
    """The workloads among the agent's registrations, and the reports of those that could not be enrolled."""

    def __init__(
        self,
        state: LocalState,
        checks: CheckRunner,
        sidecars: SidecarManager,
        views: WorkerViews,
        callers: Callers,
        records: ServiceRecords,
        contact: ServerContact,
        failed_calls: FailedCallLog,
        node: Callable[[], Node],
    ) -> None:
        self.failed_calls = failed_calls
        self._state = state
        self._checks = checks
        self._sidecars = sidecars
        self._views = views
        self._callers = callers
        self.records = records
        self._contact = contact
        self._node = node
        self._instances = records.instances
        self._enrollments: dict[str, tuple[WorkloadSpec, str, AclAuthorizer]] = {}  # as root's process sent them
        self._unreported: set[str] = set()  # the workloads whose health `enroll` has yet to report
        self._enrolled_at = float("-inf")
        self._registrations = UnitRegistrations(state, self._instances, node)
        self._failures: dict[str, WorkloadStatus] = {}  # by folded ID, oldest first
        self._listed: dict[str, WorkloadStatus] = {}  # by folded ID, as `statuses` last found them
        self._restarts = Restarts(state, sidecars, self._instances, views, contact)
        self._crashes = CrashRegistrations(state, records)
        self._lock = trio.Lock()
        self._changed = trio.Event()
        state.subscribe(self._wake)
        records.changes.add(self._wake)
        sidecars.deliveries.add(self._wake)
        sidecars.subscribe_defaults(self._defaults_changed)

    def attach_restored(self) -> None:
        """Attach the previous agent's workloads to their records. This creates those after an upgrade from 0.6.0."""
        for service in self._state.services():
            workload_id = service.service_id.removesuffix(ASIDE_SUFFIX)
            if service.service in self.records.by_name or self._sidecars.was_served(workload_id + SIDECAR_SUFFIX):
                self._attach(workload_id)
        for instance, crash in self._instances.crashed():
            name, service_name = instance.record.name, instance.service
            failure = WorkloadFailure(
                kind="container", name=name, service=service_name, reason=crash.reason, crashed=True
            )
            self._list_failure(crash.report_id, failure)

    def follow_leaf(self, name: str, leaf: Leaf) -> None:
        """Delete the record of a service whose certificate is withdrawn, and restore it after a new grant."""
        if leaf.is_withdrawn:
            self.records.withdraw({name})
        elif name not in self.records.by_name:
            for workload_id, spec in self._instances.specs().items():
                if spec.service == name:
                    self._attach(workload_id)

    def _attach(self, workload_id: str) -> None:
        if self._proxy_of(workload_id) and (sidecar := self._state.service(workload_id + SIDECAR_SUFFIX)):
            self.records.attach(sidecar, self._state.token_of(sidecar.service_id))

    async def known_config(self, service: str) -> EffectiveConfig | None:
        """Return the rules that can select the workloads of a recorded service, or None for any other service."""
        if service not in self.records.by_name:
            return None
        with trio.move_on_after(STORED_RULES_S):
            await poll_until(self._sidecars.workload_config)
        return self._sidecars.workload_config()

    async def guest_access(self, backend: Backend, guest: WorkloadSpec, name_problem: str) -> GuestAccess:
        """Decide about a container without a sidecar. Raises MeshError if its rules need a server."""
        containers = {key: spec for key, spec in self._instances.specs().items() if spec.kind == "container"}
        if name_problem:
            denied = dict.fromkeys(containers, False)
            return GuestAccess(has_egress_rules=False, callees=denied, name_problem=name_problem)
        return await guest_access(backend, self._sidecars, guest, containers)

    def _wake(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    async def wait_for_change(self) -> bool:
        """Wait until the result of `statuses` may have changed. Return False if no change was announced."""
        with trio.move_on_at(tick_after(LOOK_S)) as waiting:
            await self._changed.wait()
        return not waiting.cancelled_caught

    async def settle(self) -> None:
        """Wait briefly until root's process has applied the sidecars' egress modes and captured addresses."""
        with trio.move_on_after(RULES_S):
            await poll_until(lambda: not any(starmap(self._has_outdated_rules, self._instances.specs().items())))

    def _has_outdated_rules(self, workload_id: str, spec: WorkloadSpec) -> bool:
        config = self._sidecars.accepted.get(workload_id + SIDECAR_SUFFIX)
        if config is None or spec.egress_mode is None:
            return False
        if spec.captured_digest not in (None, address_digest(captured_addresses(config))):
            return True
        return (spec.egress_mode, spec.routed_ports) != (config.egress_mode, config.routed_ports.numbers)

    def _proxy_of(self, workload_id: str) -> Proxy | None:
        """Return the proxy of a workload. Root acts on the list, so a registration without agent:write is none."""
        ids = self._state.entry_id(workload_id), workload_id + SIDECAR_SUFFIX
        tenants = map(self._state.tenants.get, map(fold, ids))
        application, sidecar = (one.service if one and AGENT in one.grant.owners else None for one in tenants)
        if application is None or sidecar is None or KIND_KEY not in application.meta:
            return None
        return sidecar.proxy if sidecar.proxy is not None and sidecar.proxy.is_host_workload else None

    def statuses(self) -> tuple[WorkloadStatus, ...]:
        """Return all workloads, sorted by ID. One that causes an internal error keeps its previous status."""
        found: dict[str, WorkloadStatus] = {}
        for service in self._state.services():
            workload_id = service.service_id.removesuffix(ASIDE_SUFFIX)
            if service.proxy is None and KIND_KEY in service.meta and not self.has_exited(workload_id):
                status = self._listed.get(fold(workload_id))
                with isolate(f"workload {workload_id}", "reading its status"):
                    status = self._status(workload_id)
                if status is not None:
                    found[fold(status.id)] = status
        self._listed, found = found, self._failures | found
        return tuple(found[key] for key in sorted(found))

    def addresses(self) -> dict[str, str]:
        """Return the address of each service's name on this host, sorted by name."""
        return dict(sorted(self._sidecars.addresses.assigned.items()))

    def _spec(self, workload_id: str) -> WorkloadSpec | None:
        instance = self._instances.registered.get(workload_id)
        return instance.spec if instance else None

    def _is_serving(self, workload_id: str) -> bool:
        proxy_id = workload_id + SIDECAR_SUFFIX
        return self._sidecars.is_listening(proxy_id) and self._sidecars.host_names(proxy_id) is not None

    def _status(self, workload_id: str) -> WorkloadStatus | None:
        service, proxy = self._state.service(self._state.entry_id(workload_id)), self._proxy_of(workload_id)
        if service is None or proxy is None:
            return None
        proxy_id = service.service_id.removesuffix(ASIDE_SUFFIX) + SIDECAR_SUFFIX
        hosts = self._sidecars.host_names(proxy_id)
        is_serving = hosts is not None and self._sidecars.is_listening(proxy_id)
        reported = self._state.definition(health_check_id(workload_id))
        config = self._sidecars.accepted.get(proxy_id)
        near = list(served_neighbours(config)) if config else []
        instance = self._instances.registered.get(workload_id)
        spec, reached = (instance.spec, instance.reached) if instance else (None, set())
        if config and hosts:  # a workload that listens no longer waits for its dependencies
            reached.update(hosts.values() if spec and spec.is_listening else serving_addresses(config))
        return WorkloadStatus(
            id=proxy_id.removesuffix(SIDECAR_SUFFIX),
            service=service.service,
            kind=cast(WorkloadKind, service.meta[KIND_KEY]),
            name=service.meta.get(NAME_KEY, ""),
            run=reported.notes if reported else "",
            ports=tuple(sorted(declared_ports(service), key=lambda port: (port != service.port, port))),
            network_namespace=proxy.network_namespace,
            outbound_port=proxy.transparent_proxy.outbound_listener_port,
            hosts=hosts,
            denied_hosts=self._sidecars.denied_names(proxy_id),
            virtual_network=self._sidecars.addresses.network,
            learning_names=self._sidecars.learning_names(proxy_id),
            wildcard_names=self._sidecars.wildcard_names(proxy_id),
            unavailable=unavailable_ports(config, set(hosts.values()), reached) if config and hosts else (),
            delayed=self._restarts.delayed_ports(workload_id, config, set((hosts or {}).values())) if config else (),
            neighbours={address: other.removesuffix(SIDECAR_SUFFIX) for address, other, _ in near},
            admitted=tuple(address for address, _, is_allowed in near if is_allowed),
            egress_mode=config.egress_mode if config and hosts is not None else None,
            egress_ports=config.egress_ports if config else (),
            routed_ports=config.routed_ports if config else UNROUTED,
            interfaces=ProxySettings(proxy.config).container_interfaces,
            serving=is_serving,
            hints=self._hints(spec, config) if spec and config else {},
            host_address=config.host_address if config else "",
            restarting=self._restarts.is_starting(workload_id),
            held_ports=self._restarts.held_ports(spec, near) if spec else {},
            ready=is_serving and not self._restarts.failing_checks(workload_id),
            captured=captured_addresses(config) if config and hosts is not None else None,
            registered_ports=self._registrations.ports(service.service) if spec and spec.registers_port else (),
            contested_ports=self._registrations.contested_ports(spec) if spec else (),
            problems=(
                *(spec.warnings if spec else ()),
                *map(str, self._sidecars.problems_of(proxy_id)),
                *([_RANGE_FULL] if self._sidecars.addresses.is_full else []),
            ),
        )

    @staticmethod
    def _hints(spec: WorkloadSpec, config: SidecarConfig) -> dict[str, tuple[str, str]]:
        """Correct the hints of root's process, which does not know the sidecar's effective settings."""
        if not (spec.ports and config.inbound and config.inbound.preserves_source_ip):
            return spec.hints
        if (":" in config.host_address) != (":" in spec.address):
            return spec.hints | {SOURCE_IP_HINT: _OTHER_FAMILY}
        return {topic: hint for topic, hint in spec.hints.items() if topic != SOURCE_IP_HINT}

    async def enroll(self, workload_id: str, spec: WorkloadSpec, token: str, rights: AclAuthorizer) -> WorkloadStatus:
        """Register or update a workload, and wait until its sidecar serves. Raise Unreachable after SERVED_S."""
        self._enrolled_at = trio.current_time()
        if spec.health == "critical" and self._proxy_of(workload_id) is not None:  # before any wait
            self._state.update_check(health_check_id(workload_id), status="critical", output=_UNHEALTHY)
            self._restarts.publish(workload_id)
        await self._registrations.resolve(spec.service)
        former, had_claim = self._status(workload_id), self._has_claim(workload_id)
        async with self._lock:
            if former and former.serving and self._only_confirms(workload_id, spec, token):
                return self._status(workload_id) or former
            self._unreported.add(workload_id)
            await self._register(workload_id, spec, token, rights)
        servers_due_at = trio.current_time() + SERVED_S  # a busy host must not prolong the wait in an outage
        with move_on_unless_starved(SERVED_S) as waiting:
            while self._proxy_of(workload_id) is not None and not self._is_serving(workload_id):
                is_outage = self._sidecars.awaits_servers(workload_id + SIDECAR_SUFFIX)
                waiting.deadline = servers_due_at if is_outage else float("inf")
                await self.wait_for_change()
        status = self._status(workload_id)
        if status is None:
            raise NotFound(f"the workload {workload_id} was removed while it was being enrolled")
        if not status.serving:
            reasons = "; ".join(status.problems) or "run `mesh check`"
            if self._sidecars.awaits_servers(status.id + SIDECAR_SUFFIX):
                reasons = "the servers have not sent its certificate or its rules; check them with `mesh check`"
            raise Unreachable(f"the sidecar of {spec.service} did not start within {SERVED_S:g} s: {reasons}")
        self._attach(workload_id)
        async with self._lock:
            await self._update_link(workload_id)
        if self._has_claim(workload_id) and not had_claim:  # callers must redirect its port before they discover it
            with trio.move_on_after(ANNOUNCE_S):
                await self._callers.wait_for_callers()
        if spec.port_access == "leaving" and self._has_claim(workload_id):
            await self._callers.wait_for_callers()  # their rules stop redirecting it
            async with self._lock:
                self._state.set_meta(workload_id + SIDECAR_SUFFIX, DISCOVERED_KEY, "")
            await self._callers.wait_for_callers()  # their proxies drain the connections to it
        self._unreported.discard(workload_id)
        await self._report_health(workload_id, self._spec(workload_id) or spec)
        is_update = former is not None and former.run == spec.run and not self._restarts.hold_of(workload_id)
        if spec.kind == "container" and spec.ports and is_update:
            await self._announce(workload_id, spec)
        if self._failures.pop(fold(workload_id), None):
            self._wake()
        latest = self._status(workload_id)
        return latest if latest and latest.egress_mode else status  # a start depends on the mode

    def _only_confirms(self, workload_id: str, spec: WorkloadSpec, token: str) -> bool:
        """Take over a new digest if nothing else has changed. Every caller sends one whenever any callee starts."""
        instance, enrollment = self._instances.registered.get(workload_id), self._enrollments.get(workload_id)
        if not (instance and instance.spec and enrollment) or workload_id in self._unreported or enrollment[0] == spec:
            return False
        if (replace(enrollment[0], captured_digest=spec.captured_digest), enrollment[1]) != (spec, token):
            return False
        instance.spec, self._enrollments[workload_id] = linked_spec(spec, instance.link), (spec, *enrollment[1:])
        return True

    def _has_claim(self, workload_id: str) -> bool:
        sidecar = self._state.service(workload_id + SIDECAR_SUFFIX)
        return sidecar is not None and DISCOVERED_KEY in sidecar.meta

    def _link(self, workload_id: str, spec: WorkloadSpec) -> Link:
        """Return a workload's link. Without a claim, the kernel refuses calls to a stopped unit as without Mesh."""
        claims = bool(spec.port_access and spec.ports and (spec.is_listening or self._restarts.hold_of(workload_id)))
        if claims and (spec.port_access == "leaving" or not self._is_serving(workload_id)):  # no setting decides
            claims = self._has_claim(workload_id)
        elif claims and spec.port_access == "open":
            claims = self._settings(workload_id).capture_open_ports
        return self._registrations.link(workload_id, spec, claims_port=claims)

    async def _update_link(self, workload_id: str) -> None:
        instance, enrollment = self._instances.registered.get(workload_id), self._enrollments.get(workload_id)
        if not (instance and enrollment and self._proxy_of(workload_id)):
            return
        if self._link(workload_id, enrollment[0]) != instance.link:
            try:
                await self._register(workload_id, *enrollment)
            except MeshError as error:  # it must not hold up the other workloads
                _LOG.error("cannot update %s from its application's registration: %s", workload_id, error)
                return
            if workload_id not in self._unreported:
                self._attach(workload_id)
                await self._report_health(workload_id, self._spec(workload_id) or enrollment[0])

    def units_for(self, service: Service) -> list[str]:
        """Return the IDs of the units that an application's registration can describe."""
        return [
            instance.workload_id
            for instance in self._instances.of_service(fold(service.service))
            if (spec := instance.spec)
            and spec.joins_registration
            and (spec.registers_port or service.port in spec.ports)
        ]

    async def register_application(self, service: Service, store: Callable[[], Awaitable[None]]) -> None:
        """Store the registration of a unit's application, once callers would send their calls through the mesh."""
        known, units = self._state.service(service.service_id), self.units_for(service)
        is_new = known is None or known.port != service.port or KIND_KEY in known.meta
        began_at = trio.current_time()

        def is_found() -> bool:
            return any(spec and spec.is_listening and service.port in spec.ports for spec in map(self._spec, units))

        def is_overdue() -> bool:
            return trio.current_time() > max(began_at, self._enrolled_at) + CAPTURE_S

        with self._registrations.expecting(service):
            await self._registrations.resolve(fold(service.service))
            if is_new and 0 < service.port < 65536 and has_listener(self._node().address, service.port):
                self._wake()
                with trio.move_on_after(CAPTURE_S_MAX):
                    await poll_until(lambda: is_found() or is_overdue())
                if is_found():  # its port is now closed to the callers that do not redirect it
                    await self._callers.wait_for_callers()
            async with self._lock:
                await store()
                for workload_id in units:
                    await self._update_link(workload_id)

    async def _report_health(self, workload_id: str, spec: WorkloadSpec) -> None:
        health: CheckStatus = "passing" if spec.health == "passing" else "critical"
        output = self._health_output(workload_id, spec)
        await self._checks.heartbeat(health_check_id(workload_id), status=health, output=output)
        if spec.ports and not (spec.optional_ports or spec.check_path):
            problem = f"It does not listen on port {spec.ports[0]}" if spec.ports[0] in spec.closed_ports else ""
            status: CheckStatus = "critical" if problem else "passing"
            await self._checks.heartbeat(probe_check_id(workload_id), status=status, output=problem)
        self._restarts.publish(workload_id)

    def _health_output(self, workload_id: str, spec: WorkloadSpec) -> str:
        instance = self._instances.registered.get(workload_id)
        if spec.health == "starting" and instance and instance.link.awaits_registration:
            return _UNREGISTERED + STARTING
        is_last_resort = spec.health == "unhealthy" and self._settings(workload_id).call_unhealthy_containers
        return _OUTPUTS[spec.health] + (STARTING if is_last_resort else "")

    def _settings(self, workload_id: str) -> ProxySettings:
        sidecar = self._state.service(workload_id + SIDECAR_SUFFIX)
        return self._sidecars.with_defaults(sidecar).proxy_settings if sidecar else ProxySettings({})

    def _defaults_changed(self) -> None:
        self._wake()
        for workload_id, spec in self._instances.specs().items():
            if spec.health == "unhealthy" and not self._restarts.hold_of(workload_id):
                output = self._health_output(workload_id, spec)
                self._state.update_check(health_check_id(workload_id), status="critical", output=output)

    def has_exited(self, proxy_id: str) -> bool:
        """Return whether a sidecar only holds calls for the successor of its workload."""
        instance = self._instances.registered.get(proxy_id.removesuffix(SIDECAR_SUFFIX))
        return instance is not None and instance.has_exited

    def is_enrolled(self, workload_id: str, spec: WorkloadSpec) -> bool:
        """Return whether a registration only updates a workload whose process is known."""
        return (known := self._spec(workload_id)) is not None and known.process == spec.process

    def recorded_project(self, workload_id: str, service: str) -> str | None:
        """Return the Compose project that has last run a service here, or None if the service is new."""
        record = self.records.by_name.get(service)
        registration = self._state.service(workload_id) if record is None else record.sidecar
        return None if registration is None else registration.meta.get(PROJECT_KEY, "")

    async def require_record_or_server(self, workload_id: str, service: str) -> None:
        """Keep a new service unregistered during an outage, because its neighbours would wait for its rules too."""
        if service in self.records.by_name or self._proxy_of(workload_id) is not None:
            return
        with trio.move_on_after(LEADER_S):
            await poll_until(self._contact.has_leader)
        if self._contact.is_cut_off:
            text = f"this host has no record of {service}, so that needs a server, and none responds"
            raise Unreachable(text, code=Code.NO_SERVERS)

    async def _announce(self, workload_id: str, spec: WorkloadSpec) -> None:
        """Probe a container whose port has opened or closed, and wait until its callers can use an open one."""
        probe = self._state.check(probe_check_id(workload_id)) if spec.check_path else None
        with trio.move_on_after(ANNOUNCE_S):
            if probe is not None and (probe.status == "critical") != (spec.ports[0] in spec.closed_ports):
                await self._checks.run_now(probe.check_id)
            if (
                spec.health != "critical"
                and spec.closed_ports != spec.ports
                and not self._has_only_neighbours(workload_id)
                and await self._callers.announce()
            ):
                await self._callers.wait_for_callers()

    def _has_only_neighbours(self, workload_id: str) -> bool:
        config = self._sidecars.accepted.get(workload_id + SIDECAR_SUFFIX)
        return config is not None and admits_only_neighbours(config)

    async def _register(self, workload_id: str, spec: WorkloadSpec, token: str, rights: AclAuthorizer) -> None:
        state, former = self._state, self._status(workload_id)
        taken = state.service(workload_id)
        is_own = taken is not None and spec.kind == "unit" and not taken.kind and fold(taken.service) == spec.service
        may_share = former is not None or (is_own and state.service(workload_id + SIDECAR_SUFFIX) is None)
        if taken is not None and KIND_KEY not in taken.meta and not may_share:
            raise Refused(f"this host already has a service with the ID {workload_id}; remove that first")
        outbound_port = self._outbound_port(workload_id, spec, former)
        enrollment, link = (spec, token, rights), self._link(workload_id, spec)
        spec, is_new_run = linked_spec(spec, link), former is None or former.run != spec.run
        if is_new_run:
            await self._end_listed_drain(workload_id)
        instance, predecessor = self._place(workload_id, spec)
        instance.link, instance.record = link, replace(instance.record, description=link.description)
        self._restarts.observe(instance, spec)
        held = instance.hold.restart.ports if instance.hold else ()
        closed = tuple(port for port in spec.closed_ports if port not in held)
        announced = replace(spec, closed_ports=closed, other_ports=self._other_ports(spec))
        if expected := self._expected_ports(workload_id, spec):
            announced = replace(announced, listening_ports=expected, closed_ports=expected)
        definition = with_link(workload_definition(workload_id, announced, outbound_port, instance.record.port), link)
        replaced = state.service(workload_id + SIDECAR_SUFFIX)
        try:
            await state.add_service(definition, replace_checks=is_new_run or not spec.ports, token=token, rights=rights)
        finally:
            if sidecar := state.service(workload_id + SIDECAR_SUFFIX):
                self.records.note_port(sidecar)
            else:
                self._release(workload_id, _NOT_ENROLLED)
        instance.spec, self._enrollments[workload_id] = spec, enrollment
        if replaced and not spec.is_listening:  # callers may learn only later that a failed restart is over
            state.set_meta(replaced.service_id, HANDSHAKES_KEY, replaced.meta.get(HANDSHAKES_KEY, ""))
        if is_new_run:
            instance.reached.clear()
            for check_id in (health_check_id(workload_id), probe_check_id(workload_id)):
                state.update_check(check_id, status="critical", output=f"The {spec.kind} is starting")
        self._restarts.publish(workload_id)
        if former is None and instance.record.maintenance:
            _LOG.warning("%s stays in maintenance until `mesh maint -disable -service=%s`", spec.name, workload_id)
            await state.add_check(maintenance_check(workload_id, instance.record.maintenance))
        if predecessor:
            await self._deregister(predecessor)

    def _choose(self, workload_id: str, spec: WorkloadSpec) -> Instance | None:
        view, is_free = self._sidecars.caller_view(spec.service, self._node()), self._state.is_free_sidecar_port
        return self._instances.choose(workload_id, spec, view, is_free, is_cut_off=self._contact.is_cut_off)

    def _place(self, workload_id: str, spec: WorkloadSpec) -> tuple[Instance, str]:
        """Return a run's instance, and the ID of the exited workload whose held calls it takes over, or ""."""
        if (current := self._instances.registered.get(workload_id)) and current.service != spec.service:
            self._release(workload_id, "it has become another service")
        self._note_maintenance(spec.service)
        chosen = self._choose(workload_id, spec)
        predecessor = chosen.workload_id if chosen and chosen is not current else ""
        new_port = self._state.unused_sidecar_port() if current and not chosen else 0  # 0 would keep the current one
        if chosen is not current:
            self._restarts.end(workload_id, "routes do not select its new labels")
        if not chosen and spec.ports and self._contact.is_cut_off:
            _LOG.warning(_UNKNOWN_PORT, spec.name, spec.service)
        instance = self._instances.place(workload_id, spec, chosen)
        instance.record = replace(instance.record, port=instance.record.port or new_port)
        return instance, predecessor

    def _release(self, workload_id: str, reason: str) -> None:
        self._restarts.end(workload_id, reason)
        self.records.detach(workload_id + SIDECAR_SUFFIX)

    def _note_maintenance(self, service: str) -> None:
        """Copy the maintenance mode of containers to their records. A unit stays registered until it is removed."""
        for instance in self._instances.of_service(service):
            if (proxy := self._proxy_of(instance.workload_id)) and proxy.network_namespace and instance.record.name:
                check = self._state.definition(SERVICE_MAINTENANCE_PREFIX + instance.workload_id)
                is_kept = check is not None and self._settings(instance.workload_id).keep_container_maintenance
                instance.record = replace(instance.record, maintenance=check.notes if check and is_kept else "")

    def _other_ports(self, spec: WorkloadSpec) -> str:
        """Add the predecessor's other ports during a start. Calls to one that opens late would reach the first."""
        record = self.records.by_name.get(spec.service) if spec.is_opening_ports else None
        former = record.sidecar.meta.get(OTHER_PORTS_KEY, "") if record else ""
        return format_other_ports(parse_other_ports((spec.other_ports, former)), spec.ports)

    def _expected_ports(self, workload_id: str, spec: WorkloadSpec) -> tuple[int, ...]:
        """Return the last ports of a container that declares none and does not listen, or those of its predecessor.

        Routes then apply from the first request after a restart.
        """
        if spec.ports or spec.listening_ports or not (spec.optional_ports and spec.interfaces):
            return ()
        record = self.records.by_name.get(spec.service)
        former = self._state.service(workload_id + SIDECAR_SUFFIX) or (record.sidecar if record else None)
        return listening_ports(former) if former else ()

    def _restarting(self) -> list[Instance]:
        return [instance for instance in self._instances.registered.values() if instance.hold or instance.has_exited]

    async def follow_restarts(self) -> None:
        """End the restarts that are complete or overdue, until cancelled."""
        while True:
            while not self._restarting():
                await self._changed.wait()
            await trio.sleep(RESTART_POLL_S)
            async with self._lock:
                for instance in self._restarting():
                    await self._isolated(instance.workload_id, "following its restart", self._review_restart)

    async def follow_holds(self) -> None:
        """Poll the workers about each hold, until cancelled. A busy worker must not delay `follow_restarts`."""
        while True:
            while not self._instances.holding():
                await self._changed.wait()
            await trio.sleep(RESTART_POLL_S)
            for instance, _ in self._instances.holding():
                await self._isolated(instance.workload_id, "reading its held calls", self._restarts.read_reports)

    async def _review_restart(self, workload_id: str) -> None:
        if (instance := self._instances.registered.get(workload_id)) is None:
            return
        spec = instance.spec
        self._restarts.observe(instance, spec)
        if instance.hold:
            if spec and spec.check_path and self._restarts.is_starting(workload_id):
                self._checks.hurry(probe_check_id(workload_id))
            for check in self._restarts.failing_checks(workload_id) if spec and spec.is_listening else ():
                if check.service_id == instance.link.service_id:
                    self._checks.hurry(check.check_id)
        elif spec is None:
            await self._deregister(workload_id)
        elif self._proxy_of(workload_id):
            await self._report_health(workload_id, spec)
            await self._register(workload_id, *self._enrollments[workload_id])  # with its closed ports

    def expect_successor(self, workload_id: str) -> bool:
        """Extend the wait for a stopped workload's successor. Return False if no call waits for one."""
        if hold := self._restarts.hold_of(workload_id):
            hold.restart.receive_pending_successor(trio.current_time())
        return hold is not None and not self._restarts.is_starting(workload_id)

    async def follow_records(self) -> None:
        """Follow crashes and applications' registrations, and in an outage move sidecars to ports that others know."""
        while True:
            changed = self._changed
            async with self._lock:
                await self._crashes.update()
                for workload_id in tuple(self._enrollments):
                    await self._isolated(workload_id, "following its application's registration", self._update_link)
                for workload_id in self._instances.specs() if self._contact.is_cut_off else ():
                    await self._isolated(workload_id, "choosing its sidecar's port", self._move_to_known_port)
            await changed.wait()

    async def _isolated(self, workload_id: str, task: str, step: Callable[[str], Awaitable[None]]) -> None:
        """Do one workload's step of a loop over all of them, unless it has failed a moment ago."""
        if not is_backing_off(subject := f"workload {workload_id}", task):
            with isolate(subject, task, self._wake):
                await step(workload_id)

    async def _move_to_known_port(self, workload_id: str) -> None:
        if (spec := self._spec(workload_id)) is None:
            return
        has_choice = len(self._instances.of_service(spec.service)) > 1 and self._proxy_of(workload_id)
        if has_choice and (chosen := self._choose(workload_id, spec)) and not chosen.workload_id:
            _LOG.info("moving the sidecar of %s to port %d, which other hosts know", workload_id, chosen.record.port)
            await self._register(workload_id, *self._enrollments[workload_id])
            self._attach(workload_id)

    def _outbound_port(self, workload_id: str, spec: WorkloadSpec, former: WorkloadStatus | None) -> int:
        if spec.network_namespace:
            return spec.outbound_port or TRANSPARENT_PORT
        if former is not None and not former.network_namespace:
            return former.outbound_port
        first = zlib.crc32(workload_id.encode()) % len(OUTBOUND_PORTS)  # so that a freed port is rarely another's next
        for port in chain(OUTBOUND_PORTS[first:], OUTBOUND_PORTS[:first]):
            if not self._state.tenants.is_used(port) and _is_free(port):
                return port
        raise LimitExceeded(f"all ports from {OUTBOUND_PORTS[0]} to {OUTBOUND_PORTS[-1]} are in use; remove some units")

    async def report_failure(self, workload_id: str, failure: WorkloadFailure) -> None:
        """Deregister a workload, and record its failure until it is enrolled or removed."""
        require_id(workload_id)
        self._restarts.end(workload_id, _NOT_ENROLLED)
        await self._end_run(workload_id)
        self._instances.withdraw_crash(workload_id)
        if failure.crashed:
            crash = Crash(report_id=workload_id, reason=failure.reason)
            self._instances.receive_crash(failure.service, failure.name, crash)
        self.records.save_instances()
        self._list_failure(workload_id, failure)

    def _list_failure(self, workload_id: str, failure: WorkloadFailure) -> None:
        self._failures[fold(workload_id)] = WorkloadStatus(
            id=workload_id,
            service=failure.service,
            kind=failure.kind,
            name=failure.name,
            problems=tuple(failure.reason.splitlines()) if failure.kind == "project" else (failure.reason,),
            enrolled=False,
            crashed=failure.crashed,
        )
        if len(self._failures) > FAILURES_MAX:
            del self._failures[next(iter(self._failures))]
        self._wake()

    async def drain(self, workload_id: str) -> None:
        """Make a workload the last resort until its next run, and wait for the callers that can move. Raises NotFound.

        Hold the calls of the others. An idle TCP connection delays nothing, because a pool may keep it forever.
        """
        if self._proxy_of(workload_id) is None:
            raise NotFound(f"this host has no workload {workload_id}; `mesh status` lists them")
        await self._mark_draining(self._state.entry_id(workload_id), drain_check_id(workload_id))
        proxy_id = workload_id + SIDECAR_SUFFIX
        can_move = partial(self._sidecars.has_alternative, proxy_id)
        if not self._restarts.hold_of(workload_id) and can_move():
            if (instance := self._instances.registered.get(workload_id)) and instance.link.service_id:
                with suppress(NotFound):  # it has just deregistered
                    await self._mark_draining(instance.link.service_id, _listed_drain_id(workload_id))
            if not self._has_only_neighbours(workload_id):
                await self._move_callers(proxy_id, can_move)
            if can_move():  # otherwise the other instances have stopped meanwhile
                return
        if spec := self._spec(workload_id):
            self._restarts.signal(workload_id, spec, self._settings(workload_id))
        if self._restarts.hold_of(workload_id):
            await self._restarts.wait_for_workers(workload_id)
            with suppress(Unreachable):
                await wait_for_last_calls(self._views, proxy_id)

    async def _mark_draining(self, service_id: str, check_id: str) -> None:
        check = CheckDefinition(name="Draining", check_id=check_id, service_id=service_id, status="critical")
        await self._state.add_check(check, source="config")  # this source is not persisted
        self._state.update_check(check_id, status="critical", output=STOPPING)

    async def _end_listed_drain(self, workload_id: str) -> None:
        if self._state.check(_listed_drain_id(workload_id)):
            with suppress(NotFound):
                await self._state.remove_check(_listed_drain_id(workload_id))

    async def _move_callers(self, proxy_id: str, can_move: Callable[[], bool]) -> None:
        with trio.move_on_after(DRAIN_S_MAX) as limit, suppress(Unreachable):  # without a worker, there are no calls
            if await self._callers.announce():
                quiet_s = DRAIN_POLL_S if await self._callers.wait_for_callers() else QUIET_S
            else:  # other hosts keep calling, so a longer wait would not help
                quiet_s, limit.deadline = DRAIN_POLL_S, trio.current_time() + QUIET_S
            await wait_until_idle(self._views, proxy_id, quiet_s, can_move)

    async def remove(self, workload_id: str) -> None:
        """Deregister a workload if it exists, once no call waits for its successor, and forget its failure."""
        self._failures.pop(fold(workload_id), None)
        self._instances.withdraw_crash(workload_id)
        self.records.save_instances()
        await self._end_run(workload_id)

    async def _end_run(self, workload_id: str) -> None:
        async with self._lock:
            self._enrollments.pop(workload_id, None)
            self._unreported.discard(workload_id)
            if instance := self._instances.registered.get(workload_id):
                ports = instance.spec.ports if instance.spec and instance.link.claim else ()
                if ports and has_listener(self._node().address, ports[0]):  # its callers must dial it directly again
                    self._restarts.end(workload_id, "it keeps running outside the mesh", logging.INFO)
                self._instances.receive_exit(workload_id)
                self._restarts.observe(instance, None)
            self._wake()
            if self._restarts.hold_of(workload_id) or not await self._deregister(workload_id):
                return
        with trio.move_on_after(ANNOUNCE_S), self._contact.until_cut_off():
            await self._callers.announce()

    async def _deregister(self, workload_id: str) -> bool:
        """Remove a workload's registration, and return whether it had one."""
        proxy = self._proxy_of(workload_id)
        if proxy is not None:
            self._note_maintenance(proxy.destination_service_name)
            is_kept = proxy.network_namespace and self._settings(workload_id).keep_container_maintenance
            if self._state.check(SERVICE_MAINTENANCE_PREFIX + workload_id) and not is_kept:
                _LOG.warning("the maintenance mode of %s has ended, because it is no longer registered", workload_id)
            await self._state.remove_service(self._state.entry_id(workload_id))
            await self._end_listed_drain(workload_id)
        self.records.detach(workload_id + SIDECAR_SUFFIX)
        return proxy is not None


def _listed_drain_id(workload_id: str) -> str:
    """Return the ID of the check that shows a drain on the application's own registration."""
    return f"{drain_check_id(workload_id)}:listed"


def _is_free(port: int) -> bool:
    with socket.socket() as sock, suppress(OSError):
        sock.bind((LOOPBACK, port))
        return True
    return False
