"""Health checks: a check's row in the catalog, and the definition an agent runs."""

from collections.abc import Iterable
from typing import Literal

import msgspec

from mesh.model.catalog import Node, Service
from mesh.names import fold

CheckStatus = Literal["passing", "warning", "critical"]
# Why a check is critical, where that changes which calls its instance gets (`mesh.health.ranks`).
CheckCause = Literal[
    "",  # no special cause
    "maintenance",
    "port_closed",  # a sidecar's application fails only the check of its own port
    "unreported",  # a workload's new run has no result yet
    "starting",  # a container's HEALTHCHECK has not passed yet
    "unregistered",  # a unit's application has not registered itself yet
    "unhealthy_container",  # its HEALTHCHECK fails, and `call_unhealthy_containers` is set
    "stopping",  # a container or unit stops, restarts or drains
    "not_ready",  # a pod
    "terminating",  # a pod that still serves
]
NETWORK_CHECK_TYPES = frozenset(("http", "tcp", "udp", "grpc", "h2ping"))

SERF_HEALTH_ID = "serfHealth"
SERF_HEALTH_NAME = "Serf Health Status"
NODE_MAINTENANCE_ID = "_node_maintenance"
SERVICE_MAINTENANCE_PREFIX = "_service_maintenance:"
INHERITED_HEALTH_PREFIX = "_inherited_health:"  # of the alias check that an agent adds to a sidecar
UNCONFIRMED_ROLE_PREFIX = "_unconfirmed_role:"  # see `mesh.health.unconfirmed_roles`
# `mesh check` chooses its advice by these names.
NODE_MAINTENANCE_NAME = "Node Maintenance Mode"
SERVICE_MAINTENANCE_NAME = "Service Maintenance Mode"
SIDECAR_LISTENING_NAME = "Connect Sidecar Listening"
ENVOY_DENIED_NAME = "Envoy Configuration"
DEFAULT_CHECK_SUFFIX = " responds"  # after the service, in the name of the check that `mesh service add` writes
SIDECAR_ALIAS_PREFIX = "Connect Sidecar Aliasing "


class CheckDefinition(msgspec.Struct, frozen=True, gc=False):
    """The definition of a health check that an agent runs. The fields that are set determine its type."""

    name: str = ""
    check_id: str = ""
    service_id: str = ""
    notes: str = ""
    status: CheckStatus | Literal[""] = ""  # initial; empty means critical
    http: str = ""
    method: str = ""  # empty: GET
    header: dict[str, tuple[str, ...]] = {}
    body: str = ""
    disable_redirects: bool = False
    tls_server_name: str = ""
    tls_skip_verify: bool = False
    tcp: str = ""  # host:port
    ttl_s: float = 0.0
    alias_node: str = ""
    alias_service: str = ""
    interval_s: float = 0.0
    timeout_s: float = 0.0  # 0: 10 s
    success_before_passing: int = 0
    failures_before_warning: int = 0
    failures_before_critical: int = 0
    deregister_critical_service_after_s: float = 0.0
    output_bytes_max: int = 0  # 0: the agent's configured limit
    tcp_use_tls: bool = False
    udp: str = ""  # host:port
    grpc: str = ""  # host:port, or host:port/service
    grpc_use_tls: bool = False
    h2ping: str = ""  # host:port
    h2ping_use_tls: bool = False
    script_args: tuple[str, ...] = ()  # the command line; runs in `docker_container_id` if that is set
    docker_container_id: str = ""
    os_service: str = ""  # a systemd unit
    session_name: str = ""  # catalog only: passing while the node has a session with this name

    @property
    def http_method(self) -> str:
        """The method of an http check."""
        return self.method.upper() or "GET"

    @property
    def uses_tls(self) -> bool:
        """True if the check connects to its target with TLS."""
        flags = {"tcp": self.tcp_use_tls, "grpc": self.grpc_use_tls, "h2ping": self.h2ping_use_tls}
        return flags.get(self.type, self.http.lower().startswith("https://"))

    @property
    def type(self) -> str:
        """Consul's name for the type of the check, such as `http`, `tcp` or `ttl`.

        It is `maintenance` for a maintenance mode check, and empty if no field determines a type.
        """
        for kind, is_given in (
            ("http", self.http),
            ("tcp", self.tcp),
            ("ttl", self.ttl_s),
            ("alias", self.alias_node or self.alias_service),
            ("grpc", self.grpc),
            ("udp", self.udp),
            ("docker", self.docker_container_id),
            ("script", self.script_args),
            ("h2ping", self.h2ping),
            ("os_service", self.os_service),
            ("session", self.session_name),
        ):
            if is_given:
                return kind
        if self.check_id == NODE_MAINTENANCE_ID or self.check_id.startswith(SERVICE_MAINTENANCE_PREFIX):
            return "maintenance"
        return ""


class ReportedProblem(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """A problem of a listener of the resource or config entry `name`. `reason` is as in its status conditions."""

    kind: str
    name: str
    namespace: str
    listener: str
    reason: str
    message: str


class ReportedCertificate(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """A certificate that a gateway has read from a file."""

    reference: str
    names: tuple[str, ...]
    not_after_s: float


class GatewayReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, rename="pascal"):
    """The state of a gateway instance, for programs. The output of its check has the same for people."""

    is_starting: bool = False
    problems: tuple[ReportedProblem, ...] = ()
    problem_lines: tuple[int, int] = (0, 0)  # the range of the output's lines that describe any kind of problem
    certificates: tuple[ReportedCertificate, ...] = ()
    challenges: tuple[tuple[str, bool], ...] = ()  # a digest of ACME challenges, and whether plain HTTP serves them
    # Names of resources and config entries
    listening: tuple[str, ...] = ()
    failing: tuple[str, ...] = ()
    without_certificate: tuple[str, ...] = ()


class Check(msgspec.Struct, frozen=True, gc=False):
    """A health check in the catalog. It is a node check if `service_id` is empty."""

    node: str
    check_id: str
    name: str
    status: CheckStatus = "critical"
    notes: str = ""
    output: str = ""
    service_id: str = ""
    service_name: str = ""
    service_tags: tuple[str, ...] = ()
    type: str = ""
    interval: str = ""  # as the user wrote it, e.g. "10s"
    timeout: str = ""
    exposed_port: int = 0
    definition: CheckDefinition | None = None
    create_index: int = 0
    modify_index: int = 0
    gateway: GatewayReport | None = None  # only an agent sets it
    cause: CheckCause | None = None  # None unless an agent runs the check
    is_repeatable: bool = False  # a worker can follow it while its agent is down; only an agent sets it


def worst_status(checks: Iterable[Check]) -> CheckStatus:
    """Return the worst status of the checks, or `passing` if there are none."""
    statuses = {check.status for check in checks}
    return "critical" if "critical" in statuses else "warning" if "warning" in statuses else "passing"


class ServiceHealth(msgspec.Struct, frozen=True):
    """A service instance with its node, its checks and the node's checks: a row of `/v1/health/service/:service`."""

    node: Node
    service: Service
    checks: tuple[Check, ...]

    @property
    def status(self) -> CheckStatus:
        """The worst status of the instance's checks."""
        return worst_status(self.checks)


class NodeHealth(msgspec.Struct, frozen=True):
    """A node with all its services and checks, each sorted by ID."""

    node: Node
    services: tuple[Service, ...]
    checks: tuple[Check, ...]

    def instances(self) -> tuple[ServiceHealth, ...]:
        """Return each service instance with its own checks and the node's checks."""
        positions: dict[str, list[int]] = {"": []}  # by service ID
        for at, check in enumerate(self.checks):
            positions.setdefault(fold(check.service_id), []).append(at)

        def checks_of(service: Service) -> tuple[Check, ...]:
            return tuple(
                [self.checks[at] for at in sorted({*positions[""], *positions.get(fold(service.service_id), ())})]
            )

        return tuple(ServiceHealth(self.node, service, checks_of(service)) for service in self.services)


def maintenance_check(service_id: str, reason: str) -> CheckDefinition:
    """Return the check that puts a service in maintenance, or with an empty ID the node."""
    return CheckDefinition(
        name=SERVICE_MAINTENANCE_NAME if service_id else NODE_MAINTENANCE_NAME,
        check_id=SERVICE_MAINTENANCE_PREFIX + service_id if service_id else NODE_MAINTENANCE_ID,
        service_id=service_id,
        notes=reason,
        status="critical",
    )
