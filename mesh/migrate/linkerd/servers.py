"""Servers, and the pods and ports that they select."""

from dataclasses import dataclass, field
from typing import Final, NamedTuple

from mesh.migrate.conversion import Field, Unconvertible
from mesh.migrate.linkerd.clients import Sources
from mesh.migrate.linkerd.inputs import Inputs, Resource
from mesh.migrate.linkerd.requests import Match
from mesh.migrate.linkerd.settings import ACCESS_POLICIES
from mesh.migrate.linkerd.workloads import UNKNOWN_PORT, Cluster, Workload, read_port
from mesh.migrate.selectors import Labels, Selector, read_selector

_PROTOCOLS: Final = {"unknown": "", "HTTP/1": "http", "HTTP/2": "http2", "gRPC": "grpc", "opaque": "tcp", "TLS": "tcp"}
_PROXY_PORTS: Final = ("linkerd-admin", "linkerd-proxy")


class Scope(NamedTuple):
    """The pods with these labels, and their port. At UNKNOWN_PORT, nothing is allowed."""

    labels: Labels
    port: int


@dataclass(eq=False)
class Server:
    """A Server with its routes and authorizations. Each grant is for one route, or for all if that is None.

    The defaults stand for an unreadable Server, which may select any port in its namespace. `problem` is the reason why
    some of its pods or ports are unknown, and a Server that `is_closed` allows nothing.
    """

    resource: Resource
    selector: Selector = field(default_factory=Selector)
    port: int | str = UNKNOWN_PORT
    protocol: str = ""
    access_policy: str = "deny"
    scopes: list[Scope] = field(default_factory=lambda: [Scope({}, UNKNOWN_PORT)])
    problem: tuple[Field, str] | None = None
    is_closed: bool = False
    matches: list[Match] = field(default_factory=list)
    grants: list[tuple[Sources, Resource | None]] = field(default_factory=list)

    @property
    def is_for_proxy(self) -> bool:
        """True if the port belongs to Linkerd's proxy, and not to the application."""
        return self.port in _PROXY_PORTS

    def ports_of(self, labels: Labels, names: dict[str, int]) -> set[int]:
        """Return the ports that the Server selects in a pod with these labels and named ports."""
        if not self.selector.selects(labels) or self.is_for_proxy:
            return set()
        if isinstance(self.port, int):
            return {self.port}
        known = {one.port for one in self.scopes if one.labels.items() <= labels.items()}
        if self.problem is None:
            known.discard(UNKNOWN_PORT)  # that scope is for workloads that are not in the input
        return {names[self.port]} if self.port in names else known


def read_servers(inputs: Inputs, cluster: Cluster) -> dict[Resource, Server]:
    """Return the Servers of the input, the oldest first."""
    servers: dict[Resource, Server] = {}
    for resource in inputs.of("Server"):
        server = Server(resource)
        try:
            _read(server, inputs, cluster)
            older = [one for one in servers.values() if one.resource.namespace == resource.namespace]
            _require_no_overlap(server, older, cluster)
        except Unconvertible as error:
            inputs.report.error(error.field, str(error))
            server.is_closed = True
        servers[resource] = server
    return servers


def _read(server: Server, inputs: Inputs, cluster: Cluster) -> None:
    spec = server.resource.spec
    pods, external = spec["podSelector"], spec["externalWorkloadSelector"]
    server.selector = read_selector(pods or external or pods.required())
    server.scopes = [Scope(labels, UNKNOWN_PORT) for labels in server.selector.alternatives()[0]]
    server.port = read_port(spec["port"])
    if server.is_for_proxy:
        server.scopes = []
        inputs.report.note(spec["port"], "skipped: this port belongs to Linkerd's proxy")
    elif external:
        server.problem = external, "a policy cannot tell pods from other workloads; write one for the VM's service"
        inputs.report.note(spec["port"], "the policy denies this port and all others")
    else:
        _resolve(server, inputs, cluster)
    external.take()
    server.protocol = _PROTOCOLS[spec["proxyProtocol"].choice(*_PROTOCOLS, default="unknown")]
    server.access_policy = spec["accessPolicy"].choice(*ACCESS_POLICIES, default="deny")
    server.resource.require_all_read()


def _resolve(server: Server, inputs: Inputs, cluster: Cluster) -> None:
    """Find the scopes of a Server. A policy needs a port number, and a selector that only lists labels."""
    spec, namespace, port = server.resource.spec, server.resource.namespace, server.port
    given = port if isinstance(port, int) else inputs.settings.ports.get(port, UNKNOWN_PORT)
    numbers: dict[Workload, int] = {
        one: port if isinstance(port, int) else one.ports.get(port, given)
        for one in cluster.workloads.get(namespace, ())
        if server.selector.selects(one.labels)
    }
    for workload in (one for one in numbers if isinstance(port, str) and one.ports.get(port) == UNKNOWN_PORT):
        reason = f"{workload.resource.name} has several ports named {port!r}; write a Server for each number"
        raise Unconvertible(spec["port"], reason)
    distinct = set(numbers.values()) or {given}
    alternatives, is_exact = server.selector.alternatives()
    if distinct == {UNKNOWN_PORT}:
        reason = f"no workload in the input has the port {port!r}; add the workload, or pass -port {port}=NUMBER"
        server.problem = spec["port"], reason
    elif is_exact and len(distinct) == 1:
        server.scopes = [Scope(labels, min(distinct)) for labels in alternatives]
    elif not numbers:
        reason = "a policy can only list labels; add the selected workloads to the input, or use matchLabels and `In`"
        server.problem = spec["podSelector"], reason
    else:
        cause = spec["port"] if is_exact else spec["podSelector"]
        inputs.report.warn(cause, "this is resolved for the workloads in the input; convert again when you add one")
        for workload, number in numbers.items():
            labels = cluster.selector_of(workload)
            if any(numbers.get(one) != number for one in cluster.with_labels(namespace, labels)):
                server.problem = cause, f"another workload has all labels of {workload.resource.name}; add a label"
            elif number != UNKNOWN_PORT:
                server.scopes.append(Scope(labels, number))


def _require_no_overlap(server: Server, older: list[Server], cluster: Cluster) -> None:
    """Raise Unconvertible if an older Server has the same port of the same pods. Their rules would add up."""
    for mine in (one for one in server.scopes if one.port != UNKNOWN_PORT):
        pods = [mine.labels, *(one.labels for one in cluster.with_labels(server.resource.namespace, mine.labels))]
        for other in older:
            for labels in (one.labels.items() for one in other.scopes if one.port == mine.port):
                if labels >= mine.labels.items() or any(labels <= one.items() for one in pods):
                    reason = f"the Server {other.resource.name} selects the same port of the same pods"
                    raise Unconvertible(server.resource.spec["port"], f"{reason}; remove one of the two")
