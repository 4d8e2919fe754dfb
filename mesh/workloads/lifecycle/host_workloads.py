"""The order of events in the lives of a host's workloads.

Requests are handled concurrently, and each can wait for a server, for DNS or for callers. So each takes a sequence
number when it arrives. An update is ignored if a later update or a removal has overtaken it. The later steps
of a request apply only while its update or its run is still the current one.

An event changes only the wanted state, and adds the workloads that it concerns to `due`. For each of those, the driver
executes `next_write` until that returns None, and reports each result. Only one write is in flight on a host, because
two runs must not choose the same port. After each call, the driver also executes `effects`.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from enum import Enum, auto
from itertools import count
from typing import Final

from msgspec.structs import replace

from mesh.errors import NotFound
from mesh.model.catalog import Service
from mesh.model.host_workloads import (
    ASIDE_SUFFIX,
    KIND_KEY,
    WorkloadFailure,
    WorkloadSpec,
    health_check_id,
)
from mesh.model.internal_errors import Isolation, no_isolation
from mesh.model.remote.remotes import SIDECAR_SUFFIX
from mesh.names import fold
from mesh.workloads.lifecycle.applications import AGENT_START, SUPERSEDED_MAX, Applications
from mesh.workloads.lifecycle.health import count_crashes, crash_loop_problem, crash_of, health_result
from mesh.workloads.lifecycle.holds import Holds
from mesh.workloads.lifecycle.inputs import Enrollment, HostView
from mesh.workloads.lifecycle.instances import Crash, HostInstances, Instance
from mesh.workloads.lifecycle.outputs import (
    AddMark,
    Deregister,
    Discard,
    Effect,
    FailCheck,
    Log,
    Register,
    ReportHealth,
    ResumeMaintenance,
    StoreRecord,
    Supersede,
    Write,
)
from mesh.workloads.lifecycle.planner import NOT_ENROLLED, Planner
from mesh.workloads.lifecycle.registrations import Link, linked_spec
from mesh.workloads.lifecycle.workload import Workload

FAILURES_MAX: Final = 256


class Update(Enum):
    LATE = auto()  # a later request has overtaken it
    CONFIRMATION = auto()  # only the digest of its rules is new; every caller sends one whenever any callee starts
    CHANGE = auto()


class HostWorkloads:
    """The state machine. `failures` has the reports of the workloads that are not enrolled, by folded ID."""

    def __init__(self, instances: HostInstances, applications: Applications, host: HostView) -> None:
        self.instances = instances
        self.effects: list[Effect] = []
        self.due: dict[str, None] = {}  # workload IDs, oldest first
        self.failures: dict[str, tuple[str, WorkloadFailure]] = {}  # each with its ID, oldest first
        self.holds = Holds(instances, host, self.effects.append, self._hold_ended)
        self._planner = Planner(instances, applications, self.holds, host, self.effects.append)
        self.applications = applications
        self._host = host
        self._sequence = count(AGENT_START + 1)
        self._workloads: dict[str, Workload] = {}
        self._in_flight: dict[str, dict[int, bool]] = {}  # whether each update is overtaken, by ID and sequence number
        self._unserved: set[str] = set()  # the workloads that wait for their sidecars
        self._portless: set[str] = set()  # the units with `-port auto` that have no port yet

    def next_sequence(self) -> int:
        """Return the sequence number of a request that has just arrived."""
        return next(self._sequence)

    def _workload(self, workload_id: str) -> Workload:
        self.due[workload_id] = None
        if workload_id not in self._workloads:
            self._workloads[workload_id] = Workload(id=workload_id)
        return self._workloads[workload_id]

    @contextmanager
    def arriving(self, workload_id: str) -> Iterator[int]:
        """Number an update that has just arrived, and notice the later requests that overtake it."""
        updates = self._in_flight.setdefault(workload_id, {})
        updates[sequence := self.next_sequence()] = False
        try:
            yield sequence
        finally:
            del updates[sequence]
            if not updates:
                del self._in_flight[workload_id]

    def _overtake(self, workload_id: str, sequence: int) -> None:
        updates = self._in_flight.get(workload_id, {})
        updates |= {earlier: True for earlier in updates if earlier < sequence}

    # ---- requests from root's process

    def receive_update(self, workload_id: str, update: Enrollment, now: float) -> Update:
        """Take over the state of a run. It is rejected if `update.error` is set once its writes have run."""
        spec, known = update.spec, self._workloads.get(workload_id)
        if self._in_flight[workload_id][update.sequence]:
            if known and known.latest and known.latest.spec.run == spec.run:
                known.latest.run_began_at = min(known.latest.run_began_at, update.sequence)
            return Update.LATE
        self._overtake(workload_id, update.sequence)
        if known and self._take_digest(known, update):
            return Update.CONFIRMATION
        workload, registered = self._workload(workload_id), self._host.registered(workload_id)
        former = workload.latest
        run = former.spec.run if former else registered.run if registered and not workload.is_removed else None
        update.run_began_at = update.sequence if run != spec.run else former.run_began_at if former else AGENT_START
        workload.ends.receive_update(spec, run, update.sequence)
        workload.crashes = count_crashes(workload.crashes, former.spec if former else None, spec, now)
        if former and former.spec == spec:  # root's process repeats an update after an error
            workload.registration = None
        if workload.accepted:
            workload.accepted.is_confirmed = False
        workload.received, workload.pending, workload.is_removed = update, update, False
        workload.has_released_claim &= spec.port_access == "leaving"
        (self._portless.add if spec.registers_port and not spec.ports else self._portless.discard)(workload_id)
        if spec.health == "critical" and registered:  # no write in flight may delay this
            output = health_result(workload_id, spec, Link(), calls_unhealthy=False).output
            self.effects.append(FailCheck(check_id=health_check_id(workload_id), output=output, cause=""))
            self.holds.publish(workload_id, now)
        return Update.CHANGE

    def _take_digest(self, workload: Workload, update: Enrollment) -> bool:
        accepted, instance = workload.accepted, self.instances.registered.get(workload.id)
        if workload.pending or workload.attempt or not (accepted and accepted.is_confirmed and instance):
            return False
        is_same = replace(accepted.spec, captured_digest=update.spec.captured_digest) == update.spec
        if not is_same or accepted.spec == update.spec or accepted.token != update.token:
            return False
        if not (self._host.registered(workload.id) and self._host.is_serving(workload.id)):
            return False
        accepted.spec, instance.spec = update.spec, linked_spec(update.spec, workload.link)
        return True

    def receive_confirmation(self, workload_id: str, update: Enrollment) -> None:
        """Note that the sidecar of an update serves, and that its callers are prepared."""
        if (workload := self._workloads.get(workload_id)) and workload.latest is update:
            update.is_confirmed = True
            self.due[workload_id] = None
            self.failures.pop(fold(workload_id), None)

    def receive_callers_left(self, workload_id: str, update: Enrollment) -> None:
        """Note that the callers' rules no longer redirect the port of a unit that leaves the mesh."""
        workload = self._workloads.get(workload_id)
        if workload and workload.latest and workload.latest.spec.port_access == update.spec.port_access == "leaving":
            self._workload(workload_id).has_released_claim = True

    def receive_drain(self, workload_id: str) -> int:
        """Make a workload the last resort until its next run. Return a number for `receive_stop`. Raises NotFound."""
        if self._host.registered(workload_id) is None:
            raise NotFound(f"this host has no workload {workload_id}; `mesh status` lists them")
        workload = self._workload(workload_id)
        can_move = not self.holds.of(workload_id) and self._host.has_alternative(workload_id)
        workload.lists_drain = can_move or (workload.lists_drain and workload.is_drained)
        workload.drained_at = self.next_sequence()
        workload.ends.receive_drain(workload.drained_at)
        return workload.drained_at

    def receive_stop(self, workload_id: str, drained_at: int, now: float) -> None:
        """Hold the calls of a drained workload whose callers cannot move, unless its next run has begun meanwhile."""
        workload, instance = self._workloads.get(workload_id), self.instances.registered.get(workload_id)
        is_same_run = workload and workload.received and workload.received.run_began_at < drained_at
        if is_same_run and instance and instance.spec:
            self.holds.signal(instance, instance.spec, now)
            self.due[workload_id] = None

    def receive_removal(self, workload_id: str, now: float) -> None:
        """End a run, and forget its failure. It stays registered while calls wait for its successor."""
        self.failures.pop(fold(workload_id), None)
        self.instances.withdraw_crash(workload_id)
        self._overtake(workload_id, self.next_sequence())
        workload = self._workload(workload_id)
        workload.pending, workload.accepted, workload.is_removed = None, None, True
        if instance := self.instances.registered.get(workload_id):
            ports = instance.spec.ports if instance.spec and instance.link.claim else ()
            if ports and self._host.has_listener(ports[0]):  # its callers must dial it directly again
                self.holds.end(workload_id, "it keeps running outside the mesh", now, is_usual=True)
            self.instances.receive_exit(workload_id)
            self.holds.observe(instance, None, now)

    def receive_failure(self, workload_id: str, failure: WorkloadFailure, now: float) -> None:
        """End a run, and record its failure until it is enrolled or removed."""
        self.holds.end(workload_id, NOT_ENROLLED, now)
        self.receive_removal(workload_id, now)
        if failure.crashed:
            crash = Crash(report_id=workload_id, reason=failure.reason)
            self.instances.receive_crash(failure.service, failure.name, crash)
        self._list_failure(workload_id, failure)

    def _list_failure(self, workload_id: str, failure: WorkloadFailure) -> None:
        self.failures[fold(workload_id)] = workload_id, failure
        if len(self.failures) > FAILURES_MAX:
            del self.failures[next(iter(self.failures))]

    def restore_crashes(self) -> None:
        """List the crashes in the previous agent's records."""
        for instance, crash in self.instances.crashed():
            name, service = instance.record.name, instance.service
            failure = WorkloadFailure(kind="container", name=name, service=service, reason=crash.reason, crashed=True)
            self._list_failure(crash.report_id, failure)

    def restore_holds(self, stored: Mapping[int, Sequence[int]], now: float) -> None:
        """Continue the holds from `HostInstances.stored_holds`, once the registered runs have their records."""
        for workload_id, instance in self.instances.registered.items():
            if ports := stored.get(instance.record.port):
                self._workload(workload_id)
                self.holds.resume(instance, ports, now)

    # ---- changes in the agent

    def receive_service(
        self, service_id: str, service: Service | None, sequence: float, time_s: float, *, is_replaceable: bool
    ) -> None:
        """Take over a change to one of the agent's entries or to its checks. None stands for a deregistration."""
        former = self.applications.get(service_id)
        self.applications.receive(service_id, service, sequence, time_s, is_replaceable=is_replaceable)
        workload_id = (service.service_id if service else service_id).removesuffix(ASIDE_SUFFIX)
        for own_id in self._workloads.keys() & {workload_id, workload_id.removesuffix(SIDECAR_SUFFIX)}:
            self.due[own_id] = None
        for application in filter(None, (former, self.applications.get(service_id))):
            concerned = self.instances.of_service(fold(application.service))
            self._review([instance for instance in concerned if _may_link(instance, application)])
        if service is None or (service.proxy and KIND_KEY not in service.meta):  # an application's own sidecar
            unlinked = (instance for instance in self.instances.registered.values() if not instance.link.service_id)
            self._review([instance for instance in unlinked if self.applications.has(instance.service)])
        if service is None or service is not former:  # another entry can hold the port that they want
            self.due |= dict.fromkeys(sorted(self._portless))

    def receive_delivery(self) -> None:
        """Note that the workers have accepted new configurations."""
        self.due |= dict.fromkeys(sorted(filter(self._host.is_serving, self._unserved)))
        if self._host.is_cut_off:  # its stored rules may have been loaded only now
            registered = self.instances.registered.values()
            self._review([instance for instance in registered if len(self.instances.of_service(instance.service)) > 1])

    def receive_context(self) -> None:
        """Note a change to the contact with the servers, to the proxies' defaults, or to the host's address."""
        self.due |= dict.fromkeys(self._workloads)

    def handle_timer(self, now: float, isolate: Callable[[str], Isolation] = no_isolation) -> None:
        """Apply the time limits of the holds. `isolate` returns the context for one workload's part of that."""
        self.holds.handle_timer(self._observed_spec, isolate, now)

    def _observed_spec(self, instance: Instance) -> WorkloadSpec | None:
        workload = self._workloads[instance.workload_id]
        return workload.attempt.spec if workload.attempt and not instance.has_exited else instance.spec

    def _review(self, instances: list[Instance]) -> None:
        self.due |= {instance.workload_id: None for instance in instances if instance.workload_id in self._workloads}

    def _hold_ended(self, workload_id: str) -> None:
        workload = self._workload(workload_id)
        workload.reported, workload.needs_record = (), True

    # ---- writes

    def next_write(self, workload_id: str, now: float) -> Write | None:
        """Return a workload's next write. Pass its result, or a MeshError of this call, to one of the next two."""
        if (workload := self._workloads.get(workload_id)) and (write := self._planner.next_write(workload, now)):
            return write
        self.due.pop(workload_id, None)
        self._unserved.discard(workload_id)
        if workload and workload.accepted:
            if not self._host.is_serving(workload_id):
                self._unserved.add(workload_id)
        elif workload and not self._host.registered(workload_id):
            del self._workloads[workload_id]
            self._portless.discard(workload_id)
        return None

    def receive_written(self, workload_id: str, write: Write, now: float) -> None:
        workload = self._workloads[workload_id]
        match write:
            case Register():
                self._planner.receive_registered(workload, write, now)
            case Deregister():
                self._deregistered(workload, write.workload_id)
            case StoreRecord():
                workload.needs_record = False
            case ReportHealth():
                workload.reported = write.results
                self.holds.publish(workload_id, now)
            case AddMark():
                workload.marks[write.check_id] = write
            case ResumeMaintenance():
                workload.resumed_maintenance = ""
            case Supersede():
                text = f"unlisting {write.service.service_id}, which an ended run of {workload_id} has left behind"
                self.effects.append(Log(text=text))
            case Discard():
                reason = f"{write.service.service} has {SUPERSEDED_MAX} newer unlisted registrations"
                self.effects.append(Log(text=f"deregistering the unlisted {write.service.service_id}: {reason}"))

    def _deregistered(self, workload: Workload, removed_id: str) -> None:
        if removed_id == workload.predecessor:
            workload.predecessor = ""
        if removed := self._workloads.get(removed_id):
            removed.registration, removed.reported = None, ()
            self.due[removed_id] = None
        self.receive_delivery()  # another instance may move to its port

    def receive_rejection(self, workload_id: str, error: Exception, now: float) -> bool:
        """Take over the failure of a write. Return False unless it was a registration, whose error is reported here."""
        workload = self._workloads[workload_id]
        if workload.attempt is None:
            return False
        self._planner.receive_rejection(workload, workload.attempt, error, now)
        return True

    # ---- queries

    def spec(self, workload_id: str) -> WorkloadSpec | None:
        """Return the registered state of a run, with its application's labels."""
        instance = self.instances.registered.get(workload_id)
        return instance.spec if instance else None

    def has_exited(self, workload_id: str) -> bool:
        """Return whether a sidecar only holds calls for the successor of its workload."""
        workload = self._workloads.get(workload_id)
        return workload is not None and workload.is_removed

    def units_for(self, service: Service) -> list[str]:
        """Return the IDs of the units that an application's registration can describe."""
        return [
            instance.workload_id
            for instance in self.instances.of_service(fold(service.service))
            if (spec := instance.spec) and spec.kind == "unit" and (spec.registers_port or service.port in spec.ports)
        ]

    def has_crashed(self, workload_id: str) -> bool:
        """Return whether a unit is down after a failure."""
        spec = self.spec(workload_id)
        return spec is not None and bool(crash_of(spec)) and not self.holds.of(workload_id)

    def crash_loop_problems(self, workload_id: str, now: float) -> tuple[str, ...]:
        workload, spec = self._workloads.get(workload_id), self.spec(workload_id)
        return (crash_loop_problem(spec),) if spec and workload and workload.crashes.is_ongoing(now) else ()


def _may_link(instance: Instance, application: Service) -> bool:
    """Return whether a registration can change an instance's link. It cannot if that is linked at another port."""
    spec, linked_id = instance.spec, instance.link.service_id
    return spec is None or linked_id in ("", application.service_id) or application.port in (*spec.ports, 0)
