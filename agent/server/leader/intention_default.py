"""The leader's task that copies the servers' configured default intention policy to the replicated state."""

import logging
from collections.abc import Awaitable, Callable, Iterable

import trio

from agent.cluster.gossip.servers import ServerList, ServerMember
from agent.common.rpc import RpcPool
from agent.common.rpc.calls import CALLS, ServerSettings, ServerSettingsCall, decode_result
from agent.system.logs.repeats import OnceLog
from agent.system.tasks.ticks import tick_after
from mesh.authz.default_policy import cluster_default
from mesh.errors import MeshError
from mesh.model.command import Command, IntentionDefaultSet
from mesh.model.intentions.intention import IntentionAction
from mesh.state.store import Store

_LOG = logging.getLogger("mesh.leader")

POLL_S = 1.0  # no event announces a change of Raft's members
CONFIRM_S = 2.0  # for one server to report its setting
RETRY_S = 0.05  # after a failed commit


class IntentionDefaultKeeper:
    """A task on the leader that stores the servers' configured default intention policy in the replicated state."""

    def __init__(
        self,
        store: Store,
        commit: Callable[[Command], Awaitable[None]],
        servers: ServerList,
        pool: RpcPool,
        *,
        own: IntentionAction | None,
        peers: Callable[[], Iterable[str]],
        denies_at_first: bool = False,
    ) -> None:
        """Create the task. `own` is the default intention policy in this server's configuration, or None if unset.

        `peers` is a function that returns the node IDs of the other Raft servers. With `denies_at_first`, a new cluster
        starts with deny unless `own` is set.
        """
        self._store = store
        self._commit = commit
        self._servers = servers
        self._pool = pool
        self._own = own
        self._denies_at_first = denies_at_first and own is None
        self._peers = peers
        self._once = OnceLog(_LOG)

    async def settle(self) -> None:
        """Store the default intention policy that the servers' configurations specify, and retry until it is stored."""
        while (wanted := await self._wanted_default()) != self._store.intention_default:
            try:
                await self._commit(IntentionDefaultSet(wanted))
            except MeshError as error:
                _LOG.debug("storing the default intention policy: %s", error)
                await trio.sleep(RETRY_S)

    async def run(self) -> None:
        """Update the stored default intention policy whenever the servers' settings change, until cancelled."""
        while True:
            await self.settle()
            with trio.move_on_at(tick_after(POLL_S)):
                await self._servers.changed()

    async def _wanted_default(self) -> IntentionAction:
        stored = self._store.intention_default
        peers = [self._servers.get(node_id) for node_id in self._peers()]
        settings = [self._own, *(peer.intention_policy for peer in peers if peer is not None)]
        if self._store.replicas.state.denies_by_default:
            settings.append("deny")  # the primary datacenter's
        if self._denies_at_first and not self._store.cluster_id:
            settings.append("deny")
        is_complete = all(peer is not None for peer in peers)
        wanted = cluster_default(stored, settings, is_complete=is_complete)
        if stored != "deny" or wanted == "deny":
            return wanted
        # Any holder of the gossip key can forge tags, so only the servers' own responses lift a deny.
        for peer in filter(None, peers):
            if await self._fetch_server_default(peer) != ServerSettings(peer.node_id, peer.intention_policy):
                warning = (
                    f"the default intention policy stays deny: server {peer.name} does not confirm the setting in its "
                    "gossip tags. Start or remove that server; if it is running, the tags may be forged"
                )
                self._once.warn_of([warning])
                return stored
        return wanted

    async def _fetch_server_default(self, server: ServerMember) -> ServerSettings | None:
        """Ask another server for its node ID and configured default intention policy. Return None if the call fails."""
        call = ServerSettingsCall()
        try:
            return decode_result(call, await self._pool.call(server.address, CALLS.encode(call), timeout_s=CONFIRM_S))
        except MeshError as error:
            _LOG.debug("asking %s for its default intention policy: %s", server.name, error)
            return None
