"""One running container: its process, its network namespace and its hosts file."""

import os
import re
import signal
import time
from collections.abc import Collection, Iterator
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Final

import msgspec
import trio

from agent.root.container_names import ContainerNames
from agent.root.egress import WorkloadEgress
from agent.root.engine import UNSTOPPED_FILE, Bundle, Config, Details, Engine, RuntimeState, decode
from agent.root.isolated_networks import isolation_at_start
from agent.root.resolvers import (
    HOSTS_MAX,
    container_dns,
    container_resolvers,
    host_resolvers,
    upstream_dns,
)
from agent.root.source import RUN_DIR
from agent.root.source_ip_defaults import with_default_source_ip
from agent.system.net.listening import Listener
from agent.system.netns.network import Network
from agent.system.syscalls import pidfd_open
from mesh.authz.bypasses import open_ports_meta
from mesh.capture.redirection import OUTBOUND_PORT
from mesh.capture.source_ip import NO_REWRITING
from mesh.dns.stub import StubSettings
from mesh.errors import MeshError
from mesh.model.addresses.discovered import Address, address_digest
from mesh.model.addresses.neighbours import interfaces_in
from mesh.model.addresses.ports import PORTS_MAX
from mesh.model.catalog import VIRTUAL_NETWORK
from mesh.model.host_workloads import PROJECT_KEY, SOURCE_IP_HINT, Health, WorkloadSpec, WorkloadStatus
from mesh.workloads.bypasses import HAS_NET_RAW
from mesh.workloads.container_rules import Reachability, container_rules
from mesh.workloads.crash_loop import CrashLoop
from mesh.workloads.hosts import RANGE_CHANGED
from mesh.workloads.labels import CONTAINER_TABLE, OPEN_PORTS, PORT, SERVICE, SOURCE_IP, Labels, sidecar_port
from mesh.workloads.lasting_ports import LastingPorts
from mesh.workloads.other_ports import EPHEMERAL_PORT_MIN, OtherPorts

RECORDS: Final = RUN_DIR / "containers"
EGRESS_FILE: Final = "mesh-egress"  # beside the hosts file, so that the engine removes it
_HEALTH: Final[dict[str, Health]] = {
    "": "passing",
    "healthy": "passing",
    "starting": "starting",
    "unhealthy": "unhealthy",
}
CANNOT_RUN: Final = 126, 127  # the exit statuses for a program that is not executable, or is missing
_CRASHES_FILE: Final = "mesh-crashes.json"
_WARNINGS_MAX: Final = 16  # a range of published ports has one for each
_ENDING_SIGNALS: Final = signal.SIGKILL, signal.SIGINT, signal.SIGQUIT
_DOCKER_DNS: Final = "127.0.0.11"


class LateStart(msgspec.Struct, frozen=True, kw_only=True):
    """The origin of a container that has started without the runtime. See `late_starts`."""

    project: str
    compose_service: str
    advice: str  # how it gets the runtime


class Record(msgspec.Struct, kw_only=True):  # mutable: it follows the engine's reports
    """The stored state of a container, so that the next process can adopt it. Fields are only added, with defaults."""

    id: str
    engine: str
    name: str
    pid: int
    started: str  # with `pid`, it identifies the process
    labels: Labels
    hosts_file: str
    hostname: str
    health: str  # the engine's: starting, healthy, unhealthy or paused, or "" without a HEALTHCHECK
    stop_signal: str
    closed_ports: tuple[int, ...] = ()  # published, but not open
    has_host_dns: bool = False  # it has no name servers or search domains of its own
    resumed: int = 0  # how often it has outlived a drain
    virtual_network: str = VIRTUAL_NETWORK  # at its start
    # Those of an automatic container, from before its first instruction or from the engine. It could add others itself.
    interfaces: tuple[str, ...] = ()
    neighbours: dict[str, bool] = {}  # the addresses that its sidecar serves, and whether they may call it
    guests: dict[str, tuple[str, bool]] = {}  # the ID at each address of a guest, and whether it may call
    has_pending_labels: bool = False  # see `label_effects`
    outbound_port: int = OUTBOUND_PORT
    bypasses: tuple[str, ...] = (HAS_NET_RAW,)
    resolvers: tuple[str, ...] = ()
    dns: StubSettings | None = None  # those at its start, if known; it may have edited its files since
    upstream_dns: StubSettings | None = None
    deferral: tuple[float, float] | None = None  # the Unix times between which its start was deferred
    has_missed_checks: bool = False  # its HEALTHCHECK could not run while it was deferred, and has not passed since
    source_interfaces: tuple[str, ...] = ()  # like `interfaces`, for a container with `mesh.service`
    exposed_ports: tuple[int, ...] = ()
    crashes: CrashLoop = CrashLoop()
    captured: tuple[Address, ...] = ()
    late: LateStart | None = None
    isolated_subnets: tuple[str, ...] = ()  # of all the engine's networks without `icc`
    # Only the migrations read these two. If repeated, they would otherwise open UDP ports and change source addresses.
    closes_udp: bool = True
    is_earlier_service: bool = False

    @property
    def workload_id(self) -> str:
        return f"{self.labels.service}-{self.id[:12]}"

    @property
    def namespace(self) -> str:
        """The broker's name for its network namespace."""
        return f"{self.id[:12]}-{self.pid}"


def instance_meta(labels: Labels) -> dict[str, str]:
    return labels.meta | ({PROJECT_KEY: labels.project} if labels.project else {})


def start_time(pid: int) -> str:
    """Return when a process started, in clock ticks. Raises OSError."""
    return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[19].decode()


async def new_record(
    engine: Engine, state: RuntimeState, bundle: Bundle, details: Details, virtual_network: str
) -> Record:
    """Return the record of a container whose first process waits. Raises MeshError or OSError."""
    record = Record(
        id=state.id,
        engine=engine.name,
        name=details.name.lstrip("/") or state.id[:12],
        pid=state.pid,
        started=start_time(state.pid),
        labels=with_default_source_ip(await engine.labels(details, bundle.hosts_file().parent)),
        hosts_file=str(bundle.hosts_file()),
        hostname=bundle.hostname,
        has_host_dns=details.host_config.has_host_dns,
        health="starting" if details.config.has_healthcheck else "",
        stop_signal=str(details.config.stop_signal),
        exposed_ports=tuple(sorted(details.exposed_ports("tcp"))),
        has_pending_labels=True,
        bypasses=bundle.bypasses(may_drop=not (engine.name == "Podman" or details.host_config.adds_net_raw)),
        resolvers=container_resolvers(Path(bundle.source_of("/etc/resolv.conf")), details.host_config.dns or ()),
        virtual_network=virtual_network,
        crashes=_count_crashes(bundle.hosts_file().with_name(_CRASHES_FILE), details),
    )
    if record.labels.admits_neighbours:
        record.isolated_subnets = await isolation_at_start(engine, details)
    record.outbound_port = sidecar_port(record.labels)
    record.upstream_dns = _upstream_dns(Path(bundle.source_of("/etc/resolv.conf")), details)
    record.dns = container_dns(
        record.upstream_dns, bundle.hosts_file(), has_docker_dns=engine.name == "Docker" and bool(details.dns_names)
    )
    return record


def _count_crashes(path: Path, details: Details) -> CrashLoop:
    """Return the crashes before a start. The engine deletes their file with the container."""
    crashes = CrashLoop()
    with suppress(MeshError, OSError):
        crashes = decode(path.read_bytes(), CrashLoop)
    if details.state.restarting and details.state.exit_code:
        crashes = crashes.after_crash(time.time())
        with suppress(OSError):  # a full disk must not prevent a start
            path.write_bytes(msgspec.json.encode(crashes))
    return crashes


def _upstream_dns(path: Path, details: Details) -> StubSettings:
    return upstream_dns(path, details.host_config.dns or (), details.host_config.dns_search or ())


class Container:
    """An open container. The constructor raises OSError if its process has exited."""

    def __init__(self, record: Record) -> None:
        self.record = record
        self.service = record.labels.service
        self.workload_id = record.workload_id
        self.run = f"{record.pid}-{record.started}"
        self.namespace = record.namespace
        self.virtual_network = record.virtual_network  # in its rules
        self.changed = trio.Event()  # the engine has reported an event
        self.is_stopping = self.ignores_signal = False
        self.stored = b""  # the record in its file
        self.names = ContainerNames(record.hosts_file, record.hostname)
        self.conflicts: tuple[str, ...] = ()  # the warnings about names that its neighbours have
        self.effect_warnings: tuple[str, ...] = ()
        self.address = "127.0.0.1"  # to which its sidecar connects
        self.listening: dict[str, tuple[int, ...]] = {}  # the ports at each of its addresses
        self.bound: dict[int, str] = {}  # the addresses of the ports that do not listen at `address`
        self.reach = Reachability()
        self.captured_digest = 0  # of its rules
        self.logs_refusals = False
        self.is_held = False  # its program already runs, so its connections must wait for its enrollment
        self.config = Config()
        self._inspected: tuple[str, ...] = ()  # its interfaces
        self.early_status: int | None = None  # of the HEALTHCHECK, when Mesh last ran it during a restart
        self._has_failed_check = False  # in the engine's latest run, which may have come too early
        self.unstopped_file = Path(record.hosts_file).with_name(UNSTOPPED_FILE)
        self.egress = WorkloadEgress(Path(record.hosts_file).with_name(EGRESS_FILE))
        record.resolvers = record.resolvers or container_resolvers(Path(record.hosts_file).with_name("resolv.conf"))
        self.follow_egress(None)
        self._applied: tuple[Labels, Reachability] | None = None
        self._setting_rules = trio.Lock()
        self._scanned: object = None
        self._other_ports = OtherPorts()
        self._lasting, self._lasting_reachable = LastingPorts(), LastingPorts()  # with and without those on loopback
        self._exposed_udp: set[int] = set()
        self._used_udp: set[int] = set()  # published, or exposed and once seen to listen
        self.process = pidfd_open(record.pid)
        try:
            if start_time(record.pid) != record.started:
                raise ProcessLookupError(f"process {record.pid} has exited")
            self.network = Network(os.open(f"/proc/{record.pid}/ns/net", os.O_RDONLY), CONTAINER_TABLE)
        except OSError:
            os.close(self.process)
            raise

    @property
    def subject(self) -> str:
        """Its name in the reports of internal errors."""
        return f"container {self.record.name}"

    def close(self) -> None:
        """Close the descriptors."""
        os.close(self.process)
        self.network.close()

    @property
    def assigned(self) -> tuple[str, ...]:
        """Its interfaces in the engine's networks, even if it can have no neighbours."""
        return self.record.interfaces or self._inspected

    @property
    def rules(self) -> str:
        return container_rules(
            self.record.labels,
            self.virtual_network,
            self.reach,
            outbound_port=self.record.outbound_port,
            logs_refusals=self.logs_refusals,
            can_rewrite=self.network.can_rewrite,
            can_probe=self.network.can_probe,
            is_held=self.is_held,
        )

    def follow_egress(self, status: WorkloadStatus | None) -> None:
        """Update the egress mode, the resolvers and the captured addresses for its next rules."""
        self.egress.follow(status)
        resolvers = () if self.egress.is_direct else sorted({*self.record.resolvers, *host_resolvers()})
        if status is not None and status.captured is not None:
            self.record.captured = status.captured
        self.reach = msgspec.structs.replace(
            self.reach,
            egress_mode=self.egress.mode,
            egress_ports=self.egress.ports,
            routed_ports=self.egress.routed,
            resolvers=tuple(resolvers),
            captured=self.record.captured,
        )

    async def set_rules(self, virtual_network: str) -> bool:
        """Set its rules and its route. Return True if another program had changed the rules."""
        self.virtual_network = virtual_network
        self.network.route_virtual_ips(virtual_network)
        async with self._setting_rules:
            self._read_direct_traffic()
            reach, was_changed = self.reach, await self.network.set_rules(self.rules)
            self.egress.applied, self.egress.applied_routed = reach.egress_mode, reach.routed_ports
            self.captured_digest = address_digest(reach.captured)
            return was_changed

    async def update_rules(self) -> None:
        """Set its rules if their inputs have changed. Only `set_rules` repeats a failed attempt."""
        async with self._setting_rules:
            if self._applied != (inputs := (self.record.labels, self.reach)):
                self._read_direct_traffic()
                with suppress(MeshError, OSError):
                    await self.network.update_rules(self.rules)
                    self.egress.applied, self.egress.applied_routed = inputs[1].egress_mode, inputs[1].routed_ports
                    self.captured_digest = address_digest(inputs[1].captured)
                self._applied = inputs

    def _read_direct_traffic(self) -> None:
        """Read the destinations that its rules have recorded, because new rules start with empty sets."""
        if self.egress.applied == self.egress.mode:
            with suppress(OSError):  # the rules matter more
                self.egress.scan(self.network, CONTAINER_TABLE)

    def scan(self) -> bool:
        """Read its address and its listeners, and return whether its reachable ports have changed. Raises OSError."""
        addresses, listeners = [one.partition("/")[0] for one in self.record.interfaces], self.network.listeners()
        self.address = next((one for one in addresses or self.network.addresses() if ":" not in one), "127.0.0.1")
        new_udp = set() if self.record.labels.is_automatic else self._exposed_udp - self._used_udp
        new_udp = new_udp and new_udp & {one.port for one in self.network.udp_listeners()}
        self._used_udp |= new_udp
        ports = {tcp.port for tcp in listeners if tcp.address != _DOCKER_DNS} - {self.record.outbound_port}
        declared, exposed, now = self.record.labels.ports, self.record.exposed_ports, time.monotonic()
        self._lasting.observe(ports, now)
        lasting = self._lasting.ports | ports.intersection(declared)
        has_changed = self._other_ports.observe(declared, lasting, exposed, now) or bool(new_udp)
        has_changed |= self._follow_listeners(addresses, listeners)
        return self._lasting_reachable.observe(self._reachable_ports, now) or has_changed

    @property
    def _reachable_ports(self) -> set[int]:
        return {*self.listening.get(self.address, ()), *self.bound}

    def _follow_listeners(self, addresses: list[str], listeners: Collection[Listener]) -> bool:
        """Update `listening` and `bound`, and return whether they have changed."""
        if self._scanned == (scanned := (addresses, self.address, listeners)):
            return False
        self._scanned, former = scanned, self.listening
        self.listening = {
            address: tuple(
                sorted({one.port for one in listeners if one.accepts(address)} - {self.record.outbound_port})
            )
            for address in {self.address, *addresses}
        }
        others = ((port, one) for one in addresses if ":" not in one for port in self.listening[one])
        self.bound = {port: address for port, address in others if port not in self.listening[self.address]}
        return self.listening != former

    def is_stopped_by(self, name: str) -> bool:
        """Return whether a signal, by number or name, asks the container to exit. Others, such as SIGHUP, do not."""
        return _signal_number(name) in (signal.SIGTERM, _signal_number(self.record.stop_signal))

    def note_signal(self, name: str) -> None:
        """Store whether an exit after this signal is a crash. A run that has got none passes no name."""
        with suppress(OSError):  # a full disk must not prevent a start or a stop
            if name and (self.is_stopped_by(name) or _signal_number(name) in _ENDING_SIGNALS):
                self.unstopped_file.unlink()
            elif not self.is_stopping:
                self.unstopped_file.write_text(name)

    def begin_stop(self, signal_name: str) -> None:
        """Note a stop signal. The kernel discards it unless the first process catches or awaits it. Raises OSError."""
        self.is_stopping, folder = True, Path(f"/proc/{self.record.pid}")
        masks = re.findall(rb"(?m)^Sig(?:Cgt|Blk):\s*(\w+)", (folder / "status").read_bytes())
        bit = 1 << max(0, _signal_number(signal_name) - 1)
        is_caught = any(int(mask, 16) & bit for mask in masks)
        self.ignores_signal = not is_caught and b"sigtimedwait" not in (folder / "wchan").read_bytes()

    def update(self, details: Details) -> None:
        """Take over the result of `inspect`."""
        record, health = self.record, details.state.health
        former = record.health
        record.health = (health.status if health else "") or "starting" if details.config.has_healthcheck else ""
        if record.health != former and self.early_status == 0:
            self.early_status = None  # the engine's result is newer
        self.config, self._inspected = details.config, details.interfaces
        self._has_failed_check = bool(health and health.log and health.log[-1].exit_code)
        record.has_missed_checks &= record.health != "healthy"
        if details.state.paused:  # the kernel still accepts its connections
            record.health = "paused"
        record.has_host_dns = details.host_config.has_host_dns
        record.upstream_dns = record.upstream_dns or _upstream_dns(
            Path(record.hosts_file).with_name("resolv.conf"), details
        )
        record.name = details.name.lstrip("/") or record.name
        record.stop_signal = str(details.config.stop_signal)
        labels = record.labels = details.with_ports(record.labels)
        if details.state.running and details.state.pid == record.pid:
            self.set_interfaces(details.interfaces)
        record.exposed_ports = tuple(sorted(details.exposed_ports("tcp")))
        opened = {*labels.open_ports, *labels.published_ports}
        record.closed_ports = tuple(sorted(details.published_ports("tcp") - opened))
        self._exposed_udp = details.exposed_ports("udp")
        self._used_udp |= details.published_ports("udp")

    def set_interfaces(self, interfaces: tuple[str, ...]) -> None:
        if self.record.labels.is_automatic:
            self.record.interfaces = interfaces
        else:
            self.record.source_interfaces = interfaces

    def _source_ip(self) -> tuple[bool, dict[str, tuple[str, str]]]:
        """Return its sidecar's `preserve_source_ip`, and the hint if callers appear local."""
        labels = self.record.labels
        text = f"callers from other hosts appear local, at {'its host' if labels.is_automatic else 'its own address'}"
        fix = f"to show it their addresses, set the label {SOURCE_IP}=caller"
        if not (self.address != "127.0.0.1" and self.network.has_default_route()):
            text, fix = f"{text}, because it has no default route", "connect it to a network that is not internal"
        elif labels.source_ip != "local":
            return self.network.can_rewrite, {}  # a warning reports a kernel that cannot
        return False, {SOURCE_IP_HINT: (text, fix)} if labels.ports else {}

    def spec(self) -> WorkloadSpec:
        """Return the registration. Raises OSError.

        The sidecar connects to the container's own address, as its neighbours did. Applications trust 127.0.0.1 more.
        """
        record, labels, listening = self.record, self.record.labels, self._reachable_ports
        is_excused = record.has_missed_checks and record.health == "unhealthy"
        health = "starting" if is_excused else _HEALTH.get(record.health, "critical")
        if health in ("starting", "unhealthy") and self.early_status == 0:
            health = "passing"
        is_broken = self.early_status in CANNOT_RUN or (self.is_stopping and self._has_failed_check)
        preserves_source_ip, hints = self._source_ip()
        declares_no_port = labels.infers_ports and not labels.ports and bool(record.interfaces)
        return WorkloadSpec(
            service=labels.service,
            kind="container",
            project=labels.project if labels.is_automatic else "",
            name=record.name,
            run=f"{self.run}-{record.resumed}",
            ports=labels.ports,
            closed_ports=tuple(port for port in labels.ports if port not in listening),
            optional_ports=labels.infers_ports,
            listening_ports=tuple(sorted(self._lasting_reachable.ports))[:PORTS_MAX] if declares_no_port else (),
            interfaces=record.interfaces,
            admits_neighbours=labels.admits_neighbours,
            isolated_interfaces=interfaces_in(record.interfaces, record.isolated_subnets),
            outbound_port=record.outbound_port,
            has_ipv6=any(":" in one for one in self.network.addresses()),
            egress_hosts=labels.egress,
            dns=record.dns.lines() if record.dns else (),
            egress_mode=self.egress.applied,
            routed_ports=self.egress.applied_routed.numbers,
            captured_digest=self.captured_digest,
            address=self.address,
            preserves_source_ip=preserves_source_ip,
            source_interfaces=record.source_interfaces,
            other_ports=self._other_ports.listed,
            is_opening_ports=self._other_ports.is_opening,
            hints=hints | self._other_ports.hints(f"if callers need one, add it to the label {PORT}"),
            meta=instance_meta(labels)
            | open_ports_meta((*labels.open_ports, *labels.published_ports), labels.open_udp_ports),
            check_path=labels.check_path,
            network_namespace=self.namespace,
            health=health,
            process=self.run,
            ignores_signal=self.ignores_signal,
            can_rewrite=self.network.can_rewrite,
            has_broken_check=is_broken and health != "passing",
            warnings=self._warnings(),
            own_hosts=self.names.own_hosts,
        )

    def _warnings(self) -> tuple[str, ...]:
        warnings = [
            f"its published port {port} rejects connections; remove it from `ports:`, "
            f"or accept plaintext with the label {OPEN_PORTS}={port}"
            for port in self.record.closed_ports
        ]
        if not self.network.can_rewrite and (self.record.labels.ports or any(self.listening.values())):
            warnings.append(NO_REWRITING)
        if self.virtual_network != self.record.virtual_network:
            warnings.append(RANGE_CHANGED)
        if self.egress.mode == "observe":
            if self.record.dns is None:
                warnings.append(
                    "suggested egress rules would ignore its DNS settings and extra_hosts; restart it first"
                )
            elif len(self.record.dns.hosts) >= HOSTS_MAX:
                warnings.append(
                    f"suggested egress rules would use only {HOSTS_MAX} names of its /etc/hosts; shorten it"
                )
        if late := self.record.late:
            warnings.append(
                f"it joined only after its start, and gets no drain, for lack of the runtime; {late.advice}"
            )
        if self.record.crashes.is_ongoing(time.time()):
            warnings.append(
                f"it keeps crashing and restarting; see `{self.record.engine.lower()} logs {self.record.name}`"
            )
        if self.record.health == "unhealthy":
            warnings.append(f"its HEALTHCHECK fails; see `{self.record.engine.lower()} inspect {self.record.name}`")
        of_labels = (*self.effect_warnings, *self.conflicts, *self.names.warnings)
        of_egress = self.egress.warnings(self.record.bypasses, self.record.labels.meta, is_container=True)
        return (*of_egress, *of_labels, *self.udp_warnings(), *warnings, *self._port_warnings())[:_WARNINGS_MAX]

    def _port_warnings(self) -> Iterator[str]:
        labels, listeners = self.record.labels, self.network.listeners()
        reachable = {one.port for one in listeners if not ip_address(one.address).is_loopback}
        needed = set(labels.ports)
        if labels.infers_ports:  # a worker often has the image of a server
            is_called = bool(labels.sites or (labels.callers and labels.admits_neighbours))
            needed = set(labels.ports[:1] if labels.sites or (is_called and needed.isdisjoint(reachable)) else ())
            if is_called and not labels.ports:
                yield f"it declares no port, so only its neighbours can call it; add the label {PORT}"
        for port in sorted(needed - reachable):
            if any(one.port == port for one in listeners):
                yield f"it listens on port {port} only at loopback; make it listen at 0.0.0.0"
            elif others := sorted(reachable - needed):
                listed = ", ".join(map(str, others[:_WARNINGS_MAX]))
                yield f"it listens on {listed}, not on {port}; correct the label {PORT}"
        if labels.is_automatic:
            for port in sorted(reachable - {one.port for one in listeners if one.accepts_ipv4}):
                yield f"it listens on port {port} only with IPv6; make it listen at 0.0.0.0 too"

    def udp_warnings(self) -> Iterator[str]:
        if self.record.labels.is_automatic:  # its neighbours reach every port
            return
        labels, bound = self.record.labels, self.network.udp_listeners()
        used = {one.port for one in bound if not ip_address(one.address).is_loopback}
        used = {port for port in used if port < EPHEMERAL_PORT_MIN}  # the others usually wait for replies
        if closed := sorted((used | self._used_udp) - {*labels.open_ports, *labels.open_udp_ports}):
            ports = ",".join(f"{port}/udp" for port in closed[:_WARNINGS_MAX])
            fix = f"add that to the label {OPEN_PORTS} and send to its IP address, or in Compose remove {SERVICE}"
            yield f"it receives only replies at {ports}; to accept all datagrams, {fix}"


def _signal_number(name: str) -> int:
    with suppress(KeyError, ValueError):
        return int(name) if name.isdigit() else signal.Signals[f"SIG{name.upper().removeprefix('SIG')}"]
    return -1
