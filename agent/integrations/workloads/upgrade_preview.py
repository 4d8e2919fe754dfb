"""The changes that an upgrade from 0.5.0 makes to this host's containers and units. It only reads, and needs root."""

import os
import socket
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from typing import Final

import trio

from agent.common.http.api_client import ApiError
from agent.integrations.workloads.container import RECORDS, Container, Record
from agent.integrations.workloads.engine import Details, Engine, decode, local_engines
from agent.integrations.workloads.hosts_file import OWN_BYTES_MAX, require_small
from agent.integrations.workloads.systemd import units_by_port
from agent.integrations.workloads.units.drop_ins import read_definitions
from agent.system.net.listening import listeners
from agent.system.progress import move_on_unless_starved
from mesh.errors import ConfigError, MeshError, NotFound, Unreachable
from mesh.model.host_workloads import WorkloadList, WorkloadStatus
from mesh.proxyconfig.plain_names import NameAddresses
from mesh.workloads.hosts import add_names, conflict_warnings
from mesh.workloads.labels import RUNTIME
from mesh.workloads.neighbours import Member, Neighbours
from mesh.workloads.units import hosts_file, template_of

_ENGINE_S: Final = 30.0  # for all containers of one engine

_Change = tuple[str, str]  # a workload, and a description


def preview(enrolled: WorkloadList) -> Iterator[_Change]:
    """Yield the changes. Raises MeshError or OSError."""
    if RECORDS.exists():
        statuses = {one.id: one for one in enrolled.workloads}
        records = [decode(path.read_bytes(), Record) for path in RECORDS.glob("*.json")]
        for engine in local_engines():
            own = {one.id: one for one in records if one.engine == engine.name}
            try:
                yield from trio.run(_engine_changes, engine, own, statuses)
            except Unreachable:
                if own:  # otherwise it is stopped or not installed
                    raise
    if units := [one for one in enrolled.workloads if one.kind == "unit"]:
        yield from _unit_changes(units)


async def _engine_changes(
    engine: Engine, records: Mapping[str, Record], statuses: Mapping[str, WorkloadStatus]
) -> list[_Change]:
    details, members, found = {}, {}, []
    with move_on_unless_starved(_ENGINE_S) as scope:
        for listed in await engine.containers():
            with suppress(ApiError):  # it was removed meanwhile
                details[listed.id] = await engine.inspect(listed.id)
        for key, one in details.items():
            labels = records[key].labels if key in records else None
            try:
                if labels or one.host_config.runtime == RUNTIME:
                    labels = await engine.labels(one, None)
            except (ConfigError, NotFound) as error:
                keeps_labels = labels and isinstance(error, NotFound)
                found.append((key, str(error) if keeps_labels else f"its next start will fail: {error}"))
            members[key] = Member(names=one.dns_names, labels=labels, links=one.links)
    if scope.cancelled_caught:
        raise Unreachable(f"{engine.name} did not describe its containers within {_ENGINE_S:g} s")
    near = Neighbours(members)
    for key in sorted(records.keys() & details.keys()):
        try:
            found += ((key, text) for text in _container_changes(records[key], details[key], near, statuses))
        except (MeshError, OSError) as error:  # one container must not hide the changes of others
            found.append((key, f"its /etc/hosts may not be updated: {error}"))
    return [(f"container {details[key].name.lstrip('/')}", text) for key, text in found]


def _container_changes(
    record: Record, details: Details, near: Neighbours, statuses: Mapping[str, WorkloadStatus]
) -> Iterator[str]:
    with closing(Container(record)) as container:
        container.update(details)
        yield from container.udp_warnings()
    if status := statuses.get(container.workload_id):
        with open(os.open(record.hosts_file, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
            require_small(data := file.read(OWN_BYTES_MAX + 1))
        names, warnings = _current_names(data, status)
        kept = near.host_names(record.id, status.service, status.hosts or {}, NameAddresses({}))
        lost = [name for name, address in names.items() if kept.get(name) != address]
        yield from (*warnings, *conflict_warnings(lost, "a container in its network"))


def _current_names(hosts: bytes, status: WorkloadStatus) -> tuple[dict[str, str], tuple[str, ...]]:
    """Return the names in a hosts file that lead to services, and the warning about those that hide its own entries."""
    text = hosts.decode("ascii", "replace")
    entries = {tuple(line.split()[:2]) for line in text.splitlines()}
    names = {name: address for name, address in (status.hosts or {}).items() if (address, name) in entries}
    return names, conflict_warnings(add_names(text, names)[1], "an entry in its /etc/hosts")


def _unit_changes(units: list[WorkloadStatus]) -> Iterator[_Change]:
    definitions, tcp = read_definitions(), units_by_port()
    closed = []
    for unit in units:
        subject, name = f"unit {unit.name}", unit.name if unit.name in definitions else template_of(unit.name)
        with suppress(FileNotFoundError), open(hosts_file(unit.service, name), "rb") as file:
            yield from ((subject, text) for text in _current_names(file.read(), unit)[1])
        for port in unit.ports:
            if port in tcp and tcp[port].isdisjoint((unit.name, "init.scope")):  # systemd listens for a socket unit
                yield subject, f"the listener on port {port} is not in the unit's cgroup, and gets no calls"
            if name in definitions and not definitions[name].is_port_open:
                closed.append((subject, port))
    # This comes last, because some kernels cannot list UDP sockets.
    udp = {one.port for family in (socket.AF_INET, socket.AF_INET6) for one in listeners(family, is_udp=True)}
    for subject, port in closed:
        if port in udp:
            yield subject, f"UDP port {port} is in use, but closed; add the unit with -open-port"
