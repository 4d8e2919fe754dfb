"""/v1/owners: the resources and config entries that a controller keeps equal to its own records."""

import re
from collections.abc import Sequence
from functools import partial
from typing import Annotated, Final, Literal, NamedTuple, TypedDict

import msgspec
import trio
from msgspec.structs import replace

from agent.api.common.endpoints import route
from agent.api.common.family import ReadResult, StateFamily
from agent.api.service_mesh.resource_writes import LARGE_READS, packed_within_limit, stored_by_name
from agent.cluster.state.backend import Backend
from agent.cluster.state.chain_check import check_apply
from agent.common.definitions.owned import owned_notes, read_owned
from agent.common.definitions.resources import TEXT_BYTES_MAX, name_of
from agent.common.http.messages import ApiRequest, ApiResponse, json_response, require_applied
from agent.common.http.permission import by_agent
from agent.common.http.request import READ
from agent.system.runtime import Runtime
from mesh.errors import Code, InvalidRequest, MeshError, Refused, TooNew
from mesh.model.command import EntriesApply, Rejected
from mesh.model.config.config_entry import RESOURCE, SERVICE_INTENTIONS, ConfigEntry
from mesh.model.config.ownership import DIRECT_PREFIX, OWNER_KEY, SHARED_KEY, owner_of, require_owner
from mesh.model.intentions.shared_intentions import wildcard_notices
from mesh.model.query import GetConfigEntry, ListConfigEntries, MatchIntentions, ReadOptions
from mesh.rules.resources.document import document_of
from mesh.state.validation import ENTRY_KINDS

Result = Literal["applied", "invalid", "conflict", "owned", "postponed"]

CHANGES_MAX: Final = 2000
SEARCH_S: Final = 10.0  # finding the conflicts in a batch stops after this time, and the rest is postponed
_OWNER: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9/._-]{0,127}")
_QUERIES: Final = tuple(ListConfigEntries(kind) for kind in (*sorted(ENTRY_KINDS), RESOURCE))


class OwnedEntry(TypedDict):
    """A resource or a config entry that has an owner."""

    Kind: Annotated[str, "The kind of the config entry, or `resource`"]
    Name: Annotated[str, "The name of the config entry, or `kind/namespace/name` of a resource"]
    Meta: dict[str, str]
    Notes: Annotated[list[str], "Warnings, such as settings that have no effect"]


class OwnedResult(TypedDict):
    """The outcome of one change."""

    Result: Annotated[
        Result,
        "`applied`; `invalid` on its own; in `conflict` with other entries; `owned` by another owner; or "
        "`postponed`, to be sent again",
    ]
    Message: Annotated[str, "The reason for a rejection"]
    Notes: Annotated[list[str], "Warnings, such as settings that have no effect"]


class OwnedChange(msgspec.Struct, frozen=True, rename="pascal", forbid_unknown_fields=True):
    """The new manifest of an entry, or its deletion if there is none."""

    kind: str
    name: str
    manifest: dict[str, object] | None = None
    meta: dict[str, str] = {}


class _Change(NamedTuple):
    """A change that is valid on its own. `position` is its place in the request."""

    position: int
    entry: ConfigEntry
    is_deletion: bool
    notes: tuple[str, ...] = ()
    joins_direct: bool = False  # the destination has direct intentions


class _Taken(Refused):
    """A rejection of intentions whose destination has a whole entry. Only the servers can tell it from single ones."""


class OwnersApi(StateFamily):
    """The endpoints for controllers. Unlike in an apply, each change succeeds or fails on its own."""

    def __init__(self, backend: Backend, datacenter: str, runtime: Runtime) -> None:
        super().__init__(backend, datacenter)
        self._runtime = runtime

    @route(
        "GET /v1/owners/:owner",
        "List the resources and config entries of an owner; the index covers those of all owners",
        by_agent("mesh", "read"),
        query=READ,
        answer=list[OwnedEntry],
    )
    async def _list(self, request: ApiRequest) -> ApiResponse:
        owner = request.capture("owner", "Missing owner")
        options = await self._when_any_changed(request, _QUERIES)
        results = [await self._backend(request).read(query, options) for query in _QUERIES]
        found = [_entry_json(entry) for result in results for entry in result.value if owner_of(entry) == owner]
        return ReadResult.of_all((result.meta for result in results), options).response(found)

    @route(
        "PUT /v1/owners/:owner",
        "Change an owner's entries: a list of `Kind`, `Name`, `Meta` and, except to delete, `Manifest`",
        by_agent("mesh", "write"),
        body_bytes_max=TEXT_BYTES_MAX,
        body=(),
        answer=list[OwnedResult],
    )
    async def _put(self, request: ApiRequest) -> ApiResponse:
        owner = _owner(request)
        parsed = await LARGE_READS.run(partial(_parse_changes, request.body, owner))
        results = [_result("invalid", one) if isinstance(one, str) else _result("postponed") for one in parsed]
        valid = [one for one in parsed if isinstance(one, _Change)]
        stored = await stored_by_name(self._backend(request), (one.entry.kind for one in valid))
        waiting = []
        for change in valid:
            try:
                found = stored.get(change.entry.key)
                is_direct = found is not None and found.kind == SERVICE_INTENTIONS and not owner_of(found)
                joins_direct = is_direct and not change.is_deletion and SHARED_KEY in change.entry.meta
                require_owner(owner, None if joins_direct else found)
                waiting.append(change._replace(joins_direct=joins_direct))
            except Refused as error:
                results[change.position] = _result("owned", str(error))
        deadline = trio.current_time() + SEARCH_S
        while waiting:  # a change may depend on a later one
            await self._apply_in_halves(request, waiting, results, deadline)
            rejected = [one for one in waiting if results[one.position]["Result"] == "conflict"]
            waiting = rejected if len(rejected) < len(waiting) else []
        for change in valid:
            result, found = results[change.position], stored.get(change.entry.key)
            if result["Result"] == "applied" and found is not None and _has_direct(found):
                result["Notes"] += await self._wildcard_notices(found.name)
        return json_response(results)

    async def _wildcard_notices(self, destination: str) -> list[str]:
        entry = (await self._agents_own.read(GetConfigEntry(SERVICE_INTENTIONS, destination), ReadOptions())).value
        rules = (await self._agents_own.read(MatchIntentions("destination", destination), ReadOptions())).value
        return wildcard_notices(rules, entry) if entry else []

    async def _apply_in_halves(
        self, request: ApiRequest, changes: Sequence[_Change], results: list[OwnedResult], deadline: float
    ) -> None:
        """Apply the changes together, or else each half of them. Of two that conflict, the earlier one is applied."""
        if trio.current_time() > deadline and any(one["Result"] in ("applied", "conflict") for one in results):
            return
        try:
            notes = await self._apply(request, changes)
        except TooNew:
            raise
        except (Refused, InvalidRequest) as error:
            if len(changes) == 1:
                results[changes[0].position] = _result("owned" if isinstance(error, _Taken) else "conflict", str(error))
                return
        else:
            for one in changes:
                found = notes.get(one.entry.name) or notes.get(name_of(one.entry.kind, one.entry.name), ())
                results[one.position] = _result("applied", notes=(*one.notes, *found))
            return
        await self._apply_in_halves(request, changes[: len(changes) // 2], results, deadline)
        await self._apply_in_halves(request, changes[len(changes) // 2 :], results, deadline)

    async def _apply(self, request: ApiRequest, changes: Sequence[_Change]) -> dict[str, tuple[str, ...]]:
        written = tuple(one.entry for one in changes if not one.is_deletion)
        deleted = tuple((one.entry.kind, one.entry.name) for one in changes if one.is_deletion)
        notes = await check_apply(self._agents_own, written, deleted, datacenter=self._datacenter)
        command = EntriesApply(written, deleted, self._runtime.unix_time_s(), owner=_owner(request))
        result = await self._backend(request).apply(await packed_within_limit(command))
        if isinstance(result, Rejected) and all(one.joins_direct for one in changes):
            raise _Taken(result.reason)
        require_applied(result)
        return notes


def _has_direct(entry: ConfigEntry) -> bool:
    is_direct = not owner_of(entry) or any(key.startswith(DIRECT_PREFIX) for key in entry.meta)
    return entry.kind == SERVICE_INTENTIONS and is_direct


def _owner(request: ApiRequest) -> str:
    owner = request.captures["owner"]
    if not _OWNER.fullmatch(owner):
        raise InvalidRequest("an owner's name has 1 to 128 letters, digits, `/`, `.`, `_` and `-`")
    return owner


def _parse_changes(body: bytes, owner: str) -> list[_Change | str]:
    """Return each change in a request's body, or the reason why it is invalid."""
    try:
        changes = msgspec.json.decode(body, type=list[OwnedChange])
    except (msgspec.DecodeError, RecursionError) as error:
        raise InvalidRequest(f"Request decoding failed: {error}") from error
    if len(changes) > CHANGES_MAX:
        raise InvalidRequest(f"the request has more than {CHANGES_MAX} changes: send them in parts")
    if len({ConfigEntry(one.kind, one.name).key for one in changes}) < len(changes):
        raise InvalidRequest("the request changes an entry twice")
    return [_change(position, one, owner) for position, one in enumerate(changes)]


def _change(position: int, given: OwnedChange, owner: str) -> _Change | str:
    named = ConfigEntry(given.kind, given.name)
    if given.kind != RESOURCE and given.kind not in ENTRY_KINDS:
        raise InvalidRequest(f"invalid config entry kind: {given.kind[:64]}", code=Code.UNKNOWN_KIND)
    if given.manifest is None:
        return _Change(position, named, is_deletion=True)
    try:
        entry, notes = read_owned(given.manifest, named)
    except MeshError as error:
        return str(error)
    entry = replace(entry, meta={**entry.meta, **given.meta, OWNER_KEY: owner})
    return _Change(position, entry, is_deletion=False, notes=notes)


def _result(result: Result, message: str = "", notes: Sequence[str] = ()) -> OwnedResult:
    return {"Result": result, "Message": message, "Notes": list(notes)}


def _entry_json(entry: ConfigEntry) -> OwnedEntry:
    notes = owned_notes(document_of(entry)) if entry.kind == RESOURCE else ()
    return {"Kind": entry.kind, "Name": entry.name, "Meta": entry.meta, "Notes": list(notes)}
