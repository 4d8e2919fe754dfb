"""The instances of a host's services. An instance is a unit, or a container's name, and outlives each of its runs.

Callers know an instance by its sidecar's port, and choose that port by the labels that they last saw there. A call may
be held at the port, and without a server callers learn no other port or labels. So one rule decides which run may use
a port: every subset that selected the port's previous run must also select the new one.

A run that fails this test gets another port. The old port stays reserved with its labels, in a record without a name.
It holds its calls while the new run starts. Callers then move those whose route allows it.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from dataclasses import dataclass, field
from typing import Final

import msgspec
from msgspec.structs import replace

from mesh.model.host_workloads import KIND_KEY, NAME_KEY, WorkloadSpec
from mesh.proxy_settings import HOLD_S_MAX, ProxySettings
from mesh.workloads.lifecycle.registrations import Description, Link
from mesh.workloads.lifecycle.restart import Process, Restart

STOPPED_MAX: Final = 16  # records of one service that only reserve a port
MARKED_MAX: Final = 256  # records of one service that have crashed, or have stopped in maintenance

Labels = dict[str, str]


class Crash(msgspec.Struct, frozen=True, kw_only=True):
    """The end of a run that nobody has requested. Root's process withdraws it by `report_id`."""

    report_id: str  # after a dot, it has the container's ID, with which its workload ID ends too
    reason: str


class InstanceRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The stored part of an instance."""

    name: str = ""
    port: int = 0
    labels: Labels | None = None  # of the latest run at that port, if they are known
    takes_calls: bool = True
    maintenance: str = ""  # the operator's reason
    crash: Crash | None = None
    description: Description | None = None  # of a unit that registers itself
    held_ports: tuple[int, ...] = ()  # of a restart whose calls wait; only for the next agent

    @property
    def is_marked(self) -> bool:
        return bool(self.maintenance or self.crash)


class CallerView(msgspec.Struct, frozen=True, kw_only=True):
    """A service as its callers know it."""

    announced: Mapping[int, Labels]  # this host's ports, as the servers last sent them
    subsets_of: Callable[[Labels | None], Set[object]]  # for None, all that could select an instance


@dataclass(frozen=True, kw_only=True)
class Hold:
    """The wait of new calls for an instance's next run. The next agent resumes it from its ports."""

    restart: Restart
    settings: ProxySettings
    workload_ids: set[str]  # of the stopped run and its successors
    callers: frozenset[str]  # the processes that were running at the stop
    logged: set[tuple[int, str]] = field(default_factory=set)  # the items of `Restart.handshakes`


@dataclass(eq=False, kw_only=True)
class Instance:
    """A record, and the run that is registered at its port."""

    service: str
    record: InstanceRecord
    workload_id: str = ""
    spec: WorkloadSpec | None = None  # None after the exit, and until root's process has told a new agent
    has_exited: bool = False  # it stays registered for its hold
    hold: Hold | None = None
    starting_since: float | None = None  # while it runs, but does not listen
    is_unchecked: bool = False  # its hold ignored the HEALTHCHECK, which has not passed since
    reached: set[str] = field(default_factory=set)  # the addresses that its run could call
    link: Link = field(default_factory=Link)

    @property
    def is_occupied(self) -> bool:
        return bool(self.workload_id) and not self.has_exited

    @property
    def stored(self) -> InstanceRecord:
        ports = self.hold.restart.ports if self.hold and self.hold.restart.holds_calls else ()
        return replace(self.record, held_ports=tuple(sorted(ports)))


class HostInstances:
    """All instances. `registered` has those with a run, by its workload ID."""

    def __init__(self) -> None:
        self.registered: dict[str, Instance] = {}
        self._by_service: dict[str, list[Instance]] = {}  # the one that has stopped last comes first

    def __iter__(self) -> Iterator[Instance]:
        return (instance for instances in self._by_service.values() for instance in instances)

    def of_service(self, service: str) -> list[Instance]:
        return self._by_service.get(service, [])

    def records(self, service: str) -> tuple[InstanceRecord, ...]:
        return tuple(instance.stored for instance in self.of_service(service))

    def stored_holds(self) -> dict[int, tuple[int, ...]]:
        """Return the held ports in the loaded records, by sidecar port."""
        return {instance.record.port: instance.record.held_ports for instance in self if instance.record.held_ports}

    def description(self, service: str, name: str) -> Description | None:
        return next((record.description for record in self.records(service) if record.name == name), None)

    def specs(self) -> dict[str, WorkloadSpec]:
        return {key: instance.spec for key, instance in self.registered.items() if instance.spec}

    def holding(self) -> list[tuple[Instance, Hold]]:
        return [(instance, instance.hold) for instance in self.registered.values() if instance.hold]

    def load(self, service: str, records: Iterable[InstanceRecord]) -> None:
        self._by_service[service] = [Instance(service=service, record=record) for record in records]

    def forget_stopped(self, service: str) -> None:
        if running := [instance for instance in self._by_service.pop(service, ()) if instance.workload_id]:
            self._by_service[service] = running

    def _add(self, service: str, record: InstanceRecord) -> Instance:
        self._by_service.setdefault(service, []).append(instance := Instance(service=service, record=record))
        return instance

    # ---- ports

    def receive_registration(self, workload_id: str, service: str, run: InstanceRecord) -> None:
        """Take over the port at which a run is registered. It is new, or the previous agent has registered the run."""
        owners = [instance for instance in self.of_service(service) if instance.record.port == run.port]
        if (instance := self.registered.get(workload_id)) is None:
            instance = next((owner for owner in owners if not owner.workload_id), None) or self._add(service, run)
            self._occupy(instance, workload_id, self._named(instance, run))
        for owner in owners:  # when all ports are reserved, one is allocated again
            owner.record = replace(owner.record, port=0)
        instance.record = replace(instance.record, port=run.port)

    def choose(
        self,
        workload_id: str,
        spec: WorkloadSpec,
        view: CallerView,
        is_free: Callable[[int], bool],
        *,
        is_cut_off: bool,
    ) -> Instance | None:
        """Return the record at whose port a run belongs, or None if it needs a new port."""
        name, instances = spec.name or workload_id, self.of_service(spec.service)
        subsets, current = view.subsets_of(spec.labels), self.registered.get(workload_id)
        in_maintenance = any(other.record.name == name and other.record.maintenance for other in instances)

        def subsets_at(instance: Instance) -> Set[object]:
            record = instance.record
            # Only this host's callers have seen a run during an outage, and they forget it with its registration.
            is_known_as_announced = record.labels is None or (is_cut_off and not instance.workload_id)
            return view.subsets_of(
                view.announced.get(record.port, record.labels) if is_known_as_announced else record.labels
            )

        def is_available(instance: Instance) -> bool:
            record = instance.record
            if instance.is_occupied or record.takes_calls != bool(spec.ports):
                return False
            if instance.workload_id:  # the workers pass held calls only to a new run of the same kind
                if current or not instance.hold or (record.labels or {}).get(KIND_KEY) != spec.kind:
                    return False
            elif not is_free(record.port):
                return False
            if record.name == name:
                return subsets_at(instance) <= subsets
            return subsets_at(instance) == subsets and not (in_maintenance or record.maintenance)

        def preference(instance: Instance) -> tuple[bool, ...]:
            record = instance.record
            return bool(instance.hold), record.port in view.announced, record.name == name, not record.name

        best = max(filter(is_available, instances), key=preference, default=None)
        if current is None or not subsets_at(current) <= subsets:
            return best
        # During an outage, a run that started beside its predecessor moves to the port that other hosts know.
        is_unknown = is_cut_off and not current.hold and current.record.port not in view.announced
        return best if is_unknown and best and best.record.port in view.announced else current

    def place(self, workload_id: str, spec: WorkloadSpec, chosen: Instance | None) -> Instance:
        """Put a run at the result of `choose`. It replaces an exited run there, and takes over its hold."""
        run = InstanceRecord(name=spec.name or workload_id, labels=spec.labels, takes_calls=bool(spec.ports))
        former = self.registered.get(workload_id)
        run = self._named(former, run) if former else run
        instance = chosen or self._add(spec.service, run)
        crash = former.record.crash if former and not former.has_exited else None  # it can overtake its run's update
        if former is not None and former is not instance:
            instance.spec, instance.reached = former.spec, former.reached
            self._vacate(former)
        self._occupy(instance, workload_id, replace(run, crash=crash))
        self._prune(spec.service)
        return instance

    def _named(self, instance: Instance, run: InstanceRecord) -> InstanceRecord:
        """Return a run without its name if a later run has taken that from its instance."""
        had_name = not instance.record.name and (instance.record.labels or {}).get(NAME_KEY) == run.name
        is_taken = any(other.record.name == run.name for other in self.of_service(instance.service))
        return replace(run, name="") if had_name and is_taken else run

    def move_back(self, current: Instance, service: str, port: int) -> Instance:
        """Return a run to the port at which it is still registered, because its new registration was rejected."""
        run = replace(current.record, port=port)
        former = next((other for other in self.of_service(service) if other.record.port == port), None)
        if former is not current:
            former = former or self._add(service, run)
            workload_id, former.spec, former.reached = current.workload_id, current.spec, current.reached
            self._vacate(current)
            self._occupy(former, workload_id, replace(former.record, name=run.name))
            former.has_exited = current.has_exited
        return former

    def _occupy(self, instance: Instance, workload_id: str, run: InstanceRecord) -> None:
        """Give a port to a run. Maintenance and a crash belong to a name, and do not pass on with a port."""
        maintenance, former, description = "", instance.record, self.description(instance.service, run.name)
        if former.name != run.name and former.is_marked and instance.workload_id != workload_id:
            self._add(instance.service, replace(former, port=0))
        for other in self.of_service(instance.service):
            if other.record.name == run.name:
                maintenance = maintenance or other.record.maintenance
                other.record = replace(other.record, name="", maintenance="", crash=None, description=None)
        instance.record = replace(run, port=former.port, maintenance=maintenance, description=description)
        self.registered.pop(instance.workload_id, None)
        self.registered[workload_id] = instance
        instance.workload_id, instance.has_exited = workload_id, False
        if instance.hold:
            instance.hold.workload_ids.add(workload_id)

    # ---- the end of a run

    def receive_exit(self, workload_id: str) -> None:
        if instance := self.registered.get(workload_id):
            instance.spec, instance.has_exited = None, True

    def receive_deregistration(self, workload_id: str) -> None:
        if instance := self.registered.get(workload_id):
            self._vacate(instance)
            self._prune(instance.service)

    def receive_crash(self, service: str, name: str, crash: Crash) -> None:
        """Record a crash in a known service. It may precede the exit, or follow the start of another container."""
        if instances := self.of_service(service):
            named = (instance for instance in instances if instance.record.name == name)
            instance = next(named, None) or self._add(
                service, InstanceRecord(name=name, labels=instances[0].record.labels)
            )
            if not instance.workload_id or instance.workload_id.endswith(crash.report_id.rpartition(".")[2]):
                instance.record = replace(instance.record, crash=crash)

    def withdraw_crash(self, report_id: str) -> None:
        for instance in self:
            if instance.record.crash and instance.record.crash.report_id == report_id:
                instance.record = replace(instance.record, crash=None)

    def crashed(self) -> list[tuple[Instance, Crash]]:
        return [(instance, instance.record.crash) for instance in self if instance.record.crash]

    def _vacate(self, instance: Instance) -> None:
        del self.registered[instance.workload_id]
        instances = self._by_service[instance.service]
        instances.remove(instance)
        instances.insert(0, Instance(service=instance.service, record=instance.record))

    def _prune(self, service: str) -> None:
        instances = self._by_service[service]
        stopped = [instance for instance in instances if not instance.workload_id]
        kept = [instance for instance in stopped if instance.record.is_marked][:MARKED_MAX]
        kept += [instance for instance in stopped if instance.record.port and instance not in kept][:STOPPED_MAX]
        instances[:] = [instance for instance in instances if instance.workload_id or instance in kept]

    # ---- holds

    def begin_hold(self, instance: Instance, process: Process, settings: ProxySettings, now: float) -> None:
        instance.hold = Hold(
            restart=Restart(process, now),
            settings=settings,
            workload_ids={instance.workload_id},
            callers=frozenset(spec.process for spec in self.specs().values()),
        )

    def observe(self, instance: Instance, process: Process | None, now: float) -> None:
        """Take over the state of a run's process, or its absence, and apply the time limits of the hold."""
        if not (process and process.declared and not process.listening):
            instance.starting_since = None
        elif instance.starting_since is None:
            instance.starting_since = now
        instance.is_unchecked &= process is not None and not process.passes_check
        if instance.hold is None:
            return
        restart = instance.hold.restart
        restart.receive_concurrent(len(self.holding()) - 1)
        if process is None:
            restart.receive_exit(now)
        else:
            restart.receive_process(process, now)
        starts = (other.starting_since for other in self.of_service(instance.service) if other is not instance)
        if any(since is not None and now < since + HOLD_S_MAX for since in starts):
            restart.receive_pending_successor(now)  # at another port, to which callers move the released calls
        restart.handle_timer(now)
        instance.is_unchecked |= bool(restart.outcome and process and restart.ignores_check)
