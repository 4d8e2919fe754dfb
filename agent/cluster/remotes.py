"""A server's parts for calls between datacenters and clusters."""

from collections.abc import Sequence
from functools import partial

import trio

from agent.ca.agent_authority import AgentAuthority
from agent.cluster.replication import LocalState
from agent.federation.demand import ImportDemand
from agent.federation.importer import Importer
from agent.federation.link import Federation
from agent.federation.removal import remove_datacenter
from agent.leader.duties import LeaderDuties
from agent.rpc.import_calls import RemoveDatacenterCall, WantImportsCall
from agent.state.backends.pools import Pools
from agent.state.backends.remote_servers import RemoteServers
from agent.state.backends.server import ServerBackend
from agent.system.runtime import Runtime
from mesh.state.watch import WatchRegistry


class RemoteClusters:
    """The assembly of those parts. It registers their RPC handlers and the leader's tasks."""

    def __init__(
        self,
        runtime: Runtime,
        state: LocalState,
        backend: ServerBackend,
        *,
        duties: LeaderDuties,
        servers: RemoteServers,
        pools: Pools,
        authority: AgentAuthority,
        registries: Sequence[WatchRegistry],
    ) -> None:
        rng = runtime.random_source("federation")
        federation = Federation(state.store, backend, state.writes.apply_here, servers.of, rng)
        importer = Importer(federation, servers.datacenters)
        servers.on_change = importer.members_changed
        backend.answer(WantImportsCall, importer.want)
        backend.answer(
            RemoveDatacenterCall,
            partial(remove_datacenter, servers=servers, pools=pools, importer=importer, authority=authority),
        )
        duties.add(importer.run)
        self._demand = ImportDemand(registries, backend.ask)

    async def run(self) -> None:
        """Run the tasks that every server has, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._demand.run)
