"""/v1/operator/backups and /v1/operator/overload: the status of scheduled backups and of overload protection."""

from collections.abc import Awaitable, Callable, Sequence
from typing import TypedDict

from agent.api.common.endpoints import Endpoints, route
from agent.api.common.shapes import rfc3339
from agent.http.permission import by_servers
from agent.http.request import ApiRequest, ApiResponse, json_response
from agent.rpc.diagnostics_calls import BackupStatus, DiagnosticsCall, ServerDiagnostics

_NO_BACKUPS = BackupStatus("", 0.0, 0)


class ServerBackupStatus(TypedDict):
    """The scheduled backups of one server. The time 0001-01-01 means never."""

    Node: str
    Leader: bool
    QueryError: str
    Path: str
    IntervalSeconds: float
    Retain: int
    LastFile: str
    LastSuccess: str
    LastError: str
    LastErrorMessage: str


class ThrottledRead(TypedDict):
    """A caller and a kind of read that exceeded the caller's share of CPU time in the last five minutes."""

    AccessorID: str
    Node: str
    Address: str
    Query: str
    Count: int
    SecondsAgo: float


class AgentOverloadStatus(TypedDict):
    """The overload protection of one agent."""

    Node: str
    QueryError: str
    Mode: str
    Contended: bool
    Throttled: list[ThrottledRead]


class DiagnosticsApi(Endpoints):
    """The endpoints that report on each live server."""

    def __init__(
        self,
        ask: Callable[[str, DiagnosticsCall], Awaitable[tuple[ServerDiagnostics, ...]]],
        of_client: Callable[[], Sequence[ServerDiagnostics]] = tuple,
    ) -> None:
        """Create the endpoints.

        `ask` sends a call to a server with the given ACL token. `of_client` returns this agent's own report if it is a
        client agent.
        """
        self._ask = ask
        self._of_client = of_client

    @route(
        "GET /v1/operator/overload",
        "List the callers that overload protection throttled, on each server and on this agent",
        by_servers("operator", "read"),
        answer=list[AgentOverloadStatus],
    )
    async def _overload(self, request: ApiRequest) -> ApiResponse:
        servers = await self._ask(request.token, DiagnosticsCall())  # first, because this authorizes the caller
        return json_response([_overload_status(one) for one in (*servers, *self._of_client())])

    @route(
        "GET /v1/operator/backups",
        "Read each server's status of scheduled backups",
        by_servers("operator", "read"),
        answer=list[ServerBackupStatus],
    )
    async def _backups(self, request: ApiRequest) -> ApiResponse:
        return json_response([_backup_status(one) for one in await self._ask(request.token, DiagnosticsCall())])


def _backup_status(server: ServerDiagnostics) -> ServerBackupStatus:
    status = server.backups or _NO_BACKUPS
    return {
        "Node": server.node,
        "Leader": server.is_leader,
        "QueryError": server.error,
        "Path": status.path,
        "IntervalSeconds": status.interval_s,
        "Retain": status.retain,
        "LastFile": status.file,
        "LastSuccess": rfc3339(status.succeeded_at_s),
        "LastError": rfc3339(status.failed_at_s),
        "LastErrorMessage": status.error,
    }


def _overload_status(agent: ServerDiagnostics) -> AgentOverloadStatus:
    return {
        "Node": agent.node,
        "QueryError": agent.error,
        "Mode": agent.overload.mode,
        "Contended": agent.overload.is_contended,
        "Throttled": [
            {
                "AccessorID": caller.accessor,
                "Node": caller.node,
                "Address": caller.address,
                "Query": caller.query,
                "Count": caller.count,
                "SecondsAgo": round(caller.age_s, 1),
            }
            for caller in agent.overload.callers
        ],
    }
