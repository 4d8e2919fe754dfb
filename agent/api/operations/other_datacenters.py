"""Reports from the other datacenters. The agent requests them itself, because a host's token is valid in only one."""

from contextlib import suppress
from typing import Annotated, Final, TypedDict

import trio
from msgspec.structs import replace

from agent.api.common.endpoints import Endpoints, route
from agent.api.operations.replication import EntryReplication, report_json
from agent.cluster.acl.replication_reports import visible_report
from agent.cluster.state.backends.server_calls import Datacenter
from agent.common.http.messages import ApiRequest, ApiResponse, json_response
from agent.common.http.permission import by_agent
from agent.common.rpc.calls import ReplicationCall, ReplicationReport
from mesh.errors import MeshError
from mesh.model.query import ListRemoteClusters, ListServiceHealth, ReadOptions

_RESPONSE_S: Final = 3.0  # a cut link resets no connection
_POLL_S: Final = 0.2


class RemoteUse(TypedDict):
    """The other datacenters that may need a service's intentions."""

    Datacenters: Annotated[list[str], "Those that have an instance of the service, or do not respond"]
    IsSecondary: Annotated[bool, "True if this datacenter is a secondary, whose intentions are not replicated"]


class OtherDatacentersApi(Endpoints):
    def __init__(self, backend: Datacenter) -> None:
        self._backend = backend

    async def _names(self) -> list[str]:
        clusters = (await self._backend.read(ListRemoteClusters(), ReadOptions())).value
        return [cluster.origin.datacenter for cluster in clusters if not cluster.origin.peer]

    @route(
        "GET /v1/operator/replication/secondaries",
        "Read the status of replication in each secondary datacenter",
        by_agent("operator", "read"),
        answer=list[EntryReplication],
    )
    async def _secondaries(self, request: ApiRequest) -> ApiResponse:
        own = await self._backend.ask(ReplicationCall(action="brief"))
        silent = ReplicationReport(datacenter="", primary=own.datacenter, mode="unset", problem="it does not respond")
        reports = {name: replace(silent, datacenter=name) for name in ([] if own.primary else await self._names())}

        async def read_status(name: str) -> None:
            with trio.move_on_after(_RESPONSE_S), suppress(MeshError):
                while True:  # until the latest write has arrived there
                    report = await self._backend.in_datacenter(name).ask(ReplicationCall(action="status"))
                    reports[name] = visible_report(report, request.authorizer)
                    if report.mode != "on" or report.problem or report.index >= own.last_change_index:
                        return
                    await trio.sleep(_POLL_S)

        async with trio.open_nursery() as nursery:
            for name in reports:
                nursery.start_soon(read_status, name)
        return json_response([report_json(report) for report in reports.values() if report.primary == own.datacenter])

    @route(
        "GET /v1/mesh/remote-use/:service",
        "List the other datacenters that may run a service",
        by_agent("service", "read", ":service"),
        answer=RemoteUse,
    )
    async def _remote_use(self, request: ApiRequest) -> ApiResponse:
        own, names = await self._backend.ask(ReplicationCall(action="brief")), await self._names()
        query = ListServiceHealth(request.captures["service"])

        async def rule_out(name: str) -> None:
            with trio.move_on_after(_RESPONSE_S), suppress(MeshError):
                if not (await self._backend.in_datacenter(name).read(query, ReadOptions())).value:
                    names.remove(name)

        async with trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(rule_out, name)
        return json_response(RemoteUse(Datacenters=names, IsSecondary=bool(own.primary)))
