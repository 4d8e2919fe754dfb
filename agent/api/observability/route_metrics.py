"""/v1/mesh/routes: the request rate, errors and latency of each route of a service. Not in Consul."""

from collections.abc import Awaitable, Callable
from typing import Annotated, TypedDict

from agent.api.common.endpoints import Endpoints, route
from agent.api.observability.traffic_metrics import WINDOW, Golden, golden_metrics, window_of
from agent.cluster.acl.traffic import may_see_routes
from agent.common.http.messages import ApiRequest, ApiResponse, json_response
from agent.common.http.permission import ALL, by_agent
from agent.common.rpc.calls import EdgesGatherCall, EdgesGathered
from agent.diagnosis.traffic_metrics import WARNING_SHARE
from mesh.names import fold, is_certified_name
from mesh.traffic_metrics.report import EdgeMetrics, MetricsRequest
from mesh.traffic_metrics.routes import OTHER, RouteCounts


class GoldenRoute(Golden):
    """The requests of one route, as the service's own sidecars count them."""

    Method: Annotated[str, "The HTTP method, or `gRPC`"]
    Path: Annotated[str, "The path template. `/**` has the requests without a route of their own."]
    ExtraMs: Annotated[float, "The part of `MeanMs` beyond the normal, if the route has slowed down in a 60 s window"]


class ServiceRoutes(TypedDict):
    """The routes that a service's sidecars have learned from its traffic."""

    Routes: Annotated[list[GoldenRoute], "The failing routes, and then the others from the slowest"]
    Missing: Annotated[list[str], "The nodes that did not respond"]
    PathsHidden: Annotated[bool, "True if the token may not see paths, so that all requests are under `/**`"]


class RouteMetricsApi(Endpoints):
    """The endpoint for routes. `ask(token, call)` sends a call to the leader with the caller's ACL token."""

    def __init__(self, datacenter: str, ask: Callable[[str, EdgesGatherCall], Awaitable[EdgesGathered]]) -> None:
        self._datacenter, self._ask = datacenter, ask

    @route(
        "GET /v1/mesh/routes/:service",
        "Read the request rate, errors and latency of a service's routes. Without write access to the service or its "
        "intentions, paths need `operator:read` and `agent:read` on all nodes",
        by_agent("service", "read", ALL),
        query=("window",),
        parameters=WINDOW,
        answer=ServiceRoutes,
    )
    async def _routes(self, request: ApiRequest) -> ApiResponse:
        request.check_datacenter(self._datacenter)
        service, window_s = request.capture("service", "Missing service name"), window_of(request)
        if not is_certified_name(service):  # it has no sidecar
            return json_response(ServiceRoutes(Routes=[], Missing=[], PathsHidden=False))
        wanted = MetricsRequest(window_s, fold(service), routes=True)
        gathered = await self._ask(request.token, EdgesGatherCall(window_s, signals=wanted))
        rows = gathered.signals.routes if gathered.signals else None
        json_form: ServiceRoutes = {
            "Routes": [_route_json(row) for row in sorted(rows or (), key=_worst_first)],
            "Missing": list(gathered.missing),
            "PathsHidden": not may_see_routes(request.authorizer, service),
        }
        return json_response(json_form)


def _worst_first(row: RouteCounts) -> tuple[object, ...]:
    failing = row.counts.failed_at_least
    return row.key == OTHER, -failing if failing >= WARNING_SHARE else 0.0, -row.mean_ms, row.key


def _route_json(row: RouteCounts) -> GoldenRoute:
    metrics = golden_metrics(EdgeMetrics("", "", "http", row.rate, row.counts))
    extra_ms = round(row.extra_ms / max(1, row.counts.requests), 2)
    return {"Method": row.key[0], "Path": row.key[1], "MeanMs": round(row.mean_ms, 2), "ExtraMs": extra_ms, **metrics}
