"""/v1/resources: batches of Istio resources, Gateway API resources and config entries."""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial, wraps
from typing import Annotated, Final, Literal, NotRequired, TypedDict

from msgspec.structs import replace

from agent.api.common.endpoints import route
from agent.api.common.family import ReadResult, StateFamily, filtered_header
from agent.api.common.warnings import WARNING, log_notices, warning_headers
from agent.api.query_descriptions import FLAG, TEXTS
from agent.api.service_mesh.folder_apply import FOLDER_PARAMETERS, FolderApply
from agent.api.service_mesh.plan import Change, plan, require_stated_restrictions
from agent.api.service_mesh.resource_writes import (
    format_errors,
    packed_within_limit,
    parse_proposed,
    read_body,
    stored_by_name,
)
from agent.cluster.state.backend import Backend
from agent.cluster.state.chain_check import check_apply, offload, proposed_entries, stored_entries
from agent.cluster.state.intention_default import DefaultAllow, is_allowed_by_default
from agent.cluster.state.usage_reports import as_probe
from agent.common.definitions.resources import TEXT_BYTES_MAX, Accepted, ignored_notes, name_of
from agent.common.http.messages import FILTERED_HEADER, ApiRequest, ApiResponse, json_response, require_applied
from agent.common.http.permission import Need, Permission, Precheck, by_handler
from agent.common.http.request import NOT_FOUND, READ, ResponseSpec
from agent.diagnosis.checks.intentions import intention_findings, read_bypasses, write_findings
from agent.diagnosis.checks.policies import DEFAULTS_KINDS, PolicyChecks
from agent.diagnosis.explain.admission import Admission
from agent.diagnosis.explain.arrivals import UNKNOWN_STATUS
from agent.diagnosis.explain.explanation import Destination, ExplainedRequest, Explanation, GatherTowards, explain
from agent.diagnosis.explain.issuer_keys import AskHosts
from agent.diagnosis.explain.remote_hops import RemotePath
from agent.diagnosis.explain.route_choice import LocalResponse
from agent.diagnosis.gateway_state import GatewayReader, GatewayState
from agent.diagnosis.workloads import MemberTags
from agent.diagnosis.writes.changes import TrafficChange, traffic_changes
from agent.diagnosis.writes.cut_calls import CutCalls
from agent.diagnosis.writes.dry_run import Proposal
from agent.system.runtime import Runtime
from mesh.acl.entries import require_write
from mesh.agent_levels import OlderAgents
from mesh.authz.dry_run import replace_intentions
from mesh.diagnosis.finding import Finding, notes_by_subject
from mesh.diagnosis.objects import ObjectRef
from mesh.errors import Code, InvalidRequest, NotFound, PermissionDenied, Position, Refused
from mesh.model.addresses.networks import canonical_address
from mesh.model.catalog import EDGE_KINDS
from mesh.model.command import EntriesApply
from mesh.model.config.config_entry import RESOURCE, ConfigEntry
from mesh.model.config.ownership import owner_of, require_local, require_owner
from mesh.model.query import GetConfigEntry, ListConfigEntries, ListIntentions, ListServiceHealth, ReadOptions
from mesh.model.remote.destinations import is_local, split_label
from mesh.names import ServiceRef, fold, qualified_name
from mesh.proxyconfig.ineffective_rules import IneffectiveRules
from mesh.proxyconfig.restrictions import require_enforced
from mesh.rules.definitions.access_faults import NOT_DROPPED
from mesh.rules.effective.compiler import ConfigCompiler
from mesh.rules.gateways.acme.orders import is_internal
from mesh.rules.gateways.ingress.preview import preview_notes
from mesh.rules.gateways.resource_access import may_manage, may_manage_service, require_operator, require_resources
from mesh.rules.gateways.route_claims import ENTRY_KINDS
from mesh.rules.gateways.unserved import is_route, unserved_routes
from mesh.rules.resources.document import Document, document_of
from mesh.rules.resources.ingress.schemas import INGRESS
from mesh.rules.resources.translate import is_only_for_sidecars
from mesh.rules.traffic.effective import Entries
lazy from agent.diagnosis.checks.egress import egress_findings
lazy from agent.diagnosis.checks.gateway_routes import gateway_route_findings, without_repeats
lazy from agent.diagnosis.checks.routes import WRONG_NAMESPACE, route_findings
lazy from agent.diagnosis.checks.traffic_config import analyse
lazy from agent.diagnosis.explain.gateway_urls import explain_from_gateway
lazy from agent.diagnosis.explain.inbound_explanation import explain_inbound
lazy from agent.diagnosis.explain.url_explanation import explain_url, with_gateways
lazy from agent.diagnosis.team_view import (
    hidden_routes,
    route_problems,
    team_findings,
    with_all_resources,
    without_other_teams,
)
lazy from agent.diagnosis.writes.certificate_notes import check_validity
lazy from agent.diagnosis.writes.path_notes import path_notes
lazy from agent.diagnosis.writes.undefined_subsets import check_subsets

type _Notes = Mapping[str, tuple[str, ...]]  # by the key or the display name of an entry
type _Changes = list[tuple[Accepted, Change]]
type _Handler = Callable[["ResourcesApi", ApiRequest], Awaitable[ApiResponse]]

TEAM_BYTES_MAX = 64 * 1024  # of a body without mesh:write, whose permissions are known only once it is parsed

_CHANGED_MEANWHILE: Final = ResponseSpec(shape=bool, when="With `cas`: false if a resource has changed")


class AnalysisFinding(TypedDict):
    """A configuration problem found by analysis."""

    Code: Annotated[str, "The kind of problem. Match on it in scripts, because texts can change."]
    Subject: Annotated[str, "The affected resource or service"]
    Text: Annotated[str, "A description of the problem"]
    Advice: Annotated[str, "A suggested fix"]
    Qualifier: Annotated[str, "What distinguishes problems with the same code and subject; often empty"]
    Objects: Annotated[tuple[ObjectRef, ...], "Up to 20 objects that cause the problem"]


class AppliedResource(TypedDict):
    """The outcome for one applied or deleted resource."""

    Kind: Annotated[str, "The kind of the resource or config entry"]
    Namespace: NotRequired[Annotated[str, "The resource's namespace"]]
    Name: str
    Change: Annotated[Change, "The effect of the request on the resource"]
    Notes: Annotated[list[str], "Warnings, such as settings that have no effect"]
    Findings: NotRequired[Annotated[list[AnalysisFinding], "The notes that come from analysis, with their codes"]]
    Unserved: NotRequired[Annotated[list[str], "With `check-routes`, why gateways cannot serve all of a route"]]
    Diff: NotRequired[Annotated[list[str], "In a plan, the lines of a unified diff of the stored forms"]]


class AppliedResources(TypedDict):
    """The outcomes for all resources in a request."""

    Resources: Annotated[list[AppliedResource], "The outcome for each resource"]
    LeftOut: Annotated[list[str], "The errors of the resources that `warn-only` skipped"]
    Skipped: Annotated[list[str], "A note for each document of a built-in Kubernetes kind, which is not applied"]
    Folder: NotRequired[Annotated[str, "The query parameter `folder`"]]
    UnservedRoutes: NotRequired[Annotated[int, "With `check-routes`, the number of resources that have `Unserved`"]]
    Warnings: NotRequired[
        Annotated[list[str], "The mesh-wide rules that the change ends, and the recent calls that it denies"]
    ]


class StoredResource(TypedDict):
    """A stored resource, with its original manifest and notes on its effect."""

    Kind: Annotated[str, "The kind of the resource or config entry"]
    Namespace: Annotated[str, "The resource's namespace"]
    Name: str
    Source: Annotated[str, "The manifest as it was submitted"]
    Owner: NotRequired[Annotated[str, "The owner, such as `kubernetes/NAME`, if the resource was not applied directly"]]
    Replicated: NotRequired[Annotated[bool, "True if the resource was applied in the primary datacenter"]]
    Notes: Annotated[list[str], "Warnings, such as settings that have no effect"]
    Spec: NotRequired[Annotated[dict[str, object], "The fields of the manifest's `spec` that take effect"]]
    DryRun: NotRequired[Annotated[bool, "True for an AuthorizationPolicy that is evaluated but not enforced"]]
    CreateIndex: int
    ModifyIndex: int


class PassedRule(TypedDict):
    """A routing rule that did not match, with the reason for each of its match conditions."""

    Rule: Annotated[str, "The name of the routing rule; empty if none matches"]
    Why: Annotated[list[str], "The reason why each match condition failed"]


class RequestExplanation(TypedDict):
    """An explanation of how a request would be routed and authorized."""

    Caller: Annotated[str, "The name of the calling service, or of the gateway that receives the URL"]
    IsGateway: Annotated[bool, "True if the caller is a gateway"]
    Url: Annotated[str, "The URL that enters through the gateway; empty if no route to the destination was found"]
    Protocol: str
    DetectedProtocols: Annotated[tuple[str, ...], "Under `auto`, what the caller's sidecars have seen: `http`, `tcp`"]
    PortName: Annotated[str, "The name of the port that is called; empty if it has none"]
    PortNumbers: Annotated[tuple[int, ...], "The numbers of that port, as far as they are known"]
    OtherPorts: Annotated[tuple[str, ...], "The names of the service's other ports"]
    Listeners: Annotated[tuple[str, ...], "The listeners of the caller's sidecars that accept the request, by host"]
    DefinedBy: Annotated[list[str], "The resources and config entries that define the routing"]
    SaidBy: Annotated[list[str], "The older name of `DefinedBy`"]
    Skipped: Annotated[list[PassedRule], "The rules that were evaluated and did not match"]
    Passed: Annotated[list[PassedRule], "The older name of `Skipped`"]
    Rule: Annotated[str, "The name of the routing rule; empty if none matches"]
    Action: Annotated[str, "The action of the matching rule"]
    Extras: Annotated[list[str], "The rule's other settings, such as retries and timeouts"]
    Destinations: Annotated[tuple[Destination, ...], "The targets that can receive the request"]
    Allowed: Annotated[bool, "True if the destination's sidecar allows the request"]
    Status: Annotated[
        int,
        "The status from the destination's sidecar; 200 if it forwards, 0 if the token may not read "
        "intentions or it was not evaluated",
    ]
    DeniedByCaller: Annotated[bool, "True if the caller's own sidecar denies the call before any route applies"]
    ClosedByCaller: Annotated[bool, "True if the caller's own sidecar closes the connection, so it gets no status"]
    Enforced: Annotated[bool, "False if the destination has no sidecar, so that no rule decides"]
    Bypasses: Annotated[list[str], "The ways to reach the destination without passing its rules"]
    DecidedBy: Annotated[str, "The intention, policy or default that decides"]
    Reason: Annotated[str, "An explanation of the authorization decision"]
    Responses: Annotated[
        tuple[LocalResponse, ...],
        "The responses from the caller's own sidecar: a redirect, a direct response, an abort, a CORS preflight or 404",
    ]
    Problems: Annotated[tuple[str, ...], "Problems on the way, such as a gateway's failed status conditions"]
    Service: Annotated[str, "The called service, such as `api`, `api@dc2` or `api@peer=east`"]
    RemotePaths: Annotated[
        tuple[RemotePath, ...],
        "The hops to each service in another cluster that can receive the request, or from a caller in one",
    ]
    IneffectiveRules: Annotated[
        tuple[IneffectiveRules, ...], "The service's rules that have no effect on one of the caller's paths to it"
    ]


_WRITE_PRECHECK = Precheck(("mesh", "service", "intention"), lambda authorizer, _: authorizer.require("mesh", "write"))


def _rejects_as_apply(handler: _Handler) -> _Handler:
    """Make a handler that examines manifests respond with 400 to those that exceed a limit, as applying them does."""

    @wraps(handler)
    async def rejecting(routes: ResourcesApi, request: ApiRequest) -> ApiResponse:
        try:
            return await handler(routes, request)
        except Refused as error:
            raise InvalidRequest(str(error)) from error

    return rejecting


def _is_ingress(entry: ConfigEntry) -> bool:
    return entry.kind == RESOURCE and entry.name.startswith(f"{INGRESS}/")


class ResourcesApi(StateFamily):
    """The resource endpoints. An apply is atomic."""

    def __init__(
        self,
        backend: Backend,
        datacenter: str,
        runtime: Runtime,
        gather: GatherTowards,
        *,
        default_allow: DefaultAllow,
        members: Callable[[], MemberTags] = dict,
        gateways: GatewayReader | None = None,
        older_agents: Callable[[], Awaitable[Sequence[OlderAgents]]] | None = None,
        cut_calls: CutCalls | None = None,
        ask_hosts: AskHosts | None = None,
    ) -> None:
        """Create the endpoints.

        `gather` is a function that collects the reports of all sidecars about one upstream service. `members` is a
        function that returns the gossip tags of each agent, by node name.
        """
        super().__init__(backend, datacenter)
        self._gather = gather
        self._ask_hosts = ask_hosts
        self._cut_calls = cut_calls
        self._members = members
        self._older_agents = older_agents
        self._gateways = gateways or GatewayReader(datacenter, runtime.unix_time_s)
        self._checks = PolicyChecks(members, default_allow=default_allow)
        self._runtime = runtime
        self._default_allow = default_allow

    @route(
        "PUT /v1/resources",
        "Apply YAML or JSON manifests atomically; if one is invalid, none is applied",
        by_handler(
            "mesh", "write"
        ),  # service:write is enough for a team's own: see `mesh.rules.gateways.resource_access`
        precheck=_WRITE_PRECHECK,
        body_bytes_max=TEXT_BYTES_MAX,
        query=("dry-run", "warn-only", "cas", "folder", "prune", "adopt", "check-routes"),
        parameters={
            "warn-only": (FLAG, "Skip and report invalid resources, and apply the rest"),
            "folder": "The ID of the folder that has the manifests; new entries get it in the Meta key `mesh-folder`",
            "prune": (FLAG, "Delete the entries that the folder has created, and that are not in the body"),
            "adopt": (FLAG, "Treat the existing entries in the body as created by the folder"),
            "check-routes": (
                FLAG,
                "Report the routes in the body that gateways cannot serve, in whole or in part, and "
                "the rules that have no effect on a path in use",
            ),
        },
        body=(),
        answer=AppliedResources,
        others=(_CHANGED_MEANWHILE,),
    )
    async def _put(self, request: ApiRequest) -> ApiResponse:
        is_lenient, cas_index = request.params.flag("warn-only"), request.params.unsigned("cas")
        folder = FolderApply.of(request)
        reading = await read_body(_admitted_body(request))
        if reading.faults and not is_lenient:
            raise InvalidRequest(format_errors([str(fault) for fault in reading.faults]))
        if any(fault.controls_access for fault in reading.faults):
            raise InvalidRequest(f"{format_errors([str(fault) for fault in reading.faults])}\n{NOT_DROPPED}")
        current = await self._stored_entries(request, reading.accepted)
        wanted = reading.accepted
        reader = self._agents_own if _is_team(request, "write") else self._backend(request)
        if removed := await folder.removed(reader, wanted):
            await self._stored_entries(request, removed, is_deletion=True)  # authorizes the caller
        changes = [(step.accepted, step.change) for step in await plan(reader, folder, current, wanted, removed)]
        require_stated_restrictions(changes, current)
        try:
            changes, notes = await self._validate_changes(changes, is_lenient=is_lenient)
        except Refused as error:
            raise _conflict_error(error, changes) from error
        written, deleted = _written_entries(changes), _deleted_keys(changes)
        if written and request.params.flag("dry-run") and self._older_agents is not None:
            require_enforced(written, await self._older_agents())
        of_routes = await as_probe(check_subsets(self._backend(request), written))
        of_routes += await as_probe(route_findings(self._backend(request), written))
        kept = [accepted.entry for accepted, change in changes if change not in ("skipped", "deleted")]
        findings = await as_probe(self._effects(request, kept, written, of_routes))
        previews = await self._ingress_notes(request, kept) if request.params.flag("dry-run") else {}
        pruned = [accepted.entry for accepted, change in changes if change == "deleted"]
        cuts = await self._cuts(request, Proposal(written, pruned), are_settings_stated=True)
        if (written or deleted) and not request.params.flag("dry-run"):
            at_s = self._runtime.unix_time_s()
            command = await packed_within_limit(EntriesApply(written, deleted, at_s, cas_index=cas_index))
            if not require_applied(await self._backend(request).apply(command)):
                return json_response(value=False)
            for accepted in (one for one, change in changes if change in ("created", "changed")):
                entry = accepted.entry
                log_notices(
                    accepted.name, ignored_notes(document_of(entry)) if entry.kind == RESOURCE else accepted.notes
                )
        result: AppliedResources = {
            "Resources": [
                _applied_json(accepted, change, notes, previews, findings.get(accepted.name, ()))
                for accepted, change in changes
            ],
            "LeftOut": [str(fault) for fault in reading.faults],
            "Skipped": [str(note) for note in reading.skipped],
        }
        if cuts:
            result["Warnings"] = cuts
        if folder.folder:
            result["Folder"] = folder.folder
        if request.params.flag("check-routes"):
            unserved = await as_probe(self._unserved(request, kept))
            problems = {} if request.params.flag("dry-run") else await self._team_problems(request, kept)
            result["UnservedRoutes"] = len(unserved)
            applied = [accepted for accepted, change in changes if change not in ("skipped", "deleted")]
            may_read = partial(request.authorizer.actual.allows, "service", "read")
            of_paths = await as_probe(path_notes(reader, applied, self._gateways, may_read, self._datacenter))
            for row, (accepted, _) in zip(result["Resources"], changes, strict=True):
                row["Notes"] += problems.get(accepted.entry.key, ())
                if accepted.entry.key in unserved:
                    row["Unserved"] = unserved[accepted.entry.key]
                    # A dry run has no status to read yet, and a team may not read any.
                    has_status = not (request.params.flag("dry-run") or _is_team(request, "write"))
                    if not has_status and not (accepted.entry.name in previews and row["Notes"]):
                        row["Notes"] += [one for one in row["Unserved"] if one not in " ".join(row["Notes"])]
                row["Notes"] += of_paths.get(accepted.entry.key, ())
        return json_response(result)

    async def _cuts(self, request: ApiRequest, proposal: Proposal, *, are_settings_stated: bool = False) -> list[str]:
        if self._cut_calls is None:
            return []
        return await self._cut_calls.warnings(request, proposal, are_settings_stated=are_settings_stated)

    @route(
        "POST /v1/resources/plan",
        "List what applying the manifests in the body would create, change and delete, without validating the result",
        by_handler("mesh", "read"),
        body_bytes_max=TEXT_BYTES_MAX,
        query=(*FOLDER_PARAMETERS, "adopt"),
        parameters={**FOLDER_PARAMETERS, "adopt": FOLDER_PARAMETERS["prune"]},
        body=(),
        answer=list[AppliedResource],
    )
    async def _plan(self, request: ApiRequest) -> ApiResponse:
        (backend, proposed), folder = await self._to_analyze(request), FolderApply.of(request)
        current = await stored_by_name(backend, (entry.kind for entry in proposed))
        wanted = [*map(Accepted, proposed)]
        steps = await plan(backend, folder, current, wanted, await _readable_removed(request, backend, proposed))
        rows = (_applied_json(step.accepted, step.change, {}, {}, ()) | {"Diff": step.diff()} for step in steps)
        return json_response(await offload({}, lambda: [*rows], rows=len(steps)))

    async def _unserved(self, request: ApiRequest, applied: Sequence[ConfigEntry]) -> dict[tuple[str, str], list[str]]:
        """Return why gateways cannot serve the routes among these entries. Whoever may write one may know that."""
        if not (routes := [entry for entry in applied if is_route(entry) and not is_only_for_sidecars(entry)]):
            return {}
        is_dry_run = request.params.flag("dry-run")
        state = await self._gateways.read(self._agents_own, ReadOptions(), applied if is_dry_run else ())
        find = partial(unserved_routes, routes, state.config, state.compiled.statuses, is_dry_run=is_dry_run)
        found = await offload(state.stored, find)
        hidden = await _hidden_routes(request, state.stored)
        return {key: without_other_teams(texts, hidden) for key, texts in found.items()}

    async def _team_problems(self, request: ApiRequest, own: Iterable[ConfigEntry]) -> dict[tuple[str, str], list[str]]:
        """Return the problems of the routes among a team's entries. Other callers read them from /v1/gateways."""
        if not _reads_own(request) or not (routes := [entry for entry in own if is_route(entry)]):
            return {}
        state = await self._gateways.read(self._agents_own, replace(request.read_options(), min_index=0))
        return await offload(state.stored, partial(route_problems, routes, request.authorizer, state))

    async def _validate_changes(
        self, changes: _Changes, *, is_lenient: bool
    ) -> tuple[_Changes, dict[str, tuple[str, ...]]]:
        """Validate the changes against the stored configuration, and return them with notes. Raises Refused."""
        try:
            return changes, await check_apply(
                self._agents_own, _written_entries(changes), _deleted_keys(changes), datacenter=self._datacenter
            )
        except Refused as error:
            # Skipping a resource that only relaxes mTLS cannot widen access. If the rest passes, it was the cause.
            if not is_lenient or not any(_only_relaxes_mtls(*one) for one in changes):
                raise
            rest: _Changes = [
                (replace(accepted, notes=(str(error),)), "skipped")
                if _only_relaxes_mtls(accepted, change)
                else (accepted, change)
                for accepted, change in changes
            ]
        return await self._validate_changes(rest, is_lenient=False)

    async def _effects(
        self, request: ApiRequest, proposed: Sequence[ConfigEntry], changed: Sequence[ConfigEntry], known: list[Finding]
    ) -> dict[str, list[Finding]]:
        """Return the `known` findings, and those about policies that would have no effect if `proposed` were applied.

        The result maps the display name of a proposed entry to its findings, including those about what it affects.
        """
        backend, intentions = self._backend(request), Proposal(proposed).intentions
        found: dict[str, list[Finding]] = {}
        for finding in (
            *known,
            *await self._checks.of_resources(backend, proposed, proposed, ReadOptions()),
            *await self._denied_ingresses(backend, proposed, proposed, ReadOptions()),
            *check_validity(proposed, self._runtime.unix_time_s()),
            *await write_findings(self._agents_own, request.authorizer, intentions, self._default_allow),
        ):
            found.setdefault(finding.name, []).append(finding)
        if caused := await self._checks.caused_by(backend, proposed):
            first = next(entry for entry in proposed if entry.kind in DEFAULTS_KINDS)
            found.setdefault(name_of(first.kind, first.name), []).extend(map(_with_subject, caused))
        if changed and (effects := await self._checks.of_external_calls(backend, changed)):
            found.setdefault(name_of(changed[-1].kind, changed[-1].name), []).extend(map(_with_subject, effects))
        return found

    async def _ingress_notes(self, request: ApiRequest, proposed: Sequence[ConfigEntry]) -> dict[str, tuple[str, ...]]:
        """Return the problems that the status of the proposed Ingresses would show."""
        keys = [one.name for one in proposed if _is_ingress(one)]
        if not keys:
            return {}
        stored = await stored_entries(self._agents_own)  # the caller may write these, and so may know their conflicts
        stored |= proposed_entries(proposed, stored)
        notes = await offload(stored, lambda: preview_notes(ConfigCompiler().compile(stored), keys))
        hidden = await _hidden_routes(request, stored)
        return {key: tuple(without_other_teams(texts, hidden)) for key, texts in notes.items()}

    async def _shown(self, request: ApiRequest, entries: Sequence[ConfigEntry]) -> list[StoredResource]:
        """Return stored resources with notes on their current effect."""
        options = replace(request.read_options(), min_index=0)
        backend = self._backend(request)
        found = await self._checks.of_resources(backend, entries, (), options)
        notes = notes_by_subject((*found, *await self._denied_ingresses(backend, entries, (), options)))
        notes |= notes_by_subject(check_validity(entries, self._runtime.unix_time_s()))
        notes |= notes_by_subject(await route_findings(backend, entries))  # about other kinds
        problems = await self._team_problems(request, entries)
        effects = ((*notes.get(name_of(one.kind, one.name), ()), *problems.get(one.key, ())) for one in entries)
        return [_stored_json(one, document_of(one), texts) for one, texts in zip(entries, effects, strict=True)]

    @route(
        "DELETE /v1/resources",
        "Delete the resources named in YAML or JSON manifests",
        by_handler("mesh", "write"),
        precheck=_WRITE_PRECHECK,
        body_bytes_max=TEXT_BYTES_MAX,
        query=("dry-run", "cas"),
        body=(),
        answer=AppliedResources,
        others=(_CHANGED_MEANWHILE,),
    )
    async def _delete(self, request: ApiRequest) -> ApiResponse:
        cas_index = request.params.unsigned("cas")
        reading = await read_body(_admitted_body(request), names_only=True)
        if reading.faults:
            raise InvalidRequest(format_errors([str(fault) for fault in reading.faults]))
        current = await self._stored_entries(request, reading.accepted, is_deletion=True)
        there = [current[accepted.entry.key] for accepted in reading.accepted if accepted.entry.key in current]
        steps = await plan(
            self._backend(request), FolderApply("", prunes=False, adopts=False), current, (), [*map(Accepted, there)]
        )
        notes = {step.accepted.name: step.accepted.notes for step in steps}
        cuts = await self._cuts(request, Proposal(deleted=there))
        if not await self._remove(request, there, cas_index, dry_run=request.params.flag("dry-run")):
            return json_response(value=False)
        result: AppliedResources = {
            "Resources": [
                _applied_json(accepted, "deleted" if accepted.entry.key in current else "missing", notes, {}, ())
                for accepted in reading.accepted
            ],
            "LeftOut": [],
            "Skipped": [str(note) for note in reading.skipped],
        }
        if cuts:
            result["Warnings"] = cuts
        return json_response(result)

    @route(
        "POST /v1/resources/explanation",
        "Explain how a request is routed and authorized, including any manifests in the body",
        by_handler("mesh", "read"),
        body_bytes_max=TEXT_BYTES_MAX,
        query=("source", "destination", "method", "path", "header", "port", "sni", "url", "client"),
        parameters={
            "path": "The request path, with its query string",
            "header": (TEXTS, "A request header, as `name:value`, or one on each line; repeatable"),
            "destination": "The called service, a DNS name or an IP address, optionally with a port",
            "port": "The name or number of the service's port",
            "sni": "The server name of a TLS connection",
            "url": "The URL of a request that enters through a gateway, in place of `destination` and `path`",
            "client": "The IP address from which that request comes",
        },
        body=(),
        answer=RequestExplanation,
    )
    @_rejects_as_apply
    async def _explain(self, request: ApiRequest) -> ApiResponse:
        backend, proposed = await self._to_analyze(request)
        requested = _explained_request(request)
        source, destination = requested.caller, requested.service
        _require_own_service(request, "" if requested.url else _catalog_name(destination))
        rows = (
            (await backend.read(ListServiceHealth(source), ReadOptions())).value if source and is_local(source) else ()
        )
        is_gateway = any(row.service.kind in EDGE_KINDS for row in rows)
        follows_routes = is_gateway and not _reads_own(request)  # they may be those of other teams
        found = await self._explanation(request, backend, requested, proposed, follows_routes=follows_routes)
        bypasses = await read_bypasses(self._agents_own, request.authorizer, found.called)
        # Without any instance, the decision is that of a sidecar that does not exist. A gateway's own is real.
        is_reached = found.url or any(target.instances for target in found.destinations) or found.is_decided_by_caller
        absent = next((bypass for bypass in bypasses.values() if bypass.cause == "no-sidecar" and not is_reached), None)
        if absent:
            reason = f"{absent.text}. Calls through the mesh fail, and direct calls are not checked"
            found = replace(found, admission=Admission(UNKNOWN_STATUS, absent.text, reason))
        skipped: list[PassedRule] = [{"Rule": one.rule, "Why": list(one.why)} for one in found.passed]
        result: RequestExplanation = {
            "Caller": found.caller or source,
            "IsGateway": is_gateway or bool(found.url),
            "Url": found.url,
            "Protocol": found.protocol,
            "DetectedProtocols": found.detected,
            "PortName": found.port.name,
            "PortNumbers": found.port.numbers,
            "OtherPorts": found.other_ports,
            "Listeners": found.listeners,
            "DefinedBy": list(found.said_by),
            "SaidBy": list(found.said_by),
            "Skipped": skipped,
            "Passed": skipped,
            "Rule": found.rule,
            "Action": found.action,
            "Extras": list(found.extras),
            "Destinations": found.destinations,
            "Allowed": found.admission.status == 200,
            "Status": found.admission.status,
            "DeniedByCaller": found.is_unserved,
            "ClosedByCaller": found.is_closed_by_caller,
            "Enforced": absent is None,
            "Bypasses": [bypass.text for bypass in bypasses.values()],
            "DecidedBy": found.admission.by,
            "Reason": found.admission.reason,
            "Responses": found.responses,
            "Problems": found.problems,
            "Service": found.service or destination,
            "RemotePaths": found.remote_paths,
            "IneffectiveRules": found.ineffective,
        }
        return json_response(result)

    async def _explanation(
        self,
        request: ApiRequest,
        backend: Backend,
        requested: ExplainedRequest,
        proposed: Sequence[ConfigEntry],
        *,
        follows_routes: bool,
    ) -> Explanation:
        """Explain a request from its caller's kind. With `follows_routes`, a gateway's route supplies a URL."""
        datacenter, ask_hosts = self._datacenter, self._ask_hosts
        default_allow = await is_allowed_by_default(self._default_allow)

        async def at_gateway(asked: ExplainedRequest, caller: ServiceRef | None = None) -> Explanation:
            state = await self._gateways.read(backend, ReadOptions(), proposed)
            return await explain_url(
                backend, state, asked, proposed, datacenter=datacenter, default_allow=default_allow,
                gather=self._gather, caller=caller, ask_hosts=ask_hosts,
            )  # fmt: skip

        if requested.url:
            return await at_gateway(requested)
        if follows_routes:
            state = await self._gateways.read(backend, ReadOptions(), proposed)
            if routed := await explain_from_gateway(state, requested, datacenter, at_gateway):
                return routed
        explainer = partial(explain, backend, gather=self._gather)
        name, origin = split_label(requested.caller)
        if origin.datacenter == datacenter:
            requested = replace(requested, caller=name)
        elif origin:
            explainer = partial(explain_inbound, backend)
        elif not is_local(requested.caller):
            raise InvalidRequest(f"{requested.caller!r} is not a caller; write web, web@dc2 or web@peer=east")
        found = await explainer(
            requested, proposed, datacenter=datacenter, default_allow=default_allow, ask_hosts=ask_hosts
        )
        _require_own_service(request, found.service)
        return await with_gateways(found, at_gateway) if found.gateway_calls else found

    @route(
        "POST /v1/resources/changes",
        "Describe how the manifests in the body would change traffic",
        by_handler("mesh", "read"),
        body_bytes_max=TEXT_BYTES_MAX,
        query=(*FOLDER_PARAMETERS,),
        parameters=FOLDER_PARAMETERS,
        body=(),
        answer=tuple[TrafficChange, ...],
    )
    @_rejects_as_apply
    async def _changes(self, request: ApiRequest) -> ApiResponse:
        backend, proposed = await self._to_analyze(request)
        deleted = [removed.entry for removed in await _readable_removed(request, backend, proposed)]
        return json_response(await traffic_changes(backend, proposed, datacenter=self._datacenter, deleted=deleted))

    @route(
        "POST /v1/resources/analysis",
        "Find configuration that cannot take effect, including any manifests in the body",
        by_handler("mesh", "read"),
        body_bytes_max=TEXT_BYTES_MAX,
        body=(),
        answer=list[AnalysisFinding],
        headers=(FILTERED_HEADER,),
    )
    @_rejects_as_apply
    async def _analyse(self, request: ApiRequest) -> ApiResponse:
        backend, proposed = await self._to_analyze(request)
        findings = await analyse(backend, proposed, datacenter=self._datacenter)
        findings += await self._checks.of_all(backend, proposed)
        stored, proposal = (await backend.read(ListIntentions(), ReadOptions())).value, Proposal(proposed)
        intentions = replace_intentions(stored, proposal.intentions, proposal.destinations)
        findings += (*await intention_findings(self._agents_own, request.authorizer, intentions, self._default_allow),)
        gateways = await self._gateways.read(backend, ReadOptions(), proposed)
        of_routes = await route_findings(backend, gateways.stored.values())
        # `analyse` has reported a wrong namespace already, as a route without instances.
        findings += (*gateways.findings, *(one for one in of_routes if one.code != WRONG_NAMESPACE))
        findings += (*without_repeats(await self._of_gateway_routes(backend, gateways, proposed), findings),)
        findings += await egress_findings(backend, gateways, self._datacenter, self._default_allow)
        if _reads_own(request):
            state = await self._gateways.read(self._agents_own, ReadOptions(), proposed)
            findings = await offload(state.stored, partial(team_findings, findings, request.authorizer, state))
        result = list(map(_finding_json, findings))
        return json_response(result, headers=filtered_header(request, is_filtered=_reads_own(request)))

    async def _of_gateway_routes(
        self, backend: Backend, state: GatewayState, proposed: Sequence[ConfigEntry]
    ) -> list[Finding]:
        return await gateway_route_findings(
            backend, state, proposed, datacenter=self._datacenter, default_allow=self._default_allow
        )

    async def _denied_ingresses(
        self, backend: Backend, entries: Sequence[ConfigEntry], proposed: Sequence[ConfigEntry], options: ReadOptions
    ) -> list[Finding]:
        """Return the backends that deny the gateway of the Ingresses among the entries."""
        names = {name_of(entry.kind, entry.name) for entry in entries if _is_ingress(entry)}
        if not names:
            return []
        found = await self._of_gateway_routes(backend, await self._gateways.read(backend, options, proposed), proposed)
        return [finding for finding in found if finding.name in names and finding.group == "access"]

    async def _to_analyze(self, request: ApiRequest) -> tuple[Backend, list[ConfigEntry]]:
        """Return the state to analyze and the entries in the body. Without mesh:read, they must be the caller's own."""
        if not _reads_own(request) or request.params.datacenter():  # a token can have other permissions there
            request.authorizer.require("mesh", "read")
            return self._backend(request), await parse_proposed(request.body)
        proposed = await parse_proposed(_admitted_body(request))
        await self._stored_for_team(request, proposed, is_deletion=False)
        return with_all_resources(self._backend(request), self._agents_own), proposed

    @route(
        "DELETE /v1/resources/:name",
        "Delete a resource by kind/namespace/name",
        Permission((Need("mesh", "write"),), "local handler"),
        query=("cas",),
        answer=bool,
        others=(NOT_FOUND,),
        headers=(WARNING,),
    )
    async def _delete_one(self, request: ApiRequest) -> ApiResponse:
        cas_index = request.params.unsigned("cas")
        entry = await self._read_entry(request, request.captures["name"])
        if _is_team(request, "write"):
            await self._stored_for_team(request, [entry], is_deletion=True)
        _require_unowned(entry)
        cuts = await self._cuts(request, Proposal(deleted=(entry,)))
        is_deleted = await self._remove(request, [entry], cas_index, dry_run=False)
        return json_response(is_deleted, headers=warning_headers(entry.name, cuts if is_deleted else ()))

    async def _remove(
        self, request: ApiRequest, entries: Sequence[ConfigEntry], cas_index: int | None, *, dry_run: bool
    ) -> bool:
        """Delete the config entries in one write, and return True. If `dry_run` is true, only validate the deletion.

        If `cas_index` is given and differs from an entry's ModifyIndex, delete nothing and return False.
        """
        try:
            for entry in entries:
                require_local(entry)
        except Refused as error:
            raise InvalidRequest(str(error)) from None
        deleted = tuple((entry.kind, entry.name) for entry in entries)
        await check_apply(self._agents_own, (), deleted, datacenter=self._datacenter)
        if not deleted or dry_run:
            return True
        command = EntriesApply(deleted=deleted, cas_index=cas_index)
        return require_applied(await self._backend(request).apply(command))

    async def _stored_for_team(
        self, request: ApiRequest, entries: Sequence[ConfigEntry], *, is_deletion: bool
    ) -> dict[tuple[str, str], ConfigEntry]:
        """Authorize a change by a caller without mesh:write, and return the stored entries of its kinds.

        The servers authorize the write again, but validation and a dry run reveal stored state before that.
        """
        for entry in (one for one in entries if one.kind != RESOURCE):
            require_write(request.authorizer, entry.kind, entry.name, None if is_deletion else entry)
        stored = await stored_by_name(self._agents_own, (*(entry.kind for entry in entries), *ENTRY_KINDS))
        resources = [entry for entry in entries if entry.kind == RESOURCE]
        deleted = [entry.name for entry in resources if is_deletion and entry.key in stored]
        await offload(
            stored, partial(require_resources, stored, request.authorizer, () if is_deletion else resources, deleted)
        )
        return stored

    async def _stored_entries(
        self, request: ApiRequest, wanted: Sequence[Accepted], *, is_deletion: bool = False
    ) -> dict[tuple[str, str], ConfigEntry]:
        """Return the stored entries of the kinds in `wanted`. Raise InvalidRequest if a wanted one has an owner."""
        if _is_team(request, "write"):
            current = await self._stored_for_team(request, [one.entry for one in wanted], is_deletion=is_deletion)
        else:
            current = await stored_by_name(self._backend(request), (accepted.entry.kind for accepted in wanted))
        for accepted in wanted:
            _require_unowned(current.get(accepted.entry.key))
        return current

    @route(
        "GET /v1/resources",
        "List resources with their original manifests",
        Permission((Need("mesh", "read"),), "local handler", "less"),
        query=(*READ, "kind", "namespace", "spec"),
        parameters={"spec": (FLAG, "Add `Spec` and `DryRun`, and skip the analysis of each resource's effect")},
        answer=list[StoredResource],
    )
    async def _list(self, request: ApiRequest) -> ApiResponse:
        if _reads_own(request):
            entries, result = await self._read_own(request)
        else:
            entries, result = await self._read(request, ListConfigEntries(RESOURCE))
        kind, namespace = fold(request.params.get("kind")), request.params.get("namespace")
        documents = ((entry, document_of(entry)) for entry in entries if not is_internal(entry))
        wanted = [
            entry for entry, one in documents if kind in ("", fold(one.kind)) and namespace in ("", one.namespace)
        ]
        if request.params.flag("spec"):
            return result.response(list(map(_with_spec, wanted)))
        return result.response(await self._shown(request, wanted))

    @route(
        "GET /v1/resources/:name",
        "Read a resource by kind/namespace/name",
        Permission((Need("mesh", "read"),), "local handler"),
        query=READ,
        answer=StoredResource,
        others=(NOT_FOUND,),
    )
    async def _get(self, request: ApiRequest) -> ApiResponse:
        name = request.captures["name"]
        if own := await self._read_writable(request, name):
            return own[1].response((await self._shown(request, (own[0],)))[0])
        entry, result = await self._read(request, GetConfigEntry(RESOURCE, name))
        if entry is None:
            return result.not_found(_not_found_text(name), Code.RESOURCE_NOT_FOUND)
        return result.response((await self._shown(request, (entry,)))[0])

    async def _read_own(self, request: ApiRequest) -> tuple[tuple[ConfigEntry, ...], ReadResult]:
        """Return the resources that a caller without mesh:read may write."""
        options = request.read_options()
        result = await self._agents_own.read(ListConfigEntries(RESOURCE), options)
        authorizer, rows = request.authorizer, result.value
        own = await offload(
            {}, lambda: tuple(one for one in rows if may_manage(authorizer, document_of(one))), rows=len(rows)
        )
        return own, ReadResult(replace(result.meta, is_less=len(own) < len(rows) and bool(request.token)), options)

    async def _read_writable(self, request: ApiRequest, name: str) -> tuple[ConfigEntry, ReadResult] | None:
        """Return a resource if the caller lacks mesh:read, but may write it. Raise NotFound if its name is free."""
        if not _reads_own(request):
            return None
        options = request.read_options()
        result = await self._agents_own.read(GetConfigEntry(RESOURCE, name), options)
        if result.value is None:
            raise NotFound(_not_found_text(name), code=Code.RESOURCE_NOT_FOUND)
        if not may_manage(request.authorizer, document_of(result.value)):
            return None
        return result.value, ReadResult(result.meta, options)

    async def _read_entry(self, request: ApiRequest, name: str) -> ConfigEntry:
        if own := await self._read_writable(request, name):
            return own[0]
        entry = (await self._backend(request).read(GetConfigEntry(RESOURCE, name), ReadOptions())).value
        if entry is None:
            raise NotFound(_not_found_text(name), code=Code.RESOURCE_NOT_FOUND)
        return entry


def _explained_request(request: ApiRequest) -> ExplainedRequest:
    """Parse the query of an explanation, without stray spaces. Raise InvalidRequest."""
    source, destination, method, path, port, server_name, url, client = (
        request.params.get(name).strip()
        for name in ("source", "destination", "method", "path", "port", "sni", "url", "client")
    )
    if bool(url) == bool(destination) or not (url or source):
        raise InvalidRequest("the query parameters source and destination are both required, or else url")
    if client and not canonical_address(client):
        raise InvalidRequest("the query parameter client must be an IP address")
    if port.isdecimal() and not (len(port) <= 5 and 0 < int(port) <= 65535):
        raise InvalidRequest("the query parameter port must be a port's name, or a number from 1 to 65535")
    headers = []
    for line in filter(str.strip, "\n".join(request.params.all("header")).split("\n")):
        name, _colon, value = (part.strip() for part in line.partition(":"))
        if len(name.split()) != 1 or "=" in name:
            raise InvalidRequest(f"{line.strip()!r} is not a header; write it as x-team: blue")
        headers.append((name, value))
    return ExplainedRequest(
        source, destination, method or "GET", path or "/", tuple(headers), port, server_name, url, client
    )


def _is_team(request: ApiRequest, access: Literal["read", "write"]) -> bool:
    """Return whether the caller lacks this access to all resources. ACL `warn` mode does not record the check."""
    return not request.authorizer.actual.allows("mesh", access)


def _reads_own(request: ApiRequest) -> bool:
    """Return whether the agent filters resources for the caller, instead of the servers."""
    authorizer = request.authorizer
    return authorizer is authorizer.actual and _is_team(request, "read") and authorizer.allows_any("service", "write")


async def _readable_removed(request: ApiRequest, backend: Backend, proposed: Iterable[ConfigEntry]) -> list[Accepted]:
    """Return the entries that have left the folder. A team's `backend` does not hide the resources of other teams."""
    return [
        removed
        for removed in await FolderApply.of(request).removed(backend, map(Accepted, proposed))
        if removed.entry.kind != RESOURCE
        or not _reads_own(request)
        or may_manage(request.authorizer, document_of(removed.entry))
    ]


async def _hidden_routes(request: ApiRequest, stored: Entries) -> dict[str, str]:
    return await offload(stored, partial(hidden_routes, request.authorizer, stored)) if _reads_own(request) else {}


def _require_own_service(request: ApiRequest, service: str) -> None:
    """Raise PermissionDenied if a caller without mesh:read asks about anything but one of its own services."""
    if _reads_own(request) and not may_manage_service(request.authorizer, service):
        reason = "without it, a token can explain only the calls to a local service that it may write"
        raise PermissionDenied(f"{request.authorizer.denial('mesh', 'read')}\nReason: {reason}")


def _catalog_name(service: str) -> str:
    """Return `api_shop` for `api.shop`."""
    return qualified_name(*service.rpartition(".")[::2]) if "." in service else service


def _admitted_body(request: ApiRequest) -> bytes:
    """Return the body of a write. Raise PermissionDenied if it is too large for the caller's permissions."""
    if len(request.body) > TEAM_BYTES_MAX:
        require_operator(
            request.authorizer, f"the manifests are larger than {TEAM_BYTES_MAX} bytes; apply them in parts"
        )
    return request.body


def _require_unowned(stored: ConfigEntry | None) -> None:
    """Raise InvalidRequest for an entry that has an owner. The state machine checks this too, but not in a dry run."""
    try:
        require_owner("", stored)
    except Refused as error:
        raise InvalidRequest(str(error)) from None


def _written_entries(changes: Iterable[tuple[Accepted, Change]]) -> tuple[ConfigEntry, ...]:
    return tuple(accepted.entry for accepted, change in changes if change in ("created", "changed"))


def _deleted_keys(changes: Iterable[tuple[Accepted, Change]]) -> tuple[tuple[str, str], ...]:
    return tuple((accepted.entry.kind, accepted.entry.name) for accepted, change in changes if change == "deleted")


def _conflict_error(error: Refused, changes: Iterable[tuple[Accepted, Change]]) -> InvalidRequest:
    """Return a conflict as a client error, with the line of the first changed document that concerns its subject."""
    changed = [accepted for accepted, change in changes if change in ("created", "changed")]
    if not changed:
        return InvalidRequest(str(error))
    subjects = {name: one for one in reversed(changed) for name in (fold(one.entry.name), *one.services)}
    position = Position(next((subjects[name] for name in error.subjects if name in subjects), changed[0]).line)
    return InvalidRequest(f"{position}: {error}", position=position)


def _only_relaxes_mtls(accepted: Accepted, change: Change) -> bool:
    """Return True for a new or changed PeerAuthentication whose modes are all PERMISSIVE."""
    if accepted.entry.kind != RESOURCE or change == "unchanged":
        return False
    document = document_of(accepted.entry)
    if document.kind != "PeerAuthentication":
        return False
    modes = (document.table.table("mtls"), *document.table.named_tables("portLevelMtls").values())
    return {one.text("mode") for one in modes} - {"", "UNSET"} == {"PERMISSIVE"}


def _not_found_text(name: str) -> str:
    return f"there is no resource {name}; names have the form kind/namespace/name"


def _applied_json(
    accepted: Accepted, change: Change, of_chains: _Notes, previews: _Notes, findings: Sequence[Finding]
) -> AppliedResource:
    """Build the item of the API response that reports one applied or deleted resource, with its notes."""
    entry, names = accepted.entry, (accepted.entry.name, accepted.name)
    notes = [*accepted.notes, *(note for name in names for note in of_chains.get(name, ()))]
    notes += (finding.note for finding in findings)
    notes += (note for name in names for note in previews.get(name, ()))
    row: AppliedResource = {"Kind": entry.kind, "Name": entry.name, "Change": change, "Notes": notes}
    if entry.kind == RESOURCE:
        kind, namespace, name = entry.name.split("/")
        row = {"Kind": kind, "Namespace": namespace, "Name": name, "Change": change, "Notes": notes}
    if findings:
        row["Findings"] = list(map(_finding_json, findings))
    return row


def _with_subject(finding: Finding) -> Finding:
    """Return a finding for the notes of another entry than its subject."""
    return replace(finding, text=f"{finding.name}: {finding.text}")


def _finding_json(finding: Finding) -> AnalysisFinding:
    return {
        "Code": finding.code,
        "Subject": finding.name,
        "Text": finding.text,
        "Advice": finding.fix,
        "Qualifier": finding.qualifier,
        "Objects": finding.objects,
    }


def _with_spec(entry: ConfigEntry) -> StoredResource:
    document = document_of(entry)
    return {**_stored_json(entry, document, ()), "Spec": document.spec, "DryRun": document.dry_run}


def _stored_json(entry: ConfigEntry, document: Document, effects: Iterable[str]) -> StoredResource:
    json_form: StoredResource = {
        "Kind": document.kind,
        "Namespace": document.namespace,
        "Name": document.name,
        "Source": document.source,
        "Notes": [*document.notes, *effects],
        "CreateIndex": entry.create_index,
        "ModifyIndex": entry.modify_index,
    }
    if owner := owner_of(entry):
        json_form["Owner"] = owner
    if entry.is_replicated:
        json_form["Replicated"] = True
    return json_form
