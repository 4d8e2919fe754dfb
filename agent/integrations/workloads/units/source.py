"""The systemd units and the commands of this host. Their state comes from systemd, so a restart loses nothing.

A unit's drop-in (mesh/workloads/units.py) sends `start-unit` before its first process, and mesh-unit@.service sends
`ready-unit` and `drain-unit`. mesh/workloads/unit_life.py has the phases.

All units share one table of rules and the loops that maintain it. Each unit's step in those loops is isolated, so an
internal error leaves that unit as it was. Only during its start does the error end the request, which keeps it stopped.
"""

import logging
import math
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NoReturn

import trio
from msgspec.structs import replace

from agent.integrations.workloads.agent_link import AgentLink, is_outage
from agent.integrations.workloads.connectivity import scan_interval_s
from agent.integrations.workloads.failed_calls import FailedCallReporter
from agent.integrations.workloads.hosts_file import write_hosts
from agent.integrations.workloads.resolvers import host_resolvers
from agent.integrations.workloads.source import NO_UNIT_RULES, PROCESS, TICK_S
from agent.integrations.workloads.systemd import (
    UnitState,
    has_start_job,
    mounts_hosts_file,
    read_definitions,
    run_program,
    show_with_sockets,
    update_drop_in,
)
from agent.integrations.workloads.units.addresses import UnitRoutes
from agent.integrations.workloads.units.confinement import apparmor_problem
from agent.integrations.workloads.units.missed_starts import note_missed_start, repeat_missed_starts
from agent.integrations.workloads.units.unit import EGRESS_FOLDER, HOSTS, PORTS_FOLDER, Unit
from agent.system.error_isolation import (
    InternalFailure,
    Tasks,
    is_backing_off,
    isolate,
    isolate_request,
    start_retrying,
)
from agent.system.net.listening import Listener
from agent.system.net.owned_table import OwnedTable
from agent.system.netns.network import Network
from agent.system.netns.requests import Request, RequestHandler
from agent.system.ticks import poll_on_ticks
from mesh.errors import ConfigError, MeshError, NotFound, ProtocolError, Refused
from mesh.model.discovered import address_digest
from mesh.model.host_workloads import WorkloadStatus
from mesh.model.internal_errors import Isolation, no_isolation
from mesh.workloads.bypasses import bypass_problem
from mesh.workloads.other_ports import OtherPorts
from mesh.workloads.unit_rules import OWNED_TABLE, TABLE, UnitPorts, unit_rules
from mesh.workloads.units import (
    HOSTS_FOLDER,
    UnitDefinition,
    companion_of,
    hosts_file,
    service_of_scope,
    template_of,
    workload_id,
)

_LOG = logging.getLogger("mesh.workloads")

_SYSTEMD_CGROUP: Final = "/init.scope"
_PORT_CHECK_S: Final = 5.0
_SIBLING_WAIT_S: Final = 4.0  # with the drain, less than TimeoutStopSec in mesh-unit@.service


class Units:
    """The source of units. One that is stopped stays registered, unless it is a template's instance or a command."""

    def __init__(self, agent: AgentLink, sidecar_user: int, reporter: FailedCallReporter) -> None:
        self._reporter = reporter
        self._agent = agent
        self._sidecar_user = sidecar_user
        self._definitions: dict[str, UnitDefinition] = {}
        self._units: dict[str, Unit] = {}
        self._lock = trio.Lock()  # for the units' cgroups, whose descriptors a script names
        self._network = Network(os.open("/proc/self/ns/net", os.O_RDONLY), TABLE)
        self._owned: OwnedTable | None = None
        self._has_rules = False
        self._routes = UnitRoutes()
        self._unloaded: set[str] = set()  # the units whose changed drop-ins systemd has not read
        self._hosts_inode = 0
        self._needs_load = False  # after an internal error
        self._unknown: set[str] = set()  # the units that an internal error has kept out of `_units`
        self._changed = trio.Event()  # a unit is starting or stopping
        self._ports_due_at = trio.current_time()

    @property
    def commands(self) -> Mapping[str, RequestHandler]:
        return {
            "load-unit": self._reload,
            "start-unit": self._start,
            "ready-unit": self._report_ready,
            "drain-unit": self._drain,
            "release-unit": self._release,
        }

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        for folder in (PORTS_FOLDER, EGRESS_FOLDER, Path(HOSTS_FOLDER)):
            folder.mkdir(parents=True, exist_ok=True)
        with suppress(ConfigError):  # without nft, there are none
            self._has_rules = await self._network.has_rules()
        await self._load()
        with isolate(PROCESS, "restoring rules and names"), suppress(MeshError, OSError):  # `repair` logs the latter
            if not self._has_rules:
                NO_UNIT_RULES.touch()
            await self._apply()  # at boot, the agent opens the units' ports next
        task_status.started()
        with isolate(PROCESS, "updating drop-ins"):  # each unit's next start repeats that
            await self._update_drop_ins(*self._definitions)  # a reload before READY=1 would undo `extend_timeout`
        async with trio.open_nursery() as nursery:
            tasks: Tasks = {
                "repeating the starts of units": partial(repeat_missed_starts, self._definition_of),
                "reading the listeners of units": self._follow_listeners,
                "counting the failed calls of units": partial(self._reporter.follow, self._network),
            }
            start_retrying(nursery, PROCESS, tasks)

    def _each(self, task: str, units: Iterable[Unit], starting: Unit | None = None) -> Iterator[tuple[Unit, Isolation]]:
        """Yield each unit that is not backing off from a task, and the context in which to do that task."""
        for unit in units:
            if unit is starting:
                yield unit, no_isolation(unit)
            elif not is_backing_off(unit.subject, task):
                yield unit, isolate(unit.subject, task, self._load_soon, expected=(MeshError, OSError))

    def _load_soon(self) -> None:
        self._needs_load = True

    def _publish(self, units: Iterable[Unit], starting: Unit | None = None) -> None:
        for unit, isolation in self._each("describing it to the agent", units, starting):
            with isolation:
                if unit.is_current:
                    self._agent.keep(unit.id, unit.wanted())

    async def _follow_listeners(self) -> NoReturn:
        changed_at = trio.current_time()
        while True:
            if (interval_s := scan_interval_s(changed_at)) < TICK_S:
                with trio.move_on_after(interval_s):
                    await self._changed.wait()
            else:
                await poll_on_ticks(lambda: self._units, TICK_S, self._changed)
            if self._changed.is_set():
                self._changed, changed_at = trio.Event(), trio.current_time()
            servers = [unit for unit in self._units.values() if unit.definition.has_port]
            tcp = self._listeners() if servers else None
            changed, has_moved = [], False
            for unit, isolation in self._each("reading its listeners", servers):
                with isolation:
                    former = unit.address, unit.port
                    if unit.definition.is_port_registered:
                        unit.adopt_port(tcp or (), (other.port for other in servers if other is not unit))
                    if unit.scan(tcp):
                        changed.append(unit)
                    has_moved |= former != (unit.address, unit.port)
            if has_moved:
                with suppress(MeshError, OSError):  # `repair` logs that
                    await self._apply()  # the rules precede the registration
            else:
                self._publish(changed)

    def _listeners(self) -> list[Listener] | None:
        with suppress(OSError):
            return self._network.listeners(limit=math.inf)
        return None

    def needs_repair(self) -> bool:
        return bool(self._units) or self._has_rules or self._needs_load

    async def repair(self) -> None:
        if self._needs_load:
            await self._load()
        await self._apply()
        # Replacing a file detaches the mounts on it.
        if self._units and HOSTS.stat().st_ino != self._hosts_inode:
            await self._load()
        if self._units and trio.current_time() >= self._ports_due_at:
            self._ports_due_at = trio.current_time() + _PORT_CHECK_S
            tcp, udp = self._network.listeners(), self._network.udp_listeners()
            for unit, isolation in self._each("reading its socket units", self._units.values()):
                with isolation:  # a socket unit gets a new cgroup at each start
                    self._needs_load |= bool(unit.activators) and unit.has_foreign_listener(tcp)
            if self._needs_load:
                await self._load()
            for unit, isolation in self._each("checking its port", self._units.values()):
                with isolation:
                    unit.check_port(tcp, udp, self._sidecar_user)
                    if unit.cgroup:
                        unit.egress.scan(self._network, OWNED_TABLE, unit.cgroup.inode)

    async def _reload(self, request: Request) -> None:
        """Apply the changed drop-in of a unit or a template."""
        name = _argument(request)
        await self._load()
        units = [one for one in self._units.values() if one.defined_by == name]
        for unit in units:
            unit.life.redefine()
            unit.is_released = unit.is_leaving = False
            await self._agent.enroll(unit.id, unit.spec())
        await self._apply()
        for unit in units:
            unit.require_names()
            if unit.label_problem and unit.definition.hosts_mode != "never":
                raise Refused(f"cannot add {name}: {unit.label_problem}")
        await self._update_drop_ins(name, is_added=True)
        await self._load()  # to mount the hosts files, which exist now

    async def _release(self, request: Request) -> None:
        """Open the ports of a unit or a template, and wait until the callers dial them directly."""
        for unit in [unit for unit in self._units.values() if unit.defined_by == _argument(request)]:
            if unit.is_listening and self._agent.is_connected:
                unit.is_released = True
                await self._apply()
                unit.is_leaving = True
                await self._agent.enroll(unit.id, unit.spec())

    async def _start(self, request: Request) -> None:
        name = _argument(request)
        try:
            with isolate_request(f"unit {name}", "starting it", partial(note_missed_start, name)):
                await self._admit(name)
        except InternalFailure as failure:
            if unit := self._units.get(name):
                unit.life.end_start(unit.life.run, str(failure))
            raise

    async def _admit(self, name: str) -> None:
        unit = await self._refresh(name)
        if self._unknown:  # unlike the Refused of `_set_rules`, this has the start repeated
            raise RuntimeError(f"no unit can get new rules until Mesh can read {min(self._unknown)}")
        if is_first := unit.life.begin_start():
            unit.egress.forget_destinations()
            unit.other_ports = OtherPorts()
            unit.life.end_start(unit.life.run, await self._enroll(unit))
        await self._apply(unit)
        if is_first:
            await self._update_drop_ins(unit.defined_by)
        if unit.life.failure:
            raise Refused(unit.life.failure)
        unit.require_names()
        unit.lacks_hosts_file = bool(unit.defined_by) and not mounts_hosts_file(unit.defined_by)
        unit.has_outdated_addresses = False

    async def _enroll(self, unit: Unit) -> str:
        """Return why a unit must not start, or ""."""
        try:
            unit.egress.follow(await self._agent.enroll(unit.id, unit.spec()))
        except MeshError as error:
            # With its rules and its earlier names, a unit is safe. Failing would keep it stopped after the outage.
            if not (unit.defined_by and is_outage(error) and unit.has_names()):
                return str(error) or "the agent has rejected it"
            _LOG.warning("%s starts with its earlier names, and is enrolled later: %s", unit.name, error)
        bypasses = unit.bypasses if unit.egress.mode == "enforce" else ()
        return bypass_problem(bypasses, unit.definition.meta, is_container=False)

    async def _report_ready(self, request: Request) -> None:
        name = _argument(request)
        with isolate_request(f"unit {name}", "reporting it as ready", self._load_soon):
            self._publish([await self._refresh(name)])

    async def _drain(self, request: Request) -> None:
        if (unit := self._units.get(_argument(request))) is None:
            return
        run = unit.life.run
        unit.life.begin_drain()
        # `systemctl restart` returns before the unit gets calls, so the next restart waits for that.
        with trio.move_on_after(_SIBLING_WAIT_S):
            while unit.is_running() and any(self._is_starting(one, unit) for one in self._units.values()):
                await self._agent.changed.wait()
        with isolate(unit.subject, "reading its listeners"):
            unit.scan(self._listeners())  # this request also follows a crash
        if not unit.is_running():
            await _read_result(unit)
        if self._units.get(unit.name) is unit:
            self._publish([unit])
        await self._agent.drain(unit.id)
        unit.life.end_drain(run)
        self._changed.set()
        self._agent.watch_successor(unit.id, partial(trio.to_thread.run_sync, has_start_job, unit.name))

    def _is_starting(self, unit: Unit, sibling: Unit) -> bool:
        is_same = unit.definition.service == sibling.definition.service
        if not (is_same and unit.port and unit.is_running() and unit.life.expects_calls):
            return False
        status = self._agent.statuses.get(unit.id)
        return not (status and status.ready and status.run == unit.life.run)

    async def _refresh(self, name: str) -> Unit:
        async with self._lock:
            names = name, companion_of(name.replace(".scope", ".service"))
            states = await trio.to_thread.run_sync(show_with_sockets, names)
            if name not in states or (unit := self._follow(states[name], states)) is None:
                raise NotFound(f"{name} has no valid definition; run `mesh service add NAME -unit {name}` again")
            return unit

    async def _load(self) -> None:
        """Read all drop-ins, and follow the units that they define."""
        async with self._lock:
            self._definitions = read_definitions()
            with suppress(FileNotFoundError):
                self._hosts_inode = HOSTS.stat().st_ino
            names = (*self._definitions, companion_of("*"), "mesh-run-*.scope")
            states = await trio.to_thread.run_sync(show_with_sockets, names)
            self._needs_load = False
            self._unknown.clear()
            for unit in [one for one in self._units.values() if one.defined_by]:
                if defined := self._definition_of(unit.name):  # these fields need no new registration
                    fields = "meta", "source_ip", "is_port_open", "joins_registration"
                    unit.definition = replace(unit.definition, **{name: getattr(defined[1], name) for name in fields})
                if defined != (unit.defined_by, unit.definition):
                    self._forget(unit)
            for state in (one for one in states.values() if one.control_group or one.id in self._definitions):
                with isolate(f"unit {state.id}", "reading its state", self._load_soon, expected=(OSError,)):
                    try:
                        if followed := self._follow(state, states):
                            await _mount_hosts_file(followed, state)
                            self._publish([followed])
                    except ConfigError as error:
                        _LOG.error("cannot enroll %s: %s", state.id, error)
            self._remove_unused_hosts_files()

    def _remove_unused_hosts_files(self) -> None:
        used = {hosts_file(definition.service, name) for name, definition in self._definitions.items()}
        used |= {unit.hosts_file for unit in self._units.values()}
        for path in {*map(str, Path(HOSTS_FOLDER).iterdir())} - used:
            if path == hosts_file(Path(path).stem):  # the service's next command may find the disk full
                continue
            with suppress(OSError):
                write_hosts(path, {}, HOSTS)  # a unit that has left the mesh may still have it mounted
            os.unlink(path)
            (EGRESS_FOLDER / Path(path).name).unlink(missing_ok=True)

    def _definition_of(self, name: str) -> tuple[str, UnitDefinition] | None:
        if service := service_of_scope(name):
            return "", UnitDefinition(service=service)
        found = (one for one in (name, template_of(name)) if one in self._definitions)
        return next(((one, self._definitions[one]) for one in found), None)

    def _follow(self, state: UnitState, states: Mapping[str, UnitState]) -> Unit | None:
        if (defined := self._definition_of(state.id)) is None:
            return None
        unit = self._units.get(state.id) or self._add(state.id, *defined)
        unit.is_current = False  # if a later step fails, it keeps its rules and its registration
        sockets = [states[name].control_group for name in state.sockets if name in states]
        try:
            unit.set_cgroup(state.control_group)
            unit.set_activators((_SYSTEMD_CGROUP, *sockets) if sockets else ())
        except ConfigError:  # this host has no cgroup v2
            self._forget(unit)
            raise
        unit.can_preserve_source_ip = self._network.can_rewrite
        companion = states.get(companion_of(unit.name), UnitState(id=""))
        is_ready = state.is_active and companion.active_state in ("activating", "active")
        unit.life.observe(state.invocation, companion.invocation, is_ready=is_ready)
        unit.state, unit.apparmor_problem = state, apparmor_problem(state)
        unit.follow_result(state)
        unit.scan(self._listeners())
        self._changed.set()
        unit.is_current = True
        return unit

    def _add(self, name: str, defined_by: str, definition: UnitDefinition) -> Unit:
        try:
            unit = self._units[name] = Unit(name, defined_by, definition)
        except ConfigError:
            raise
        except Exception:
            known_id = workload_id(definition.service, name)
            if self._has_rules and os.path.exists(PORTS_FOLDER / known_id):  # the previous process's rules have it
                self._unknown.add(name)
                self._agent.retain(known_id)
            raise
        self._unknown.discard(name)
        self._agent.retain(unit.id)
        return unit

    def _forget(self, unit: Unit) -> None:
        del self._units[unit.name]
        unit.set_cgroup("")
        unit.set_activators(())
        self._agent.remove(unit.id)
        (PORTS_FOLDER / unit.id).unlink(missing_ok=True)
        unit.discovery_file.unlink(missing_ok=True)
        unit.rules_file.unlink(missing_ok=True)

    async def _apply(self, starting: Unit | None = None) -> None:
        """Make the registrations, the rules and the hosts files match the units. Raises the errors of `starting`."""
        async with self._lock:
            for unit in [unit for unit in self._units.values() if unit.is_current and not unit.is_running()]:
                if unit.cgroup and unit.defined_by == unit.name:
                    await _read_result(unit)
                unit.set_cgroup("")
                unit.life.exit()
                if unit.defined_by != unit.name:
                    self._forget(unit)
            statuses = self._agent.statuses
            enrolled = {unit: statuses[unit.id] for unit in self._units.values() if unit.id in statuses}
            # The agent reuses the port of a unit that it no longer has, and the port decides the identity.
            taken = {status.outbound_port for status in statuses.values()}
            for unit in self._units.values():
                if unit.id in statuses and not unit.life.failure:
                    unit.set_outbound_port(statuses[unit.id].outbound_port)
                elif unit.life.failure or unit.outbound_port in taken:
                    unit.set_outbound_port(0)
            modes, ports = [], dict[Unit, UnitPorts]()
            current = (unit for unit in self._units.values() if unit.is_current)
            for unit, isolation in self._each("updating its rules", current, starting):
                with isolation:
                    unit.egress.follow(status := self._agent.current(unit.id))
                    if unit in enrolled and unit.follow_discovery(enrolled[unit]):
                        self._changed.set()
                    ports[unit] = unit.ports(status, logs=self._reporter.is_supported)
                    unit.store_ports(ports[unit])
                    modes.append((unit.egress, unit.egress.mode, unit.egress.routed))
            await self._set_rules([ports.get(unit) or unit.former_ports() for unit in self._units.values()])
            NO_UNIT_RULES.unlink(missing_ok=True)
            for egress, mode, routed in modes:
                egress.applied, egress.applied_routed = mode, routed
            for unit in enrolled.keys() & ports:
                unit.captured_digest = address_digest(ports[unit].captured)
            if self._units and not HOSTS.exists():
                HOSTS.touch(0o644)  # a minimal image has none, and a mount needs a file
            for unit, isolation in self._each("updating its names", enrolled, starting):
                with isolation:
                    await self._write_names(unit, enrolled[unit])
            self._publish(self._units.values(), starting)

    async def _write_names(self, unit: Unit, status: WorkloadStatus) -> None:
        unit.host_address = status.host_address or unit.host_address
        if status.hosts is not None:
            resolver = self._agent.unused_names
            names, unit.dns_warnings = await resolver.yield_to_dns(status.hosts, status.learning_names)
            unit.has_own_intention = any("." not in name for name in names.keys() - status.wildcard_names)
            unit.write_names(names, resolver.among(status.denied_hosts), self._agent.virtual_network)

    async def _update_drop_ins(self, *names: str, is_added: bool = False) -> None:
        """Rewrite outdated drop-ins. A change during ExecCondition applies to that start.

        Reloading systemd concerns the whole host, so only a command or a start causes it, and never an intention alone.
        """
        units, problem = [one for one in self._units.values() if one.defined_by in names], ""
        try:
            for name in self._definitions.keys() & names:
                needs_mount = any(one.needs_mount(is_added=is_added) for one in units if one.defined_by == name)
                if update_drop_in(name, self._definitions[name], needs_mount=needs_mount):
                    self._unloaded.add(name)
            if not (pending := set(self._unloaded)).isdisjoint(names):
                await trio.to_thread.run_sync(run_program, "systemctl", "daemon-reload")
                self._unloaded -= pending
        except (MeshError, OSError) as error:
            problem = f"its drop-in could not be updated, which its next start tries again: {error}"
            _LOG.error("cannot update the drop-in of %s: %s", ", ".join(names), error)
        for unit in units:
            unit.drop_in_problem = problem

    async def _set_rules(self, ports: Sequence[UnitPorts]) -> None:
        if self._unknown:
            raise Refused(f"new rules would lack {min(self._unknown)} after an internal error; run `mesh check`")
        if not (ports or self._has_rules):
            return
        # Until the first enrollment, the range is only the default, which this host's network may use.
        is_known = any(unit.outbound_port or unit.has_names() for unit in self._units.values())
        network = self._agent.virtual_network if is_known else ""
        callees = [unit for unit in self._units.values() if unit.definition.source_ip.startswith("caller")]
        if callees:
            self._routes.add(max(unit.host_address for unit in callees))
        self._owned = self._owned or OwnedTable(OWNED_TABLE)
        rules = partial(
            unit_rules,
            ports,
            self._sidecar_user,
            network,
            resolvers=host_resolvers(),
            preserves_source_ip=bool(callees) and self._network.can_rewrite,
        )
        owned = rules(is_owned=True) if ports else ""
        if owned != self._owned.script:
            await trio.to_thread.run_sync(self._owned.replace, owned)
        if ports:
            if await self._network.set_rules(rules()):
                _LOG.info("restored the nftables table %s, which another program had changed", TABLE)
            self._network.route_virtual_ips(self._agent.virtual_network)
        else:
            self._network.unroute_virtual_ips()
            self._routes.delete()
            await self._network.remove_rules()
        self._has_rules = bool(ports)


async def _read_result(unit: Unit) -> None:
    with suppress(MeshError, OSError, KeyError):  # the unit is then reported as stopped
        unit.follow_result((await trio.to_thread.run_sync(show_with_sockets, [unit.name]))[unit.name])


async def _mount_hosts_file(unit: Unit, state: UnitState) -> None:
    """Give a running unit its hosts file. That fails unless the unit has a mount namespace."""
    unit.lacks_hosts_file = state.lacks_hosts_file(unit.hosts_file)
    if unit.lacks_hosts_file and not (unit.definition.hosts_mode == "never" or unit.label_problem):
        command = ("systemctl", "bind", "--read-only", unit.name, unit.hosts_file, str(HOSTS))
        with suppress(MeshError):
            await trio.to_thread.run_sync(run_program, *command)
            unit.lacks_hosts_file = False


def _argument(request: Request) -> str:
    if len(request.arguments) != 1:
        raise ProtocolError(f"{request.command} takes the name of one unit")
    return request.arguments[0]
