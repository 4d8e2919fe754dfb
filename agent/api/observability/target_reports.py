"""/v1/connect/targets: a service's responses and ejected instances, as seen by all sidecars. Not in Consul."""

from typing import Annotated

from agent.api.common.endpoints import Endpoints, route
from agent.api.local.endpoint_json import TargetReport, report_json
from agent.api.observability.traffic import GatheredFrom
from agent.cluster.acl.traffic import visible_nodes, visible_reports
from agent.common.http.messages import ApiRequest, ApiResponse, json_response
from agent.common.http.permission import by_agent
from agent.diagnosis.explain.explanation import GatherTowards


class ReportedTargets(GatheredFrom):
    """The reports of all agents' sidecars about one service."""

    Targets: Annotated[tuple[TargetReport, ...], "One report per worker, caller and target"]


class TargetReportsApi(Endpoints):
    """The target report endpoint. `gather` queries every agent about a service."""

    def __init__(self, datacenter: str, gather: GatherTowards) -> None:
        self._datacenter = datacenter
        self._gather = gather

    @route(
        "GET /v1/connect/targets/:service",
        "Read a service's response statistics and ejected instances, as seen by its callers' sidecars",
        by_agent("service", "read", ":service"),
        answer=ReportedTargets,
    )
    async def _get(self, request: ApiRequest) -> ApiResponse:
        request.check_datacenter(self._datacenter)
        gathered = await self._gather(request.captures["service"])
        json_form: ReportedTargets = {
            "Answered": visible_nodes(request.authorizer, gathered.answered),
            "Missing": visible_nodes(request.authorizer, gathered.missing),
            "Targets": tuple(map(report_json, visible_reports(request.authorizer, gathered.reports))),
        }
        return json_response(json_form)
