"""/v1/mesh/health and /v1/mesh/nodes: the agent's judgement of the cluster. Not in Consul.

Both respond without a leader, with what gossip knows, and name what they could not read.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import Annotated, cast

import msgspec
from msgspec import Meta
from msgspec.structs import asdict, replace

from agent.api.common.endpoints import Endpoints, route
from agent.api.common.family import filtered_header
from agent.api.observability.overview import Overview
from agent.api.observability.traffic_metrics import WINDOW, Traffic, window_of
from agent.cluster.state.backend import Backend
from agent.common.http.messages import FILTERED_HEADER, ApiRequest, ApiResponse, json_response
from agent.common.http.permission import by_handler
from agent.common.rpc.calls import StatusResponse
from agent.diagnosis import health, traffic_metrics
from agent.diagnosis.node_states import Nodes, gossip_states, node_states, quorum_of
from mesh.acl.changes import may_see
from mesh.errors import (
    DatacenterAway,
    InvalidRequest,
    MeshError,
    PermissionDenied,
    UnknownDatacenter,
    UnknownToken,
)
from mesh.gossip.members import Member
from mesh.model.change import Journal
from mesh.model.query import ListChecksInState, ListNodes, ReadOptions
from mesh.model.remote.destinations import is_local

Handler = Callable[[ApiRequest], Awaitable[ApiResponse]]
# These are about the request, so that nothing can be read.
_REQUEST_ERRORS = (DatacenterAway, InvalidRequest, PermissionDenied, UnknownDatacenter, UnknownToken)
_ROUTINGS_MAX = 4  # of the first causes, because each is compiled for each request


class ClusterHealth(health.Assessment, frozen=True, kw_only=True):
    """The state of the cluster, with the inputs from which it follows."""

    overview: Annotated[Overview | None, Meta(description="As in `/v1/mesh/overview`; null if it could not be read")]
    traffic: Annotated[Traffic | None, Meta(description="As in `/v1/mesh/traffic`; null if it could not be read")]


class StatesApi(Endpoints):
    """The endpoints with the states. `overview` and `traffic` are the handlers of those routes."""

    def __init__(
        self,
        backend: Backend,
        *,
        overview: Handler,
        traffic: Handler,
        status: Callable[[], Awaitable[StatusResponse]],
        journal: Callable[[], Awaitable[Journal]],
        members: Callable[[], Awaitable[Sequence[Member]]],
        routing_problems: Callable[[str], Awaitable[Sequence[str]]],
    ) -> None:
        self._backend, self._overview, self._traffic = backend, overview, traffic
        self._status, self._journal, self._members = status, journal, members
        self._routing_problems = routing_problems

    @route(
        "GET /v1/mesh/health",
        "Read the state of each service and of the cluster, and the causes of their problems in order",
        by_handler("service", "read", "less"),
        query=("window",),
        parameters=WINDOW,
        headers=(FILTERED_HEADER,),
        answer=ClusterHealth,
    )
    async def _health(self, request: ApiRequest) -> ApiResponse:
        window_of(request)  # an invalid one is rejected without a leader too
        nodes, is_partial = await self._read_nodes(request), _is_partial(request)
        bodies: list[bytes | None] = []
        for subject, handler in (("the health checks", self._overview), ("the traffic metrics", self._traffic)):
            body = None
            try:
                body = (await handler(request)).body if nodes.quorum.has_leader else None
            except _REQUEST_ERRORS:
                raise
            except MeshError as error:
                nodes = replace(nodes, unknown=(*nodes.unknown, f"{subject}: {error}"))
            bodies.append(body)
        overview, traffic = bodies
        found = health_of(overview, traffic, nodes, is_partial=is_partial)
        if problems := await self._read_routing_problems(request, found):
            found = health_of(overview, traffic, nodes, is_partial=is_partial, routing_problems=problems)
        return json_response(found, headers=filtered_header(request, is_filtered=is_partial))

    async def _read_routing_problems(self, request: ApiRequest, found: health.Assessment) -> dict[str, Sequence[str]]:
        """Return the routing problems of the first services with a fault."""
        faulty = [one.name for one in found.services if one.has_fault and not one.caused_by and is_local(one.name)]
        problems: dict[str, Sequence[str]] = {}
        for service in faulty[:_ROUTINGS_MAX]:
            with suppress(MeshError):  # the fault is reported without this cause
                if request.authorizer.allows("service", "read", service) and (
                    own := await self._routing_problems(service)
                ):
                    problems[service] = own
        return problems

    @route(
        "GET /v1/mesh/nodes",
        "Read the state of each node and of the quorum, with the hosts that have left",
        by_handler("node", "read", "less"),
        headers=(FILTERED_HEADER,),
        answer=Nodes,
    )
    async def _nodes(self, request: ApiRequest) -> ApiResponse:
        headers = filtered_header(request, is_filtered=_is_partial(request))
        return json_response(await self._read_nodes(request), headers=headers)

    async def _read_nodes(self, request: ApiRequest) -> Nodes:
        authorizer, status = request.authorizer, None
        with suppress(MeshError):
            status = await self._status()
        everyone = await self._members()
        members = [member for member in everyone if authorizer.allows("node", "read", member.name)]
        quorum = quorum_of(status.leader if status else "", status.peers if status else None, members)
        unknown = "the catalog and the traffic metrics: there is no leader"
        if quorum.has_leader or not everyone:  # another datacenter has no members here
            backend, options = self._backend.on_behalf(request.token), ReadOptions()
            try:
                listed = await backend.read(ListNodes(), options)
                reads = [await backend.read(ListChecksInState(state), options) for state in ("critical", "warning")]
                journal = await self._journal()
            except _REQUEST_ERRORS:
                raise
            except MeshError as error:
                unknown = f"the nodes: {error}"
            else:
                journal = replace(journal, changes=tuple(one for one in journal.changes if may_see(authorizer, one)))
                states = node_states(listed.value, (one for read in reads for one in read.value), members, journal)
                return Nodes(quorum=quorum, nodes=states)
        return Nodes(quorum=quorum, nodes=gossip_states(members), unknown=(unknown,))


def _is_partial(request: ApiRequest) -> bool:
    return not (request.authorizer.allows_all("service", "read") and request.authorizer.allows_all("node", "read"))


def health_of(
    overview: bytes | None,
    traffic: bytes | None,
    nodes: Nodes,
    *,
    is_partial: bool = False,
    routing_problems: Mapping[str, Sequence[str]] | None = None,
) -> ClusterHealth:
    """Judge the bodies of the overview and of the traffic metrics, and pass them on as they are."""
    assessment = health.assess(
        msgspec.json.decode(overview, type=health.Overview) if overview else None,
        msgspec.json.decode(traffic, type=traffic_metrics.Traffic) if traffic else None,
        nodes,
        is_partial=is_partial,
        routing_problems=routing_problems,
    )
    return ClusterHealth(
        **asdict(assessment),
        overview=cast("Overview", msgspec.Raw(overview)) if overview else None,
        traffic=cast("Traffic", msgspec.Raw(traffic)) if traffic else None,
    )
