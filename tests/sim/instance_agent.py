"""An agent around `HostWorkloads`, whose requests are generators. Each `yield` is a wait, at which any other can run.

It has the steps of `agent.host.workloads`, with dictionaries for the agent's services and checks.
"""

from functools import partial
from itertools import count

from msgspec.structs import replace

from mesh.acl.authorizer import ALLOW_ALL
from mesh.errors import MeshError, PermissionDenied
from mesh.model.catalog import Node, Proxy, Service
from mesh.model.check import SERVICE_MAINTENANCE_PREFIX, Check
from mesh.model.host_workloads import (
    LISTED_AS_KEY,
    SUPERSEDED_KEY,
    WorkloadFailure,
    WorkloadSpec,
    health_check_id,
    is_superseded,
    is_unlisted,
    probe_check_id,
)
from mesh.proxy_settings import ProxySettings
from mesh.proxyconfig.targets.subsets import subsets_of
from mesh.workloads.lifecycle import outputs
from mesh.workloads.lifecycle.applications import Applications, restored_sequence
from mesh.workloads.lifecycle.host_workloads import HostWorkloads, Update
from mesh.workloads.lifecycle.inputs import Enrollment, Registered
from mesh.workloads.lifecycle.instances import CallerView, HostInstances, InstanceRecord
from mesh.workloads.lifecycle.registrations import Link, description_of, own_registration

SERVICES = "api", "shop"
SETTINGS = ProxySettings({})


def version_of(service):
    return service.meta.get("version")


class Agent:
    """One host's agent. Its callers' routes select the versions in `routed`."""

    def __init__(self, routed, rejects=bool):
        self.routed, self.rejects, self.now = routed, rejects, 0.0
        self.entries, self.applications, self.checks, self.stored_checks = {}, {}, {}, {}
        self.announced = {service: {} for service in SERVICES}
        self.is_cut_off, self.instances, self.log = False, HostInstances(), []
        self.clock, self.registered_at, self.listening = count(1), {}, set()
        self.own_sidecars = {}
        self.restart()
        self.knows_rules = True

    def restart(self):
        """Keep only the stored state."""
        former, self.instances, self.index = self.instances, HostInstances(), Applications()
        self.core = HostWorkloads(self.instances, self.index, self)
        self.serving, self.held, self.writer, self.knows_rules = set(), set(), None, False
        self.checks = dict(self.stored_checks)
        for service in SERVICES:
            self.instances.load(service, former.records(service))
        holds = self.instances.stored_holds()
        for workload_id in self.entries:
            self.note_port(workload_id)
        for service_id, service in self.applications.items():
            time_s = self.registered_at[service_id]
            self.core.receive_service(service_id, service, restored_sequence(time_s), time_s, is_replaceable=True)
        self.core.restore_crashes()
        self.core.restore_holds(holds, self.now)

    def deliver(self):
        self.serving, self.knows_rules = set(self.entries), True
        self.core.receive_delivery()

    # ---- HostView

    def registered(self, workload_id):
        return self.entries.get(workload_id)

    def check(self, check_id):
        return self.checks.get(check_id)

    def checks_of(self, service_id):
        return [check for check in self.checks.values() if check.service_id == service_id]

    def failing_checks(self, workload_id):
        owners = workload_id, self.entries[workload_id].entry.meta.get(LISTED_AS_KEY)
        return [check for check in self.checks.values() if check.status == "critical" and check.service_id in owners]

    def settings(self, _workload_id):
        return SETTINGS

    def is_serving(self, workload_id):
        return workload_id in self.serving

    def has_alternative(self, workload_id):
        own = self.entries.get(workload_id)
        others = (key for key, other in self.entries.items() if own and other.entry.service == own.entry.service)
        return any(key != workload_id and not self.failing_checks(key) for key in others)

    def may_lose_role(self, workload_id):
        return False

    def sidecars_of(self, service_id):
        linked = (other for other in self.entries.values() if other.entry.meta.get(LISTED_AS_KEY) == service_id)
        return [registered.sidecar for registered in linked] + self.own_sidecars.get(service_id, [])

    def has_listener(self, port):
        return port in self.listening

    def caller_view(self, service):
        filters = [f"Service.Meta.version == {version}" for version in self.routed] if self.knows_rules else None
        subsets = partial(subsets_of, service, Node("host", ""), filters)
        return CallerView(announced=self.announced[service], subsets_of=subsets)

    def is_free_sidecar_port(self, port):
        return bool(port) and all(other.sidecar.port != port for other in self.entries.values())

    def unused_sidecar_port(self):
        reserved = {instance.record.port for instance in self.instances}
        return next(port for port in count(21000) if port not in reserved and self.is_free_sidecar_port(port))

    def recorded_sidecar(self, _service):
        return None

    def link(self, workload_id, spec, *, claims_port):
        if spec.kind != "unit":
            return Link()
        linked_id = self.entries[workload_id].entry.meta.get(LISTED_AS_KEY, "") if workload_id in self.entries else ""
        own = own_registration(spec, self.index.of_service(spec.service, linked_id), ())
        description = description_of(own) if own else self.instances.description(spec.service, spec.name)
        return Link(service_id=own.service_id if own else "", description=description, is_unlisted=bool(description))

    # ---- the agent's services and checks

    def catalog(self):
        """Return whether each listed instance passes its checks, by ID."""
        own = (registered.entry for registered in self.entries.values() if not is_unlisted(registered.entry))
        listed = *own, *(service for service in self.applications.values() if not is_superseded(service))
        failing = {check.service_id for check in self.checks.values() if check.status == "critical"}
        return {service.service_id: service.service_id not in failing for service in listed}

    def note_port(self, workload_id):
        entry, sidecar = self.entries[workload_id].entry, self.entries[workload_id].sidecar
        run = InstanceRecord(name=entry.meta["mesh-workload-name"], port=sidecar.port, labels=sidecar.meta)
        self.instances.receive_registration(workload_id, entry.service, run)

    def put_check(self, check_id, service_id, status="critical", output="", notes="", *, cause="", is_stored=False):
        self.checks[check_id] = Check("host", check_id, "", status, notes, output, service_id, cause=cause)
        if is_stored:
            self.stored_checks[check_id] = self.checks[check_id]

    def drop_checks(self, is_dropped):
        for check in tuple(filter(is_dropped, self.checks.values())):
            del self.checks[check.check_id]
            self.stored_checks.pop(check.check_id, None)

    def set_application(self, service_id, service):
        self.applications.pop(service_id, None)
        if service:
            self.applications[service_id] = service
        else:
            self.drop_checks(lambda check: check.service_id == service_id)
        sequence, time_s = self.core.next_sequence(), self.registered_at[service_id]
        self.core.receive_service(service_id, service, sequence, time_s, is_replaceable=True)

    def report_check(self, service_id):
        """Notify the core of a registration whose checks have changed."""
        if service := self.applications.get(service_id):
            time_s = self.registered_at[service_id]
            self.core.receive_service(service_id, service, self.core.next_sequence(), time_s, is_replaceable=True)

    def set_maintenance(self, workload_id, reason):
        check_id = SERVICE_MAINTENANCE_PREFIX + workload_id
        self.drop_checks(lambda check: check.check_id == check_id)
        if reason:
            self.put_check(check_id, workload_id, notes=reason, is_stored=True)

    # ---- outputs

    def flush(self):
        for effect in self.core.effects:
            match effect:
                case outputs.SetHold():
                    (self.held.add if effect.config else self.held.discard)(effect.sidecar_port)
                case outputs.FailCheck() if check := self.checks.get(effect.check_id):
                    self.checks[effect.check_id] = replace(
                        check, status="critical", output=effect.output, cause=effect.cause
                    )
                case outputs.Log():
                    self.log.append(effect.text)
        self.core.effects.clear()

    def execute(self, write):
        workload_id = write.workload_id
        match write:
            case outputs.Register():
                self.register(write)
            case outputs.Deregister():
                self.entries.pop(workload_id, None)
                self.serving.discard(workload_id)
                self.drop_checks(lambda check: check.service_id == workload_id)
                self.instances.receive_deregistration(workload_id)
            case outputs.ReleasePort():
                self.instances.receive_deregistration(workload_id)
            case outputs.ReportHealth():
                for result in write.results:
                    run = self.checks[result.check_id].notes
                    self.put_check(
                        result.check_id,
                        workload_id,
                        result.status,
                        result.output,
                        run,
                        cause=result.cause,
                        is_stored=True,
                    )
            case outputs.AddMark() if write.service_id in self.entries or write.service_id in self.applications:
                self.put_check(write.check_id, write.service_id, output=write.output, cause=write.cause)
                self.report_check(write.service_id)
            case outputs.RemoveMark() if mark := self.checks.pop(write.check_id, None):
                self.report_check(mark.service_id)
            case outputs.ResumeMaintenance():
                self.set_maintenance(workload_id, write.reason)
            case outputs.Supersede() if self.applications.get(write.service.service_id) is write.service:
                marked = replace(write.service, meta=write.service.meta | {SUPERSEDED_KEY: write.successor_id})
                self.set_application(marked.service_id, marked)
            case outputs.Discard() if self.applications.get(write.service.service_id) is write.service:
                self.set_application(write.service.service_id, None)

    def register(self, write):
        workload_id, spec, link = write.workload_id, write.registration.spec, write.registration.link
        former = self.entries.get(workload_id)
        if self.rejects(write):
            raise PermissionDenied("denied")
        port = write.registration.sidecar_port or (former.sidecar.port if former else self.unused_sidecar_port())
        sidecar = Service(service_id=workload_id, service=spec.service, port=port, meta=spec.labels)
        for other in (other.sidecar for other in self.entries.values() if other.sidecar.port == port):
            is_selected = version_of(other) not in self.routed or version_of(other) == version_of(sidecar)
            assert is_selected, "a held or local call reaches an instance that its route excludes"
        entry = replace(sidecar, meta=spec.labels | ({LISTED_AS_KEY: link.service_id} if link.is_unlisted else {}))
        proxy = Proxy(config={ProxySettings.network_namespace.key: spec.network_namespace})
        self.entries[workload_id] = Registered(entry=entry, sidecar=sidecar, proxy=proxy, run=spec.run)
        if write.is_new_run:
            self.drop_checks(lambda check: check.service_id == workload_id and check.check_id.endswith(":drain"))
        for check_id in (health_check_id(workload_id), probe_check_id(workload_id)):
            for checks in (self.checks, self.stored_checks):
                check = checks.get(check_id) or Check("host", check_id, "", "critical", service_id=workload_id)
                checks[check_id] = replace(check, notes=spec.run)
        self.note_port(workload_id)

    # ---- tasks

    def apply(self, workload_id):
        self.flush()
        while self.writer:
            yield
        self.writer = workload_id
        try:
            for _ in range(50):
                try:
                    write = self.core.next_write(workload_id, self.now)
                    self.flush()
                    if write is None:
                        return
                    if not isinstance(write, outputs.ReportHealth | outputs.StoreRecord | outputs.ReleasePort):
                        yield  # for the lock of the agent's services
                    self.execute(write)
                    self.core.receive_written(workload_id, write, self.now)
                except MeshError as error:
                    if not self.core.receive_rejection(workload_id, error, self.now):
                        raise
                self.flush()
            raise AssertionError(f"{write} is repeated forever")
        finally:
            self.writer = None

    def follow_changes(self):
        for workload_id in tuple(self.core.due):
            yield from self.apply(workload_id)

    def handle(self, workload_id, wanted):
        """Return the task for a request from root's process, which has just arrived."""
        if isinstance(wanted, WorkloadSpec):
            next(task := self.enroll(workload_id, wanted))
            return task
        if isinstance(wanted, WorkloadFailure):
            self.core.receive_failure(workload_id, wanted, self.now)
        else:
            self.core.receive_removal(workload_id, self.now)
        self.flush()
        return self.apply(workload_id)

    def enroll(self, workload_id, spec):
        with self.core.arriving(workload_id) as sequence:
            yield
            yield  # for the claim of its name
            update = Enrollment(spec=spec, sequence=sequence, token="", authorizer=ALLOW_ALL)
            if self.core.receive_update(workload_id, update, self.now) is Update.CONFIRMATION:
                return
        yield from self.apply(workload_id)
        if update.error:
            raise update.error
        while workload_id in self.entries and workload_id not in self.serving:
            yield
        yield  # for its callers
        self.core.receive_confirmation(workload_id, update)
        yield from self.apply(workload_id)

    def drain(self, workload_id):
        """Return the task for a drain, which has just arrived. Raises NotFound."""
        drained_at = self.core.receive_drain(workload_id)

        def finish():
            yield from self.apply(workload_id)
            if not self.core.holds.of(workload_id) and self.has_alternative(workload_id):
                yield  # for its callers
                if self.has_alternative(workload_id):
                    return
            self.core.receive_stop(workload_id, drained_at, self.now)
            self.flush()

        return finish()

    def register_application(self, service):
        """Return the task for an application's registration, which has just arrived."""

        def store(sequence, time_s):
            with self.index.expecting(service, sequence):
                yield  # for root's process to find its port
                while not self.index.may_store(sequence):
                    yield
                self.registered_at[service.service_id] = time_s
                self.set_application(service.service_id, replace(service))

        next(task := store(self.core.next_sequence(), next(self.clock)))
        return task
