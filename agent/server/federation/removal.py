"""The removal of a datacenter that is gone for good, with everything that lets its hosts reach this one."""

import logging

from agent.common.rpc.calls import RemoveDatacenterCall
from agent.server.ca.agent_authority import AgentAuthority
from agent.server.federation.importer import Importer
from agent.server.state.pools import Pools
from agent.server.state.remote_servers import RemoteServers
from mesh.errors import Refused

_LOG = logging.getLogger("mesh.federation")


async def remove_datacenter(
    call: RemoveDatacenterCall,
    *,
    servers: RemoteServers,
    pools: Pools,
    importer: Importer,
    authority: AgentAuthority,
) -> bool:
    """Remove a datacenter's servers, both of its CAs and its instances. Return whether anything of it was known."""
    name, members = call.datacenter, servers.of(call.datacenter)
    if name == pools.datacenters()[0]:
        raise Refused(f"datacenter {name} cannot remove itself; run this in one that stays")
    if alive := sorted(one.name for one in members if one.alive):
        raise Refused(
            f"datacenter {name} cannot be removed while its server {alive[0]} is alive: stop its servers, and wait "
            "until `mesh members -wan` shows them as failed"
        )
    await pools.prune_wan(one.name for one in members)
    had_imports = await importer.remove(name)
    had_roots = await authority.forget(name)
    is_known = bool(members) or had_imports or had_roots
    if is_known:
        _LOG.warning("datacenter %s was removed, and its certificates are no longer accepted", name)
    return is_known
