"""A server's parts for calls between datacenters and clusters."""

from collections.abc import Sequence

import trio

from agent.federation.demand import ImportDemand
from agent.federation.importer import Importer
from agent.federation.link import Federation
from agent.leader.duties import LeaderDuties
from agent.rpc.calls import WantImportsCall
from agent.state.backends.remote_servers import RemoteServers
from agent.state.backends.server import ServerBackend
from agent.state.backends.writes import LocalWrites
from agent.system.runtime import Runtime
from mesh.state.store import Store
from mesh.state.watch import WatchRegistry


class RemoteClusters:
    """The assembly of those parts. It registers their RPC handlers and the leader's tasks."""

    def __init__(
        self,
        runtime: Runtime,
        store: Store,
        backend: ServerBackend,
        writes: LocalWrites,
        *,
        duties: LeaderDuties,
        servers: RemoteServers,
        registries: Sequence[WatchRegistry],
    ) -> None:
        federation = Federation(store, backend, writes.apply_here, servers.of, runtime.random_source("federation"))
        importer = self.importer = Importer(federation, servers.datacenters)
        servers.on_change = importer.members_changed
        backend.answer(WantImportsCall, importer.want)
        duties.add(importer.run)
        self._demand = ImportDemand(registries, backend.ask)

    async def run(self) -> None:
        """Run the tasks that every server has, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._demand.run)
