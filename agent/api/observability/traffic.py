"""Observed calls between services, and dry runs of rules against them. Not in Consul.

/v1/agent/proxy/edges lists the inbound calls of this agent's sidecars, and /v1/connect/edges those of all agents.
/v1/connect/intentions/dry-run evaluates proposed service-intentions entries against these calls and writes nothing.
/v1/resources/dry-run does the same for any manifests.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Annotated, Literal, NotRequired, TypedDict

from msgspec.structs import replace

from agent.api.common.endpoints import route
from agent.api.common.family import StateFamily, validating
from agent.api.query_descriptions import FLAG
from agent.api.service_mesh.folder_apply import FOLDER_PARAMETERS, FolderApply
from agent.api.service_mesh.resource_writes import parse_proposed
from agent.cluster.acl.traffic import visible_listeners
from agent.cluster.state.backend import Backend
from agent.cluster.state.intention_default import DefaultAllow, is_allowed_by_default
from agent.common.definitions.resources import TEXT_BYTES_MAX
from agent.common.http.messages import ApiRequest, ApiResponse, json_response
from agent.common.http.permission import AGENT, ALL, Need, Permission, Precheck, by_agent, by_servers
from agent.common.rpc.calls import EdgesGathered, ListPairsCall
from agent.diagnosis.stored_pairs import ReadPairs
from agent.diagnosis.writes.affected import Affected, affected_by, intentions_for
from agent.diagnosis.writes.cut_calls import CutCalls
from agent.diagnosis.writes.dry_run import Proposal, dry_run
from mesh.authz.coverage import describe_gaps
from mesh.authz.dry_run import Change, EvaluatedEdge, Outcome
from mesh.authz.edges import ObservedListener
from mesh.authz.observed import MINUTES
from mesh.errors import InvalidRequest
from mesh.model.config.config_entry import SERVICE_INTENTIONS, ConfigEntry
from mesh.model.intentions.intention import WILDCARD, Intention
from mesh.model.intentions.pairs import RETENTION_DAYS, format_day
from mesh.model.patterns.pattern_budget import charge_patterns_in, limited_patterns
from mesh.model.query import ListIntentions, ReadOptions
from mesh.names import fold
from mesh.rules.definitions.config_entry import config_entry
from mesh.rules.traffic.entries.security import ServiceIntentions
from mesh.state.validation import intentions_of

SINCE_S_DEFAULT = 900.0
SINCE_S_MAX = MINUTES * 60.0
ENTRIES_MAX = 1000  # per dry run

Gather = Callable[[str, float, tuple[str, ...]], Awaitable[EdgesGathered]]  # no services means all
ObservedHere = Callable[[float], Awaitable[tuple[ObservedListener, ...]]]
Effect = Literal["newly-denied", "possibly-denied", "newly-allowed", "possibly-allowed", "audited", "none"]
NotSeen = Annotated[list[str], "A message for each reason why relevant traffic may be missing from the report"]
DAYS = f"Use the stored calls of today and this many earlier days, or none for 0 (default: {RETENTION_DAYS})"
_ONLY_AFFECTED = FLAG, "Leave out the calls to the services that the change cannot affect, which takes less time"
_ENFORCE = FLAG, "Simulate ending audit mode and learning for the proposed services, or for all if none is proposed"
_EFFECTS: dict[Change, Effect] = {
    "cut": "newly-denied",
    "may-cut": "possibly-denied",
    "opened": "newly-allowed",
    "may-open": "possibly-allowed",
    "audited": "audited",
    "none": "none",
}


class ObservedEdge(TypedDict):
    """The requests from one source to one path pattern, with the numbers allowed and denied by intentions."""

    Source: Annotated[str, "The calling service; empty for callers without an identity"]
    SourceNamespace: Annotated[str, "The namespace in the caller's certificate; empty if it states none"]
    Method: str
    Path: Annotated[str, "The path, or a template that groups similar paths"]
    Samples: Annotated[tuple[str, ...], "Examples of the actual paths"]
    Allowed: Annotated[int, "The number of calls that were allowed, including older ones that were still open"]
    Open: Annotated[int, "The connections and long calls among `Allowed` that are open now"]
    Denied: Annotated[int, "The number of calls that were denied"]


class ObservedShare(TypedDict):
    """The report's coverage of one service: the seconds observed, and the number of requests that were left out."""

    Service: str
    Seconds: Annotated[float, "The time for which the service was observed"]
    LeftOut: Annotated[int, "The number of requests that did not fit in the report"]


class ObservedService(ObservedShare):
    """The observed calls to a service."""

    Protocol: Literal["http", "tcp"]
    Edges: Annotated[list[ObservedEdge], "The calls, grouped by source, method and path"]


class GatheredFrom(TypedDict):
    """The agents that responded in time, and those that have failed or did not report all their proxies."""

    Answered: tuple[str, ...]
    Missing: tuple[str, ...]


class ObservedTraffic(GatheredFrom):
    """The observed calls between services."""

    Services: Annotated[list[ObservedService], "The observed calls of each destination"]
    NotSeen: NotSeen


class DryRunEdge(ObservedEdge):
    """Observed requests, with their outcome under the current and the proposed intentions."""

    Effect: Annotated[Effect, "The change that the proposal would cause"]
    Change: Annotated[Change, "The older form of `Effect`"]
    Destination: str
    Now: Annotated[Outcome, "The decision of the current intentions; `depends` if it varies by request"]
    Proposed: Annotated[Outcome, "The decision of the proposed intentions"]
    Rules: Annotated[tuple[str, ...], "The proposed rules that would decide; empty for the default policy"]
    LastDay: NotRequired[Annotated[str, "The UTC date of the last call, if the edge is a stored pair"]]


class DryRun(GatheredFrom):
    """The effect that proposed intentions would have on observed traffic."""

    Since: Annotated[float, "The time window in seconds"]
    Destinations: Annotated[list[str], "The services whose intentions the proposal replaces"]
    Edges: Annotated[list[DryRunEdge], "The calls, grouped by source, method and path"]
    Observed: Annotated[list[ObservedShare], "The observation time of each service"]
    NotSeen: NotSeen
    Warnings: NotRequired[Annotated[list[str], "The recent calls to external hosts that the change blocks"]]


class TrafficApi(StateFamily):
    """The endpoints for observed traffic and intention dry runs."""

    def __init__(
        self,
        backend: Backend,
        datacenter: str,
        *,
        gather: Gather,
        observed_here: ObservedHere,
        default_allow: DefaultAllow,
        node: str = "",
        pairs: ReadPairs | None = None,
        cut_calls: CutCalls | None = None,
    ) -> None:
        """Create the endpoints.

        `gather` is a function that collects the observed calls from every agent. `observed_here` is a function that
        collects them only from this agent's proxy worker processes.
        """
        super().__init__(backend, datacenter, node=node)
        self._gather = gather
        self._pairs = pairs
        self._cut_calls = cut_calls
        self._observed_here = observed_here
        self._default_allow = default_allow

    @route(
        "GET /v1/agent/proxy/edges",
        "List the observed calls to this agent's services",
        by_agent("agent", "read", AGENT),
        query=("since",),
        answer=list[ObservedService],
    )
    async def _local_traffic(self, request: ApiRequest) -> ApiResponse:
        listeners = visible_listeners(
            request.authorizer, await self._observed_here(_since_s(request)), node=self._node_name
        )
        return json_response([_listener_json(one) for one in listeners])

    @route(
        "GET /v1/connect/edges",
        "List the observed calls between all services",
        by_servers("service", "read", ALL),  # seeing request paths needs more: see `traffic`
        query=("since",),
        answer=ObservedTraffic,
    )
    async def _all(self, request: ApiRequest) -> ApiResponse:
        since_s = _since_s(request)
        gathered = await self._gather(request.token, since_s, ())
        json_form: ObservedTraffic = {
            "Services": [_listener_json(one) for one in gathered.listeners],
            "NotSeen": list(describe_gaps(gathered.listeners, gathered.missing, since_s)),
            "Answered": gathered.answered,
            "Missing": gathered.missing,
        }
        return json_response(json_form)

    @route(
        "PUT /v1/connect/intentions/dry-run",
        "Show which observed calls the proposed intentions would deny or allow; writes nothing",
        by_servers("service", "read", ALL),
        precheck=Precheck.unnamed("service", "read"),
        query=("since", "days", "enforce", "only-affected"),
        parameters={"days": DAYS, "enforce": _ENFORCE, "only-affected": _ONLY_AFFECTED},
        body=(),
        body_schema=lambda: {
            "type": ["object", "array"],
            "description": "a service-intentions entry, or a list of them",
        },
        answer=DryRun,
    )
    async def _dry_run(self, request: ApiRequest) -> ApiResponse:
        since_s = _since_s(request)
        enforce = request.params.flag("enforce")
        with limited_patterns():
            entries = _parse_intentions(request.json(), least=0 if enforce else 1)
        return await self._evaluate(request, Proposal(entries, enforce=enforce, keeps_labels=False), since_s)

    @route(
        "POST /v1/resources/dry-run",
        "Show which observed calls the manifests in the body would deny or allow; writes nothing",
        Permission((Need("mesh", "read"), Need("service", "read", ALL)), "agent"),
        body_bytes_max=TEXT_BYTES_MAX,
        query=("since", "days", "enforce", "only-affected", "delete", *FOLDER_PARAMETERS),
        parameters={
            **FOLDER_PARAMETERS,
            "days": DAYS,
            "enforce": _ENFORCE,
            "only-affected": _ONLY_AFFECTED,
            "delete": (FLAG, "Simulate deleting the resources instead of applying them"),
        },
        body=(),
        answer=DryRun,
    )
    async def _dry_run_resources(self, request: ApiRequest) -> ApiResponse:
        since_s, is_deletion = _since_s(request), request.params.flag("delete")
        entries = await parse_proposed(request.body, names_only=is_deletion)
        pruned = await FolderApply.of(request).pruned(self._backend(request), entries)
        proposal = Proposal(deleted=entries) if is_deletion else Proposal(entries, pruned)
        return await self._evaluate(request, proposal._replace(enforce=request.params.flag("enforce")), since_s)

    async def _evaluate(self, request: ApiRequest, proposal: Proposal, since_s: float) -> ApiResponse:
        is_narrowed = request.params.flag("only-affected") and not proposal.enforce
        affected = await affected_by(self._agents_own, proposal) if is_narrowed else Affected()
        gathered = await self._gather(request.token, since_s, affected.listed)
        gathered = replace(
            gathered, listeners=tuple(one for one in gathered.listeners if affected.includes(one.service))
        )
        named = () if WILDCARD in proposal.affected else tuple(map(fold, proposal.affected))
        wanted = ListPairsCall(days=days_of(request), observers=named or affected.listed)
        rows, limits = await self._pairs(request.authorizer, wanted) if self._pairs else ([], [])
        rows = [row for row in rows if affected.includes(row[0].observer)]
        if affected.services is None:
            current: Sequence[Intention] = (await self._backend(request).read(ListIntentions(), ReadOptions())).value
        else:
            called = {name for pair, _ in rows for name in (pair.destination, pair.observer)}
            called.update(listener.service for listener in gathered.listeners)
            current = await intentions_for(self._backend(request), called, proposal)
        evaluated = await dry_run(
            self._agents_own,
            gathered.listeners,
            current,
            proposal,
            pairs=rows,
            default_allow=await is_allowed_by_default(self._default_allow),
            names_policies=request.authorizer.actual.allows("mesh", "read"),
        )
        json_form: DryRun = {
            "Since": since_s,
            "Destinations": proposal.destinations,
            "Edges": [_dry_run_edge_json(one) for one in evaluated],
            "Observed": [
                {"Service": one.service, "Seconds": round(one.observed_s, 1), "LeftOut": one.left_out}
                for one in gathered.listeners
            ],
            "NotSeen": [
                *describe_gaps(gathered.listeners, gathered.missing, since_s, proposal.affected),
                *proposal.gaps(),
                *limits,
            ],
            "Answered": gathered.answered,
            "Missing": gathered.missing,
        }
        if self._cut_calls and (blocked := await self._cut_calls.blocked_egress(request, proposal)):
            json_form["Warnings"] = blocked
        return json_response(json_form)


def days_of(request: ApiRequest) -> int:
    days = request.params.unsigned("days")
    if days is not None and days > RETENTION_DAYS:
        raise InvalidRequest(f"'days' must be at most {RETENTION_DAYS}; older calls are not retained")
    return RETENTION_DAYS if days is None else days


def _since_s(request: ApiRequest) -> float:
    since_s = request.params.duration_s("since", SINCE_S_DEFAULT)
    if not 0 < since_s <= SINCE_S_MAX:
        raise InvalidRequest(f"'since' must be above 0 and at most {MINUTES}m; older calls are selected with `days`")
    return since_s


@validating()
def _parse_intentions(body: object, *, least: int) -> list[ConfigEntry]:
    """Parse a body of at least `least` service-intentions entries. Raises InvalidRequest or MalformedJson."""
    items = body if isinstance(body, list) else [body]
    if not least <= len(items) <= ENTRIES_MAX:
        raise InvalidRequest(f"a proposal must have {least} to {ENTRIES_MAX} service-intentions entries")
    entries: dict[str, ConfigEntry] = {}
    for item in items:
        entry = config_entry(item)
        if entry.kind != SERVICE_INTENTIONS:
            raise InvalidRequest(f"a dry run takes entries of kind {SERVICE_INTENTIONS}, not {entry.kind}")
        charge_patterns_in(entry.body)
        if entry.name in entries:
            raise InvalidRequest(f"the proposal has two entries for {entry.name!r}")
        if ServiceIntentions.of(entry).sources:
            intentions_of(entry)  # rejects invalid ones before any agent is queried
        entries[entry.name] = entry
    return list(entries.values())


def _listener_json(listener: ObservedListener) -> ObservedService:
    return {
        "Service": listener.service,
        "Protocol": "http" if listener.http else "tcp",
        "Seconds": round(listener.observed_s, 1),
        "LeftOut": listener.left_out,
        "Edges": [
            {
                "Source": edge.source,
                "SourceNamespace": edge.namespace,
                "Method": edge.method,
                "Path": edge.path,
                "Samples": edge.samples,
                "Allowed": edge.allowed,
                "Denied": edge.denied,
                "Open": edge.open,
            }
            for edge in listener.edges
        ],
    }


def _dry_run_edge_json(edge: EvaluatedEdge) -> DryRunEdge:
    found: DryRunEdge = {
        "Effect": _EFFECTS[edge.change],
        "Change": edge.change,
        "Source": edge.source,
        "SourceNamespace": edge.namespace,
        "Destination": edge.destination,
        "Method": edge.method,
        "Path": edge.path,
        "Samples": edge.samples,
        "Allowed": edge.allowed,
        "Denied": edge.denied,
        "Open": edge.open,
        "Now": edge.now,
        "Proposed": edge.proposed,
        "Rules": edge.rules,
    }
    if edge.last_day:
        found["LastDay"] = format_day(edge.last_day)
    return found
