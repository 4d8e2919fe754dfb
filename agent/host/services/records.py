"""The records of the services that run on this host as containers, units or commands.

A workload is registered only while it runs. Its service's record lasts until the service is removed, and shows that
the host may run the name. It reserves the sidecar's ports, so that callers on other hosts find the next instance even
if no server tells them. The agent also keeps the rules, the instances and the certificate of each record up to date
(`agent.host.sidecars.standby`). Any other service needs no record, because its registration lasts.
"""

import logging
from collections.abc import Callable, Collection, Set
from typing import Final

import msgspec
from msgspec.structs import replace

from agent.cluster.state.stored_inputs import StoredInputs
from agent.system.subscribers import Subscribers
from mesh.model.catalog import Service
from mesh.model.neighbours import service_behind
from mesh.model.workload_identity import required_names
from mesh.wire import Codec

_LOG = logging.getLogger("mesh.workloads")

UNUSED_MAX: Final = 128  # records without a workload; half of the default range of sidecar ports
PORTS_MAX: Final = 16  # of one record
_PREFIX: Final = b"service "


class ServiceRecord(msgspec.Struct, frozen=True, kw_only=True):
    """`sidecar` is the registration of the latest workload. `token` enrolled it, and is empty for the host's own."""

    sidecar: Service
    ports: tuple[int, ...]  # the next workload gets the first free one
    used_at_s: float
    token: str = ""

    def __repr__(self) -> str:
        return f"ServiceRecord({self.sidecar.service!r})"

    @property
    def names(self) -> tuple[str, ...]:
        return required_names(service_behind(self.sidecar), self.sidecar.meta)


_RECORDS: Final[Codec[ServiceRecord | None]] = Codec(ServiceRecord)


class ServiceRecords:
    """The records by service name. `host_token` returns the host's current token."""

    def __init__(
        self, stored: StoredInputs, unix_time_s: Callable[[], float], host_token: Callable[[], str] = str
    ) -> None:
        self.by_name: dict[str, ServiceRecord] = {}
        self.changes = Subscribers[[]]()
        self._stored = stored
        self._unix_time_s = unix_time_s
        self._host_token = host_token
        self._attached: dict[str, tuple[str, int]] = {}  # the service and the port, by proxy ID
        self._removed: set[str] = set()  # the records that end with their last workload

    def load(self) -> None:
        """Take over the previous agent's records."""
        records = (self._stored.get(key, _RECORDS, None) for key in self._stored if key.startswith(_PREFIX))
        self.by_name = {service_behind(record.sidecar): record for record in records if record is not None}
        self.changes.tell()

    def token_for(self, service: str) -> str:
        """Return the token that renews the certificate of a recorded service, or ""."""
        return self.by_name[service].token or self._host_token() if service in self.by_name else ""

    def owned_names(self) -> set[str]:
        """Return the names that the host's own token has been allowed to run."""
        return {name for record in self.by_name.values() if not record.token for name in record.names}

    def ports(self) -> set[int]:
        return {port for record in self.by_name.values() for port in record.ports}

    def attach(self, sidecar: Service, token: str) -> None:
        """Create or update the record of a workload's sidecar."""
        name, token = service_behind(sidecar), "" if token == self._host_token() else token
        former = self.by_name.get(name)
        if sidecar.service_id not in self._attached:
            self._removed.discard(name)
        self._attached[sidecar.service_id] = name, sidecar.port
        if former is None or (former.sidecar, former.token) != (sidecar, token):
            ports = tuple(dict.fromkeys((*(former.ports if former else ()), sidecar.port)))[-PORTS_MAX:]
            self._put(name, ServiceRecord(sidecar=sidecar, ports=ports, used_at_s=self._unix_time_s(), token=token))

    def detach(self, proxy_id: str, announced: Collection[int] = ()) -> None:
        """Note that a workload has ended. Its successor prefers the `announced` ports, and then that workload's."""
        name, last_port = self._attached.pop(proxy_id, ("", 0))
        if (record := self.by_name.get(name)) is not None:
            ports = sorted(record.ports, key=lambda port: (port not in announced, port != last_port))
            self._put(name, replace(record, ports=tuple(ports), used_at_s=self._unix_time_s()))
        self._prune()

    def remove(self, service: str) -> None:
        """Delete a record, as soon as no workload uses it."""
        self._removed.update({service} & self.by_name.keys())
        self._prune()

    def withdraw(self, lost: Set[str]) -> None:
        """Delete the records that need one of the names which the host has lost."""
        for name in [name for name, record in self.by_name.items() if not lost.isdisjoint(record.names)]:
            self._delete(name)

    def _prune(self) -> None:
        unused = self.by_name.keys() - {name for name, _ in self._attached.values()}
        by_age = sorted(unused - self._removed, key=lambda name: self.by_name[name].used_at_s)
        for name in by_age[:-UNUSED_MAX]:
            _LOG.warning("service %s needs a server for its next start: %d others have stopped since", name, UNUSED_MAX)
            self._delete(name)
        for name in unused & self._removed:
            self._delete(name)

    def _put(self, name: str, record: ServiceRecord) -> None:
        self.by_name[name] = record
        self._stored.put(_PREFIX + name.encode(), record, "setting")
        self.changes.tell()

    def _delete(self, name: str) -> None:
        del self.by_name[name]
        self._removed.discard(name)
        self._stored.delete(_PREFIX + name.encode())
        self.changes.tell()
