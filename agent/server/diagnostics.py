"""Collection of the diagnostic reports of all servers."""

from collections.abc import Callable

import trio
from msgspec.structs import replace

from agent.cluster.gossip.servers import ServerList, ServerMember
from agent.cluster.state.overload import OverloadProtection
from agent.common.rpc import RpcPool
from agent.common.rpc.calls import CALLS, DiagnosticsCall, ServerDiagnostics, decode_result
from agent.server.backups.server_backups import ServerBackups
from agent.server.raft.leadership import Leadership
from mesh.errors import MeshError

REPORT_S = 3.0  # time for another server to respond; a slower one is reported with an error


def own_report(
    node: str, leadership: Leadership, backups: ServerBackups, overload: OverloadProtection
) -> ServerDiagnostics:
    """Return the report of this server, whose node name is `node`."""
    return ServerDiagnostics(node, leadership.is_leader, backups.status, overload=overload.status())


class Diagnostics:
    """The handler of DiagnosticsCall."""

    def __init__(
        self,
        node_id: str,
        servers: ServerList,
        pool: RpcPool,
        own: Callable[[], ServerDiagnostics],
        stream_ages_s: Callable[[], dict[str, float]],
    ) -> None:
        """Create the handler. `own` returns the report of this server, whose ID is `node_id`."""
        self._stream_ages_s = stream_ages_s
        self._node_id = node_id
        self._servers = servers
        self._pool = pool
        self._own = own

    async def answer(self, call: DiagnosticsCall) -> tuple[ServerDiagnostics, ...]:
        """Return the reports, sorted by node name. The other servers authorize the caller again."""
        own = self._own()
        if call.with_streams and call.asker.token is None:  # the names are not filtered by a token's permissions
            # A server's own proxies need no stream: they are current if the server can be reached.
            own = replace(own, streams=self._stream_ages_s() | {own.node: 0.0})
        reports = [own]
        body = CALLS.encode(replace(call, here_only=True))

        async def ask(server: ServerMember) -> None:
            try:
                reports.extend(decode_result(call, await self._pool.call(server.address, body, timeout_s=REPORT_S)))
            except MeshError as error:
                reports.append(ServerDiagnostics(server.name, error=str(error)))

        async with trio.open_nursery() as nursery:
            for server in () if call.here_only else self._servers.all():
                if server.alive and server.node_id != self._node_id:
                    nursery.start_soon(ask, server)
        return tuple(sorted(reports, key=lambda report: report.node))
