"""The containers, systemd units and commands of a host, as the agent's API has them."""

from collections.abc import Iterable, Mapping
from typing import Annotated, Final, Literal, get_args

import msgspec
from msgspec import Meta

from mesh.model.addresses.ports import PORTS_MAX
from mesh.model.catalog import VIRTUAL_NETWORK, Service
from mesh.model.config.egress import UNROUTED, EgressMode, RoutedPorts

KIND_KEY: Final = "mesh-workload"  # in an instance's metadata
NAME_KEY: Final = "mesh-workload-name"
TEMPLATE_KEY: Final = "mesh-unit-template"  # of a unit with open ports, if its template has the definition
PROJECT_KEY: Final = "mesh-project"  # of Compose
CLOSED_PORTS_KEY: Final = (
    "mesh-closed-ports"  # the optional ports that do not listen; see `mesh.model.addresses.port_lists`
)
HANDSHAKES_KEY: Final = "mesh-handshakes"  # of a restarting instance, such as `514=delayed,6379=refused`
LISTENING_PORTS_KEY: Final = "mesh-listening-ports"  # of a Compose container that declares none, such as `80,443`
OPEN_PORTS_KEY: Final = "mesh-open-ports"  # the ports that callers reach without the sidecar, such as `80,53/udp`
OTHER_PORTS_KEY: Final = "mesh-other-ports"  # see `mesh.model.addresses.other_ports`
CRASHED_KEY: Final = "mesh-crashed"  # see `agent.host.workloads.crashes`
LISTED_AS_KEY: Final = "consul-listed-as"  # of an unlisted workload: its application's ID, or "" without one
SUPERSEDED_KEY: Final = "consul-superseded-by"  # of an ended run's registration: the ID of the one that replaces it
TAGS_KEY: Final = "consul-tags"  # only in an instance's labels: its application's tags, one on each line
ASIDE_SUFFIX: Final = ":mesh-unit"  # of the ID of a unit's entry, once its application has registered the same ID
CRASH_CHECK_NAME: Final = "The container is running"
HOLD_KEY: Final = "hold-calls"  # `false` turns off the holding of calls during its restarts
SOURCE_IP_HINT: Final = "source-ip"  # a topic in `hints`
REGISTRATION_HINT: Final = "registration"  # likewise
# See `mesh.workloads.unit_address`. A host drops packets from its own addresses, so this must never be a source on a
# network. RFC 7050 reserves it for use inside DNS records. Routers send from 192.0.0.8, and CLATs take 192.0.0.0/29.
UNIT_ADDRESS: Final = "192.0.0.171"
BATCH_MAX: Final = 1024  # workloads

WorkloadKind = Literal["container", "unit", "command"]
READY_CHECK_NAMES: Final = {kind: f"The {kind} is ready" for kind in get_args(WorkloadKind)}  # of their sidecars
Health = Literal["passing", "starting", "unhealthy", "critical"]

_Port = Annotated[int, Meta(ge=1, le=65535)]
_Service = Annotated[str, Meta(description="The service name", max_length=512)]
_Kind = Annotated[WorkloadKind, Meta(description="The kind of workload")]
_ReportKind = Annotated[Literal[WorkloadKind, "project"], Meta(description="The kind of workload, or `project`")]
_Name = Annotated[str, Meta(description="The name of the container or unit", max_length=512)]
_Run = Annotated[str, Meta(description="A string that differs for each start", max_length=256)]
_Ports = Annotated[tuple[_Port, ...], Meta(description="Its ports, the default one first", max_length=PORTS_MAX)]
_Hints = Annotated[dict[str, tuple[str, str]], Meta(description="A remark and its fix for each topic", max_length=16)]
_Namespace = Annotated[str, Meta(description="The broker's name for its network namespace, if it has one")]

OWN_NAMES_MAX: Final = 256  # of services, for which a workload's hosts file has entries of its own
OWN_ADDRESSES_MAX: Final = 4  # of each
_HostsField = Annotated[str, Meta(max_length=255)]
_OwnAddresses = Annotated[tuple[_HostsField, ...], Meta(max_length=OWN_ADDRESSES_MAX)]


def is_crashed(instance: Service) -> bool:
    """Return whether a registration only stands for a crashed container, so that nothing can call it."""
    return CRASHED_KEY in instance.meta and not instance.port


def is_unlisted(instance: Service) -> bool:
    """Return whether discovery omits a workload's entry. See `mesh.workloads.lifecycle.registrations`."""
    return LISTED_AS_KEY in instance.meta


def is_superseded(instance: Service) -> bool:
    """Return whether discovery omits an application's registration. See `mesh.workloads.lifecycle.applications`."""
    return SUPERSEDED_KEY in instance.meta


def tags_label(tags: Iterable[str]) -> dict[str, str]:
    """Return the label with an application's tags."""
    return {TAGS_KEY: "\n".join(tags)}


def tags_in(labels: Mapping[str, str]) -> tuple[str, ...]:
    return tuple(labels.get(TAGS_KEY, "").splitlines())


def health_check_id(workload_id: str) -> str:
    """Return the ID of the check with the engine's report. Its notes are the workload's `run`."""
    return f"workload:{workload_id}"


def probe_check_id(workload_id: str) -> str:
    return f"workload:{workload_id}:port"


def drain_check_id(workload_id: str) -> str:
    return f"workload:{workload_id}:drain"


def listed_mark_id(workload_id: str) -> str:
    """Return the ID of the check that shows a unit's drain or stop on its application's own registration."""
    return f"{drain_check_id(workload_id)}:listed"


class WorkloadSpec(
    msgspec.Struct, frozen=True, kw_only=True, rename="pascal", forbid_unknown_fields=True, omit_defaults=True
):
    """A workload to enroll."""

    # Defaults are omitted, because an upgrade restarts root's process first, and a PREVIOUS agent rejects new fields.
    service: _Service
    kind: _Kind
    name: _Name = ""
    run: _Run = ""
    ports: _Ports = ()
    address: str = "127.0.0.1"
    meta: dict[str, str] = {}
    check_path: str = ""
    network_namespace: _Namespace = ""
    health: Health = "passing"
    upstreams: dict[str, _Port] = {}
    warnings: Annotated[tuple[str, ...], Meta(max_length=64)] = ()
    closed_ports: _Ports = ()
    optional_ports: bool = False
    interfaces: Annotated[tuple[str, ...], Meta(max_length=64)] = ()
    admits_neighbours: bool = False
    isolated_interfaces: Annotated[tuple[str, ...], Meta(max_length=64)] = ()
    has_ipv6: bool = False
    egress_hosts: Annotated[tuple[str, ...], Meta(max_length=128)] = ()
    egress_mode: EgressMode | None = None
    routed_ports: tuple[_Port, ...] = ()
    dns: Annotated[tuple[str, ...], Meta(max_length=512)] = ()
    outbound_port: Annotated[int, Meta(ge=0, le=65535)] = 0
    process: _Run = ""
    has_broken_check: bool = False
    ignores_signal: bool = False
    project: Annotated[str, Meta(max_length=256)] = ""
    can_rewrite: bool = True
    preserves_source_ip: bool | None = None
    source_interfaces: Annotated[tuple[str, ...], Meta(max_length=64)] = ()
    check_address: str = ""
    other_ports: Annotated[str, Meta(pattern=r"^(\*|[0-9,]*)$", max_length=512)] = ""
    is_opening_ports: bool = False
    hints: _Hints = {}
    registers_port: bool = False
    joins_registration: bool = False  # true for every unit; only an agent of PREVIOUS reads it
    port_access: Literal["", "closed", "open", "leaving"] = ""
    captured_digest: int | None = None
    listening_ports: _Ports = ()
    check_failures: Annotated[int, Meta(ge=1)] = 1
    result: Annotated[str, Meta(pattern=r"^[a-z-]*$", max_length=64)] = ""  # see `mesh.workloads.unit_failure`
    exit_status: Annotated[int, Meta(ge=0, le=255)] = 0
    restarts: Annotated[int, Meta(ge=0, le=2**32)] = 0
    own_hosts: Annotated[dict[_HostsField, _OwnAddresses], Meta(max_length=OWN_NAMES_MAX)] = {}
    started_at: Annotated[float, Meta(ge=0)] = 0.0
    guarded_ports: Annotated[tuple[_Port, ...], Meta(max_length=PORTS_MAX)] | None = None

    @property
    def labels(self) -> dict[str, str]:
        """The metadata of its instance, without the state of its ports."""
        return self.meta | {KIND_KEY: self.kind, NAME_KEY: self.name}

    @property
    def is_listening(self) -> bool:
        return not set(self.ports).issubset(self.closed_ports)


class FailedCalls(msgspec.Struct, frozen=True, kw_only=True, rename="pascal", forbid_unknown_fields=True):
    """A workload's calls that failed before they reached its sidecar."""

    service: _Service
    destination: _Service
    count: Annotated[int, Meta(ge=1, le=2**32)]
    denied: bool = False


class WorkloadFailure(
    msgspec.Struct, frozen=True, kw_only=True, rename="pascal", forbid_unknown_fields=True, omit_defaults=True
):
    """A workload that has crashed or could not be enrolled, or a project with a problem on each line of `reason`."""

    kind: _ReportKind
    name: _Name = ""
    service: _Service = ""
    reason: Annotated[str, Meta(max_length=8192)]
    crashed: bool = False


class GuestAccess(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The containers that a container without a sidecar may call."""

    has_egress_rules: Annotated[bool, Meta(description="True if it may call none, because it would bypass such rules")]
    callees: Annotated[dict[str, bool], Meta(description="Whether it may call each container, by workload ID")]
    name_problem: Annotated[str, Meta(description="Why it may not use its name, and so may call none")] = ""


class WorkloadStatus(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The state of a workload."""

    id: Annotated[str, Meta(description="Its ID, which is also its service ID")] = msgspec.field(name="ID")
    service: _Service
    kind: _ReportKind
    name: _Name = ""
    run: _Run = ""
    ports: _Ports = ()
    network_namespace: _Namespace = ""
    outbound_port: Annotated[int, Meta(description="The loopback port for its redirected connections")] = 0
    hosts: Annotated[
        dict[str, str] | None, Meta(description="The address of each name that it may call; null if not known yet")
    ] = None
    denied_hosts: Annotated[dict[str, str], Meta(description="The addresses of names that it may not call")] = {}
    wildcard_names: Annotated[tuple[str, ...], Meta(description="The names that only `*` allows")] = ()
    learning_names: Annotated[tuple[str, ...], Meta(description="The names that only learning allows")] = ()
    offered_names: Annotated[tuple[str, ...], Meta(description="The names that only their own labels allow")] = ()
    serving: Annotated[bool, Meta(description="True if its sidecar has all listeners")] = False
    ready: Annotated[bool, Meta(description="True if it is also healthy")] = False
    problems: Annotated[tuple[str, ...], Meta(description="The problems of its enrollment or its sidecar")] = ()
    enrolled: Annotated[bool, Meta(description="False if only a failure was reported")] = True
    crashed: Annotated[bool, Meta(description="True if it is down after a crash")] = False
    virtual_network: Annotated[str, Meta(description="The range of the addresses in `Hosts`")] = VIRTUAL_NETWORK
    unavailable: Annotated[
        tuple[tuple[str, int], ...],
        Meta(description="The addresses in `Hosts` without a listening instance, each with a port or 0 for all"),
    ] = ()
    delayed: Annotated[
        tuple[tuple[str, int], ...],
        Meta(description="The addresses and ports of restarting one-way services, at which its handshakes wait"),
    ] = ()
    neighbours: Annotated[dict[str, str], Meta(description="The ID of the container at each real address")] = {}
    admitted: Annotated[tuple[str, ...], Meta(description="The addresses of the neighbours that may call it")] = ()
    egress_mode: Annotated[
        EgressMode | None, Meta(description="The handling of its calls to external hosts; null if not known yet")
    ] = None
    egress_ports: Annotated[tuple[_Port, ...], Meta(description="The ports that the mode concerns; empty for all")] = ()
    routed_ports: Annotated[RoutedPorts, Meta(description="The ports that are redirected in any mode")] = UNROUTED
    interfaces: Annotated[tuple[str, ...], Meta(description="Its own addresses, if it can have neighbours")] = ()
    hints: _Hints = {}
    host_address: Annotated[str, Meta(description="The address of its callers on this host")] = ""
    restarting: Annotated[bool, Meta(description="True while calls wait for it to become ready")] = False
    held_ports: Annotated[
        dict[str, tuple[_Port, ...]], Meta(description="The ports of its restarting neighbours, by their address")
    ] = {}
    captured: Annotated[
        tuple[tuple[str, _Port], ...] | None,
        Meta(description="The instances' addresses and ports that its rules redirect; null if not known yet"),
    ] = None
    peers: Annotated[tuple[str, ...], Meta(description="The addresses in `Captured` of its own service")] = ()
    registered_ports: Annotated[tuple[_Port, ...], Meta(description="The candidates for a unit's `-port auto`")] = ()
    contested_ports: Annotated[
        tuple[_Port, ...], Meta(description="Its automatic or registered ports to which others have a better claim")
    ] = ()


class WorkloadList(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The workloads of a host."""

    hash: Annotated[str, Meta(description="The value of `hash` for a blocking query")]
    workloads: Annotated[tuple[WorkloadStatus, ...], Meta(description="The workloads, sorted by ID")]
    addresses: Annotated[dict[str, str], Meta(description="The address of each service's name on this host")] = {}


class WorkloadBatch(msgspec.Struct, frozen=True, kw_only=True, rename="pascal", forbid_unknown_fields=True):
    """The updates of several workloads."""

    workloads: Annotated[dict[str, WorkloadSpec], Meta(max_length=BATCH_MAX)] = {}
    successors: Annotated[tuple[str, ...], Meta(max_length=BATCH_MAX)] = ()


class WorkloadBatchResult(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The results of a batch of updates."""

    workloads: Annotated[
        dict[str, WorkloadStatus], Meta(description="The status of each workload whose update has succeeded, by ID")
    ] = {}
    errors: Annotated[dict[str, str], Meta(description="The error of each other workload, by ID")] = {}
    awaited: Annotated[tuple[str, ...], Meta(description="The IDs in `Successors` for which calls wait")] = ()
