"""Maintenance mode for a node or service, implemented as a critical health check."""

from collections.abc import Awaitable, Callable

from agent.api.common.endpoints import Endpoints, route
from agent.common.http.messages import ApiRequest, ApiResponse, empty_response
from agent.common.http.permission import AGENT, by_agent, by_handler
from agent.common.http.request import NOT_FOUND
from agent.host.services.local_state import LocalState, unknown_service
from mesh.acl.host_tokens import is_host
from mesh.errors import InvalidRequest
from mesh.model.check import (
    NODE_MAINTENANCE_ID,
    SERVICE_MAINTENANCE_PREFIX,
    maintenance_check,
)

_NO_REASON = "Maintenance mode is enabled for this {}, but no reason was provided. This is a default message."


class AgentMaintenanceApi(Endpoints):
    """The maintenance endpoints. The check is persisted, so maintenance mode survives a restart."""

    def __init__(
        self,
        state: LocalState,
        *,
        written: Callable[[], Awaitable[None]],
        callers_gone: Callable[[str], Awaitable[None]],
    ) -> None:
        """Create the endpoints.

        `written` is a function that waits until this agent's changes have been synced to the catalog. `callers_gone` is
        a function that waits until the local sidecars of the given service receive no more calls.
        """
        self._state = state
        self._written = written
        self._callers_gone = callers_gone

    @route(
        "PUT /v1/agent/maintenance",
        "Enable or disable maintenance mode for this node",
        by_agent("node", "write", AGENT),
        query=("enable", "reason", "drain"),
    )
    async def _set_for_node(self, request: ApiRequest) -> ApiResponse:
        result = await self._switch(request, NODE_MAINTENANCE_ID, "node")
        await self._drain(request, "")
        return result

    @route(
        "PUT /v1/agent/service/maintenance/:id",
        "Enable or disable maintenance mode for a local service",
        by_handler("service", "write"),
        query=("enable", "reason", "drain"),
        others=(NOT_FOUND,),
    )
    async def _set_for_service(self, request: ApiRequest) -> ApiResponse:
        requested = request.capture("id", "Missing service ID")
        _enable(request)  # validate `enable` before the service ID, as Consul does
        service = self._state.service(requested)
        if service is None:
            raise unknown_service(requested)
        if not is_host(request.authorizer, self._state.node_name):
            request.authorizer.require("service", "write", service.service)
        service_id = service.service_id
        result = await self._switch(request, SERVICE_MAINTENANCE_PREFIX + service_id, "service", service_id)
        await self._drain(request, service.service)
        return result

    async def _drain(self, request: ApiRequest, service: str) -> None:
        if _enable(request) and request.params.flag("drain"):
            await self._callers_gone(service)

    async def _switch(self, request: ApiRequest, check_id: str, what: str, service_id: str = "") -> ApiResponse:
        enable, is_on = _enable(request), self._state.check(check_id) is not None
        request.params.flag("drain")  # reject an invalid value before changing anything
        if enable and not is_on:
            reason = request.params.get("reason") or _NO_REASON.format(what)
            await self._state.add_check(maintenance_check(service_id, reason))
        elif is_on and not enable:
            await self._state.remove_check(check_id)
        await self._written()
        return empty_response()


def _enable(request: ApiRequest) -> bool:
    if not request.params.has("enable"):
        raise InvalidRequest("Missing value for enable")
    text = request.params.get("enable")
    try:
        if text:
            return request.params.flag("enable")
    except InvalidRequest:
        pass
    raise InvalidRequest(f'Invalid value for enable: "{text}"')
