"""/v1/health: service instances with their health checks. These are the most frequent reads."""

from collections.abc import Sequence

from agent.api.common import answers
from agent.api.common.family import StateFamily
from agent.api.common.shapes import check_shape, service_health_shape
from agent.http.request import READ, ApiRequest, ApiResponse, Reply, Route
from mesh.model.check import Check
from mesh.model.query import Asks, ListChecksInState, ListNodeChecks, ListServiceChecks, ListServiceHealth, of_peer

_INSTANCES = (*READ, "filter", "near", "node-meta", "passing", "peer", "tag")


class HealthApi(StateFamily):
    """The health endpoints. They are read-only: checks are written by agents and by /v1/catalog/register."""

    def routes(self) -> Sequence[Route]:
        return (
            Route(
                "GET",
                "/v1/health/node/:node",
                self._node,
                query=(*READ, "filter", "peer"),
                summary="List the checks of a node and its services",
                answer=list[answers.HealthCheck],
            ),
            Route(
                "GET",
                "/v1/health/checks/:service",
                self._checks,
                query=(*READ, "filter", "near", "node-meta", "peer"),
                summary="List the checks of a service's instances",
                answer=list[answers.HealthCheck],
            ),
            Route(
                "GET",
                "/v1/health/state/:state",
                self._state,
                query=(*READ, "filter", "near", "node-meta", "peer"),
                summary="List the checks in a state: `passing`, `warning`, `critical` or `any`",
                answer=list[answers.HealthCheck],
            ),
            Route(
                "GET",
                "/v1/health/service/:service",
                self._service,
                query=_INSTANCES,
                summary="List the instances of a service, with their health",
                answer=list[answers.ServiceEntry],
            ),
            Route(
                "GET",
                "/v1/health/connect/:service",
                self._connect,
                query=_INSTANCES,
                summary="List a service's sidecars and Connect-native instances, with their health",
                answer=list[answers.ServiceEntry],
            ),
        )

    async def _node(self, request: ApiRequest) -> ApiResponse:
        return await self._checks_of(request, ListNodeChecks(request.capture("node", "Missing node name")))

    async def _checks(self, request: ApiRequest) -> ApiResponse:
        query = ListServiceChecks(
            request.capture("service", "Missing service name"), request.params.node_meta(), self._near(request)
        )
        return await self._checks_of(request, query)

    async def _state(self, request: ApiRequest) -> ApiResponse:
        state = request.capture("state", "Missing check state")
        query = ListChecksInState(state, request.params.node_meta(), self._near(request))
        return await self._checks_of(request, query)

    async def _checks_of(self, request: ApiRequest, query: Asks[tuple[Check, ...]]) -> ApiResponse:
        peer = request.params.get("peer")
        return await self._list_of(request, of_peer(peer, query), lambda row: check_shape(row, peer), "check")

    def _service(self, request: ApiRequest) -> Reply:
        return self._instances(request, connect=False)

    def _connect(self, request: ApiRequest) -> Reply:
        return self._instances(request, connect=True)

    def _instances(self, request: ApiRequest, *, connect: bool) -> Reply:
        query = ListServiceHealth(
            service=request.capture("service", "Missing service name"),
            tags=request.params.all("tag"),
            node_meta=request.params.node_meta(),
            passing_only=request.params.flag("passing"),
            connect=connect,
            near=self._near(request),
        )
        peer = request.params.get("peer")
        return self._answer_rows(
            request, of_peer(peer, query), lambda row: service_health_shape(row, peer), "service-health"
        )
