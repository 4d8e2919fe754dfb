"""The hosts that can no longer join once an upgraded cluster has closed."""

from collections.abc import Iterator

from agent.upgrade.change import Change
from agent.upgrade.cluster import StoredCluster
from mesh.model.check import SERF_HEALTH_ID
from mesh.names import fold


def new_hosts(cluster: StoredCluster) -> Iterator[Change]:
    """Yield an entry if other hosts have joined the servers, and nothing has been required of them."""
    store = cluster.store
    agents = sum((node, fold(SERF_HEALTH_ID)) in store.catalog.checks for node in store.catalog.nodes)
    if not store.agent_tls.required and (agents > 1 or store.agent_tls.datacenters):
        yield Change(
            kind="unknown",
            subject="new hosts",
            text=(
                "once all members are upgraded, a new host needs the gossip key, a join token or an approval, and a "
                "WAN pool without a key accepts only its members' addresses"
            ),
            fix=(
                "if autoscaled hosts have no `encrypt`, give them a `join_token` before you upgrade the last member, "
                "or set `open_admission` on the upgraded servers; list any NAT addresses in `serf_wan_allowed_cidrs`"
            ),
        )
