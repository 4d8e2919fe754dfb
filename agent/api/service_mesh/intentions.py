"""/v1/connect/intentions: the rules that allow or deny calls between services."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import chain
from typing import Annotated, NotRequired, TypedDict, cast

from msgspec.structs import replace

from agent.api.common import response_types
from agent.api.common.endpoints import route
from agent.api.common.family import ReadResult, StateFamily, await_response, validating
from agent.api.common.json_forms import intention_json
from agent.api.common.warnings import WARNING, warning_headers
from agent.api.query_descriptions import FLAG
from agent.cluster.state.backend import Backend
from agent.cluster.state.chain_check import check_rules
from agent.cluster.state.intention_default import DefaultAllow, is_allowed_by_default
from agent.cluster.state.usage_reports import as_probe
from agent.common.http.messages import ApiRequest, ApiResponse, TextHeaders, json_response, require_applied
from agent.common.http.permission import Precheck, by_handler, by_servers, readable
from agent.common.http.request import NOT_FOUND, READ
from agent.diagnosis.checks.intentions import write_findings
from agent.diagnosis.checks.policies import PolicyChecks
from agent.diagnosis.implied_intentions import implied_on, with_implied
from agent.diagnosis.workloads import MemberTags
from agent.diagnosis.writes.cut_calls import CutCalls
from agent.diagnosis.writes.dry_run import Proposal
from agent.system.runtime import Runtime
from mesh.acl.authorizer import AclAuthorizer
from mesh.errors import Code, InvalidRequest, PermissionDenied, Refused, TooNew
from mesh.kubernetes.intention_gaps import misnamed_caller
from mesh.model.command import IntentionDelete, IntentionUpsert
from mesh.model.config.config_entry import SERVICE_INTENTIONS, ConfigEntry
from mesh.model.config.ownership import DIRECT_PREFIX, SHARED_KEY, owner_of
from mesh.model.intentions.intention import WILDCARD, Intention, IntentionAction, peer_source, split_source
from mesh.model.intentions.intention_authors import overruled
from mesh.model.intentions.shared_intentions import wildcard_notices
from mesh.model.query import (
    GetConfigEntry,
    GetIntention,
    ListIntentions,
    ListNodeHealth,
    ListServiceHealth,
    MatchIntentions,
    ReadOptions,
)
from mesh.model.remote.destinations import intention_name_problem, split_label
from mesh.model.security.users import is_user_name
from mesh.names import fold
from mesh.parsing.strict_json import Fields
from mesh.rules.definitions.config_entry import canonical_permissions
from mesh.state.validation import require_intention
lazy from mesh.proxyconfig.access.service_access import ServiceAccess, by_destination, other_destinations

NAMES_MAX = 128  # per match request; a gateway asks about many services at once

_ID_LENGTH = 36
_NOT_FOUND = "Intention not found"
_PAIR = ("source", "destination")
_RULE = "Sources[0]."  # prefix in error messages: an intention is a source in its destination's config entry
_FIELDS = (
    "ID", "Description", "SourceNS", "SourceName", "DestinationNS", "DestinationName", "SourcePartition",
    "DestinationPartition", "SourcePeer", "SourceSamenessGroup", "SourceType", "Action", "Permissions", "JWT",
    "DefaultAddr", "DefaultPort", "Meta", "Precedence", "CreatedAt", "UpdatedAt", "Hash", "CreateIndex", "ModifyIndex",
    "SetBy", "OnlyFromLabels",
)  # fmt: skip


class IntentionCheck(TypedDict):
    """The result of checking a connection against the intentions."""

    Allowed: Annotated[bool, "True if the connection is allowed"]
    AllowsSomeRequests: NotRequired[Annotated[bool, "With `requests`: set if an L7 intention allows some requests"]]


def _deny_intention(authorizer: AclAuthorizer, request: ApiRequest) -> None:
    authorizer.require("intention", "write", request.params.get("destination").rpartition("/")[2])


class IntentionsApi(StateFamily):
    """The intention endpoints. Intentions are addressed by source and destination; access by ID is deprecated."""

    def __init__(
        self,
        backend: Backend,
        datacenter: str,
        runtime: Runtime,
        *,
        default_allow: DefaultAllow = True,
        members: Callable[[], MemberTags] = dict,
        cut_calls: CutCalls | None = None,
    ) -> None:
        super().__init__(backend, datacenter)
        self._runtime = runtime
        self._cut_calls = cut_calls
        self._default_allow = default_allow
        self._checks = PolicyChecks(members)

    @route(
        "GET /v1/connect/intentions",
        "List intentions, highest precedence first",
        readable("intention"),
        query=(*READ, "filter", "implied"),
        parameters={"implied": (FLAG, "Append those that shared Compose networks imply. They end no blocking query.")},
        answer=list[response_types.Intention],
    )
    async def _list(self, request: ApiRequest) -> ApiResponse:
        if not request.params.flag("implied"):
            return await self._list_of(request, ListIntentions(), intention_json, "intention")
        stored, result = await self._read(request, ListIntentions())
        nodes = await self._backend(request).read(ListNodeHealth(), ReadOptions(consistency="stale"))
        found = await self._agents_own.read(ListIntentions(), replace(request.read_options(), min_index=0))
        implied = await implied_on(nodes.value, found.value)
        rows = (*stored, *(one for one in implied if request.authorizer.allows("intention", "read", one.destination)))
        return await await_response(self._rows_response(request, rows, result, intention_json, "intention"))

    @route(
        "GET /v1/connect/intentions/exact",
        "Read the intention for a source and destination",
        by_servers("intention", "read"),
        query=(*READ, *_PAIR),
        answer=response_types.Intention,
        others=(NOT_FOUND,),
    )
    async def _get_exact(self, request: ApiRequest) -> ApiResponse:
        source, destination = _pair(request)
        intention, result = await self._read(request, GetIntention(source, destination))
        if intention is None:
            return result.not_found(_NOT_FOUND)
        return result.response(intention_json(intention))

    @route(
        "PUT /v1/connect/intentions/exact",
        "Create or update the intention for a source and destination",
        by_servers("intention", "write"),
        precheck=Precheck(("intention",), _deny_intention),
        query=_PAIR,
        body=_FIELDS,
        answer=bool,
        headers=(WARNING,),
    )
    async def _put_exact(self, request: ApiRequest) -> ApiResponse:
        source, destination = _pair(request)
        intention = self._intention(Fields(request.json(), _FIELDS), source, destination)
        is_written, warnings = await self._upsert(request, intention)
        return json_response(is_written, headers=warnings)

    @route(
        "DELETE /v1/connect/intentions/exact",
        "Delete the intention for a source and destination",
        by_servers("intention", "write"),
        query=(*_PAIR, "remove-user"),
        parameters={"remove-user": (FLAG, "The source is a user that is being removed; a restore does not undo this")},
        answer=bool,
        headers=(WARNING,),
    )
    async def _delete_exact(self, request: ApiRequest) -> ApiResponse:
        source, destination = _pair(request)
        return await self._delete(request, source, destination, removes_user=request.params.flag("remove-user"))

    @route(
        "GET /v1/connect/intentions/check",
        "Check whether intentions allow a connection from the source to the destination",
        by_servers("service", "read"),
        query=(*READ, *_PAIR, "source-type", "other-host", "requests"),
        parameters={
            "source-type": "`consul`",
            "other-host": (FLAG, "Ignore shared Compose networks"),
            "requests": (FLAG, "Also report whether some HTTP requests are allowed, although the connection is not"),
        },
        answer=IntentionCheck,
    )
    async def _check(self, request: ApiRequest) -> ApiResponse:
        label, destination = _pair(request)
        name, origin = split_label(label)
        source = peer_source(origin.peer, name) if origin.peer else name
        if problem := intention_name_problem(destination):
            raise InvalidRequest(problem)
        source_type = request.params.get("source-type")
        if source_type not in ("", "consul"):
            raise Refused(f'unsupported SourceType: "{source_type}"')
        rules, result = await self._rules_for_check(request, destination)
        if not request.params.flag("other-host"):
            rules = await with_implied(self._backend(request), rules, destination)
        access = await self._access(destination, rules)
        checked: IntentionCheck = {"Allowed": access.decide(source).allowed}
        if request.params.flag("requests") and access.allows_some_requests(source):
            checked["AllowsSomeRequests"] = True
        return result.response(checked)

    async def _access(self, service: str, rules: Sequence[Intention]) -> ServiceAccess:
        """Return the callers of a service with these intentions. Those of other destinations can apply to pods."""
        options, intentions = ReadOptions(consistency="stale"), dict(by_destination(rules))  # it may have no leader
        query = ListServiceHealth(service, connect=True, or_unmeshed=True)
        rows = () if service == WILDCARD else (await self._agents_own.read(query, options)).value
        instances = [row.service for row in rows]
        for name in other_destinations(service, instances):
            matching = (await self._agents_own.read(MatchIntentions("destination", name), options)).value
            intentions[name] = [rule for rule in matching if rule.destination != WILDCARD]
        default_allow = await is_allowed_by_default(self._default_allow)
        return ServiceAccess(service, instances, intentions, default_allow=default_allow)

    async def _rules_for_check(self, request: ApiRequest, destination: str) -> tuple[tuple[Intention, ...], ReadResult]:
        """Read the intentions that apply to `destination`, for /v1/connect/intentions/check.

        The caller needs only service:read, because that endpoint returns the decision and not the intentions.
        """
        query = MatchIntentions("destination", destination)
        with suppress(PermissionDenied):
            return await self._read(request, query)
        # Reading service-defaults needs exactly service:read, so use it to authorize, before and after blocking.
        permission, options = GetConfigEntry("service-defaults", destination), request.read_options()
        await self._backend(request).read(permission, replace(options, min_index=0))
        result = await self._agents_own.read(query, options)
        if options.min_index:
            await self._backend(request).read(permission, replace(options, min_index=0))
        return result.value, ReadResult(result.meta, options)

    @route(
        "GET /v1/connect/intentions/match",
        "List the intentions that match each name, highest precedence first",
        by_servers("intention", "read"),
        query=(*READ, "by", "name"),
        parameters={"by": "Match `name` against the `source` or the `destination` of intentions"},
        answer=dict[str, list[response_types.Intention]],
    )
    async def _match(self, request: ApiRequest) -> ApiResponse:
        by, names = request.params.get("by"), request.params.all("name")
        if not by:
            raise Refused("required query parameter 'by' not set")
        if by not in ("source", "destination"):
            raise Refused("'by' parameter must be one of 'source' or 'destination'")
        if not any(names):
            raise Refused("required query parameter 'name' not set")
        if len(names) > NAMES_MAX:
            raise InvalidRequest(f"the request has too many 'name' parameters; the limit is {NAMES_MAX}")
        queries = {
            name: MatchIntentions(
                "source" if by == "source" else "destination", _local_name(name, "match entry namespace", "name")
            )
            for name in names
        }
        options = await self._when_any_changed(request, tuple(queries.values()))
        results = {name: await self._backend(request).read(query, options) for name, query in queries.items()}
        value = {name: [intention_json(rule) for rule in result.value] for name, result in results.items()}
        return ReadResult.of_all((result.meta for result in results.values()), options).response(value)

    # The deprecated endpoints

    @route(
        "POST /v1/connect/intentions",
        "Create an intention with an ID (deprecated)",
        by_servers("intention", "write"),
        precheck=Precheck.named("intention", "DestinationName"),
        body=_FIELDS,
        answer=response_types.Created,
        headers=(WARNING,),
    )
    async def _create(self, request: ApiRequest) -> ApiResponse:
        fields = Fields(request.json(), _FIELDS)
        if fields.text("ID"):
            raise InvalidRequest("ID must be empty when creating a new intention")
        source, destination = fields.text("SourceName"), fields.text("DestinationName")
        intention_id = self._runtime.new_uuid()
        intention = self._intention(fields, source, destination, intention_id)
        existing = await self._backend(request).read(GetIntention(source, destination), ReadOptions())
        if existing.value is not None and not existing.value.is_replicated:
            entry = await self._agents_own.read(GetConfigEntry(SERVICE_INTENTIONS, destination), ReadOptions())
            meta = {} if entry.value is None else entry.value.meta
            if SHARED_KEY not in meta or DIRECT_PREFIX + fold(source) in meta:
                raise _duplicate_error(source, destination)
        _, warnings = await self._upsert(request, intention)
        return json_response({"ID": intention_id}, headers=warnings)

    @route(
        "GET /v1/connect/intentions/:id",
        "Read an intention by ID (deprecated)",
        readable("intention"),
        query=READ,
        answer=response_types.Intention,
        others=(NOT_FOUND,),
    )
    async def _get_by_id(self, request: ApiRequest) -> ApiResponse:
        rows, result = await self._read(request, ListIntentions(as_written=True))
        intention = _with_id(rows, request.captures["id"])
        return result.not_found(_NOT_FOUND) if intention is None else result.response(intention_json(intention))

    @route(
        "PUT /v1/connect/intentions/:id",
        "Replace an intention by ID (deprecated)",
        by_handler("intention", "write"),
        precheck=Precheck.any_of("intention"),
        body=_FIELDS,
        answer=response_types.Created,
        others=(NOT_FOUND,),
        headers=(WARNING,),
    )
    async def _put_by_id(self, request: ApiRequest) -> ApiResponse:
        fields = Fields(request.json(), _FIELDS)
        rows = await self._agents_own.read(ListIntentions(), ReadOptions())
        intention_id = request.captures["id"]
        old = _to_change(rows.value, intention_id, "modify")
        request.authorizer.require("intention", "write", old.destination)
        source, destination = fields.text("SourceName") or old.source, fields.text("DestinationName")
        if fold(destination) not in ("", fold(old.destination)):
            raise Refused("Cannot modify the destination of an intention; create another one")
        pair = fold(source), fold(old.destination)
        taken = next((row for row in rows.value if (fold(row.source), fold(row.destination)) == pair), old)
        if taken.intention_id != intention_id:
            raise _duplicate_error(source, old.destination)
        changed = self._intention(fields, source, old.destination, intention_id)
        _, warnings = await self._upsert(request, replace(changed, created_at_s=old.created_at_s))
        return json_response({"ID": intention_id}, headers=warnings)

    @route(
        "DELETE /v1/connect/intentions/:id",
        "Delete an intention by ID (deprecated)",
        by_handler("intention", "write"),
        answer=bool,
        others=(NOT_FOUND,),
        headers=(WARNING,),
    )
    async def _delete_by_id(self, request: ApiRequest) -> ApiResponse:
        rows = await self._agents_own.read(ListIntentions(), ReadOptions())
        old = _to_change(rows.value, request.captures["id"], "delete")
        request.authorizer.require("intention", "write", old.destination)
        return await self._delete(request, old.source, old.destination)

    async def _delete(
        self, request: ApiRequest, source: str, destination: str, *, removes_user: bool = False
    ) -> ApiResponse:
        notices = await self._cuts(request, Intention(source, destination, action=None))
        old = (await self._agents_own.read(GetIntention(source, destination), ReadOptions())).value
        notices += overruled([old] if old else [], ())
        command = IntentionDelete(source, destination, removes_user and is_user_name(source))
        try:
            result = await self._backend(request).apply(command)
        except TooNew:  # a server of PREVIOUS records no deletions
            result = await self._backend(request).apply(replace(command, removes_user=False))
        is_deleted = require_applied(result)
        return json_response(is_deleted, headers=warning_headers(f"{SERVICE_INTENTIONS} {destination}", notices))

    async def _cuts(self, request: ApiRequest, intention: Intention) -> list[str]:
        if self._cut_calls is None or not request.authorizer.actual.allows("intention", "write", intention.destination):
            return []
        return await self._cut_calls.warnings(request, Proposal(single=intention))

    async def _upsert(self, request: ApiRequest, intention: Intention) -> tuple[bool, TextHeaders]:
        """Write an intention. Return whether it was applied, and the `Warning` headers for its permissions."""
        if intention.permissions:
            # Validating them compiles patterns and reveals the service's protocol. This read denies other callers.
            await self._backend(request).read(MatchIntentions("destination", intention.destination), ReadOptions())
        with validating():
            require_intention(intention, _RULE)
            await check_rules(self._agents_own, (intention,), datacenter=self._datacenter)
        source = {"Name": intention.source, "Permissions": list(intention.permissions)}
        entry = ConfigEntry(SERVICE_INTENTIONS, intention.destination, {"Sources": [source]})
        found = await as_probe(self._checks.of_resources(self._backend(request), (entry,), (), ReadOptions()))
        cuts = await self._cuts(request, intention)
        old = (await self._agents_own.read(GetIntention(intention.source, intention.destination), ReadOptions())).value
        is_written = require_applied(await self._backend(request).apply(IntentionUpsert(intention)))
        notices = [f"{one.text}; {one.fix}" for one in found]
        notices += overruled([old] if old else [], (intention,))
        notices += await self._owner_notices(intention)
        written = await write_findings(
            self._agents_own, request.authorizer.unrecorded, (intention,), self._default_allow
        )
        notices += chain(cuts, (finding.note for finding in written))
        query = ListServiceHealth(intention.source, connect=True)
        callers = await as_probe(self._backend(request).read(query, ReadOptions()))
        if remark := misnamed_caller(intention.source, [row.service for row in callers.value]):
            notices.append(f"{remark}; `mesh check` has the fix")
        return is_written, warning_headers(f"{entry.kind} {entry.name}", notices)

    async def _owner_notices(self, written: Intention) -> list[str]:
        """Return notices on how an intention combines with those of the destination's owner."""
        source, destination, options = written.source, written.destination, ReadOptions()
        entry = (await self._agents_own.read(GetConfigEntry(SERVICE_INTENTIONS, destination), options)).value
        if entry is None or not (owner := owner_of(entry)):
            return []
        stored = (await self._agents_own.read(GetIntention(source, destination), options)).value
        if stored and (stored.action, stored.own_permissions) != (written.action, written.own_permissions):
            return [f"{owner} has a stricter intention from {source}, which applies; change it there"]
        rules = (await self._agents_own.read(MatchIntentions("destination", destination), options)).value
        return wildcard_notices(rules, entry)

    @validating()
    def _intention(self, fields: Fields, source: str, destination: str, intention_id: str = "") -> Intention:
        """Build an intention from the service `source` to the service `destination` out of the request body `fields`.

        Raise InvalidRequest if the body has an invalid or unsupported field.
        """
        for name in ("SourceNS", "DestinationNS", "SourcePartition", "DestinationPartition"):
            _require_default(fields.text(name), name)
        for name in ("SourcePeer", "SourceSamenessGroup"):
            if fields.text(name) or split_source(source)[0]:
                raise Refused(f"{name} field is not supported on this endpoint. Use config entries instead")
        if problem := intention_name_problem(source) or intention_name_problem(destination):
            raise Refused(problem)
        if fields.mapping("JWT"):
            raise InvalidRequest("the JWT field of an intention is not supported")
        if fields.text("SourceType") not in ("", "consul"):
            raise Refused(f"{_RULE}Type must be set to 'consul'")
        action = fields.text("Action")
        if action not in ("", "allow", "deny"):
            raise Refused(f"{_RULE}Action must be set to 'allow' or 'deny'")
        permissions = tuple(canonical_permissions(fields.raw("Permissions")))
        now_s = self._runtime.unix_time_s()
        return Intention(
            source=source,
            destination=destination,
            action=cast(IntentionAction, action) if action else None,
            permissions=cast(tuple[dict[str, object], ...], permissions),
            intention_id=intention_id,
            description=fields.text("Description"),
            meta=fields.text_map("Meta"),
            created_at_s=now_s,
            updated_at_s=now_s,
        )


@validating()
def _pair(request: ApiRequest) -> tuple[str, str]:
    names: list[str] = []
    for name in ("source", "destination"):
        value = request.params.get(name)
        if not value:
            raise Refused(f"required query parameter '{name}' not set")
        names.append(_local_name(value, f"{name.capitalize()}NS", name))
    return names[0], names[1]


def _local_name(text: str, what: str, parameter: str) -> str:
    """Return the service name from a string of the form `name`, `namespace/name` or `partition/namespace/name`.

    Raise Refused if the string has more parts, or names a namespace or partition other than `default`. The arguments
    `what` and `parameter` label the input in these error messages. A source may also be a peer's or a user.
    """
    if (split_source(text)[0] or is_user_name(text)) and parameter == "source":
        return text
    *tenancy, name = text.split("/")
    if len(tenancy) > 2:
        raise Refused(f"{parameter} \"{text}\" is invalid: input can contain at most two '/'")
    for part in tenancy:
        _require_default(part, what)
    return name


def _require_default(namespace: str, what: str) -> None:
    if namespace not in ("", "default"):
        raise Refused(f'Invalid {what} "{namespace}": Namespaces is a Consul Enterprise feature')


def _duplicate_error(source: str, destination: str) -> Refused:
    return Refused(
        f"duplicate intention found: an intention from {source!r} to {destination!r} already exists",
        code=Code.ALREADY_EXISTS,
    )


def _with_id(rows: Sequence[Intention], intention_id: str) -> Intention | None:
    """Return the intention with this ID, or None. Raises InvalidRequest for a malformed ID."""
    if len(intention_id) != _ID_LENGTH:
        raise InvalidRequest(f"failed config entry lookup: index error: UUID must be {_ID_LENGTH} characters")
    return next((row for row in rows if row.intention_id == intention_id), None)


def _to_change(rows: Sequence[Intention], intention_id: str, verb: str) -> Intention:
    """Return the intention in `rows` that has this ID, for an update or a deletion.

    Raise Refused if the ID is malformed or unknown. `verb` is the name of the operation in the error message.
    """
    try:
        found = _with_id(rows, intention_id)
    except InvalidRequest as error:
        raise Refused(f"Intention lookup failed: {error}") from None
    if found is None:
        raise Refused(f"Cannot {verb} non-existent intention: '{intention_id}'", code=Code.INTENTION_NOT_FOUND)
    return found
