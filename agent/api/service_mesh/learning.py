"""Learning, the observed pairs from which intentions are suggested, and expectations. Not in Consul."""

from collections.abc import Sequence
from functools import partial
from typing import Annotated, Final, TypedDict, cast

import msgspec

from agent.api.common.endpoints import Endpoints, route
from agent.api.common.json_forms import rfc3339
from agent.api.common.warnings import WARNING, warning_headers
from agent.api.observability.traffic import DAYS, NotSeen, days_of
from agent.api.query_descriptions import FLAG
from agent.api.service_mesh.folder_apply import FOLDER_PARAMETERS, FolderApply
from agent.api.service_mesh.resource_writes import parse_proposed
from agent.cluster.state.backend import Backend
from agent.cluster.state.backends.server_calls import Datacenter
from agent.cluster.state.chain_check import offload
from agent.cluster.state.intention_default import DefaultAllow, is_allowed_by_default
from agent.common.definitions.resources import TEXT_BYTES_MAX
from agent.common.http.messages import ApiRequest, ApiResponse, json_response
from agent.common.http.permission import ALL, Precheck, by_agent, by_handler, by_servers
from agent.common.rpc.calls import EdgesGatherCall, LearnCall, ListPairsCall
from agent.diagnosis.access import Cell, read_access
from agent.diagnosis.checks.intentions import unregistered
from agent.diagnosis.implied_intentions import implied_on
from agent.diagnosis.stored_pairs import read_pairs_and_withdrawn
from agent.diagnosis.writes.dry_run import Proposal
from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.owners import name_of
from mesh.authz.coverage import describe_gaps
from mesh.authz.expectations import parse_expectation
from mesh.authz.suggestion import (
    IntentionIndex,
    ReviewedPair,
    State,
    as_calls_to_originals,
    review,
    unused,
    without_guarded_calls,
)
from mesh.errors import InvalidRequest
from mesh.model.catalog import Service
from mesh.model.config.config_entry import CLUSTER_DEFAULTS
from mesh.model.host_workloads import KIND_KEY
from mesh.model.intentions.intention import IMPLIED_KEY, WILDCARD, Intention
from mesh.model.intentions.learning import WHOLE_MESH, checked_scope, periods_of, scopes_for
from mesh.model.intentions.pairs import DAY_S, SUCCEEDED, Pair, PairRow, format_day
from mesh.model.query import GetConfigEntry, ListIntentions, ListNodeHealth, ReadOptions
from mesh.names import fold
from mesh.rules.resources.names import is_external_host
lazy from agent.diagnosis.writes.proposed_catalog import ProposedCatalog

EXPECTATIONS_MAX: Final = 1000
MATRIX_SIDE_MAX: Final = 40
_SCOPE: Final = "`mesh`, `service:NAME`, `project:NAME` or `namespace:NAME`"
_NAMES_MAX: Final = 5  # in a warning


class LearningPeriod(TypedDict):
    """A period in which the default deny does not apply to calls to some services."""

    Scope: Annotated[str, _SCOPE]
    Until: Annotated[str, "The time at which it ends"]


class LearningChange(TypedDict):
    """The result of starting or stopping learning."""

    Warnings: Annotated[list[str], "The reasons why calls may still be denied"]


class ObservedPair(TypedDict):
    """The calls from one service to another."""

    Source: Annotated[str, "The calling service"]
    Destination: str
    State: Annotated[State, "The pair's relation to the intentions; `learned` and `covered` pairs are suggested"]
    FirstDay: Annotated[str, "The UTC date of the first call"]
    LastDay: Annotated[str, "The UTC date of the last call"]
    Rule: Annotated[str, "The intention that decides the calls; empty for the default policy"]


class UnusedIntention(TypedDict):
    """An intention that no stored call has used."""

    Source: Annotated[str, "The calling service"]
    Destination: str
    Implied: Annotated[bool, "True if a shared network implies it"]


class ObservedPairs(TypedDict):
    """The stored calls between services, compared with the intentions."""

    Pairs: Annotated[list[ObservedPair], "The pairs, sorted by destination and source"]
    Unused: Annotated[list[UnusedIntention], "The intentions that allow none of the calls"]
    UnlistedHosts: Annotated[int, "The number of external hosts that were called without a ServiceEntry"]
    IsTruncated: Annotated[bool, "True if the servers have dropped pairs at a limit"]
    NotSeen: NotSeen


class BrokenExpectation(TypedDict):
    """An expectation that would not hold."""

    Expectation: Annotated[str, "The sentence"]
    Reasons: Annotated[list[str], "The first few callers that break it, each with the deciding rule"]


class MatrixColumn(TypedDict):
    """The access to one service."""

    Destination: str
    Bypass: Annotated[str, "The reason why callers can bypass the service's rules; empty if none is known"]
    Outcomes: Annotated[
        list[Cell], "The outcome for each source; `unknown` for an external host, or without `intention:read`"
    ]


class _Matrix(msgspec.Struct, frozen=True, kw_only=True, rename="pascal", forbid_unknown_fields=True):
    sources: Annotated[list[str], msgspec.Meta(max_length=MATRIX_SIDE_MAX)]
    destinations: Annotated[list[str], msgspec.Meta(max_length=MATRIX_SIDE_MAX)]


class _Expected(msgspec.Struct, frozen=True, kw_only=True, rename="pascal", forbid_unknown_fields=True):
    expect: Annotated[list[str], msgspec.Meta(max_length=EXPECTATIONS_MAX)]
    manifests: str = ""
    register: list[object] = []
    deregister: list[str] = []


class LearningApi(Endpoints):
    """The endpoints. `backend` is the agent's own, so the handlers filter what it returns."""

    def __init__(self, backend: Datacenter, default_allow: DefaultAllow, node: str) -> None:
        self._node = node
        self._backend = backend
        self._default_allow = default_allow

    @route(
        "GET /v1/connect/learning",
        "List the scopes that are learning",
        by_handler("service", "read", "less"),
        answer=list[LearningPeriod],
    )
    async def _periods(self, request: ApiRequest) -> ApiResponse:
        periods = (
            sorted((await self._stored_periods()).items()) if request.authorizer.allows_any("service", "read") else ()
        )
        return json_response([LearningPeriod(Scope=scope, Until=rfc3339(until_s)) for scope, until_s in periods])

    @route(
        "PUT /v1/connect/learning",
        "Start or stop learning; a scope other than one service needs the permission for all services",
        by_servers("intention", "write"),
        query=("scope", "duration", "egress"),
        parameters={
            "scope": _SCOPE,
            "duration": "The time from now until it ends (default: its present end, or 24h); `0s` stops it",
            "egress": (FLAG, "Also record the external hosts of containers and units"),
        },
        answer=LearningChange,
    )
    async def _learn(self, request: ApiRequest) -> ApiResponse:
        scope, duration_s = fold(request.params.get("scope")), request.params.duration_s("duration", DAY_S)
        await self._backend.on_behalf(request.token).ask(
            LearnCall(
                scope=scope,
                duration_s=duration_s,
                with_egress=request.params.flag("egress"),
                keeps_end=not request.params.has("duration"),
            )
        )
        return json_response(LearningChange(Warnings=await self._obstacles(scope) if duration_s else []))

    async def _stored_periods(self) -> dict[str, int]:
        return periods_of((await self._backend.read(GetConfigEntry(*CLUSTER_DEFAULTS), ReadOptions())).value)

    async def _obstacles(self, scope: str) -> list[str]:
        intentions, instances = await self._rules_and_instances()
        selected = [one for one in instances if scope in scopes_for(name_of(one), one.meta)]
        names, found = {WILDCARD, *map(name_of, selected)}, list[str]()
        denies = (one for one in intentions if one.source == WILDCARD and one.action == "deny" and not one.audit)
        for rule in [one for one in denies if fold(one.destination) in names][:_NAMES_MAX]:
            found.append(f"the intention * => {rule.destination} stays in effect, so new callers are still denied")
        if (await self._backend.read(GetConfigEntry("exported-services", "default"), ReadOptions())).value:
            found.append("callers from cluster peers keep the default deny")
        if any(one.meta.get(KIND_KEY) == "unit" for one in instances):
            found.append("a unit may need a restart before it can call services by name; run `mesh check` on its host")
        if native := sorted({one.service for one in selected if one.connect_native})[:_NAMES_MAX]:
            found.append(f"native applications neither learn nor record their callers: {', '.join(native)}")
        return found if selected else [*found, f"{scope} has no registered instance yet; check the name"]

    async def _rules_and_instances(self) -> tuple[list[Intention], list[Service]]:
        stored = (await self._backend.read(ListIntentions(), ReadOptions())).value
        nodes = (await self._backend.read(ListNodeHealth(), ReadOptions())).value
        return [*stored, *await implied_on(nodes, stored)], [one for node in nodes for one in node.services]

    @route(
        "GET /v1/connect/pairs",
        "List the stored pairs of caller and service, and the intentions that none has used",
        by_handler("service", "read", "less"),
        query=("scope", "days", "refresh"),
        parameters={
            "scope": f"Only these destinations: {_SCOPE}. May be repeated.",
            "days": DAYS,
            "refresh": (FLAG, "First collect the last seconds' calls; needs `service:read` on all services"),
        },
        answer=ObservedPairs,
    )
    async def _pairs(self, request: ApiRequest) -> ApiResponse:
        authorizer, days = request.authorizer, days_of(request)
        scopes = set(map(checked_scope, request.params.all("scope") or (WHOLE_MESH,)))
        gaps = [] if authorizer.allows_all("service", "read") else ["the ACL token may not read all services"]
        if not authorizer.allows_any("service", "read"):
            return json_response(ObservedPairs(Pairs=[], Unused=[], UnlistedHosts=0, IsTruncated=False, NotSeen=gaps))
        if request.params.flag("refresh") and not gaps:
            gathered = await self._backend.on_behalf(request.token).ask(EdgesGatherCall(0.0, flushes_pairs=True))
            gaps += describe_gaps((), gathered.missing, 0.0)
        rows, limits, withdrawn = await read_pairs_and_withdrawn(self._backend, authorizer, ListPairsCall(days=days))
        known, default_allow = await self._rules_and_instances(), await is_allowed_by_default(self._default_allow)
        learning = _selected(known[1], set(await self._stored_periods()))
        found = await offload(
            {},
            lambda: _compare(
                rows, *known, scopes, learning, authorizer, default_allow=default_allow, withdrawn=withdrawn
            ),
            rows=len(rows),
        )
        found["IsTruncated"] = bool(limits)
        found["NotSeen"] += (*gaps, *limits)
        return json_response(found)

    @route(
        "POST /v1/connect/expectations",
        "List the expectations that would be broken after applying manifests; writes nothing",
        by_agent("service", "read", ALL),
        body_bytes_max=TEXT_BYTES_MAX,
        query=(*FOLDER_PARAMETERS,),
        parameters=FOLDER_PARAMETERS,
        body=(),
        body_schema=lambda: {
            "type": "object",
            "description": "`Expect`, a list of sentences, and `Manifests` as YAML. For this agent's services, "
            "`Register` lists definitions and `Deregister` lists IDs",
        },
        answer=list[BrokenExpectation],
        headers=(WARNING,),
    )
    async def _check(self, request: ApiRequest) -> ApiResponse:
        try:
            body = msgspec.convert(request.json(), _Expected)
        except msgspec.ValidationError as error:
            raise InvalidRequest(f"cannot decode the expectations: {error}") from None
        expectations = [*map(parse_expectation, body.expect)]
        for one in expectations:
            request.authorizer.require("intention", "read", one.destination)
        written = await parse_proposed(body.manifests.encode())
        proposal = Proposal(written, await FolderApply.of(request).pruned(self._backend, written))
        services = {expected.destination for expected in expectations}
        default_allow = await is_allowed_by_default(self._default_allow)
        backend: Backend = self._backend
        if body.register or body.deregister:
            build = partial(ProposedCatalog, backend, self._node, body.register, body.deregister)
            backend = cast(Backend, await offload({}, build, rows=len(body.register)))
        access = await read_access(backend, request.authorizer, services, proposal, default_allow=default_allow)
        reasons = await offload({}, lambda: [*map(access.reasons_against, expectations)], rows=len(expectations))
        broken = [
            BrokenExpectation(Expectation=expected.text, Reasons=found[:_NAMES_MAX])
            for expected, found in zip(expectations, reasons, strict=True)
            if found
        ]
        callers = {name for expected in expectations for name in expected.sources}
        outside = {name for name in callers if ":" in name}  # users and the services of peers
        notes = [*(await unregistered(backend, request.authorizer, services | (callers - outside))).values()]
        notes += (
            f"no intention names {name}; check its spelling" for name in sorted(outside) if name not in access.sources
        )
        notes += (bypass.text for bypass in access.bypasses.values() if not broken)
        return json_response(broken, headers=warning_headers("expectations", notes))

    @route(
        "POST /v1/connect/matrix",
        "Evaluate the intentions and policies for each pair of source and destination; writes nothing",
        by_handler("intention", "read"),
        precheck=Precheck.unnamed("intention", "read"),
        body=(),
        body_schema=lambda: {"type": "object", "description": "`Sources` and `Destinations`, each up to 40 names"},
        answer=list[MatrixColumn],
    )
    async def _matrix(self, request: ApiRequest) -> ApiResponse:
        try:
            body = msgspec.convert(request.json(), _Matrix)
        except msgspec.ValidationError as error:
            raise InvalidRequest(f"cannot decode the sources and destinations: {error}") from None
        readable = {fold(name) for name in body.destinations if request.authorizer.allows("intention", "read", name)}
        default_allow = await is_allowed_by_default(self._default_allow)
        access = await read_access(self._backend, request.authorizer, readable, default_allow=default_allow)

        def column(name: str) -> MatrixColumn:
            bypass = access.bypasses.get(fold(name))
            outcomes = [access.cell(source, fold(name)) for source in body.sources]
            return {"Destination": name, "Bypass": bypass.text if bypass else "", "Outcomes": outcomes}

        cells = len(body.sources) * len(readable)
        return json_response(await offload({}, lambda: [*map(column, body.destinations)], rows=cells))


def _selected(instances: Sequence[Service], scopes: set[str]) -> set[str]:
    return {name_of(one) for one in instances if not scopes.isdisjoint(scopes_for(name_of(one), one.meta))}


def _compare(
    rows: Sequence[PairRow],
    intentions: Sequence[Intention],
    instances: Sequence[Service],
    scopes: set[str],
    learning: set[str],
    authorizer: AclAuthorizer,
    *,
    default_allow: bool,
    withdrawn: set[Pair],
) -> ObservedPairs:
    index, registered = IntentionIndex(intentions), set(map(name_of, instances))
    rows = without_guarded_calls(as_calls_to_originals(rows, index, instances), index, instances)
    selected = _selected(instances, scopes)
    unobserved = registered - {name_of(one) for one in instances if one.proxy} - {row[0].observer for row in rows}

    def is_shown(name: str) -> bool:
        is_selected = name in selected or not scopes.isdisjoint((WHOLE_MESH, f"service:{name}"))
        return is_selected and authorizer.allows("intention", "read", name)

    def is_recorded(name: str) -> bool:
        """Return whether all calls to a destination would be among the rows. An external host has other ways in."""
        is_seen = name not in unobserved if name in registered else not is_external_host(name)
        return is_seen and authorizer.allows_all("service", "read")

    shown = [row for row in rows if is_shown(row[0].destination)]
    calls = [
        row for row in shown if not row[0].port or (row[0].outcome == "denied" and row[0].destination in registered)
    ]
    plaintext = sorted({pair.destination for pair, _ in calls if not pair.source and pair.outcome in SUCCEEDED})
    return {
        "Pairs": [*map(_pair_json, review(calls, index, learning, default_allow=default_allow, withdrawn=withdrawn))],
        "Unused": [
            {"Source": one.source, "Destination": one.destination, "Implied": IMPLIED_KEY in one.meta}
            for one in unused(rows, index)
            if is_shown(fold(one.destination)) and is_recorded(fold(one.destination))
        ],
        "UnlistedHosts": len(
            {pair.destination for pair, _ in rows if pair.outcome == "unlisted" and is_shown(pair.source)}
            - {pair.destination for pair, _ in rows if pair.outcome == "listed"}
        ),
        "IsTruncated": False,
        "NotSeen": [f"{name} has callers without an identity, which no intention can name" for name in plaintext],
    }


def _pair_json(pair: ReviewedPair) -> ObservedPair:
    rule, text = pair.rule, ""
    if rule is not None:
        name = "shared network" if IMPLIED_KEY in rule.meta else f"{rule.source} => {rule.destination}"
        text = f"{name} ({rule.action or 'L7 permissions'})"
    return {
        "Source": pair.source,
        "Destination": pair.destination,
        "State": pair.state,
        "FirstDay": format_day(pair.first_day),
        "LastDay": format_day(pair.last_day),
        "Rule": text,
    }
