"""The records of the services that run on this host as containers, units or commands.

A workload is registered only while it runs. Its service's record lasts until the service is removed, and shows that
the host may run the name. It has the records of the service's instances (`mesh.workloads.lifecycle.instances`).
The agent also keeps the rules, the callees and the certificate of each record up to date
(`agent.host.sidecars.standby`). Any other service needs no record, because its registration lasts. An
application may deregister itself while it restarts, so the inputs of its sidecar are followed for another hour.
"""

import logging
from collections.abc import Callable, Set
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from agent.cluster.state.stored_inputs import StoredInputs
from agent.system.tasks.subscribers import Subscribers
from mesh.model.addresses.neighbours import service_behind
from mesh.model.catalog import Service
from mesh.model.host_workloads import NAME_KEY
from mesh.model.remote.remotes import SIDECAR_SUFFIX
from mesh.model.security.workload_identity import required_names
from mesh.wire import Codec
from mesh.workloads.lifecycle.instances import HostInstances, InstanceRecord

_LOG = logging.getLogger("mesh.workloads")

UNUSED_MAX: Final = 128  # records without a workload; half of the default range of sidecar ports
DEREGISTERED_MAX: Final = 32
DEREGISTERED_MINUTES: Final = 60  # counted only while there is a leader
_PREFIX: Final = b"service "


class ServiceRecord(msgspec.Struct, frozen=True, kw_only=True):
    """`sidecar` is the registration of the latest workload. `token` enrolled it, and is empty for the host's own."""

    sidecar: Service
    used_at_s: float
    token: str = ""
    instances: tuple[InstanceRecord, ...] = ()

    def __repr__(self) -> str:
        return f"ServiceRecord({self.sidecar.service!r})"

    @property
    def names(self) -> tuple[str, ...]:
        return required_names(service_behind(self.sidecar), self.sidecar.meta)


_RECORDS: Final[Codec[ServiceRecord | None]] = Codec(ServiceRecord)


def instance_behind(sidecar: Service) -> InstanceRecord:
    name = sidecar.meta.get(NAME_KEY) or sidecar.service_id.removesuffix(SIDECAR_SUFFIX)
    takes_calls = bool(sidecar.proxy and sidecar.proxy.local_service_port)
    return InstanceRecord(name=name, port=sidecar.port, labels=sidecar.meta, takes_calls=takes_calls)


class ServiceRecords:
    """The records by service name. `host_token` returns the host's current token."""

    def __init__(
        self, stored: StoredInputs, unix_time_s: Callable[[], float], host_token: Callable[[], str] = str
    ) -> None:
        self.by_name: dict[str, ServiceRecord] = {}
        self.deregistered: dict[str, tuple[Service, int]] = {}  # each sidecar with its remaining minutes
        self.instances = HostInstances()
        self.changes = Subscribers[[]]()
        self._stored = stored
        self._unix_time_s = unix_time_s
        self._host_token = host_token
        self._removed: dict[str, set[str]] = {}  # the records that end with these workloads, unless another starts

    def load(self) -> None:
        """Take over the previous agent's records."""
        records = (self._stored.get(key, _RECORDS, None) for key in self._stored if key.startswith(_PREFIX))
        self.by_name = {service_behind(record.sidecar): record for record in records if record is not None}
        for name, record in self.by_name.items():
            self.instances.load(name, record.instances)
        self.changes.tell()

    def token_for(self, service: str) -> str:
        """Return the token that renews the certificate of a recorded service, or ""."""
        return self.by_name[service].token or self._host_token() if service in self.by_name else ""

    def owned_names(self) -> set[str]:
        """Return the names that the host's own token has been allowed to run."""
        return {name for record in self.by_name.values() if not record.token for name in record.names}

    def ports(self) -> set[int]:
        return {instance.record.port for instance in self.instances}

    def note_port(self, sidecar: Service) -> None:
        """Give the instance behind a registered sidecar that port."""
        workload_id = sidecar.service_id.removesuffix(SIDECAR_SUFFIX)
        self.instances.receive_registration(workload_id, service_behind(sidecar), instance_behind(sidecar))

    def attach(self, sidecar: Service, token: str) -> None:
        """Create or update the record of a workload's sidecar."""
        name, token = service_behind(sidecar), "" if token == self._host_token() else token
        record = self.by_name.get(name)
        if sidecar.service_id.removesuffix(SIDECAR_SUFFIX) not in self._removed.get(name, ()):
            self._removed.pop(name, None)
        self.note_port(sidecar)
        if record is None or (record.sidecar, record.token) != (sidecar, token):
            record = ServiceRecord(sidecar=sidecar, used_at_s=self._unix_time_s(), token=token)
        self._put(name, record)

    def detach(self, proxy_id: str) -> None:
        """Note that a workload is no longer registered."""
        if instance := self.instances.registered.get(proxy_id.removesuffix(SIDECAR_SUFFIX)):
            self.instances.receive_deregistration(instance.workload_id)
            if record := self.by_name.get(instance.service):
                self._put(instance.service, replace(record, used_at_s=self._unix_time_s()))
            else:
                self.instances.forget_stopped(instance.service)
            self._prune()

    def note_deregistration(self, sidecar: Service) -> None:
        self.deregistered[service_behind(sidecar)] = sidecar, DEREGISTERED_MINUTES
        self.deregistered = dict(tuple(self.deregistered.items())[-DEREGISTERED_MAX:])
        self.changes.tell()

    async def expire_deregistered(self) -> None:
        while True:
            await trio.sleep(60)
            if (former := self.deregistered) and self._stored.contact.has_leader():
                self.deregistered = {name: (sidecar, left - 1) for name, (sidecar, left) in former.items() if left}
                self.changes.tell()

    def save_instances(self) -> None:
        for name, record in tuple(self.by_name.items()):
            self._put(name, record)

    def remove(self, service: str) -> None:
        """Delete a record, as soon as no workload uses it."""
        if service in self.by_name:
            self._removed[service] = {instance.workload_id for instance in self.instances.of_service(service)}
            self._prune()

    def withdraw(self, lost: Set[str]) -> None:
        """Delete the records that need one of the names which the host has lost."""
        for name in [name for name, record in self.by_name.items() if not lost.isdisjoint(record.names)]:
            self._delete(name)

    def _prune(self) -> None:
        unused = self.by_name.keys() - {instance.service for instance in self.instances.registered.values()}
        by_age = sorted(unused - self._removed.keys(), key=lambda name: self.by_name[name].used_at_s)
        for name in by_age[:-UNUSED_MAX]:
            _LOG.warning("service %s needs a server for its next start: %d others have stopped since", name, UNUSED_MAX)
            self._delete(name)
        for name in unused & self._removed.keys():
            self._delete(name)

    def _put(self, name: str, record: ServiceRecord) -> None:
        record = replace(record, instances=self.instances.records(name))
        if record != self.by_name.get(name):
            self.by_name[name] = record
            self._stored.put(_PREFIX + name.encode(), record, "setting")
            self.changes.tell()

    def _delete(self, name: str) -> None:
        del self.by_name[name]
        self._removed.pop(name, None)
        self.instances.forget_stopped(name)
        self._stored.delete(_PREFIX + name.encode())
        self.changes.tell()
