"""Stubs for federation states and other missing features.

They respond as Consul does with the feature off.
"""

from collections.abc import Sequence
from typing import Never

from agent.http.request import (
    NOT_FOUND,
    ApiRequest,
    ApiResponse,
    Route,
    json_response,
    text_response,
)

_NO_FEDERATION = "Federation through mesh gateways is not supported, so there are no federation states"


class DisabledApi:
    """The endpoints of unsupported features. They return an error or an empty list."""

    def routes(self) -> Sequence[Route]:
        return (
            Route(
                "GET",
                "/v1/internal/ui/metrics-proxy/:path",
                _no_metrics_proxy,
                summary="The metrics proxy is not supported",
                answer=Never,
                others=(NOT_FOUND,),
            ),
            Route("GET", "/v1/internal/federation-states", _empty_list, summary=_NO_FEDERATION, answer=list[str]),
            Route(
                "GET",
                "/v1/internal/federation-states/mesh-gateways",
                _empty_map,
                summary=_NO_FEDERATION,
                answer=dict[str, str],
            ),
            Route(
                "GET",
                "/v1/internal/federation-state/:datacenter",
                _no_federation_state,
                summary=_NO_FEDERATION,
                answer=Never,
                others=(NOT_FOUND,),
            ),
            Route(
                "GET",
                "/v1/operator/utilization",
                _no_utilization,
                summary="Utilization reports are a Consul Enterprise feature",
                answer=Never,
                others=(NOT_FOUND,),
            ),
        )


async def _empty_list(request: ApiRequest) -> ApiResponse:
    del request
    return json_response([])


async def _empty_map(request: ApiRequest) -> ApiResponse:
    del request
    return json_response({})


async def _no_federation_state(request: ApiRequest) -> ApiResponse:
    request.capture("datacenter", "Missing datacenter name")
    return ApiResponse(404)


async def _no_metrics_proxy(request: ApiRequest) -> ApiResponse:
    del request
    return text_response("Metrics proxy is not enabled", status=404)


async def _no_utilization(request: ApiRequest) -> ApiResponse:
    del request
    return text_response("operator utilization requires Consul Enterprise", status=404)
