"""Endpoints that list and replace this agent's proxy worker processes. Not in Consul."""

from typing import Annotated, NotRequired, TypedDict

from agent.common.http.permission import AGENT, by_agent
from agent.common.http.request import ApiRequest, ApiResponse, json_response
from agent.host.workers.groups import HostWorkers
from agent.interfaces.api.common.endpoints import Endpoints, route


class ProxyWorker(TypedDict):
    """A proxy worker process. `Gateway` is the ID of the gateway that it runs, if it does not run the sidecars."""

    Pid: int
    Listeners: Annotated[int, "The number of listeners that the worker serves"]
    Gateway: NotRequired[
        Annotated[str, "The ID of the gateway that the worker serves; absent for a worker of the sidecars"]
    ]


class WorkersReplaced(TypedDict):
    """The result of replacing the proxy workers."""

    Replaced: Annotated[int, "The number of workers that were replaced"]


class AgentWorkersApi(Endpoints):
    """The proxy worker endpoints. They are local, so they work without servers or a leader."""

    def __init__(self, workers: HostWorkers) -> None:
        self._workers = workers

    @route(
        "GET /v1/agent/proxy/workers",
        "List this agent's proxy worker processes",
        by_agent("agent", "read", AGENT),
        answer=list[ProxyWorker],
    )
    async def _list(self, request: ApiRequest) -> ApiResponse:
        rows: list[ProxyWorker] = []
        for gateway, worker in self._workers.by_gateway():
            rows.append({"Pid": worker.pid, "Listeners": len(worker.held)})
            if gateway:
                rows[-1]["Gateway"] = gateway
        return json_response(rows)

    @route(
        "PUT /v1/agent/proxy/replace-workers",
        "Replace each proxy worker with a new process, without dropping connections",
        by_agent("agent", "write", AGENT),
        answer=WorkersReplaced,
    )
    async def _replace(self, request: ApiRequest) -> ApiResponse:
        """Replace the workers and respond once the new ones are serving. The old ones may still be draining."""
        json_form: WorkersReplaced = {"Replaced": await self._workers.replace_workers()}
        return json_response(json_form)
