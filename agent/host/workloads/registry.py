"""The containers, units and commands of this host, as the agent's other components use them.

`mesh.workloads.lifecycle` makes every decision. This class only connects that core to its drivers.
"""

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from itertools import starmap
from typing import Final

import trio

from agent.cluster.ca.leaves import Leaf
from agent.cluster.state.backend import Backend
from agent.common.definitions import SIDECAR_SUFFIX
from agent.host.checks.runner import CheckRunner
from agent.host.services.local_state import LocalState
from agent.host.services.records import ServiceRecords
from agent.host.sidecars import SidecarManager
from agent.host.workers.views import WorkerViews
from agent.host.workloads.definition import require_id
from agent.host.workloads.draining import Drains
from agent.host.workloads.driver import Driver
from agent.host.workloads.enrollments import Callers, Enrollments
from agent.host.workloads.failed_calls import FailedCallLog
from agent.host.workloads.host_view import AgentView
from agent.host.workloads.outputs import Executor
from agent.host.workloads.registrations import UnitRegistrations
from agent.host.workloads.statuses import Statuses
from agent.system.server_contact import ServerContact
from agent.system.tasks.polling import poll_until
from mesh.acl.authorizer import AclAuthorizer
from mesh.errors import Code, Unreachable
from mesh.model.catalog import Node, Service
from mesh.model.host_workloads import (
    ASIDE_SUFFIX,
    PROJECT_KEY,
    GuestAccess,
    WorkloadFailure,
    WorkloadSpec,
    WorkloadStatus,
)
from mesh.rules.effective.config import EffectiveConfig
from mesh.workloads.lifecycle.applications import Applications
from mesh.workloads.lifecycle.host_workloads import HostWorkloads
from mesh.workloads.lifecycle.inputs import Enrollment
lazy from agent.host.workloads.guests import guest_access

RULES_S: Final = 3.0  # for root's process, which may be stopped
STORED_RULES_S: Final = 4.0  # after the agent's start, until a server has responded or the host counts as cut off
LEADER_S: Final = 4.0  # `docker inspect` hangs while a start waits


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
        self.records = records
        applications = Applications()
        registrations = UnitRegistrations(state, records.instances, applications, node)
        self._host = host = AgentView(
            state=state, sidecars=sidecars, records=records, contact=contact, registrations=registrations, node=node
        )
        self._core = core = HostWorkloads(records.instances, applications, host)
        self._executor = Executor(host, checks)
        self._statuses = Statuses(core, host)
        self.driver = Driver(core, host, self._executor)
        self.drains = Drains(core, host, self.driver, views, callers)
        self._enrollments = Enrollments(core, host, self.driver, self._statuses, checks, callers)

    # ---- requests

    def arriving(self, workload_id: str) -> AbstractContextManager[int]:
        """Return the context for an update that has just arrived. It yields the sequence number for `enroll`."""
        return self._core.arriving(workload_id)

    async def enroll(
        self, workload_id: str, spec: WorkloadSpec, token: str, authorizer: AclAuthorizer, sequence: int
    ) -> WorkloadStatus:
        """Register or update a workload, and wait until its sidecar serves. Raises MeshError."""
        update = Enrollment(spec=spec, sequence=sequence, token=token, authorizer=authorizer)
        return await self._enrollments.enroll(workload_id, update)

    async def register_application(self, service: Service, store: Callable[[], Awaitable[None]]) -> None:
        await self._enrollments.register_application(service, store)

    async def drain(self, workload_id: str) -> None:
        await self.drains.drain(workload_id)

    def expect_successor(self, workload_id: str) -> bool:
        return self._core.holds.expect_successor(workload_id, trio.current_time())

    async def remove(self, workload_id: str) -> None:
        """Deregister a workload if it exists, once no call waits for its successor, and forget its failure."""
        self._core.receive_removal(workload_id, trio.current_time())
        await self._enrollments.finish_removal(workload_id)

    async def report_failure(self, workload_id: str, failure: WorkloadFailure) -> None:
        """Deregister a workload, and record its failure until it is enrolled or removed."""
        require_id(workload_id)
        self._core.receive_failure(workload_id, failure, trio.current_time())
        await self._enrollments.finish_removal(workload_id)

    # ---- records

    def attach_restored(self) -> None:
        """Attach the previous agent's workloads to their records, and create the records that are missing."""
        holds = self.records.instances.stored_holds()
        for service in self._host.state.services():
            workload_id = service.service_id.removesuffix(ASIDE_SUFFIX)
            if service.service in self.records.by_name or self._host.sidecars.was_served(workload_id + SIDECAR_SUFFIX):
                self._executor.store_record(workload_id)
        self._core.restore_crashes()
        self._core.restore_holds(holds, trio.current_time())
        self.driver.flush()
        self.driver.has_restored = True

    def follow_leaf(self, name: str, leaf: Leaf) -> None:
        """Delete the record of a service whose certificate is withdrawn, and restore it after a new grant."""
        if leaf.is_withdrawn:
            self.records.withdraw({name})
        elif name not in self.records.by_name:
            for instance in [instance for instance in self.records.instances.of_service(name) if instance.spec]:
                self._executor.store_record(instance.workload_id)

    def recorded_project(self, workload_id: str, service: str) -> str | None:
        """Return the Compose project that has last run a service here, or None if the service is new."""
        registration = self._host.recorded_sidecar(service) or self._host.state.service(workload_id)
        return None if registration is None else registration.meta.get(PROJECT_KEY, "")

    async def require_record_or_server(self, workload_id: str, service: str) -> None:
        """Keep a new service unregistered during an outage, because its neighbours would wait for its rules too."""
        if service in self.records.by_name or self._host.registered(workload_id):
            return
        with trio.move_on_after(LEADER_S):
            await poll_until(self._host.contact.has_leader)
        if self._host.is_cut_off:
            text = f"this host has no record of {service}, so that needs a server, and none responds"
            raise Unreachable(text, code=Code.NO_SERVERS)

    async def known_config(self, service: str) -> EffectiveConfig | None:
        """Return the rules that can select the workloads of a recorded service, or None for any other service."""
        if service not in self.records.by_name:
            return None
        with trio.move_on_after(STORED_RULES_S):
            await poll_until(self._host.sidecars.workload_config)
        return self._host.sidecars.workload_config()

    # ---- queries

    def statuses(self) -> tuple[WorkloadStatus, ...]:
        return self._statuses.all()

    def addresses(self) -> dict[str, str]:
        """Return the address of each service's name on this host, sorted by name."""
        return dict(sorted(self._host.sidecars.addresses.assigned.items()))

    async def wait_for_change(self) -> bool:
        return await self.driver.wait_for_change()

    async def settle(self) -> None:
        """Wait briefly until root's process has applied the sidecars' egress modes and captured addresses."""
        specs, is_outdated = self.records.instances.specs, self._statuses.has_outdated_rules
        with trio.move_on_after(RULES_S):
            await poll_until(lambda: not any(starmap(is_outdated, specs().items())))

    def units_for(self, service: Service) -> list[str]:
        return self._core.units_for(service)

    def has_exited(self, proxy_id: str) -> bool:
        return self._core.has_exited(proxy_id.removesuffix(SIDECAR_SUFFIX))

    def is_enrolled(self, workload_id: str, spec: WorkloadSpec) -> bool:
        """Return whether a registration only updates a workload whose process is known."""
        return (known := self._core.spec(workload_id)) is not None and known.process == spec.process

    async def guest_access(self, backend: Backend, guest: WorkloadSpec, name_problem: str) -> GuestAccess:
        """Decide about a container without a sidecar. Raises MeshError if its rules need a server."""
        containers = {key: spec for key, spec in self.records.instances.specs().items() if spec.kind == "container"}
        if name_problem:
            denied = dict.fromkeys(containers, False)
            return GuestAccess(has_egress_rules=False, callees=denied, name_problem=name_problem)
        return await guest_access(backend, self._host.sidecars, guest, containers)
