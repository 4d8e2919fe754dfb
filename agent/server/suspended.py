"""A server that has started with a full disk, and runs only its own host's services until there is space.

Raft must store a vote or an entry before it acts on it, so it cannot run. The suspended server opens neither its log
nor its RPC and gossip ports. To other agents it is a stopped server, and to its own host a client without servers.
"""

import logging
from collections.abc import Sequence
from typing import Final

import trio

from agent.cluster.acl.saved_mode import SavedMode
from agent.cluster.client import ClientCluster
from agent.cluster.gossip.driver import GossipDriver, QueryResult
from agent.common.config import AgentConfig
from agent.common.telemetry import Metrics
from agent.server.leader.tokens import first_mode
from agent.system.disk_space import is_disk_full
from agent.system.runtime import Runtime
from mesh.errors import Unreachable

_LOG = logging.getLogger("mesh.agent")

NEEDED_BYTES: Final = 2 * 1024 * 1024
CHECK_INTERVAL_S: Final = 2.0
_REASON: Final = "this server is suspended, because the disk of its data directory is full"


def must_suspend(config: AgentConfig) -> bool:
    """Return whether the server has run before, and now lacks the disk space for Raft."""
    folder = config.raft_folder
    if folder is None or not is_disk_full(folder, NEEDED_BYTES) or not (folder / "raft.db").exists():
        return False
    # Without the log, only the saved mode keeps ACLs enforced.
    return SavedMode(folder).mode is not None or first_mode(config.acl).mode == "off"


class _NoGossip(GossipDriver):
    """A member list that has only this agent."""

    async def join(self, addresses: Sequence[str], *, ignore_history: bool = True) -> int:
        del addresses, ignore_history
        raise Unreachable(_REASON)

    async def query(self, *_args: object, **_options: object) -> QueryResult:
        raise Unreachable(_REASON)


class SuspendedServer(ClientCluster):
    """The cluster components of a suspended server. Every call that needs a server fails immediately."""

    _gossip_class = _NoGossip

    def __init__(self, config: AgentConfig, runtime: Runtime, metrics: Metrics, *, node_id: str) -> None:
        super().__init__(config, runtime, metrics, node_id=node_id)
        self.suspension = _REASON
        self.backend.is_alone = lambda: True
        self.backend.no_servers_text += f": {_REASON}"

    async def risk_of_leaving(self) -> str:
        return f"{_REASON}, so it cannot leave the voters; free up space there first"

    async def leave(self) -> str:
        return f"cannot announce the leave: {_REASON}. It stops; run `mesh force-leave` on another host"

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Authorize this host's own requests until cancelled."""
        text = "%s. This host's services keep running. Free up space in %s, and the server resumes by itself"
        _LOG.error(text, _REASON, self._config.data_dir)
        async with trio.open_nursery() as nursery:
            await self._start_acls(nursery)
            task_status.started()

    async def restart_needed(self) -> str:
        """Wait until the disk has space again."""
        folder = self._config.raft_folder
        assert folder is not None
        while True:
            await trio.sleep(CHECK_INTERVAL_S)
            if not await trio.to_thread.run_sync(is_disk_full, folder, NEEDED_BYTES):
                return "the disk has space again"
