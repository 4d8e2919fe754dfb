"""/v1/status: the Raft leader and peers."""

from agent.common.http.permission import PUBLIC
from agent.common.http.request import ApiRequest, ApiResponse, json_response
from agent.interfaces.api.common.endpoints import route
from agent.interfaces.api.common.family import StateFamily


class StatusApi(StateFamily):
    """The status endpoints. They work without a leader, so that they can be used to diagnose an outage."""

    @route("GET /v1/status/leader", "Get the Raft leader's address; empty if there is no leader", PUBLIC, answer=str)
    async def _leader(self, request: ApiRequest) -> ApiResponse:
        return json_response(await self._backend(request).leader_address())

    @route("GET /v1/status/peers", "List the addresses of the voting servers", PUBLIC, answer=list[str])
    async def _peers(self, request: ApiRequest) -> ApiResponse:
        return json_response(list(await self._backend(request).peer_addresses()))
