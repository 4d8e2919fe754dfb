"""/v1/agent/proxy/owner: moves a proxy between the workers and an external process. Not in Consul."""

from typing import Annotated, TypedDict

import trio

from agent.api.common.endpoints import Endpoints, route
from agent.common.http.messages import ApiRequest, ApiResponse, json_response
from agent.common.http.permission import Precheck, by_handler
from agent.common.http.request import NOT_FOUND
from agent.host.host import Host
from mesh.errors import InvalidRequest
from mesh.model.owners import OWNERS
from mesh.parsing.strict_json import Fields

MOVE_TIMEOUT_S = 5.0  # without a leader, the proxy has no configuration yet and moves later
_FIELDS = ("Owner",)


class OwnerSet(TypedDict):
    """The result of setting a proxy's owner."""

    Changed: Annotated[bool, "False if the proxy already had this owner"]


class ProxyOwnerApi(Endpoints):
    """The endpoint behind `mesh connect envoy`."""

    def __init__(self, host: Host) -> None:
        self._host = host

    @route(
        "PUT /v1/agent/proxy/owner/:id",
        "Take a sidecar or gateway over from the workers, or give it back",
        by_handler("service", "write"),
        parameters={"id": "The service ID of the sidecar or gateway"},
        precheck=Precheck.any_of("service"),
        body=_FIELDS,
        answer=OwnerSet,
        others=(NOT_FOUND,),
    )
    async def _assign(self, request: ApiRequest) -> ApiResponse:
        """Set the owner, and respond once the former owner has been told to close the proxy's ports."""
        owner = Fields(request.json(), _FIELDS, snake=False).text("Owner")
        if owner not in OWNERS:
            raise InvalidRequest(f"Invalid Owner {owner!r}: use {' or '.join(OWNERS)}")
        proxy_id = request.captures["id"]
        is_changed = await self._host.owners.assign(proxy_id, owner, request.authorizer, request.token)
        service = self._host.state.service(proxy_id)
        if service is not None:
            with trio.move_on_after(MOVE_TIMEOUT_S):
                await self._host.external.wait_for_owner(service.service_id)
        json_form: OwnerSet = {"Changed": is_changed}
        return json_response(json_form)
