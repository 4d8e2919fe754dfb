"""/v1/config: config entries."""

import threading
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Annotated, Final, Never, TypedDict

from msgspec.structs import replace

from agent.api.common import response_types
from agent.api.common.endpoints import route
from agent.api.common.family import ReadResult, StateFamily, filtered_header, validating
from agent.api.common.filtering import filter_rows
from agent.api.common.json_forms import JsonObject, config_entry_json
from agent.api.common.warnings import WARNING, warning_headers
from agent.api.service_mesh.resource_writes import LARGE_READS, READ_AT_ONCE_BYTES
from agent.cluster.state.backend import Backend
from agent.cluster.state.chain_check import check_chains, check_rules, offload, override_notices
from agent.cluster.state.intention_default import DefaultAllow
from agent.cluster.state.usage_reports import as_probe
from agent.common.http.messages import ApiRequest, ApiResponse, json_response, require_applied
from agent.common.http.permission import PUBLIC, Need, Permission, Precheck, by_handler, by_servers, peek, readable
from agent.common.http.request import NOT_FOUND, READ, ResponseSpec
from agent.diagnosis.checks.intentions import write_findings
from agent.diagnosis.checks.policies import PolicyChecks
from agent.diagnosis.workloads import MemberTags
from agent.diagnosis.writes.cut_calls import CutCalls
from agent.diagnosis.writes.dry_run import Proposal
from agent.host.sidecars.scopes import ENTRIES_BY_KIND, merge_entries
from agent.system.runtime import Runtime
from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.entries import require_write
from mesh.errors import Code, InvalidRequest, NotFound, Refused
from mesh.model.command import ConfigEntryDelete, ConfigEntrySet
from mesh.model.config.config_entry import RESOURCE, SERVICE_INTENTIONS, ConfigEntry
from mesh.model.config.ownership import require_local
from mesh.model.intentions.intention_authors import overruled
from mesh.model.kubernetes_services import is_declaration
from mesh.model.query import GetConfigEntry, ListConfigEntries, MatchIntentions, ReadOptions
from mesh.model.security.private_keys import same_contents
from mesh.names import fold
from mesh.parsing.notices import collect_warnings
from mesh.parsing.strict_json import MalformedJson
from mesh.rules.definitions.certificate_check import require_stored_key
from mesh.rules.definitions.config_entry import checked_config_entry, config_entry, entry_schema
from mesh.rules.effective.compiler import ConfigCompiler
from mesh.rules.gateways.acme.orders import is_internal
from mesh.rules.gateways.consul.compiler import ConsulCompiler
from mesh.rules.gateways.model import Condition, Status
from mesh.rules.gateways.resource_access import may_manage
from mesh.rules.resources.document import document_of
from mesh.rules.traffic.effective import Entries
from mesh.rules.traffic.gateways import API_GATEWAY, HTTP_ROUTE, TCP_ROUTE
from mesh.rules.traffic.graph import by_name
from mesh.rules.traffic.sources import Source, entry_source
from mesh.state.validation import ENTRY_KINDS, intentions_of

_NO_NAME = "Must provide both a kind and name to delete"

# The `Status` of api-gateway, http-route and tcp-route entries, which is computed for each read.
KINDS_WITH_STATUS: Final = (API_GATEWAY, HTTP_ROUTE, TCP_ROUTE)


class EntryName(TypedDict):
    """The name of a config entry. For a resource, the name is `kind/namespace/name`."""

    Kind: Annotated[str, "The kind of the resource or config entry"]
    Name: str
    ModifyIndex: int


class EmptyObject(TypedDict):
    """An empty object."""


def _deny_entry(authorizer: AclAuthorizer, request: ApiRequest) -> None:
    require_write(authorizer, peek(request, "Kind"), peek(request, "Name"), None)


class ConfigApi(StateFamily):
    """The config entry endpoints. The state machine rejects invalid entries."""

    def __init__(
        self,
        backend: Backend,
        datacenter: str,
        runtime: Runtime,
        members: Callable[[], MemberTags] = dict,
        *,
        default_allow: DefaultAllow = True,
        cut_calls: CutCalls | None = None,
    ) -> None:
        super().__init__(backend, datacenter)
        self._runtime = runtime
        self._default_allow, self._cut_calls = default_allow, cut_calls
        self._checks = PolicyChecks(members)
        self._statuses = EntryStatuses(datacenter)

    @route(
        "PUT /v1/config",
        "Create or update a config entry",
        by_handler("service", "write"),  # depends on the kind: see `mesh.acl.entries`
        precheck=Precheck(("service", "intention", "mesh"), _deny_entry),
        query=("cas",),
        body=(),
        body_schema=entry_schema,
        answer=bool,
        headers=(WARNING,),
    )
    async def _put(self, request: ApiRequest) -> ApiResponse:
        cas_index = request.params.unsigned("cas")
        try:
            with collect_warnings(lenient=False) as notices, validating():
                entry = await _read_entry(request)
        except MalformedJson as error:
            raise InvalidRequest(f"Request decoding failed: {error}", code=error.code) from error
        require_write(request.authorizer, entry.kind, entry.name, entry)  # before revealing any stored state
        current = (await self._agents_own.read(GetConfigEntry(entry.kind, entry.name), ReadOptions())).value
        require_stored_key(entry, current)
        found = await as_probe(self._checks.of_resources(self._backend(request), (entry,), (), ReadOptions()))
        notices += (f"{one.text}; {one.fix}" for one in found)
        notices += await override_notices(self._agents_own, entry)
        warnings = partial(warning_headers, f"{entry.kind} {entry.name}", notices)
        if current is not None and same_contents(entry, current):
            if not current.is_replicated:
                return json_response(value=True, headers=warnings())  # regardless of `cas`, as in Consul
            cas_index = None if cas_index is None else current.modify_index  # likewise, but it becomes an override
        if not _is_current(current, cas_index):
            return json_response(value=False)  # a failed compare-and-set takes precedence over validation
        if entry.kind == SERVICE_INTENTIONS:
            with validating():
                await check_rules(self._agents_own, intentions_of(entry), datacenter=self._datacenter)
            notices += await self._overruled(entry.name, entry)
            written = await write_findings(
                self._agents_own, request.authorizer.unrecorded, intentions_of(entry), self._default_allow
            )
            notices += (finding.note for finding in written)
        elif current is not None or not is_declaration(entry):  # that check takes time in proportion to all entries
            with validating():
                await check_chains(self._agents_own, (entry.kind, entry.name), entry, datacenter=self._datacenter)
        if self._cut_calls and (current is not None or not is_declaration(entry)):
            notices += await self._cut_calls.warnings(request, Proposal((entry,), keeps_labels=False))
        command = ConfigEntrySet(entry=entry, cas_index=cas_index, at_s=self._runtime.unix_time_s())
        is_written = require_applied(await self._backend(request).apply(command))
        return json_response(is_written, headers=warnings() if is_written else ())

    @route(
        "GET /v1/config",
        "List the names of all config entries and resources",
        Permission((Need("service", "read"),), "local handler", "less"),
        query=READ,
        answer=list[EntryName],
    )
    async def _names(self, request: ApiRequest) -> ApiResponse:
        queries = [ListConfigEntries(kind) for kind in (*sorted(ENTRY_KINDS), RESOURCE)]
        options = await self._when_any_changed(request, queries)
        results = [await self._backend(request).read(query, options) for query in queries]
        *of_kinds, resources = results
        if (
            resources.meta.is_less
            and request.authorizer.allows_any("service", "write")
            and not request.params.datacenter()
        ):
            resources = await self._agents_own.read(queries[-1], options)  # a team may read the resources of its own
            rows = resources.value
            own = await offload(
                {},
                lambda: tuple(row for row in rows if may_manage(request.authorizer, document_of(row))),
                rows=len(rows),
            )
            resources = replace(resources, value=own, meta=replace(resources.meta, is_less=len(own) < len(rows)))
        results = [*of_kinds, resources]
        is_less = bool(filtered_header(request, is_filtered=any(result.meta.is_less for result in results)))
        found: list[EntryName] = [
            {"Kind": entry.kind, "Name": entry.name, "ModifyIndex": entry.modify_index}
            for result in results
            for entry in result.value
            if not is_internal(entry)
        ]
        return ReadResult.of_all((replace(result.meta, is_less=is_less) for result in results), options).response(found)

    @route(
        "GET /v1/config/:kind",
        "List the config entries of a kind",
        readable("service"),
        query=(*READ, "filter"),
        answer=list[response_types.ConfigEntry],
    )
    async def _list(self, request: ApiRequest) -> ApiResponse:
        kind = _kind(request)
        if kind not in KINDS_WITH_STATUS:
            return await self._list_of(request, ListConfigEntries(kind), config_entry_json, "config-entry")
        entries, result = await self._read(request, ListConfigEntries(kind))
        return result.response(filter_rows(request, await self._with_status(entries, result), "config-entry"))

    @route(
        "GET /v1/config/:kind/:name",
        "Read a config entry",
        by_servers("service", "read", ":name"),
        query=READ,
        answer=response_types.ConfigEntry,
        others=(
            ResponseSpec(shape=list[response_types.ConfigEntry], when="Without a name: all entries of the kind"),
            NOT_FOUND,
        ),
    )
    async def _get(self, request: ApiRequest) -> ApiResponse:
        kind, name = _kind(request), request.captures["name"]
        entry, result = await self._read(request, GetConfigEntry(kind, name))
        if entry is None:
            return result.not_found(f'Config entry not found for "{kind}" / "{name}"', Code.ENTRY_NOT_FOUND)
        if kind not in KINDS_WITH_STATUS:
            return result.response(config_entry_json(entry))
        return result.response((await self._with_status((entry,), result))[0])

    async def _with_status(self, entries: Sequence[ConfigEntry], result: ReadResult) -> list[JsonObject]:
        if not entries:  # so that a caller who may read none causes no work
            return []
        statuses = await self._statuses.read(self._agents_own, ReadOptions(consistency=result.options.consistency))
        return [json_with_status(entry, statuses) for entry in entries]

    @route(
        "DELETE /v1/config/:kind",
        "Deleting config entries without a name is not supported",
        PUBLIC,  # always fails because the name is missing
        answer=Never,
        others=(NOT_FOUND,),
    )
    async def _delete_kind(self, request: ApiRequest) -> ApiResponse:
        del request
        raise NotFound(_NO_NAME)

    @route(
        "DELETE /v1/config/:kind/:name",
        "Delete a config entry",
        by_handler("service", "write"),
        query=("cas",),
        answer=EmptyObject,
        others=(
            NOT_FOUND,
            ResponseSpec(shape=bool, when="With `cas`: whether the entry was deleted"),
        ),
        headers=(WARNING,),
    )
    async def _delete(self, request: ApiRequest) -> ApiResponse:
        kind, name = _kind(request), request.captures["name"]
        if not name:
            raise NotFound(_NO_NAME)
        cas_index = request.params.unsigned("cas")
        require_write(request.authorizer, kind, name, None)
        current = (await self._agents_own.read(GetConfigEntry(kind, name), ReadOptions())).value
        if current is not None and not _is_current(current, cas_index):
            return json_response(value=False)
        require_local(current)
        await check_chains(self._agents_own, (kind, name), None, datacenter=self._datacenter)
        proposal = Proposal(deleted=(current,) if current else (), keeps_labels=False)
        notices = await self._cut_calls.warnings(request, proposal) if self._cut_calls else []
        notices += await self._overruled(name, None) if kind == SERVICE_INTENTIONS else []
        applied = require_applied(await self._backend(request).apply(ConfigEntryDelete(kind, name, cas_index)))
        return json_response(
            {} if cas_index is None else applied, headers=warning_headers(f"{kind} {name}", notices if applied else ())
        )

    async def _overruled(self, name: str, written: ConfigEntry | None) -> list[str]:
        """Return notices on the intentions of folders and labels that a service-intentions entry loses."""
        rules = (await self._agents_own.read(MatchIntentions("destination", name), ReadOptions())).value
        own = (rule for rule in rules if fold(rule.destination) == fold(name))
        return list(overruled(own, intentions_of(written) if written else ()))


async def _read_entry(request: ApiRequest) -> ConfigEntry:
    """Decode and validate the entry in a request. A large one is validated in a thread, once it is authorized."""
    if len(request.body) <= READ_AT_ONCE_BYTES:
        return checked_config_entry(request.json())

    def read() -> ConfigEntry:
        body = request.json()
        with collect_warnings(lenient=False):  # its validation repeats them
            named = config_entry(body)
        require_write(request.authorizer, named.kind, named.name, None)
        return checked_config_entry(body)

    return await LARGE_READS.run(read)


def _is_current(entry: ConfigEntry | None, cas_index: int | None) -> bool:
    """Return whether `cas_index` is None or equals the config entry's ModifyIndex (0 for a missing entry).

    This is only a preliminary check. The state machine repeats it when it applies the compare-and-set write.
    """
    return cas_index is None or cas_index == (0 if entry is None else entry.modify_index)


def _kind(request: ApiRequest) -> str:
    kind = request.capture("kind", "Must provide a kind")
    if kind not in ENTRY_KINDS:
        raise Refused(f"invalid config entry kind: {kind}", code=Code.UNKNOWN_KIND)
    return kind


class EntryStatuses:
    """The `Status` of api-gateway, http-route and tcp-route entries, which is computed for each read.

    The compiled gateways are cached between reads.
    """

    def __init__(self, datacenter: str) -> None:
        self._configs = ConfigCompiler()
        self._compiler = ConsulCompiler(datacenter)
        self._lock = threading.Lock()  # a compilation may run in a thread, and continues if its request is cancelled

    async def read(self, backend: Backend, options: ReadOptions) -> Mapping[Source, Status]:
        """Return the status of every entry. A route's status depends on entries that its reader need not see."""
        stored = by_name(merge_entries([(await backend.read(query, options)).value for query in ENTRIES_BY_KIND]))
        return await offload(stored, lambda: self._statuses(stored))

    def _statuses(self, stored: Entries) -> Mapping[Source, Status]:
        with self._lock:
            return self._compiler.compile(self._configs.compile(stored)).statuses


def json_with_status(entry: ConfigEntry, statuses: Mapping[Source, Status]) -> JsonObject:
    """Convert an entry to JSON, with its conditions in Consul's form."""
    conditions = statuses.get(entry_source(entry), Status()).conditions
    return config_entry_json(entry) | {"Status": {"Conditions": [_condition(entry, one) for one in conditions]}}


def _condition(entry: ConfigEntry, condition: Condition) -> JsonObject:
    """Convert a condition. Its `Resource` is a route's parent, a gateway's listener, or the entry itself."""
    kind, name, section = entry.kind, entry.name, condition.subject
    if kind != API_GATEWAY and condition.subject:
        kind, (name, _colon, section) = API_GATEWAY, condition.subject.partition(":")
    return {
        "Type": condition.type,
        "Status": str(condition.status),
        "Reason": condition.reason,
        "Message": condition.message,
        "Resource": {"Kind": kind, "Name": name, "SectionName": section},
        "LastTransitionTime": None,
    }
