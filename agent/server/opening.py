"""Opening of a server's RPC port and Raft store at startup."""

import errno
import os
from contextlib import ExitStack

import trio

from agent.common.config import AgentConfig
from agent.common.config.moved_address import NO_SUCH_ADDRESS
from agent.common.telemetry import Metrics
from agent.server.raft.disk import LOG_RESERVE_BYTES
from agent.server.raft.recovery import RESTORED_FILE, recover_quorum, require_own_folder
from agent.server.raft.store import MemoryRaftStore, RaftStore, SqliteRaftStore
from agent.server.server import ServerCluster
from agent.system.net.addresses import join_address
from agent.system.net.binding import listen_tcp
from agent.system.runtime import Runtime
from mesh.errors import ConfigError
from mesh.gossip.config import GossipConfig
from mesh.raft.config import RaftConfig

_BACKLOG = 65_535  # the kernel lowers it to net.core.somaxconn
# A restored catalog is as old as its backup. Sidecars would call former instances, until their hosts have synced.
_RESTORED_SYNC_S = 8.0


async def open_server(
    config: AgentConfig,
    runtime: Runtime,
    metrics: Metrics,
    *,
    node_id: str,
    gossip: GossipConfig | None = None,
    raft: RaftConfig | None = None,
) -> ServerCluster:
    """Bind the RPC port, open the Raft store and return the server's cluster components.

    Raises ConfigError, naming the address or path, if the port or the Raft directory cannot be used.
    """
    with ExitStack() as on_failure:
        listeners = _listen(config.bind_address, config.ports.server)
        for listener in listeners:
            on_failure.callback(listener.socket.close)
        cluster_id, store = _open_folder(config, node_id)
        on_failure.callback(store.close)
        server = ServerCluster(
            config,
            runtime,
            metrics,
            node_id=node_id,
            listeners=listeners,
            cluster_id=cluster_id,
            raft_store=store,
            gossip=gossip,
            raft=raft,
        )
        if config.raft_folder is not None and (restored := config.raft_folder / RESTORED_FILE).exists():
            server.subscriptions.first_delay_s = _RESTORED_SYNC_S
            restored.unlink()
        on_failure.pop_all()
    return server


def _open_folder(config: AgentConfig, node_id: str) -> tuple[str, RaftStore]:
    """Open the Raft store in the data directory, and return the saved cluster ID ("" if none) and the store."""
    folder = config.raft_folder
    if folder is None:
        return "", MemoryRaftStore()
    try:
        folder.mkdir(mode=0o700, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"data_dir: cannot create {folder}: {error.strerror}") from error
    cluster_id = require_own_folder(folder, config.datacenter)
    store = SqliteRaftStore(folder, LOG_RESERVE_BYTES)
    try:
        recover_quorum(store, folder, node_id)
    except BaseException:
        store.close()
        raise
    return cluster_id, store


def _listen(host: str, port: int) -> list[trio.SocketListener]:
    try:
        return [trio.SocketListener(trio.socket.from_stdlib_socket(listen_tcp(host, port, _BACKLOG)))]
    except OSError as error:
        number = error.errno
        reason = os.strerror(number) if number else str(error)
        if number == errno.EADDRINUSE:
            reason = "the port is in use; stop the process that uses it, or set -server-port"
        elif number == errno.EADDRNOTAVAIL:
            reason = NO_SUCH_ADDRESS
        raise ConfigError(f"ports.server: cannot listen on {join_address((host, port))}: {reason}") from error
