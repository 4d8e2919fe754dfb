"""/v1/mesh/traffic and /v1/mesh/history: the service graph with request rates, errors and latency. Not in Consul.

The cost does not grow with the number of viewers: agents sample their counters every ten seconds, and the leader polls
them at most that often.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Annotated, NotRequired, TypedDict

import trio

from agent.api.common.endpoints import Endpoints, route
from agent.api.common.json_forms import rfc3339
from agent.api.query_descriptions import NUMBER
from agent.common.http.messages import ApiRequest, ApiResponse, json_response
from agent.common.http.permission import by_handler
from agent.common.rpc.calls import EdgesGathered
from agent.dataplane.telemetry.metrics import LATENCY_BOUNDS_MS
from agent.diagnosis.failing_instances import (
    NAMED_MAX,
    FailingInstance,
    SlowInstance,
    failing_instances,
    slow_instances,
    summarize,
)
from agent.diagnosis.suspects import (
    AFFECTED_MAX,
    StoppedCalls,
    SuspectHosts,
    SuspectService,
    describe_nodes,
    describe_stopped,
    describe_suspect,
    describe_unexplained,
)
from agent.diagnosis.traffic_metrics import State, state_of_calls
from agent.system.runtime import Runtime
from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.changes import may_see
from mesh.errors import InvalidRequest, MeshError
from mesh.model.change import ChangeKind, Journal, concerns
from mesh.model.remote.destinations import is_label_of, split_label
from mesh.model.security.denied_requests import SEVERITIES, Severity
from mesh.model.summary import CatalogSummary
from mesh.names import fold
from mesh.traffic_metrics.catalog import Catalog, catalog_of
from mesh.traffic_metrics.counts import Counts, percentile
from mesh.traffic_metrics.memory import WINDOW_S_MAX
from mesh.traffic_metrics.report import (
    EdgeMetrics,
    MetricsRequest,
    TrafficMetrics,
    by_destination,
    chart_minutes,
    shown_counts,
    with_relayed_denials,
    without_denied_failures,
)
from mesh.traffic_metrics.suspects import Ranking, rank
from mesh.traffic_metrics.trends import estimate_ms
lazy from agent.diagnosis.removed_services import is_idle, without_removed

WINDOW_S_DEFAULT = 60
WINDOW_S_MIN = 10
WINDOW = {"window": (NUMBER, "The time window in seconds, from 10 to 3600; defaults to 60")}
SHARED_S = 5.0
CATALOG_TIMEOUT_S = 2.0
SHARED_MAX = 32  # the number of cached responses; each can reach a megabyte

Gather = Callable[[MetricsRequest], Awaitable[EdgesGathered]]
ReadCatalog = Callable[[ApiRequest], Awaitable[CatalogSummary]]


class Golden(TypedDict):
    """The golden signals of HTTP requests or TCP connections. `Failed`, `ClientErrors` and `Denied` do not overlap."""

    Protocol: str
    State: Annotated[State, "The state by the error rate; `unknown` without traffic"]
    Rate: Annotated[float, "Requests per second"]
    Requests: Annotated[int, "The number of requests, or connections for TCP"]
    Failed: Annotated[int, "The number that failed"]
    Overflowed: Annotated[int, "The part of `Failed` that the caller's circuit breaker rejected"]
    NotHttp: Annotated[
        int, "The part of `Failed` that were connections with another protocol, although the service's protocol is HTTP"
    ]
    Retries: Annotated[int, "The number of retries, in addition to `Requests`"]
    RetriesDenied: Annotated[int, "The number of retries that a retry budget prevented"]
    Limited: Annotated[int, "The number of attempts that an instance rejected at its limit of concurrent requests"]
    ClientErrors: Annotated[int, "The number of client errors, excluding denials"]
    Denied: Annotated[int, "The number denied by intentions"]
    FailedAtLeast: Annotated[float, "A lower bound on the error rate (95 % confidence), used for ranking"]
    P50Ms: Annotated[float | None, "The median latency in milliseconds; null with too few requests"]
    P99Ms: Annotated[float | None, "The 99th percentile latency in milliseconds; null with too few requests"]
    MeanMs: NotRequired[Annotated[float, "The mean latency in milliseconds"]]
    IsUpperBound: Annotated[bool, "True if a percentile is only an upper bound"]
    Atmost: Annotated[bool, "The older name of `IsUpperBound`"]
    LastAt: Annotated[str | None, "The time at which traffic was last seen"]
    Open: Annotated[
        int, "The TCP connections that are open now, or the HTTP calls in flight for over 5 s, such as WebSockets"
    ]
    Stalled: NotRequired[
        Annotated[int, "The part of `Open` that hangs. A request counted as failed when it was found."]
    ]
    StalledS: NotRequired[Annotated[int, "The age of the oldest of those, in seconds"]]
    Closed: NotRequired[
        Annotated[
            dict[str, int],
            "The TCP connections that the destination's sidecar has reset, which are not in `Failed`, by reason: "
            "`idle`, `age`, `denied`, `untrusted`, `revoked`, `listener` or `outdated`",
        ]
    ]
    CallsSinceFailure: NotRequired[Annotated[int, "The calls since the last failure, if none has failed for 10 s"]]
    BytesSent: Annotated[int, "The bytes that callers sent over TCP connections"]
    BytesReceived: Annotated[int, "The bytes that callers received over TCP connections"]
    SentRate: Annotated[float, "`BytesSent` per second"]
    ReceivedRate: Annotated[float, "`BytesReceived` per second"]


class GoldenEdge(Golden):
    """The traffic metrics from one source to one destination service."""

    Source: str
    Destination: str


class GoldenService(Golden):
    """The traffic metrics of a service, summed over all callers."""

    Name: str
    Why: Annotated[str, "A summary of its `FailingInstances`"]


class SilentApplication(TypedDict):
    """A service instance whose application is not listening on the address that its sidecar forwards to."""

    Service: str
    Node: str
    Address: Annotated[str, "The address that the sidecar forwards to"]


class MissingKeys(TypedDict):
    """A reason why a node cannot fetch a JWT issuer's keys."""

    Node: str
    Service: Annotated[str, "The service whose proxies need the keys"]
    Namespace: Annotated[str, "That service's namespace"]
    Source: Annotated[str, "The URL or the file of the keys, or the issuer's URL"]
    Reason: Annotated[str, "The error, and its effect"]


class LostTelemetry(TypedDict):
    """A reason why a node's proxies lose spans or access logs."""

    Node: str
    Service: Annotated[str, "The proxies' service, or empty for all"]
    Reason: Annotated[str, "The destination and its error"]
    Fix: Annotated[str, "The suggested fix"]
    Header: Annotated[str, "The trace header in a format that Mesh does not read, if that is the reason"]


class DeniedService(TypedDict):
    """A service whose requests to an agent's API keep being denied."""

    Service: str
    Node: str
    Severity: Annotated[Severity, "`failure` without a valid token, `warning` if it cannot register, or else `hint`"]
    Text: Annotated[str, "The number of requests, and the reason"]
    Fix: Annotated[str, "The suggested fix"]


class Traffic(TypedDict):
    """The cluster's traffic metrics for a recent time window."""

    At: Annotated[str, "The time of the response"]
    WindowS: Annotated[int, "The time window in seconds"]
    Missing: list[str]
    Edges: Annotated[
        list[GoldenEdge],
        "The metrics of each source and destination. A service in another cluster is named like `api@dc2` or "
        "`api@peer=east`.",
    ]
    Services: Annotated[list[GoldenService], "The metrics of each destination"]
    Removed: Annotated[list[str], "The recently deregistered services, in lower case. Their idle edges are omitted."]
    CertificateExpiry: Annotated[
        dict[str, str], "The earliest certificate expiry of each service's sidecars, unless renewed"
    ]
    CertificateEnds: Annotated[dict[str, str], "The older name of `CertificateExpiry`"]
    NotListening: Annotated[list[SilentApplication], "The instances whose application is not listening"]
    Silent: Annotated[list[SilentApplication], "The older name of `NotListening`"]
    FailingInstances: Annotated[
        list[FailingInstance], "The instances that fail or are ejected, worst first; up to 1,000, from built-in proxies"
    ]
    SlowInstances: Annotated[list[SlowInstance], "The instances that are much slower than another, without failing"]
    KeyFailures: Annotated[list[MissingKeys], "The JWT issuers whose keys agents cannot fetch"]
    ExportFailures: Annotated[list[LostTelemetry], "The spans and access logs that built-in proxies cannot deliver"]
    DeniedRequests: Annotated[list[DeniedService], "The services whose requests an agent keeps denying, worst first"]
    Suspects: Annotated[list[SuspectService], "Up to three causes of an incident, likeliest first; for a 60 s window"]
    ExplainedBy: Annotated[dict[str, list[str]], "The upstreams that explain each service's failures or extra latency"]
    Unexplained: Annotated[str, "A description of an incident that has no suspect"]
    SuspectHosts: Annotated[SuspectHosts | None, "The host or link that is a likelier cause than the `Suspects`"]
    Stopped: Annotated[list[StoppedCalls], "Up to 100 edges whose steady traffic has stopped in the last hour"]


class Minute(TypedDict):
    """The traffic metrics for the minute that starts at `At`. All its numbers are null if it has no data."""

    At: Annotated[str, "The start of the minute"]
    State: Annotated[State, "The state by the error rate; `unknown` without requests"]
    Requests: Annotated[int | None, "The number of requests, or connections for TCP"]
    Failed: Annotated[int | None, "The number that failed"]
    Denied: Annotated[int | None, "The number denied by intentions"]
    P99Ms: Annotated[float | None, "The 99th percentile latency in milliseconds; null with too few requests"]
    BytesSent: Annotated[int | None, "The bytes that callers sent over TCP connections"]
    BytesReceived: Annotated[int | None, "The bytes that callers received over TCP connections"]
    IsPartial: NotRequired[Annotated[bool, "True if calls may be missing, because a caller's agent has started since"]]


class HistoryChange(TypedDict):
    """A recent change in the cluster that may explain a change in traffic."""

    At: Annotated[str, "The time of the change"]
    What: Annotated[ChangeKind, "The kind of object that changed"]
    Subject: Annotated[str, "The object that changed"]
    Title: Annotated[str, "The same object for people. An instance has its service, node and address, not its ID."]
    Text: Annotated[str, "A description of the change"]
    Status: Annotated[str, "The new status, for a check"]


class History(TypedDict):
    """The traffic and changes of the last hour. Changes are listed newest first."""

    Missing: list[str]
    Minutes: Annotated[list[Minute], "The traffic of each minute"]
    Changes: Annotated[list[HistoryChange], "The changes, newest first"]


class TrafficMetricsApi(Endpoints):
    """The traffic and history endpoints.

    `gather` queries every agent, and `journal` returns a server's recent changes. `read_catalog` returns the
    services' health and nodes, as far as the request may read them.
    """

    def __init__(
        self,
        datacenter: str,
        gather: Gather,
        journal: Callable[[], Awaitable[Journal]],
        runtime: Runtime,
        read_catalog: ReadCatalog | None = None,
    ) -> None:
        self._read_catalog = read_catalog
        self._datacenter = datacenter
        self._gather = gather
        self._journal = journal
        self._runtime = runtime
        self._recent: dict[tuple[int, str], tuple[float, AclAuthorizer, ApiResponse]] = {}

    @route(
        "GET /v1/mesh/traffic",
        "Read the cluster's service graph, with request rates, errors and latency",
        by_handler("service", "read", "less"),
        query=("window", "service"),
        parameters=WINDOW,
        answer=Traffic,
    )
    async def traffic(self, request: ApiRequest) -> ApiResponse:
        """Return the traffic metrics. Requests with the same permissions and query share a response for SHARED_S."""
        key, now = (id(request.authorizer), request.params.encoded()), trio.current_time()
        recent = self._recent.get(key)
        if recent is not None and recent[1] is request.authorizer and recent[0] > now - SHARED_S:
            return recent[2]
        response = await self._new_traffic(request)
        if len(self._recent) >= SHARED_MAX:
            self._recent.clear()
        self._recent[key] = now, request.authorizer, response
        return response

    async def _new_traffic(self, request: ApiRequest) -> ApiResponse:
        request.check_datacenter(self._datacenter)
        window_s = window_of(request)
        gathered = await self._gather(MetricsRequest(window_s))
        metrics, authorizer = _metrics_of(gathered), request.authorizer
        edges = _visible_metrics(map(without_denied_failures, with_relayed_denials(metrics.edges)), authorizer)
        service = fold(request.params.get("service"))
        expiry = {
            name: _moment(end)
            for name, end in sorted(metrics.certificate_ends.items())
            if service in ("", fold(name)) and authorizer.allows("service", "read", name)
        }
        not_listening = _not_listening(metrics, service, authorizer)
        failing = list(failing_instances(metrics.instances, edges, authorizer))
        slow = slow_instances(metrics.instances, authorizer)
        texts: dict[str, list[str]] = {}
        for one in failing:
            texts.setdefault(one["Service"], []).append(one["Text"])
        ranking, catalog = await self._rank(request, metrics, edges if window_s == WINDOW_S_DEFAULT else ())
        nodes, has_catalog = ranking.nodes, catalog is not None
        has_gaps = any(is_idle(edge) or edge.trend.gap.has_stopped for edge in edges)
        journal = await self._read_journal() if ranking.suspects or has_gaps else Journal()
        changes, removed = (journal.changes, journal.removed) if journal else (None, {})
        wanted = {service, *(fold(suspect.service) for suspect in ranking.suspects)}
        edges = without_removed(edges, removed, wanted, self._runtime.unix_time_s())
        is_complete = not gathered.missing and all(edge.trend.recent is not None for edge in edges)
        json_form: Traffic = {
            "At": rfc3339(self._runtime.unix_time_s()),
            "WindowS": window_s,
            "Missing": _missing_nodes(gathered, request.authorizer),
            "Edges": [
                {"Source": edge.source, "Destination": edge.destination, **golden_metrics(edge)}
                for edge in edges
                if _concerns(service, edge.source, edge.destination)
            ],
            "Services": [
                _golden_service(edge, texts.get(edge.destination, ()))
                for edge in by_destination(edges)
                if not service or is_label_of(edge.destination, service)
            ],
            "Removed": sorted(name for name in removed if service in ("", name) and _may_read(authorizer, name)),
            "CertificateExpiry": expiry,
            "CertificateEnds": expiry,
            "NotListening": not_listening,
            "Silent": not_listening,
            "ExportFailures": [
                {
                    "Node": lost.node,
                    "Service": lost.service,
                    "Reason": lost.reason,
                    "Fix": lost.fix,
                    "Header": lost.header,
                }
                for lost in metrics.export_failures
                if service in ("", fold(lost.service))
                and authorizer.allows("node" if lost.service else "agent", "read", lost.node)
                and (not lost.service or authorizer.allows("service", "read", lost.service))
            ],
            "KeyFailures": _missing_keys(metrics, service, authorizer),
            "DeniedRequests": _denied_services(metrics, service, authorizer),
            "FailingInstances": [one for one in failing if not service or is_label_of(one["Service"], service)],
            "SlowInstances": [one for one in slow if not service or is_label_of(one["Service"], service)],
            "Suspects": [
                describe_suspect(
                    suspect,
                    edges,
                    metrics.instances,
                    changes,
                    authorizer,
                    is_complete=is_complete,
                    has_catalog=has_catalog,
                    silent=metrics.silent,
                )
                for suspect in ranking.suspects
                if _concerns(service, suspect.service, *suspect.affected)
            ],
            "ExplainedBy": ranking.explained,
            "Unexplained": describe_unexplained(ranking),
            "SuspectHosts": describe_nodes(nodes)
            if nodes and _concerns(service, *nodes.services, *nodes.affected)
            else None,
            "Stopped": [
                row
                for row in describe_stopped(edges, catalog or Catalog(), changes or (), authorizer)
                if _concerns(service, row["Source"], row["Destination"])
            ][:AFFECTED_MAX],
        }
        return json_response(json_form)

    async def _read_journal(self) -> Journal | None:
        try:
            return await self._journal()
        except MeshError:
            return None

    async def _rank(
        self, request: ApiRequest, metrics: TrafficMetrics, edges: Sequence[EdgeMetrics]
    ) -> tuple[Ranking, Catalog | None]:
        """Rank the suspects. The catalog is read only if an edge has degraded or stopped, and None if that fails."""
        catalog = None
        if not self._read_catalog or not any(edge.trend.since_s or edge.trend.gap.has_stopped for edge in edges):
            catalog = Catalog()
        elif request.authorizer.allows_all("node", "read"):  # hidden nodes would make their services look removed
            with trio.move_on_after(CATALOG_TIMEOUT_S), suppress(MeshError):
                journal = await self._read_journal() or Journal()
                catalog = catalog_of(await self._read_catalog(request), journal, metrics)
        return rank(edges, metrics.accounts, metrics.mix_ms, metrics.instances, catalog or Catalog()), catalog

    @route(
        "GET /v1/mesh/history",
        "Read the last hour's traffic by minute, and the changes in that time",
        by_handler("service", "read", "less"),
        query=("service",),
        answer=History,
    )
    async def _history(self, request: ApiRequest) -> ApiResponse:
        request.check_datacenter(self._datacenter)
        service, authorizer = request.params.get("service"), request.authorizer
        may_count = _may_read(authorizer, service) if service else authorizer.allows_all("service", "read")
        gathered = await self._gather(MetricsRequest(0.0, service)) if may_count else EdgesGathered((), (), ())
        changes, metrics = (await self._journal()).changes, _metrics_of(gathered)
        json_form: History = {
            "Missing": _missing_nodes(gathered, request.authorizer),
            "Minutes": [
                _minute(minute, counts, is_partial=minute < metrics.recorded_from)
                for minute, counts in chart_minutes(metrics).items()
            ],
            "Changes": [
                {
                    "At": rfc3339(one.at_s),
                    "What": one.kind,
                    "Subject": one.subject,
                    "Title": one.title,
                    "Text": one.text,
                    "Status": one.status,
                }
                for one in reversed(changes)
                if concerns(one, service) and may_see(authorizer, one)
            ],
        }
        return json_response(json_form)


def window_of(request: ApiRequest) -> int:
    """Return the requested time window in seconds, or raise InvalidRequest."""
    window_s = request.params.unsigned("window") or WINDOW_S_DEFAULT
    if not WINDOW_S_MIN <= window_s <= WINDOW_S_MAX:
        raise InvalidRequest(f"the query parameter window must be {WINDOW_S_MIN} to {WINDOW_S_MAX:.0f} seconds")
    return window_s


def _minute(minute: int, counts: Counts | None, *, is_partial: bool) -> Minute:
    failed = counts.failed_at_either_end if counts else 0
    row: Minute = {
        "At": rfc3339(minute * 60.0),
        "State": state_of_calls(max(counts.requests, failed) if counts else 0, failed),
        "Requests": None if counts is None else max(counts.requests, counts.denied, counts.failed_at_either_end),
        "Failed": None if counts is None else counts.failed_at_either_end,
        "Denied": None if counts is None else counts.denied,
        "P99Ms": None if counts is None else _percentiles(counts.latencies)[1],
        "BytesSent": None if counts is None else counts.bytes_sent,
        "BytesReceived": None if counts is None else counts.bytes_received,
    }
    if is_partial and counts is not None:
        row["IsPartial"] = True
    return row


def _missing_keys(metrics: TrafficMetrics, service: str, authorizer: AclAuthorizer) -> list[MissingKeys]:
    return [
        {
            "Node": row.node,
            "Service": row.service,
            "Namespace": row.namespace,
            "Source": row.source,
            "Reason": row.reason,
        }
        for row in metrics.key_failures
        if service in ("", fold(row.service))
        and authorizer.allows("node", "read", row.node)
        and authorizer.allows("service", "read", row.service)
    ]


def _denied_services(metrics: TrafficMetrics, service: str, authorizer: AclAuthorizer) -> list[DeniedService]:
    rows = sorted(metrics.denied_requests, key=lambda row: (SEVERITIES.index(row.severity), row.service, row.node))
    return [
        {"Service": row.service, "Node": row.node, "Severity": row.severity, "Text": row.text, "Fix": row.fix}
        for row in rows
        if service in ("", row.service)
        and authorizer.allows("service", "read", row.service)
        and authorizer.allows("node", "read", row.node)
    ]


def _concerns(service: str, *labels: str) -> bool:
    """Return whether the query's filter `service` is empty, or matches one of the labels."""
    return not service or any(is_label_of(label, service) for label in labels)


def _not_listening(metrics: TrafficMetrics, service: str, authorizer: AclAuthorizer) -> list[SilentApplication]:
    return [
        {"Service": one.service, "Node": one.node, "Address": one.address}
        for one in metrics.silent
        if service in ("", fold(one.service))
        and authorizer.allows("service", "read", one.service)
        and authorizer.allows("node", "read", one.node)
    ]


def _metrics_of(gathered: EdgesGathered) -> TrafficMetrics:
    return gathered.signals or TrafficMetrics()


def _missing_nodes(gathered: EdgesGathered, authorizer: AclAuthorizer) -> list[str]:
    """Return the names of the nodes that reported no traffic metrics, limited to those that the caller may read."""
    return [node for node in sorted(gathered.missing) if authorizer.allows("node", "read", node)]


def _visible_metrics(edges: Iterable[EdgeMetrics], authorizer: AclAuthorizer) -> tuple[EdgeMetrics, ...]:
    """Filter traffic metrics to the pairs of source and destination on which the caller has `service:read`.

    An empty or wildcard source needs no permission.
    """
    if authorizer.allows_all("service", "read"):
        return tuple(edges)
    return tuple(
        edge
        for edge in edges
        if _may_read(authorizer, edge.destination) and (edge.source in ("", "*") or _may_read(authorizer, edge.source))
    )


def _may_read(authorizer: AclAuthorizer, label: str) -> bool:
    """Authorize a service of any cluster by its name, as for its imported instances."""
    return authorizer.allows("service", "read", split_label(label)[0])


def _percentiles(latencies: Sequence[int]) -> tuple[float | None, float | None, bool]:
    if not latencies:
        return None, None, False
    found = [percentile(latencies, share, LATENCY_BOUNDS_MS) for share in (0.5, 0.99)]
    median, p99 = [None if one is None else round(one.milliseconds, 2) for one in found]
    return median, p99, any(one is not None and one.is_bound for one in found)


_moment = lru_cache(1024)(rfc3339)  # many edges share a timestamp, because an agent samples them together


def _golden_service(edge: EdgeMetrics, failing: Sequence[str]) -> GoldenService:
    by_place = [*sorted(failing[:NAMED_MAX]), *failing[NAMED_MAX:]]  # the worst instance changes with each poll
    return {"Name": edge.destination, **golden_metrics(edge), "Why": summarize(by_place)}


def golden_metrics(edge: EdgeMetrics) -> Golden:
    """Return the JSON form of an edge's counts."""
    counts = shown_counts(edge)
    median, p99, is_bound = _percentiles(counts.latencies)
    row: Golden = {
        "Protocol": edge.protocol,
        "State": state_of_calls(counts.requests, counts.failed, is_active=not is_idle(edge)),
        "Rate": round(edge.rate, 3),
        "Requests": counts.requests,
        "Failed": counts.failed,
        "Overflowed": counts.overflowed,
        "NotHttp": counts.not_http,
        "Retries": counts.retries,
        "RetriesDenied": counts.retries_denied,
        "Limited": counts.limited,
        "ClientErrors": max(0, counts.refused - counts.denied),
        "Denied": counts.denied,
        "FailedAtLeast": round(counts.failed_at_least, 4),
        "P50Ms": median,
        "P99Ms": p99,
        "IsUpperBound": is_bound,
        "Atmost": is_bound,
        "LastAt": _moment(edge.last_at_s) if edge.last_at_s else None,
        "Open": edge.open,
        "BytesSent": counts.bytes_sent,
        "BytesReceived": counts.bytes_received,
        "SentRate": round(edge.sent_rate, 1),
        "ReceivedRate": round(edge.received_rate, 1),
    }
    if counts.total_ms and counts.latencies:
        row["MeanMs"] = round((counts.total_ms + estimate_ms(edge.stalled.ages)) / sum(counts.latencies), 2)
    if edge.stalled.ages:
        row["Stalled"], row["StalledS"] = sum(edge.stalled.ages), round(edge.stalled.oldest_s)
    if counts.cuts:
        row["Closed"] = counts.cuts_by_reason
    if counts.failed and edge.trend.calls_since_failure is not None:
        row["CallsSinceFailure"] = edge.trend.calls_since_failure
    return row
