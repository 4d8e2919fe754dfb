"""/v1/mesh/propagation: waits until the proxies enforce all earlier writes. Not in Consul."""

from typing import Annotated, Final, TypedDict

import trio

from agent.api.common.endpoints import Endpoints, route
from agent.api.common.family import filtered_header
from agent.api.query_descriptions import DURATION
from agent.cluster.state.backends.server_calls import Datacenter
from agent.common.http.messages import FILTERED_HEADER, ApiRequest, ApiResponse, json_response
from agent.common.http.permission import Need, Permission
from agent.common.rpc.calls import PropagationCall
from agent.host.propagation import HostPropagation
from mesh.errors import InvalidRequest, Unreachable
from mesh.subscriptions.propagation import WAIT_S, WAIT_S_MAX, HostState, Propagation, UnconfirmedHost, require_writer

OWN_HOST_SHARE: Final = 0.8  # of the timeout, so that the other hosts are asked even if this one lags
RESPONSE_S: Final = 1.0  # for the server's response to arrive after the timeout


class FaultyProxy(TypedDict):
    """A sidecar or gateway that does not serve its current configuration."""

    ProxyId: Annotated[str, "The service ID of the sidecar or gateway"]
    Service: str
    Reason: Annotated[str, "Why the proxy does not serve the configuration"]


class UnconfirmedNode(TypedDict):
    """A node whose proxies are not known to enforce the writes."""

    Node: str
    State: Annotated[HostState, "Why the node has not confirmed"]
    Proxies: Annotated[list[FaultyProxy], "For `rejected`, up to 20 proxies whose service the token may read"]


class PropagationResult(TypedDict):
    """The result of a wait for the proxies."""

    Complete: Annotated[bool, "Whether all nodes with proxies have confirmed, apart from those that are down"]
    Nodes: Annotated[list[UnconfirmedNode], "The nodes that have not confirmed, and that the token may read"]


class PropagationApi(Endpoints):
    """The endpoint of the wait. `host` is None for a remote datacenter."""

    def __init__(self, backend: Datacenter, host: HostPropagation | None) -> None:
        self._backend = backend
        self._host = host

    @route(
        "GET /v1/mesh/propagation",
        "Wait until the proxies enforce all earlier writes",
        Permission((Need("service", "write"),), "local handler"),  # or any other write that can change traffic
        query=("dc", "timeout"),
        parameters={"timeout": (DURATION, "The longest wait: 10s by default, and at most 5m")},
        headers=(FILTERED_HEADER,),
        answer=PropagationResult,
    )
    async def _wait(self, request: ApiRequest) -> ApiResponse:
        if self._host is not None:
            require_writer(request.authorizer)
        timeout_s = request.params.duration_s("timeout", WAIT_S)
        if not 0 < timeout_s <= WAIT_S_MAX:
            raise InvalidRequest("Invalid value for ?timeout: it must be above 0, and at most 5m")
        deadline, results = trio.current_time() + timeout_s, []
        if self._host is not None and (own := await self._host.publish(OWN_HOST_SHARE * timeout_s)):
            results.append(Propagation(hosts=(own,)).visible_to(request.authorizer))
        with trio.move_on_at(deadline + RESPONSE_S) as waiting:
            call = PropagationCall(timeout_s=deadline - trio.current_time())
            results.append(await self._backend.on_behalf(request.token).ask(call))
        if waiting.cancelled_caught:
            raise Unreachable(f"no server responded within {timeout_s:g} s; run `mesh check`")
        hosts = {host.node: host for one in results for host in one.hosts}
        json_form: PropagationResult = {
            "Complete": all(one.is_complete for one in results),
            "Nodes": [_row(hosts[node]) for node in sorted(hosts)],
        }
        return json_response(
            json_form, headers=filtered_header(request, is_filtered=any(one.is_filtered for one in results))
        )


def _row(host: UnconfirmedHost) -> UnconfirmedNode:
    return {
        "Node": host.node,
        "State": host.state,
        "Proxies": [{"ProxyId": one.proxy_id, "Service": one.service, "Reason": one.reason} for one in host.faults],
    }
