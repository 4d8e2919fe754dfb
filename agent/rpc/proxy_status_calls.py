"""The RPC call that lists a datacenter's proxies with the age of their configuration."""

import msgspec

from agent.rpc.call import LeaderCall
from mesh.proxy.sync_status import NodeProxies


class ClusterProxies(msgspec.Struct, frozen=True):
    """The proxies by node, and the age in seconds of each live agent that gets no updates.

    `untracked_agents` are the live agents for which that is unknown, because they or a server run an earlier release.
    """

    nodes: tuple[NodeProxies, ...]
    stale_agents: dict[str, float]
    is_filtered: bool = False
    untracked_agents: tuple[str, ...] = ()


class ProxyStatusCall(LeaderCall[ClusterProxies], frozen=True, tag="proxy_status"):
    """A request for all proxies, or only for those that are not known to be synced."""

    only_unsynced: bool = False
