"""The writes that make the agent's entries match a workload.

Each call compares the wanted state with the current one, and returns the first write that is missing. No write is
queued, so none can be outdated when it runs.
"""

from collections.abc import Callable
from itertools import filterfalse
from typing import Final

from msgspec.structs import replace

from mesh.model.addresses.discovered import DISCOVERED_KEY
from mesh.model.catalog import Service
from mesh.model.check import SERVICE_MAINTENANCE_PREFIX
from mesh.model.host_workloads import (
    HANDSHAKES_KEY,
    KIND_KEY,
    LISTED_AS_KEY,
    WorkloadSpec,
    drain_check_id,
    health_check_id,
    listed_mark_id,
    probe_check_id,
)
from mesh.workloads.lifecycle.announcement import announced_spec
from mesh.workloads.lifecycle.applications import Applications
from mesh.workloads.lifecycle.health import STOPPING_OUTPUT, crash_of, health_result, is_stopped, port_results
from mesh.workloads.lifecycle.holds import Holds
from mesh.workloads.lifecycle.inputs import Enrollment, HostView, Registered
from mesh.workloads.lifecycle.instances import HostInstances, Instance
from mesh.workloads.lifecycle.outputs import (
    AddMark,
    Deregister,
    Discard,
    Effect,
    FailCheck,
    Log,
    Register,
    Registration,
    ReleasePort,
    RemoveMark,
    ReportHealth,
    ResumeMaintenance,
    SetHandshakes,
    StoreRecord,
    Supersede,
    Write,
)
from mesh.workloads.lifecycle.registrations import Link, linked_spec
from mesh.workloads.lifecycle.workload import Attempt, Workload

NOT_ENROLLED: Final = "its successor could not be enrolled"
_UNKNOWN_PORT: Final = (
    "other hosts cannot call {} until a server returns, or until it can replace an instance of {} in the same subsets"
)


class Planner:
    """The comparison of workloads with their entries. It places each run among `instances`."""

    def __init__(
        self,
        instances: HostInstances,
        applications: Applications,
        holds: Holds,
        host: HostView,
        emit: Callable[[Effect], None],
    ) -> None:
        self._instances = instances
        self._applications = applications
        self._holds = holds
        self._host = host
        self._emit = emit

    def next_write(self, workload: Workload, now: float) -> Write | None:
        """Return the next write, or None if the entries are up to date. Raises InvalidRequest without a free port."""
        registered, workload.attempt = self._host.registered(workload.id), None
        if workload.resumed_maintenance and registered:  # until then, a removal would take it for ended
            return ResumeMaintenance(workload_id=workload.id, reason=workload.resumed_maintenance)
        if workload.predecessor and (registered or not workload.pending):
            return self._deregister(workload.predecessor)
        if workload.is_removed or not (registered or workload.pending):
            return self._removal(workload, registered, now)
        if workload.latest and (write := self._registration(workload, workload.latest, registered, now)):
            return write
        instance = self._instances.registered.get(workload.id)
        if registered is None:
            return None
        if instance is None or instance.spec is None:  # root's process has not described it to this agent yet
            return self._marks(workload, registered, None)
        if instance.spec.is_listening and not instance.hold and HANDSHAKES_KEY in registered.sidecar.meta:
            self._emit(SetHandshakes(workload_id=workload.id, value=""))
        if workload.needs_record and self._host.is_serving(workload.id):
            return StoreRecord(workload_id=workload.id)
        if write := self._health(workload, instance.spec) or self._marks(workload, registered, instance.spec):
            return write
        excess = self._applications.excess(instance.service) if workload.link.service_id else None
        return Discard(workload_id=workload.id, service=excess) if excess else None

    # ---- the registration

    def _registration(
        self, workload: Workload, enrollment: Enrollment, registered: Registered | None, now: float
    ) -> Write | None:
        current = self._instances.registered.get(workload.id)
        if current and current.service != enrollment.spec.service:
            self._holds.end(workload.id, "it has become another service", now)
            return ReleasePort(workload_id=workload.id)
        link, rejected = self._link(workload, enrollment.spec, registered), workload.rejected
        if rejected and (rejected.enrollment, rejected.link) == (enrollment, link):
            return None
        # This precedes the link, because the next agent would not know that an existing link is new.
        if supersede := self._supersede(workload, enrollment.spec, link.service_id, registered):
            return supersede
        spec, former = linked_spec(enrollment.spec, link), registered.sidecar if registered else None
        handshakes = former.meta.get(HANDSHAKES_KEY, "") if former else ""
        workload.attempt = Attempt(
            enrollment=enrollment, spec=spec, link=link, is_first=registered is None, handshakes=handshakes
        )
        instance = current
        if instance is None or workload.pending or link != instance.link or self._can_move(instance, spec):
            instance = self._place(workload, spec, now)
            instance.link, instance.record = link, replace(instance.record, description=link.description)
            self._holds.observe(instance, spec, now)
        held_ports = instance.hold.restart.ports if instance.hold else ()
        announced = announced_spec(spec, held_ports, former, self._host.recorded_sidecar(spec.service))
        registration = Registration(
            spec=announced, link=link, sidecar_port=instance.record.port, token=enrollment.token
        )
        is_new_run = registered is None or registered.run != spec.run
        if is_new_run or registration != workload.registration:
            authorizer = enrollment.authorizer
            return Register(
                workload_id=workload.id, registration=registration, authorizer=authorizer, is_new_run=is_new_run
            )
        if workload.pending:
            self._holds.publish(workload.id, now)
        self._accept(workload, instance)
        return None

    def _supersede(
        self, workload: Workload, spec: WorkloadSpec, linked_id: str, registered: Registered | None
    ) -> Supersede | None:
        """Return the write for the next registration of an ended run that a unit's link replaces."""
        former_id = registered.entry.meta.get(LISTED_AS_KEY) if registered else None
        is_new_link = registered is not None and former_id != linked_id
        if former_id and is_new_link and spec.registers_port and (former := self._applications.get(former_id)):
            workload.left_port = former.port
        if not linked_id:
            return None
        port = workload.left_port if workload.left_port and self._is_abandoned(workload.left_port, spec) else 0
        ended = self._applications.superseded_by(linked_id, workload.ends, is_new_link=is_new_link, left_port=port)
        if service := next(filterfalse(self._has_own_sidecar, ended), None):
            return Supersede(workload_id=workload.id, service=service, successor_id=linked_id)
        workload.left_port = 0
        return None

    def _has_own_sidecar(self, application: Service) -> bool:
        return any(KIND_KEY not in sidecar.meta for sidecar in self._host.sidecars_of(application.service_id))

    def _is_abandoned(self, port: int, spec: WorkloadSpec) -> bool:
        """Return whether neither another unit of a service nor any listener has a port."""
        others = (instance.spec for instance in self._instances.of_service(spec.service))
        is_taken = any(other and other.name != spec.name and port in other.ports for other in others)
        return not (is_taken or self._host.has_listener(port))

    def _link(self, workload: Workload, spec: WorkloadSpec, registered: Registered | None) -> Link:
        """Return a workload's link. Without a claim, the kernel refuses calls to a stopped unit as without Mesh."""
        claims = bool(spec.port_access and spec.ports and (spec.is_listening or self._holds.of(workload.id)))
        if claims and (spec.port_access == "leaving" or not self._host.is_serving(workload.id)):
            has_claim = registered is not None and DISCOVERED_KEY in registered.sidecar.meta
            claims = has_claim and not workload.has_released_claim
        return self._host.link(workload.id, spec, claims_port=claims)

    def _choose(self, workload_id: str, spec: WorkloadSpec) -> Instance | None:
        view, is_free = self._host.caller_view(spec.service), self._host.is_free_sidecar_port
        return self._instances.choose(workload_id, spec, view, is_free, is_cut_off=self._host.is_cut_off)

    def _can_move(self, instance: Instance, spec: WorkloadSpec) -> bool:
        """Return whether an outage is a reason to move a sidecar to a port that other hosts know."""
        if not (self._host.is_cut_off and len(self._instances.of_service(spec.service)) > 1):
            return False
        chosen = self._choose(instance.workload_id, spec)
        if chosen is None or chosen.workload_id:
            return False
        port = chosen.record.port
        self._emit(Log(text=f"moving the sidecar of {instance.workload_id} to port {port}, which other hosts know"))
        return True

    def _place(self, workload: Workload, spec: WorkloadSpec, now: float) -> Instance:
        current = self._instances.registered.get(workload.id)
        self._note_maintenance(spec.service)
        chosen = self._choose(workload.id, spec)
        new_port = self._host.unused_sidecar_port() if current and not chosen else 0  # 0 would keep the current one
        if chosen is not current:
            workload.predecessor = workload.predecessor or (chosen.workload_id if chosen else "")
            self._holds.end(workload.id, "routes do not select its new labels", now)
        if not chosen and spec.ports and self._host.is_cut_off:
            self._emit(Log(text=_UNKNOWN_PORT.format(spec.name, spec.service), is_warning=True))
        instance = self._instances.place(workload.id, spec, chosen)
        instance.record = replace(instance.record, port=instance.record.port or new_port)
        return instance

    def _note_maintenance(self, service: str) -> None:
        """Copy the maintenance mode of containers to their records. A unit stays registered until it is removed."""
        for instance in self._instances.of_service(service):
            check = self._host.check(SERVICE_MAINTENANCE_PREFIX + instance.workload_id)
            if instance.record.name and (check or instance.record.maintenance):
                registered = self._host.registered(instance.workload_id)
                if registered and registered.proxy.network_namespace:
                    instance.record = replace(instance.record, maintenance=check.notes if check else "")

    def _accept(self, workload: Workload, instance: Instance) -> None:
        """End the attempt. A request may have replaced or removed the workload while its write was in flight."""
        attempt, workload.attempt, workload.rejected = workload.attempt, None, None
        assert attempt is not None
        workload.link, workload.needs_record = attempt.link, workload.needs_record or workload.pending is not None
        if workload.pending is attempt.enrollment:
            workload.pending = None
        if not workload.is_removed:
            instance.spec, workload.accepted = attempt.spec, attempt.enrollment

    def receive_registered(self, workload: Workload, write: Register, now: float) -> None:
        attempt, instance = workload.attempt, self._instances.registered[workload.id]
        assert attempt is not None
        self._accept(workload, instance)
        workload.registration = replace(write.registration, sidecar_port=instance.record.port)
        workload.needs_record = True
        if (
            attempt.handshakes and not attempt.spec.is_listening
        ):  # callers may learn only later that a restart has failed
            self._emit(SetHandshakes(workload_id=workload.id, value=attempt.handshakes))
        if write.is_new_run:
            instance.reached.clear()
            workload.reported = ()
            for check_id in (health_check_id(workload.id), probe_check_id(workload.id)):
                self._emit(
                    FailCheck(check_id=check_id, output=f"The {attempt.spec.kind} is starting", cause="unreported")
                )
        self._holds.publish(workload.id, now)
        if attempt.is_first and instance.record.maintenance:
            workload.resumed_maintenance = instance.record.maintenance
            text = f"{attempt.spec.name} stays in maintenance until `mesh maint -disable -service={workload.id}`"
            self._emit(Log(text=text, is_warning=True))

    def receive_rejection(self, workload: Workload, attempt: Attempt, error: Exception, now: float) -> None:
        """Return to the registration that the agent still has, at its port."""
        workload.attempt = None
        if attempt.enrollment is workload.accepted:
            workload.rejected = attempt
            self._emit(Log(text=f"cannot update the registration of {workload.id}: {error}", is_warning=True))
        else:
            attempt.enrollment.error = error
            workload.pending = None if workload.pending is attempt.enrollment else workload.pending
        registered, current = self._host.registered(workload.id), self._instances.registered.get(workload.id)
        if registered and current:
            if current.record.port != registered.sidecar.port:
                self._holds.end(workload.id, NOT_ENROLLED, now)
            instance = self._instances.move_back(current, registered.entry.service, registered.sidecar.port)
            instance.link = workload.link
            if workload.accepted:
                instance.record = replace(instance.record, description=workload.link.description)

    # ---- checks

    def _health(self, workload: Workload, spec: WorkloadSpec) -> ReportHealth | None:
        if spec.health != "critical" and not (workload.accepted and workload.accepted.is_confirmed):
            return None
        calls_unhealthy = spec.kind == "container" and self._host.settings(workload.id).call_unhealthy_containers
        health = health_result(workload.id, spec, workload.link, calls_unhealthy=calls_unhealthy)
        results, shown = (health, *port_results(workload.id, spec)), self._host.check(health.check_id)
        is_shown = self._holds.of(workload.id) or (shown is not None and shown.status == health.status)
        return (
            None
            if is_shown and results == workload.reported
            else ReportHealth(workload_id=workload.id, results=results)
        )

    def _marks(self, workload: Workload, registered: Registered, spec: WorkloadSpec | None) -> Write | None:
        """Compare the checks that show a drain and a stop. Discovery lists only the application's own registration."""
        is_down = spec is not None and is_stopped(spec) and not self._holds.of(workload.id)
        drain = AddMark(
            workload_id=workload.id,
            check_id=drain_check_id(workload.id),
            service_id=registered.entry.service_id,
            name="Draining",
            output=STOPPING_OUTPUT,
            cause="stopping",
        )
        listed: AddMark | None = replace(
            drain, check_id=listed_mark_id(workload.id), service_id=workload.link.service_id
        )
        if spec and workload.link.service_id and self._is_unlistening(workload, spec, is_down=is_down):
            output = crash_of(spec) or f"{spec.name} {'is not running' if is_down else 'does not listen yet'}"
            listed = listed and replace(listed, name="The unit is running", output=output, cause="")
        elif is_down or not (workload.is_drained and workload.lists_drain and workload.link.service_id):
            listed = None
        own = drain if workload.is_drained and not is_down else None
        return self._mark(workload, drain.check_id, own) or self._mark(workload, listed_mark_id(workload.id), listed)

    def _is_unlistening(self, workload: Workload, spec: WorkloadSpec, *, is_down: bool) -> bool:
        """Return whether the linked registration is that of a unit that has stopped, and has not listened since."""
        if is_down:  # at an open port, the registration can be that of a process outside the unit
            return not (spec.port_access != "closed" and spec.ports and self._host.has_listener(spec.ports[0]))
        shown = workload.marks.get(listed_mark_id(workload.id))
        was_down = shown is not None and shown.cause != "stopping" and shown.service_id == workload.link.service_id
        return was_down and not spec.is_listening

    def _mark(self, workload: Workload, check_id: str, wanted: AddMark | None) -> Write | None:
        exists = self._host.check(check_id) is not None
        if wanted is None:
            workload.marks.pop(check_id, None)
            return RemoveMark(workload_id=workload.id, check_id=check_id) if exists else None
        return None if exists and workload.marks.get(check_id) == wanted else wanted

    # ---- removal

    def _removal(self, workload: Workload, registered: Registered | None, now: float) -> Write | None:
        """Deregister a removed workload once no call waits for its successor, or release a rejected one's port."""
        if registered is None and workload.accepted is None:
            self._holds.end(workload.id, NOT_ENROLLED, now)
        if workload.accepted or self._holds.of(workload.id):  # root's process repeats one that an operator has removed
            return None
        if registered or workload.id in self._instances.registered:
            return self._deregister(workload.id)
        return self._mark(workload, listed_mark_id(workload.id), None)

    def _deregister(self, workload_id: str) -> Deregister:
        if registered := self._host.registered(workload_id):
            self._note_maintenance(registered.entry.service)
            is_container = bool(registered.proxy.network_namespace)
            if self._host.check(SERVICE_MAINTENANCE_PREFIX + workload_id) and not is_container:
                text = f"the maintenance mode of {workload_id} has ended, because it is no longer registered"
                self._emit(Log(text=text, is_warning=True))
        return Deregister(workload_id=workload_id)
