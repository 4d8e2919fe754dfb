"""/v1/query: prepared queries, which are stored service lookups that run by ID or name."""

import random
from typing import Annotated

from msgspec.structs import replace

from agent.api.common import response_types
from agent.api.common.endpoints import route
from agent.api.common.family import ReadResult, StateFamily
from agent.api.common.json_forms import prepared_query_json, service_health_json
from agent.api.query_descriptions import FLAG
from agent.cluster.state.backend import Backend
from agent.cluster.state.steps import read_anywhere, run_steps, with_captured
from agent.common.definitions.fields import reject_tenancy
from agent.common.http.messages import ApiRequest, ApiResponse, empty_response, json_response, require_applied
from agent.common.http.permission import ALL, Precheck, by_agent, by_handler, by_servers, readable
from agent.common.http.request import NOT_FOUND, READ
from agent.system.runtime import Runtime
from mesh.acl.secrets import HIDDEN
from mesh.errors import Code, InvalidRequest, Refused
from mesh.model.command import PreparedQueryDelete, PreparedQuerySet, Rejected
from mesh.model.duration import without_days
from mesh.model.prepared_query import (
    Failover,
    FailoverTarget,
    PreparedQuery,
    ServiceQuery,
    Template,
    require_affordable,
)
from mesh.model.query import (
    GetPreparedQuery,
    ListPreparedQueries,
    ReadMeta,
    ReadQuery,
    ResolvePreparedQuery,
)
from mesh.model.remote.peering import is_peer_name
from mesh.names import fold
from mesh.parsing.strict_json import Fields
from mesh.state.query_execution import QueryOrigin, execute
from mesh.state.tables.prepared_queries import is_query_id

_FIELDS = ("ID", "Name", "Session", "Token", "Template", "Service", "DNS", "CreateIndex", "ModifyIndex")
_SERVICE = (
    "Service", "SamenessGroup", "Failover", "OnlyPassing", "IgnoreCheckIDs", "Near", "Tags", "NodeMeta", "ServiceMeta",
    "Connect", "Peer", "Namespace", "Partition",
)  # fmt: skip
_NOT_FOUND = "Query not found"
_ID_LENGTH = 36
_LOOKUP = "Prepared Query lookup failed: "


class QueryResult(response_types.RepeatedMeta):
    """The result of executing a prepared query."""

    Service: str
    Nodes: Annotated[list[response_types.ServiceEntry], "The healthy instances"]
    DNS: Annotated[response_types.QueryDns, "The DNS settings"]
    Datacenter: str
    PeerName: str
    Failovers: Annotated[int, "The number of remote datacenters that were tried"]


class QueryExplained(response_types.RepeatedMeta):
    """A prepared query with its template rendered."""

    Query: Annotated[response_types.PreparedQuery, "The rendered query"]


class PreparedQueriesApi(StateFamily):
    """The prepared query endpoints. `node` is this agent's name, used for `near=_agent`."""

    def __init__(self, backend: Backend, datacenter: str, runtime: Runtime, *, node: str) -> None:
        super().__init__(backend, datacenter)
        self._runtime = runtime
        self._rng: random.Random = runtime.random_source("prepared-queries")
        self._node = node

    @route(
        "GET /v1/query",
        "List prepared queries",
        readable("query"),
        query=READ,
        answer=list[response_types.PreparedQuery],
    )
    async def _list(self, request: ApiRequest) -> ApiResponse:
        rows, result = await self._read(request, ListPreparedQueries())
        return result.response([prepared_query_json(row) for row in rows])

    @route(
        "POST /v1/query",
        "Create a prepared query",
        by_servers("query", "write"),
        precheck=Precheck.any_of("query", "session"),
        body=_FIELDS,
        answer=response_types.Created,
    )
    async def _create(self, request: ApiRequest) -> ApiResponse:
        query = query_definition(request.json())
        if query.query_id:
            raise Refused("ID must be empty when creating a new prepared query")
        query = replace(query, query_id=self._runtime.new_uuid())
        await self._apply(request, PreparedQuerySet(query))
        return json_response({"ID": query.query_id})

    @route(
        "PUT /v1/import/query",
        "Create a prepared query with the ID that it has in another cluster",
        by_agent("query", "write", ALL),  # an ID takes precedence over every name
        body=_FIELDS,
        answer=response_types.Created,
    )
    async def _import(self, request: ApiRequest) -> ApiResponse:
        query = query_definition(request.json())
        if not is_query_id(query.query_id):
            raise Refused("Invalid prepared query: ID must be a UUID")
        query = replace(query, query_id=fold(query.query_id))
        await self._apply(request, PreparedQuerySet(query))
        return json_response({"ID": query.query_id})

    @route(
        "GET /v1/query/:query",
        "Read a prepared query by ID",
        by_servers("query", "read"),
        query=READ,
        answer=list[response_types.PreparedQuery],
        others=(NOT_FOUND,),
    )
    async def _get(self, request: ApiRequest) -> ApiResponse:
        row, result = await self._read(request, GetPreparedQuery(_id(request)))
        if row is None:
            return result.not_found(_NOT_FOUND)
        return result.response([prepared_query_json(row)])

    @route(
        "PUT /v1/query/:query",
        "Replace a prepared query",
        by_servers("query", "write"),
        precheck=Precheck.any_of("query", "session"),
        body=_FIELDS,
    )
    async def _update(self, request: ApiRequest) -> ApiResponse:
        query = replace(query_definition(request.json() if request.body else None), query_id=_id(request, _LOOKUP))
        await self._apply(request, PreparedQuerySet(query, must_exist=True))
        return empty_response()

    @route("DELETE /v1/query/:query", "Delete a prepared query", by_servers("query", "write"))
    async def _delete(self, request: ApiRequest) -> ApiResponse:
        require_applied(await self._backend(request).apply(PreparedQueryDelete(_id(request, _LOOKUP))))
        return empty_response()

    async def _apply(self, request: ApiRequest, command: PreparedQuerySet) -> None:
        require_affordable(command.query)
        result = await self._backend(request).apply(command)
        if isinstance(result, Rejected):
            raise Refused(_rejection_text(result))

    @route(
        "GET /v1/query/:query/explain",
        "Show the query that a name resolves to, with its template rendered",
        by_handler("query", "read"),
        query=READ,
        answer=QueryExplained,
        others=(NOT_FOUND,),
    )
    async def _explain(self, request: ApiRequest) -> ApiResponse:
        row, result = await self._read(request, ResolvePreparedQuery(request.capture("query")))
        if row is None:
            return result.not_found(_NOT_FOUND)
        if row.name or row.is_template:
            request.authorizer.require("query", "read", row.name)
        else:
            request.authorizer.require("acl", "write")
        explained: QueryExplained = {"Query": prepared_query_json(row), **result.repeated()}
        return result.response(explained)

    @route(
        "GET /v1/query/:query/execute",
        "Execute a prepared query by ID or name, and return the healthy instances",
        readable("service", "node"),
        query=(*READ, "near", "connect", "limit"),
        parameters={
            "connect": (FLAG, "Return only mesh-capable instances"),
            "limit": "The maximum number of instances to return",
        },
        answer=QueryResult,
        others=(NOT_FOUND,),
    )
    async def _execute(self, request: ApiRequest) -> ApiResponse:
        options = replace(request.read_options(), min_index=0)  # execution never blocks
        meta, backend = ReadMeta(1), self._backend(request)

        async def read(query: ReadQuery[object]) -> object:
            nonlocal meta, backend
            read_result = await read_anywhere(backend, query, options)
            backend = with_captured(backend, read_result.value)
            meta = max(meta, read_result.meta, key=lambda one: one.index)
            return read_result.value

        steps = execute(
            request.capture("query"),
            QueryOrigin(self._node, _address(request)),
            self._rng,
            near=request.params.get("near"),
            connect=bool(request.params.get("connect")) and request.params.flag("connect"),
            limit=_limit(request),
        )
        found = await run_steps(steps, read)
        result = ReadResult(meta, options)
        if found is None:
            return result.not_found(_NOT_FOUND)
        json_form: QueryResult = {
            "Service": found.query.service.service,
            "Nodes": [service_health_json(row, found.peer) for row in found.rows],
            "DNS": {"TTL": found.query.dns_ttl},
            "Datacenter": "" if found.peer else found.datacenter or self._datacenter,
            "PeerName": found.peer,
            "Failovers": found.failovers,
            **result.repeated(),
        }
        return result.response(json_form)


def _id(request: ApiRequest, doing: str = "") -> str:
    """Return the prepared query ID in the request path. Raise Refused if it does not have the length of a UUID.

    `doing` is a prefix for the error message.
    """
    query_id = fold(request.capture("query"))
    if len(query_id) != _ID_LENGTH:
        raise Refused(f"{doing}failed prepared query lookup: index error: UUID must be {_ID_LENGTH} characters")
    return query_id


def _address(request: ApiRequest) -> str:
    """Return the client's address, preferring the first entry of X-Forwarded-For."""
    return request.headers.get("x-forwarded-for", "").partition(",")[0].strip() or request.client_address


def _limit(request: ApiRequest) -> int:
    text = request.params.get("limit")
    try:
        return int(text[:20]) if text else 0
    except ValueError:
        raise Refused(f'Bad limit: strconv.Atoi: parsing "{text[:64]}": invalid syntax') from None


def _require_valid_peer(target: Fields) -> None:
    peer = target.text("Peer")
    if peer and target.text("Datacenter"):
        raise InvalidRequest("Service.Failover.Targets: Peer cannot be set with Datacenter")
    if peer and not is_peer_name(peer):
        raise InvalidRequest(f"Service.Failover.Targets: Peer must be a DNS label in lower case, not {peer[:80]!r}")


def query_definition(body: object) -> PreparedQuery:
    """Parse a prepared query from a request body. Raises MalformedJson, InvalidRequest, Refused."""
    fields = Fields(body, _FIELDS)
    service = Fields(fields.raw("Service"), _SERVICE, where="Service")
    reject_tenancy(service)
    for name in ("Peer", "SamenessGroup"):
        if service.text(name):
            raise InvalidRequest(f"Service.{name} is not supported; name peers in Service.Failover.Targets")
    failover = Fields(service.raw("Failover"), ("NearestN", "Datacenters", "Targets"), where="Service.Failover")
    targets = [
        Fields(target, ("Peer", "Datacenter", "Namespace", "Partition"), where="Service.Failover.Targets")
        for target in failover.items("Targets")
    ]
    if targets and (failover.integer("NearestN") or failover.texts("Datacenters")):
        raise Refused("Invalid prepared query: Targets cannot be populated with NearestN or Datacenters")
    for target in targets:
        _require_valid_peer(target)
    if fields.text("Token") == HIDDEN:
        raise Refused(f"Bad Token '{HIDDEN}': this is the placeholder for a redacted token; supply the real token")
    template = Fields(fields.raw("Template"), ("Type", "Regexp", "RemoveEmptyTags"), where="Template")
    return PreparedQuery(
        query_id=fields.text("ID"),
        name=fields.text("Name"),
        session=fields.text("Session"),
        token=fields.text("Token"),
        template=Template(template.text("Type"), template.text("Regexp"), template.boolean("RemoveEmptyTags")),
        service=ServiceQuery(
            service=service.text("Service"),
            failover=Failover(
                failover.integer("NearestN"),
                failover.texts("Datacenters"),
                tuple(FailoverTarget(target.text("Peer"), target.text("Datacenter")) for target in targets),
            ),
            only_passing=service.boolean("OnlyPassing"),
            ignore_check_ids=service.texts("IgnoreCheckIDs"),
            near=service.text("Near"),
            tags=service.texts("Tags"),
            node_meta=service.text_map("NodeMeta"),
            service_meta=service.text_map("ServiceMeta"),
            connect=service.boolean("Connect"),
        ),
        dns_ttl=without_days(Fields(fields.raw("DNS"), ("TTL",), where="DNS").text("TTL")),
    )


def _rejection_text(result: Rejected) -> str:
    """Return Consul's message for a rejected prepared query."""
    if result.code in (Code.INVALID_QUERY, Code.QUERY_NOT_FOUND):  # Consul detects these before the Raft write
        return result.reason
    stage = "failed compiling template: " if result.code == Code.INVALID_TEMPLATE else ""
    return f"raft apply failed: {stage}{result.reason}"
