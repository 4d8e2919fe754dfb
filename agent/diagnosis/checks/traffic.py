"""Findings of `mesh check` about calls between services that fail or are denied."""

import difflib
import shlex
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from itertools import takewhile
from typing import Final

import msgspec

from agent.diagnosis.checks.cluster import Analyzed, Overview, Service, list_names
from agent.diagnosis.checks.pod_network import FindInstances, has_pods, pod_network_cause
from agent.diagnosis.checks.suspects import with_suspects
from agent.diagnosis.failing_instances import summarize
from agent.diagnosis.traffic_metrics import (
    FAILING_SHARE,
    FAILURES_MIN,
    WARNING_SHARE,
    EdgeRow,
    FailingHop,
    InstanceRow,
    RouteRow,
    Traffic,
    format_share,
    has_recovered,
)
from mesh.diagnosis import kinds
from mesh.diagnosis.declaration import Level
from mesh.diagnosis.finding import Finding
from mesh.diagnosis.objects import ObjectRef, node_refs, service_ref, service_refs
from mesh.errors import format_count
from mesh.model.duration import format_duration
from mesh.model.remote.destinations import is_local, split_label
from mesh.names import fold
from mesh.proxy.telemetry.success import connection_outcome, request_outcome
from mesh.traffic_metrics.counts import ROUTINE_CUTS, cuts_explain
from mesh.traffic_metrics.instances import CANCELLED, SLOW_HANDSHAKE, STALLED, UNACKNOWLEDGED, UNREACHABLE, UNREAD

OUTAGE_SHARE: Final = FAILING_SHARE  # of a service's calls; fewer failed calls are a warning
HANG_S: Final = 30.0  # until then, stalled calls may be a few unusually slow ones, and are no outage
SAMPLED_MAX: Final = 3  # services whose live calls are sampled, which takes seconds for each
BLOCKED_AGE_MAX: Final = timedelta(minutes=10)
_OVERFLOW: Final = (
    "its circuit breaker is open, because a caller has reached its limit of connections or requests",
    "raise Limits.MaxConnections or Limits.MaxConcurrentRequests in the UpstreamConfig of the service-defaults of "
    "{caller}, or connectionPool in the DestinationRule of {name}; "
    "see the limits on the caller's host: mesh proxy-config targets -service {caller}",
)
_OVERLOADED: Final = (
    "a proxy worker is near its limit of open files or memory",
    "the agent's log names the limit: raise it (LimitNOFILE, or the memory limit), or add workers or instances",
)
_NOT_HTTP: Final = (
    "its protocol is HTTP, but its callers send something else, such as a database protocol or TLS",
    'set Protocol = "tcp" in the service-defaults of {name}',
)
_CLOSED: Final = {
    "denied": "the rules now deny them",
    "untrusted": "their certificates are no longer trusted, as after `mesh connect ca retire`",
    "revoked": "their certificates were revoked",
    "listener": "their listener was removed, or the drain of a replaced worker ended",
    "outdated": "they were closed on request, for an outdated protocol or route",
}
_RECONNECT: Final = "no application is at fault; if a client has not reconnected by itself, restart it"
# The cause and the fix, by the direction of the sidecar that set the response flag and by that flag.
_CAUSES: Final = {
    ("outbound", "FI"): ("fault injection aborts them", "remove the fault from the route that `{explain}` shows"),
    ("outbound", "UO"): _OVERFLOW,
    ("inbound", "UO"): (
        "an instance is at its limit of concurrent requests",
        "add instances of {name}, or raise its max_inbound_requests",
    ),
    ("outbound", "OM"): _OVERLOADED,
    ("inbound", "OM"): _OVERLOADED,
    ("outbound", "UT"): ("they time out", "speed up {name}, or raise the timeout that `{explain}` shows"),
    ("outbound", "UH"): (
        "its callers have no healthy endpoint for it",
        "look for ejected endpoints on a caller's host: mesh proxy-config endpoints -service {caller}",
    ),
    ("outbound", "UF"): (
        "its callers cannot connect to {endpoint}",
        "run `mesh check` on the hosts of {name} and {caller}, and check the address that {name} is registered with",
    ),
    ("inbound", "UF"): (
        "its sidecar cannot connect to the application at {endpoint}",
        "make the application listen there, or correct the port of {name} (on Kubernetes, its Service's targetPort)",
    ),
    ("inbound", "UPE"): (
        "the application does not speak the protocol that is configured for it",
        "correct Protocol in the service-defaults of {name}",
    ),
    ("inbound", "UC"): (
        "the application closes connections without a response",
        "read the application's log, and check Protocol in the service-defaults of {name}",
    ),
    ("inbound", "UT"): ("the application exceeds its sidecar's timeout", "speed up {name}, or raise that timeout"),
}
_APP_PROTOCOL: Final = "the appProtocol or the name of its Service's port"
# The fixes that differ for a service with pods, by cause.
_FOR_PODS: Final = {
    _NOT_HTTP[0]: "set appProtocol: tcp on its Service's port",
    _OVERFLOW[0]: "raise connectionPool in its DestinationRule, or upstreamConfig in its callers' ServiceDefaults",
    _CAUSES["inbound", "UO"][0]: "add replicas, or raise inboundConnectionPool.http.http2MaxRequests in its Sidecar",
    _CAUSES["inbound", "UPE"][0]: f"correct {_APP_PROTOCOL}",
    _CAUSES["inbound", "UC"][0]: f"read the application's log, and check {_APP_PROTOCOL}",
}


class Call(msgspec.Struct, rename="pascal", frozen=True):
    """A line of /v1/mesh/tap. `direction` is empty if the line is a notice."""

    direction: str = ""
    status: int = 0
    flags: str = ""
    endpoint: str = ""
    grpc_status: str = ""
    decision: str = ""

    @property
    def has_failed(self) -> bool:
        """True for a failed request or TCP connection."""
        if not self.status:
            return connection_outcome(self.flags) == "failure"
        return request_outcome(self.status, self.grpc_status.encode(), self.flags) == "failure"


Sample = Callable[[Mapping[str, str]], Sequence[Call]]
FindHop = Callable[[str, str], FailingHop | None]
FindRoutes = Callable[[str], Sequence[RouteRow]]
FindGateways = Callable[[str], Sequence[str]]


def check_traffic(
    traffic: Traffic,
    overview: Overview,
    analysis: Sequence[Analyzed],
    sample: Sample,
    find_hop: FindHop = lambda *_: None,
    find_gateways: FindGateways = lambda _: (),
    find_instances: FindInstances = lambda _: (),
    find_routes: FindRoutes = lambda _: (),
    reported_denials: Collection[tuple[str, str]] = (),
) -> Iterator[Finding]:
    """Report the services whose calls fail or are denied, and name the cause where it is known.

    `analysis` is the response of /v1/resources/analysis. `sample` returns live calls that match a tap filter.
    `find_hop` returns the hop that fails between a caller and a service in another cluster. `find_gateways`
    returns the terminating gateways of a service, and `find_instances` its rows in the catalog.
    """
    failing = _check_failing(traffic, overview, analysis, sample, find_hop, find_gateways, find_instances, find_routes)
    ranked = with_suspects(
        list(failing), traffic, find_routes, _down(traffic, overview), list(_check_denied(traffic)), reported_denials
    )

    def is_duplicate(finding: Finding) -> bool:
        return finding.code == kinds.CALLS_DENIED.code and (finding.qualifier, finding.name) in reported_denials

    found = [finding for finding in ranked if finding.is_suspect or not is_duplicate(finding)]
    yield from found
    for edge in traffic.edges:
        if text := _describe_closed(edge):
            objects = service_refs((edge.destination, edge.source))
            yield Finding.of(
                kinds.CONNECTIONS_CLOSED, text, _RECONNECT, *objects, qualifier=f"{edge.source} {edge.destination}"
            )
    if traffic.missing:
        yield Finding.of(
            kinds.TRAFFIC_NOT_CHECKED,
            f"no traffic metrics from {list_names(traffic.missing)}",
            "",
            *node_refs(traffic.missing),
        )
    elif not found and not any(one.level == "failing" for one in traffic.services):
        calls = sum(one.requests for one in traffic.services)
        yield Finding.of(kinds.TRAFFIC_OK, f"{format_count(calls, 'call')} in the last {traffic.window_s} s")


def _down(traffic: Traffic, overview: Overview) -> set[str]:
    """Return the services for whose failures other findings have the cause."""
    unhealthy = {fold(service.name) for service in overview.services if 0 < service.instances <= service.critical}
    return unhealthy | {fold(instance.service) for instance in traffic.silent}


def _check_failing(
    traffic: Traffic,
    overview: Overview,
    analysis: Sequence[Analyzed],
    sample: Sample,
    find_hop: FindHop,
    find_gateways: FindGateways,
    find_instances: FindInstances,
    find_routes: FindRoutes,
) -> Iterator[Finding]:
    known = {fold(one.name): one for one in overview.services}
    explained = _down(traffic, overview)
    edges: dict[str, list[EdgeRow]] = {}
    for edge in traffic.edges:
        if edge.source:  # a gateway's failures are reported for its backends, or as its status conditions
            edges.setdefault(fold(edge.destination), []).append(edge)
    counts = {name: (sum(e.failed for e in rows), sum(e.requests for e in rows)) for name, rows in edges.items()}
    failing = [name for name, (failed, total) in counts.items() if failed >= max(FAILURES_MIN, WARNING_SHARE * total)]
    dependent = set(map(fold, traffic.explained_by))
    reported = sorted(set(failing) - explained, key=lambda name: (name in dependent, -counts[name][0], name))
    instances: dict[str, list[InstanceRow]] = {}
    for instance in traffic.failing_instances:
        instances.setdefault(fold(instance.service), []).append(instance)
    for instance in traffic.slow_instances:
        if instance.unanswered_s and fold(instance.service) in instances:
            instances[fold(instance.service)].insert(1, instance)

    def of_network(key: str) -> tuple[str, str] | None:
        sick, callers = instances.get(key), sorted({edge.source for edge in edges.get(key, ()) if edge.failed})
        is_unreachable = sick and callers and sick[0].cause == UNREACHABLE and not sick[0].working_peers
        return pod_network_cause(edges[key][0].destination, callers, find_instances) if is_unreachable else None

    for number, key in enumerate(reported):
        (failed, total), name = counts[key], edges[key][0].destination
        callers = sorted({edge.source for edge in edges[key] if edge.failed and edge.source}) or ["CALLER"]
        undecided = sum(edge.stalled for edge in edges[key] if edge.stalled_s < HANG_S)
        level: Level = "failure" if failed - undecided >= OUTAGE_SHARE * total else "warning"
        text = f"{failed} of {total} calls failed in the last {traffic.window_s} s (from {list_names(callers)})"
        hanging, sick = _hanging(edges[key]), instances.get(key, [])
        text = f"{text}, and {hanging}" if hanging else text
        objects = _with_nodes(name, sick)
        tap: Sample = sample if number < SAMPLED_MAX else lambda _: ()
        calls = tap({"direction": "outbound", "target": name})
        succeeded = _latest_successes(calls, edges[key])
        if not hanging and has_recovered(succeeded, failed / max(failed, total)):
            fix = f"confirm that it has recovered: mesh traffic {name}"
            yield Finding.of(
                kinds.CALLS_FAIL, _with(f"{text}, but the latest {succeeded} succeeded", sick), fix, *objects
            )
            continue
        # Calls that reach no endpoint count for the local service, also if a failover was to take them.
        hop = find_hop(callers[0], name) if number < SAMPLED_MAX and is_local(callers[0]) else None
        if hop is not None:
            text = f"{text}: {hop.service} fails at the hop `{hop.hop}`: {hop.text}"
            yield Finding.of(kinds.CALLS_FAIL, text, hop.fix, *objects, level=level)
            continue
        if origin := split_label(name)[1]:
            fix = f"see the path: mesh explain -from {callers[0]} -to {name}; then run `mesh check` in the {origin}"
            yield Finding.of(kinds.CALLS_FAIL, _with(text, sick), fix, *objects, level=level)
            continue
        cause, fix = (
            _configured_cause(name, callers, known, analysis, calls, find_gateways)
            or _counted_cause(name, edges[key], failed)
            or of_network(key)
            or _denied_cause(name, traffic.edges, failed)
            or closed_cause(name, traffic, failed)
            or _live_cause(name, callers[0], calls, tap, sick, _upstream_advice(name, traffic, explained))
        )
        if cause in _FOR_PODS and has_pods(name, find_instances):
            fix = _FOR_PODS[cause]
        routes = _failing_routes(find_routes(name)) if number < SAMPLED_MAX else ""
        yield Finding.of(
            kinds.CALLS_FAIL, _with(f"{text}: {cause}" if cause else text, sick) + routes, fix, *objects, level=level
        )
    hidden = sorted((instances.keys() | edges.keys()) - {*reported, *explained})
    yield from _check_hidden(traffic, hidden, edges, instances, of_network, explained)


def _check_hidden(
    traffic: Traffic,
    keys: Iterable[str],
    edges: Mapping[str, Sequence[EdgeRow]],
    instances: Mapping[str, list[InstanceRow]],
    of_network: Callable[[str], tuple[str, str] | None],
    down: Collection[str],
) -> Iterator[Finding]:
    """Yield the problems that retries, ejection or the time since a request stalled hide from the error rate."""
    for key in keys:
        slow = [one for one in traffic.slow_instances if fold(one.service) == key]
        frozen, sick = [one for one in slow if one.unanswered_s], instances.get(key, [])
        hanging = _hanging(edges.get(key, ()), 1 if frozen or sick else FAILURES_MIN)
        if sick:
            fix = _instance_fix(sick[0], _upstream_advice(key, traffic, down))
            cause, fix = of_network(key) or (hanging or "an instance is failing", fix)
            yield Finding.of(kinds.INSTANCE_FAILING, _with(cause, sick), fix, *_with_nodes(sick[0].service, sick))
        elif hanging:
            fix = (
                _upstream_advice(key, traffic, down)
                + "restart the instance that holds them, and give the calls a timeout"
            )
            yield Finding.of(
                kinds.CALLS_HANG, _with(hanging, frozen), fix, *_with_nodes(edges[key][0].destination, frozen)
            )
        elif slow:
            name = slow[0].service
            fix = f"if that is unexpected, compare their responses: mesh tap -everywhere -service {name}"
            yield Finding.of(
                kinds.INSTANCES_SLOW, _with("its instances differ in speed", slow), fix, *_with_nodes(name, slow)
            )


def _failing_routes(routes: Sequence[RouteRow]) -> str:
    """Name the routes that fail, unless all do. Their counts are from another moment than those of the service."""
    failing = [one for one in routes if one.failed_at_least >= WARNING_SHARE]
    names = [f"{one.name} ({format_share(one.failed, one.requests)})" for one in failing]
    return f"; failing routes: {list_names(names)}" if 0 < len(names) < len(routes) else ""


def _hanging(edges: Sequence[EdgeRow], count_min: int = 1) -> str:
    count = sum(one.stalled for one in edges)
    if count < count_min:
        return ""
    oldest = format_duration(max(one.stalled_s for one in edges))
    return f"{format_count(count, 'call')} still hanging after up to {oldest}"


def _latest_successes(calls: Sequence[Call], edges: Sequence[EdgeRow]) -> int:
    """Return the number of calls since the last failure: the live `calls`, and those in the metrics before them."""
    if any(call.has_failed for call in calls):
        return 0
    counted = [edge.calls_since_failure for edge in edges if edge.failed]
    return len(calls) + (0 if None in counted else sum(filter(None, counted)))


def _with(text: str, instances: Sequence[InstanceRow]) -> str:
    """Add the failing instances to a finding's text."""
    if not instances:
        return text
    peers = instances[0].working_peers
    others = f"; {format_count(peers, 'other instance')} OK" if peers else ""
    return f"{text}: {summarize([one.text for one in instances])}{others}"


def _with_nodes(service: str, instances: Sequence[InstanceRow]) -> list[ObjectRef]:
    return [service_ref(service), *node_refs({instance.node for instance in instances if instance.node})]


def _upstream_advice(name: str, traffic: Traffic, down: Collection[str]) -> str:
    """Return the start of a fix if a service calls one that is down or a likelier suspect, or else "".

    The ranking may lack the calls to prove that this upstream is the cause, so the service's own fix follows.
    """
    called = {
        fold(e.destination): e.destination for e in traffic.edges if fold(e.source) == fold(name) and not e.is_idle
    }
    likelier = takewhile(lambda key: key != fold(name), (fold(suspect.service) for suspect in traffic.suspects))
    upstream = next((called[key] for key in (*likelier, *sorted(down)) if key in called), "")
    return upstream and f"start with {upstream}, which it calls; if that is not the cause, "


def _instance_fix(instance: InstanceRow, upstream_advice: str) -> str:
    name, where, cause = instance.service, instance.node or instance.address, instance.cause
    if cause == UNACKNOWLEDGED:
        return f"check that the host {where} is running, and that the callers' hosts reach it"
    if cause == UNREACHABLE:
        return f"run `mesh check` on {where}, and on a caller's host, where it tests the way to {instance.address}"
    if cause == SLOW_HANDSHAKE:
        return f"check the CPU load of {where} and of the callers' hosts, and raise the connect timeout if you set one"
    if cause == CANCELLED and not instance.working_peers:
        fix = f"find what {name} on {where} waits for; if its calls should take that long, raise the callers' timeout"
        return upstream_advice + fix
    if cause in (STALLED, UNREAD, CANCELLED, "hanging"):
        return f"{upstream_advice}find what {name} on {where} waits for, or restart it"
    if cause == "status-503":  # callers cannot tell the sidecar's responses from the application's
        where += ", and Mesh's worker.log there, because a sidecar can also send 503"
    fix = f"read the log of {name} on {where}; see the calls: mesh tap -everywhere -direction inbound -service {name}"
    return upstream_advice + fix


def _configured_cause(
    name: str,
    callers: Sequence[str],
    known: Mapping[str, Service],
    analysis: Sequence[Analyzed],
    calls: Sequence[Call],
    find_gateways: FindGateways,
) -> tuple[str, str] | None:
    """Return the cause and the fix if the catalog or the routing rules leave a service's calls without an endpoint."""
    service = known.get(fold(name))
    empty = next(
        (one for one in analysis if one.code == kinds.NO_INSTANCE.code and fold(one.subject) == fold(name)), None
    )
    if (service is None or not service.in_mesh) and (gateways := find_gateways(name)):
        if any((one := known.get(fold(gateway))) and one.critical < one.instances for gateway in gateways):
            return None
        fix = f"start it with `mesh gateway {gateways[0]}`, or correct what its health check reports"
        return f"its terminating gateway {list_names(gateways)} has no healthy instance", fix
    # Some services are called without a sidecar, such as those of Kubernetes that are outside the mesh.
    if service is not None and not service.in_mesh and not any(one.endpoint for one in calls):
        fix = f"register {name} with `connect {{ sidecar_service {{}} }}`"
        return f"{name} has no sidecar, so it is not in the mesh", fix
    if empty is not None:
        return empty.text, empty.advice
    if service is None and "." not in name:  # external hosts are not in the catalog
        close = difflib.get_close_matches(fold(name), known.keys() - set(map(fold, callers)), n=1)
        hint = f" (did you mean {known[close[0]].name}?)" if close else ""
        fix = f"start or register {name}, or correct the upstream in the registration of {list_names(callers)}"
        return f"no service named {name} is registered{hint}", fix
    return None


def _counted_cause(name: str, edges: Sequence[EdgeRow], failed: int) -> tuple[str, str] | None:
    """Return the cause and the fix if the metrics attribute at least half of the `failed` calls to one cause."""
    for (cause, fix), counts in (
        (_NOT_HTTP, [(edge.not_http, edge.source) for edge in edges]),
        (_CAUSES["inbound", "UO"], [(edge.limited, edge.source) for edge in edges]),
        (_OVERFLOW, [(edge.overflowed, edge.source) for edge in edges]),
    ):
        if 2 * sum(count for count, _ in counts) >= failed:
            return cause, fix.format(name=name, caller=max(counts)[1])
    return None


def denying_upstream(name: str, edges: Sequence[EdgeRow], failed: int) -> str:
    """Return the upstream that denies enough of a service's own calls to explain half of its failures, or ""."""
    own = ((edge.denied, edge.destination) for edge in edges if fold(edge.source) == fold(name))
    denied, callee = max(own, default=(0, ""))
    return callee if 2 * denied >= failed else ""


def _denied_cause(name: str, edges: Sequence[EdgeRow], failed: int) -> tuple[str, str] | None:
    callee = denying_upstream(name, edges, failed)
    fix = f"see the rule: mesh explain -from {name} -to {callee}; if it lacks an intention: mesh intention create "
    return (f"its own calls to {callee} are denied", fix + shlex.join((name, callee))) if callee else None


def _describe_closed(edge: EdgeRow) -> str:
    """Describe the connections that the destination's sidecar has reset without a timeout, or return ""."""
    cuts = {reason: count for reason, count in edge.closed.items() if reason not in ROUTINE_CUTS}
    if not cuts:
        return ""
    reasons = ", or ".join(_CLOSED.get(reason, reason) for reason in cuts)
    connections = format_count(sum(cuts.values()), "connection")
    return f"Mesh has reset {connections} from {edge.source} to {edge.destination}, because {reasons}"


def closed_cause(name: str, traffic: Traffic, failed: int) -> tuple[str, str] | None:
    """Return the cause and the fix if Mesh has just reset enough of a service's connections to its upstreams."""
    own = [edge for edge in traffic.edges if fold(edge.source) == fold(name) and cuts_explain(edge.closed, failed)]
    return (_describe_closed(own[0]), _RECONNECT) if own else None


def _live_cause(
    name: str,
    caller: str,
    calls: Sequence[Call],
    sample: Sample,
    instances: Sequence[InstanceRow],
    upstream_advice: str,
) -> tuple[str, str]:
    """Return the cause and the fix that the response flags of live calls indicate.

    The cause is "" if it is unknown, or adds nothing to what the failing `instances` show.
    """
    if instances and instances[0].cause in (UNREACHABLE, UNACKNOWLEDGED, SLOW_HANDSHAKE, STALLED):
        return "", _instance_fix(instances[0], upstream_advice)
    failed = [one for one in calls if one.has_failed]
    # The response came from the destination's sidecar or application, or the target is a subset with another name.
    if not _flagged_calls(failed):
        failed = [one for one in sample({"direction": "inbound", "service": name}) if one.has_failed]
    if flagged := _flagged_calls(failed):
        key = Counter(key for key, _ in flagged).most_common(1)[0][0]
        endpoint = next(call.endpoint for one, call in flagged if one == key) or "its sidecar"
        words = {"name": name, "caller": caller, "endpoint": endpoint}
        cause, fix = (part.format(**words, explain=f"mesh explain -from {caller} -to {name}") for part in _CAUSES[key])
        return cause, upstream_advice + fix if key[1] == "UT" else fix
    if instances:
        return "", _instance_fix(instances[0], upstream_advice)
    if plain := Counter(
        f"gRPC status {one.grpc_status}" if one.grpc_status else one.status for one in failed if not one.flags
    ):
        fix = f"{upstream_advice}read its log; see the calls: mesh tap -everywhere -direction inbound -service {name}"
        return f"the application responds with {plain.most_common(1)[0][0]}", fix
    fix = f"see the calls' status and response flags: mesh tap -everywhere -direction outbound -service {caller}"
    return "", upstream_advice + fix


def _flagged_calls(calls: Sequence[Call]) -> list[tuple[tuple[str, str], Call]]:
    pairs = (((call.direction, flag), call) for call in calls for flag in call.flags.split(","))
    return [(key, call) for key, call in pairs if key in _CAUSES]


def _check_denied(traffic: Traffic) -> Iterator[Finding]:
    """Report denied calls. They are warnings, because a denial may be intended."""
    rejecting = {suspect.service for suspect in traffic.suspects if suspect.kind == "rejecting"}
    for edge in sorted(traffic.edges, key=lambda one: -one.denied):
        source, name = edge.source, edge.destination
        # A client that backs off makes few attempts.
        is_cause = name in rejecting and edge.denied > edge.client_errors
        if edge.denied < FAILURES_MIN and not is_cause:
            continue
        text = f"{edge.denied} of {edge.requests} calls from {source or 'callers without a sidecar'} were denied"
        fix = f"if they should be allowed, change the rule that this shows: mesh explain -from {source} -to {name}"
        if not source:
            fix = f"give these callers a sidecar, or allow them in an AuthorizationPolicy for {name}"
        yield Finding.of(
            kinds.CALLS_DENIED,
            f"{text} by an intention or policy",
            fix,
            service_ref(name),
            *service_refs(filter(None, (source,))),
            qualifier=source,
        )


class ExternalCalls(msgspec.Struct, rename="pascal", frozen=True):
    """A row of /v1/mesh/egress."""

    service: str
    host: str
    port: int
    outcome: str
    last_at: datetime
    protocol: str = ""


class ObservedEgress(msgspec.Struct, rename="pascal", frozen=True):
    """The response of /v1/mesh/egress."""

    hosts: tuple[ExternalCalls, ...]


def check_egress(observed: ObservedEgress, now: datetime) -> Iterator[Finding]:
    """Report the services whose connections were recently closed by egress rules."""
    last_listed = {(one.service, one.host, one.port): one.last_at for one in observed.hosts if one.outcome == "listed"}
    blocked: dict[str, set[str]] = {}
    denied: dict[str, set[str]] = {}
    for one in observed.hosts:
        is_recent = one.outcome in ("blocked", "denied") and now - one.last_at < BLOCKED_AGE_MAX
        is_external = one.outcome == "blocked" or one.protocol in ("tls", "http")  # `denied_pairs` has the services
        if is_recent and is_external and last_listed.get((one.service, one.host, one.port), one.last_at) <= one.last_at:
            found = blocked if one.outcome == "blocked" else denied
            found.setdefault(one.service, set()).add(f"{one.host}:{one.port}")
    for service, hosts in sorted(denied.items()):
        text = f"an intention denied its connections to {list_names(sorted(hosts))}, or to a host at the same address"
        fix = "to allow a host, give it a ServiceEntry, and an intention that allows this service"
        yield Finding.of(kinds.EXTERNAL_CALLS_DENIED, text, fix, service_ref(service))
    for service, hosts in sorted(blocked.items()):
        text = f"its connections to {list_names(sorted(hosts))} were blocked, because no rule lists host and port"
        fix = "to allow them, review and apply `mesh egress -suggest`, or extend a container's label mesh.egress"
        yield Finding.of(kinds.EXTERNAL_CALLS_BLOCKED, text, fix, service_ref(service))
