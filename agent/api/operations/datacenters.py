"""/v1/operator/datacenter: the removal of another datacenter of the federation. Not in Consul."""

from collections.abc import Awaitable, Callable, Sequence

from agent.http.request import ApiRequest, ApiResponse, Route, json_response
from agent.rpc.import_calls import RemoveDatacenterCall


class DatacenterApi:
    """The endpoint that removes a datacenter. It forwards to the leader."""

    def __init__(self, ask: Callable[[str, RemoveDatacenterCall], Awaitable[bool]]) -> None:
        """Create the endpoint. `ask` sends a call to the leader with the given ACL token."""
        self._ask = ask

    def routes(self) -> Sequence[Route]:
        return (
            Route(
                "DELETE",
                "/v1/operator/datacenter/:datacenter",
                self._remove,
                summary="Remove a lost datacenter and the trust in its CAs; returns false if it is unknown",
                answer=bool,
            ),
        )

    async def _remove(self, request: ApiRequest) -> ApiResponse:
        call = RemoveDatacenterCall(request.capture("datacenter", "Missing datacenter name"))
        return json_response(await self._ask(request.token, call))
