"""The check for a server that starts without data, and joins servers of the previous release to replace one."""

from typing import TYPE_CHECKING, Final

import trio

from agent.common.config import AgentConfig
from mesh.agent_levels import PREVIOUS

if TYPE_CHECKING:
    from agent.server.server import ServerCluster

_POLL_S: Final = 0.25  # far below the time for which a new server waits for its vote


async def check_after_join(server: ServerCluster, config: AgentConfig) -> None:
    """Wait for the cluster's state. Raises ConfigError with the list of changes, unless that is empty."""
    while server.store.formats <= PREVIOUS.formats:
        status = server.raft.status
        is_member = server.node_id in status.voters or server.node_id in status.learners
        if is_member and status.applied_index >= status.configuration_index and server.store.cluster_id:
            from agent.upgrade.gate import check_joined_cluster  # no other server needs the analysis at its start

            await check_joined_cluster(
                server.store, server.members(), server.wan.gossip.members() if server.wan else (), config
            )
            return
        await trio.sleep(_POLL_S)
