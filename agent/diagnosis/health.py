"""The state of each service and of the cluster, and the order of the causes, for `mesh traffic` and the web UI.

The order of the suspects is that of `mesh.traffic_metrics.suspects`. What could not be read is unknown, never healthy.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from agent.diagnosis.node_states import Nodes, NodeState, Quorum
from agent.diagnosis.traffic_metrics import (
    FAILURES_MIN,
    STATES,
    EdgeRow,
    ServiceRow,
    State,
    Traffic,
    TrafficMetrics,
    has_recovered,
    state_of_calls,
    state_of_checks,
)
from mesh.errors import format_list
from mesh.model.remote.destinations import is_local, split_label
from mesh.model.reserved import SERVER_SERVICE
from mesh.names import fold

Role = Literal["", "cause", "suspect", "affected", "unregistered"]
_PROBLEMS: Final = ("failing", "degraded")
_NAMES_MAX: Final = 3


class Registered(msgspec.Struct, rename="pascal", frozen=True, kw_only=True):
    """A service's health in /v1/mesh/overview."""

    name: str
    instances: int
    passing: int
    critical: int
    why: str = ""
    failing_node: str = ""


class Overview(msgspec.Struct, rename="pascal", frozen=True, kw_only=True):
    """The response of /v1/mesh/overview."""

    services: tuple[Registered, ...]


class ServiceHealth(msgspec.Struct, rename="pascal", frozen=True, kw_only=True):
    """The state of a service, from its checks and its traffic."""

    name: str
    state: Annotated[State, Meta(description="`unknown` if its checks or the traffic could not be read")]
    why: Annotated[str, Meta(description="Its problem in one line, or a note about a service outside the catalog")]
    role: Annotated[
        Role, Meta(description="Its part in an incident. `unregistered` is called in vain, and is not in the catalog.")
    ] = ""
    caused_by: Annotated[tuple[str, ...], Meta(description="The upstreams that explain its problem")] = ()
    denied_by: Annotated[tuple[str, ...], Meta(description="Those of them that deny its calls")] = ()
    affected: Annotated[tuple[str, ...], Meta(description="The callers that see its problem")] = ()
    has_fault: Annotated[bool, Meta(description="False if at most its calls are denied, or have stopped")] = False
    is_recovering: Annotated[bool, Meta(description="True if its calls have failed, but the latest succeed")] = False
    left_with: Annotated[str, Meta(description="The node with which its last instance has left, if any")] = ""
    routing_problems: Annotated[
        tuple[str, ...], Meta(description="Its `Problems` in `/v1/mesh/routing`, if it is among the first with a fault")
    ] = ()


class Cause(msgspec.Struct, rename="pascal", frozen=True, kw_only=True):
    """A problem that no other one explains."""

    type: Annotated[
        Literal["quorum", "node", "hosts", "service"], Meta(description="`hosts` stands for the `SuspectHosts`")
    ]
    name: Annotated[str, Meta(description="The node or the service")] = ""


class Assessment(msgspec.Struct, rename="pascal", frozen=True, kw_only=True):
    """The state of the cluster."""

    state: Annotated[State, Meta(description="`healthy` only if everything could be read, and nothing has a problem")]
    unknown: Annotated[tuple[str, ...], Meta(description="What could not be read, and why")]
    quorum: Annotated[Quorum, Meta(description="The state of the voting servers")]
    causes: Annotated[tuple[Cause, ...], Meta(description="The causes of the problems, in the order to look at them")]
    services: Annotated[
        tuple[ServiceHealth, ...], Meta(description="The registered and the called services, causes first")
    ]
    nodes: Annotated[
        tuple[NodeState, ...], Meta(description="The nodes that have a problem of their own, or have left")
    ]


class Health(Assessment, frozen=True, kw_only=True):
    """The response of /v1/mesh/health."""

    overview: Overview | None
    traffic: Traffic | None


def assess(
    overview: Overview | None,
    traffic: Traffic | None,
    nodes: Nodes,
    *,
    is_partial: bool = False,
    routing_problems: Mapping[str, Sequence[str]] | None = None,
) -> Assessment:
    """Judge the cluster. An input is None if it could not be read. `is_partial` is true if ACLs hide a part of it."""
    troubled = tuple(node for node in nodes.nodes if node.why)
    classifier = _HealthClassifier(overview, traffic, troubled, routing_problems or {}, is_partial=is_partial)
    services = sorted(map(classifier.service, classifier.names()), key=classifier.place)
    causes = tuple(classifier.causes(services, nodes.quorum))
    unknown = nodes.unknown
    if traffic and traffic.missing:
        unknown += (f"the traffic metrics of {format_list(traffic.missing, 5)}: no response",)
    states: list[State] = [service.state for service in services if service.state in _PROBLEMS]
    if not nodes.quorum.has_leader:
        states.append("failing")
    if causes or (traffic and traffic.unexplained):
        states.append("degraded")
    return Assessment(
        state=min(states, key=STATES.index, default="unknown" if unknown or is_partial else "healthy"),
        unknown=unknown,
        quorum=nodes.quorum,
        causes=causes,
        services=tuple(services),
        nodes=troubled,
    )


class _HealthClassifier:
    """The inputs, by the folded names of the services."""

    def __init__(
        self,
        overview: Overview | None,
        traffic: Traffic | None,
        nodes: Sequence[NodeState],
        routing_problems: Mapping[str, Sequence[str]],
        *,
        is_partial: bool,
    ) -> None:
        self._is_read = overview is not None and traffic is not None
        self._has_catalog = overview is not None and not is_partial
        self._traffic = traffic = traffic or Traffic(0, (), (), ())
        self._nodes = nodes
        self._routing_problems = {fold(name): tuple(problems) for name, problems in routing_problems.items()}
        self._registered = {fold(service.name): service for service in (overview.services if overview else ())}
        self._called: dict[str, list[ServiceRow]] = {}  # a row for each protocol
        for row in traffic.services:
            self._called.setdefault(fold(row.name), []).append(row)
        self._inbound: dict[str, list[EdgeRow]] = {}
        self._outbound: dict[str, list[EdgeRow]] = {}
        for edge in traffic.edges:
            self._inbound.setdefault(fold(edge.destination), []).append(edge)
            self._outbound.setdefault(fold(edge.source), []).append(edge)
        self._suspects = {fold(suspect.service): suspect for suspect in traffic.suspects}
        self._explained = {fold(name): upstreams for name, upstreams in traffic.explained_by.items()}
        self._victims = {fold(name) for one in traffic.suspects for name in one.affected} & self._explained.keys()
        hosts = traffic.suspect_hosts
        self._on_hosts = set(map(fold, (*hosts.services, *hosts.affected))) if hosts else set()
        self._blocked = {fold(row.service): row for row in traffic.denied_requests[::-1] if row.severity != "hint"}
        self._silent = {fold(one.service): str(one) for one in traffic.silent if fold(one.service) in self._called}
        self._lost = {fold(name): (name, node.name) for node in nodes for name in node.lost_services}
        self._stopped: dict[str, str] = {}
        for stop in traffic.stopped[::-1]:
            self._stopped[fold(stop.source)] = f"its calls to {stop.destination} have stopped"
        for stop in traffic.stopped[::-1]:
            self._stopped[fold(stop.destination)] = f"calls from {stop.source or 'outside the mesh'} have stopped"

    def names(self) -> Iterable[str]:
        """Return the name of each service, spelled as in the catalog if it is there."""
        names = (
            *(row.service for row in self._blocked.values()),
            *(name for name, _node in self._lost.values()),
            *(suspect.service for suspect in self._traffic.suspects),
            *(row.name for row in self._traffic.services),
            *(service.name for service in self._registered.values()),
        )
        return {fold(name): name for name in names}.values()

    def service(self, name: str) -> ServiceHealth:
        key = fold(name)
        suspect, state = self._suspects.get(key), self._state(key)
        has_problem = state in _PROBLEMS
        upstreams = self._explained.get(key, ()) if has_problem and not suspect and key not in self._blocked else ()
        denying = {fold(edge.destination) for edge in self._outbound.get(key, ()) if edge.denied}
        failing = (edge.source for edge in self._inbound.get(key, ()) if _has_error_rate(edge))
        affected = suspect.affected if suspect else tuple(dict.fromkeys(filter(None, failing)))
        routing_problems = self._routing_problems.get(key, ())
        return ServiceHealth(
            name=name,
            state=state,
            why="; ".join(filter(None, (self._condition(name), *routing_problems, self._symptom(key, upstreams)))),
            role=self._role(name, affected, is_explained=bool(upstreams)) if has_problem else "",
            caused_by=tuple(upstreams),
            denied_by=tuple(upstream for upstream in upstreams if fold(upstream) in denying),
            affected=affected,
            has_fault=self._fault(key) in _PROBLEMS,
            is_recovering=self._is_recovering(key),
            left_with=self._lost[key][1] if key in self._lost else "",
            routing_problems=routing_problems,
        )

    def _state(self, key: str) -> State:
        denied = sum(row.denied for row in self._called.get(key, ()))
        if (state := self._fault(key)) in _PROBLEMS:
            return state
        if denied >= FAILURES_MIN or key in self._stopped:
            return "degraded"
        return state if self._is_read else "unknown"

    def _fault(self, key: str) -> State:
        """Return the state without denied and stopped calls, which may be intended."""
        rows, registered, blocked = self._called.get(key, ()), self._registered.get(key), self._blocked.get(key)
        states: list[State] = [row.calls_state for row in rows]
        if self._is_recovering(key):
            states = ["degraded"]
        if registered:
            states.append(state_of_checks(registered.instances, registered.critical, registered.why))
        if key in self._lost or (blocked and blocked.severity == "failure"):
            states.append("failing")
        is_hidden = any(row.why or row.stalled >= FAILURES_MIN for row in rows)  # from the error rate
        has_victim = any(edge.source and _has_error_rate(edge) for edge in self._inbound.get(key, ()))
        groups = self._suspects, self._victims, self._on_hosts, self._silent, self._blocked
        if is_hidden or has_victim or any(key in group for group in groups):
            states.append("degraded")
        return min(states, key=STATES.index, default="unknown")

    def _is_recovering(self, key: str) -> bool:
        edges = self._inbound.get(key, ())
        counted = [edge.calls_since_failure for edge in edges if edge.failed]
        if None in counted or not any(map(_has_error_rate, edges)) or any(edge.stalled for edge in edges):
            return False
        failed = sum(edge.failed for edge in edges)
        return has_recovered(sum(filter(None, counted)), failed / max(failed, sum(edge.requests for edge in edges)))

    def _is_unregistered(self, name: str) -> bool:
        """Return whether all calls to a service outside the catalog fail. One that responds is external."""
        rows = self._called.get(fold(name), ())
        is_missing = self._has_catalog and is_local(name) and fold(name) not in self._registered
        return is_missing and 0 < sum(row.requests for row in rows) <= sum(row.failed for row in rows)

    def _role(self, name: str, affected: Sequence[str], *, is_explained: bool) -> Role:
        key, traffic = fold(name), self._traffic
        if not self._has_catalog:  # a hidden service may be the cause
            return ""
        if self._is_unregistered(name):
            return "unregistered"
        if is_explained or key in self._on_hosts:
            return "affected"
        if suspect := self._suspects.get(key):
            return "cause" if suspect is traffic.suspects[0] and not traffic.suspect_hosts else "suspect"
        # An upstream's failures leave the window a little before its caller's do.
        may_be_effect = self._is_recovering(key) or any(edge.failed for edge in self._outbound.get(key, ()))
        return "cause" if affected and not (traffic.suspects or traffic.suspect_hosts or may_be_effect) else ""

    def _condition(self, name: str) -> str:
        """Describe a service's instances, or what its callers' proxies know about it."""
        key = fold(name)
        rows, registered = self._called.get(key, ()), self._registered.get(key)
        counted = next(filter(None, map(_counted_cause, rows)), "")
        if origin := split_label(name)[1]:
            return counted or f"in the {origin}"
        if key in self._lost:
            return f"its last instance was on {self._lost[key][1]}, which has left"
        if registered is None:
            return "no instance is registered" if self._has_catalog and not any(row.why for row in rows) else ""
        if key == SERVER_SERVICE and (down := [one.name for one in self._down_servers()]):
            return "; ".join(f"{server} is down" for server in down)
        return registered.why or self._silent.get(key) or counted

    def _symptom(self, key: str, upstreams: Sequence[str]) -> str:
        """Describe a problem in a service's traffic by its cause."""
        rows, hosts = self._called.get(key, ()), self._traffic.suspect_hosts
        if key in self._blocked:
            return self._blocked[key].text
        if hosts and key in self._on_hosts and not upstreams:
            return f"likely cause: {hosts.name}"
        if upstreams:
            return f"caused by its calls to {format_list(upstreams, _NAMES_MAX)}"
        if instances := next((row.why for row in rows if row.why), ""):
            return instances
        if key in self._suspects:
            return self._suspects[key].text
        if self._is_recovering(key):
            return "calls have failed, but the latest succeed"
        if (denied := sum(row.denied for row in rows)) >= FAILURES_MIN:
            return f"{denied} of {sum(row.requests for row in rows)} calls were denied"
        return self._stopped.get(key, "")

    def _down_servers(self) -> list[NodeState]:
        return [node for node in self._nodes if node.role == "server" and node.is_down and node.state == "failing"]

    def place(self, service: ServiceHealth) -> tuple[object, ...]:
        """Return a sort key: the causes, their effects, and the rest. Counts would change with each poll."""
        key = fold(service.name)
        blocked, hosts = self._blocked.get(key), self._traffic.suspect_hosts
        count = len(self._suspects)
        if blocked and blocked.severity == "failure":
            rank = -2
        elif hosts and service.name in hosts.services:
            rank = -1
        elif key in self._suspects:
            rank = list(self._suspects).index(key)
        elif self._fault(key) in _PROBLEMS:
            rank = count + bool(service.caused_by)
        else:
            rank = count + 2
        calls = min((STATES.index(row.calls_state) for row in self._called.get(key, ())), default=len(STATES))
        return rank, *(min(place, len(_PROBLEMS)) for place in (STATES.index(service.state), calls)), key

    def causes(self, services: Sequence[ServiceHealth], quorum: Quorum) -> Iterator[Cause]:
        """Yield the causes. A node precedes the services if one of them is down with it, as in `mesh check`."""
        if not quorum.has_leader:
            yield Cause(type="quorum")
        lost = (service for service in self._registered.values() if 0 < service.instances <= service.critical)
        fatal = {service.failing_node for service in lost}
        nodes = [node for node in self._nodes if node.state != "left" or node.lost_services]
        first = [node for node in nodes if node.lost_services or (node.state == "failing" and node.name in fatal)]
        yield from (Cause(type="node", name=node.name) for node in first)
        if self._traffic.suspect_hosts:
            yield Cause(type="hosts")
        troubled = [service for service in services if self._has_own_report(fold(service.name))]
        # Services can explain each other in a circle.
        own = [service for service in troubled if not service.caused_by] or troubled
        yield from (Cause(type="service", name=service.name) for service in own)
        yield from (Cause(type="node", name=node.name) for node in nodes if node not in first)

    def _has_own_report(self, key: str) -> bool:
        """Return whether a service has a fault that the report about a node or the suspect hosts does not cover."""
        is_of_servers = key == SERVER_SERVICE and any(node.role == "server" for node in self._nodes)
        return self._fault(key) in _PROBLEMS and not (is_of_servers or key in self._on_hosts or key in self._lost)


def _has_error_rate(calls: TrafficMetrics) -> bool:
    return state_of_calls(calls.requests, calls.failed) in _PROBLEMS


def _counted_cause(metrics: TrafficMetrics) -> str:
    if metrics.not_http:
        return "callers send data that is not HTTP: set its Protocol to tcp"
    return "its callers' circuit breaker rejects calls" if metrics.overflowed else ""
