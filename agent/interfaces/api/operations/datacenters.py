"""/v1/operator/datacenter: the removal of another datacenter of the federation. Not in Consul."""

from collections.abc import Awaitable, Callable

from agent.common.http.permission import by_servers
from agent.common.http.request import ApiRequest, ApiResponse, json_response
from agent.common.rpc.calls import RemoveDatacenterCall
from agent.interfaces.api.common.endpoints import Endpoints, route


class DatacenterApi(Endpoints):
    """The endpoint that removes a datacenter. It forwards to the leader."""

    def __init__(self, ask: Callable[[str, RemoveDatacenterCall], Awaitable[bool]]) -> None:
        """Create the endpoint. `ask` sends a call to the leader with the given ACL token."""
        self._call = ask

    @route(
        "DELETE /v1/operator/datacenter/:datacenter",
        "Remove a lost datacenter and the trust in its CAs; returns false if it is unknown",
        by_servers("operator", "write"),
        answer=bool,
    )
    async def _remove(self, request: ApiRequest) -> ApiResponse:
        call = RemoveDatacenterCall(request.capture("datacenter", "Missing datacenter name"))
        return json_response(await self._call(request.token, call))
