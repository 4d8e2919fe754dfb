"""The leader loop, which starts the leader's background tasks after an election and cancels them when the term ends.

All these tasks are idempotent, so the next leader can safely repeat them.
"""

import logging
from collections import deque
from collections.abc import Awaitable, Callable

import trio

from agent.server.acme.issuing import CertificateIssuing
from agent.server.ca.duties import CertificateAuthority
from agent.server.leader.catalog import CatalogReconciler
from agent.server.leader.intention_default import IntentionDefaultKeeper
from agent.server.leader.session_keeper import SessionKeeper
from agent.server.leader.token_copies import AclReplicator
from agent.server.leader.tokens import TokenKeeper
from agent.server.leader.voters import VoterReconciler
from agent.server.raft.driver import RaftDriver
from agent.server.raft.leadership import Leadership
from agent.server.state.watches import Watches
from agent.server.state.writes import LocalWrites
from mesh.errors import MeshError, NoLeader, NotLeader, OutcomeUnknown
from mesh.gossip.events import GossipEvent
from mesh.model.autopilot import AutopilotConfig
from mesh.model.command import AutopilotSet, TombstonesReap, VirtualIpsBegin
from mesh.state.store import Store
from mesh.state.watch import EVERYTHING

_LOG = logging.getLogger("mesh.leader")

RETRY_INTERVAL_S = 1.0
RESTORE_LOOK_S = 60.0  # an arbitrary timeout: the watch requires one
TOMBSTONE_AGE_S = 15 * 60.0  # Consul's tombstone_ttl
TOMBSTONE_INTERVAL_S = 30.0


class LeaderDuties:
    """A task that runs the leader's background work, such as autopilot and session expiry, while this server leads."""

    def __init__(
        self,
        *,
        leadership: Leadership,
        writes: LocalWrites,
        raft: RaftDriver,
        store: Store,
        watches: Watches,
        catalog: CatalogReconciler,
        voters: VoterReconciler,
        authority: CertificateAuthority,
        sessions: SessionKeeper,
        tokens: TokenKeeper,
        copies: AclReplicator,
        virtual_network: str,
        autopilot: AutopilotConfig,
        write_entries: Callable[[], Awaitable[None]],
        begin_agent_tls: Callable[[], Awaitable[None]],
        intention_default: IntentionDefaultKeeper,
        issuing: CertificateIssuing,
        write_initial: Callable[[], Awaitable[None]],
    ) -> None:
        """Create the task.

        `virtual_network` is the configured CIDR range for virtual IPs. `autopilot` holds the configured autopilot
        settings, which apply only if the cluster has stored none yet. `write_entries` is a function that writes the
        bootstrap config entries, and `begin_agent_tls` is a function that creates the CA for agent certificates.
        `write_initial` writes the entries that only a new cluster gets, which is one without a CA.
        """
        self._leadership = leadership
        self._writes = writes
        self._raft = raft
        self._store = store
        self._watches = watches
        self.catalog = catalog
        self._voters = voters
        self._authority = authority
        self._has_root = False  # the CA is initialized in this term
        self._sessions = sessions
        self._tokens = tokens
        self._copies = copies
        self._virtual_network = virtual_network
        self._autopilot = autopilot
        self._write_entries = write_entries
        self._write_initial = write_initial
        self._begin_agent_tls = begin_agent_tls
        self._intention_default = intention_default
        self._added: list[Callable[[], Awaitable[None]]] = [issuing.run]
        self._first: list[Callable[[], Awaitable[None]]] = []

    def add_first(self, step: Callable[[], Awaitable[None]]) -> None:
        """Complete a step in each of this server's terms, before a new cluster gets its CA. Call this before `run`."""
        self._first.append(step)

    def add(self, task: Callable[[], Awaitable[None]]) -> None:
        """Run a task in each of this server's terms, once the service CA exists. Call this before `run`."""
        self._added.append(task)

    @property
    def authority(self) -> CertificateAuthority:
        """The service CA. Raises NoLeader unless this server is the leader and has initialized it."""
        if not self._has_root:
            raise NoLeader("the new leader's certificate authority is not ready yet")
        return self._authority

    def handle_event(self, event: GossipEvent) -> None:
        """Pass a gossip event to the catalog reconciler if this server is the leader.

        Followers can ignore events, because a new leader starts by comparing the catalog with all gossip members.
        """
        if self._leadership.is_leader:
            self.catalog.handle_event(event)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Start the leader's background tasks whenever this server is elected, and stop them when it steps down."""
        task_status.started()
        while True:
            while not self._leadership.is_leader:
                await self._leadership.changed()
            await self._lead(self._leadership.term)

    async def _lead(self, term: int) -> None:
        _LOG.info("cluster leadership acquired")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._end_with_term, term, nursery.cancel_scope)
            await self._retry_until_done("committing the first entry of the term", self._raft.barrier)
            # After the barrier, because a server that has just started replays the earlier restores in its log.
            nursery.start_soon(self._end_with_restore, self._store.restored_index, nursery.cancel_scope)
            # Before all other writes, which rely on the level. Migrations recognize a new cluster by its missing CA.
            await self._retry_until_done("raising the log's format level", self._voters.begin_formats)
            nursery.start_soon(self._retry_until_done, "writing autopilot's settings", self._begin_autopilot)
            nursery.start_soon(self._retry_until_done, "writing the bootstrap config entries", self._write_entries)
            nursery.start_soon(self._voters.run)
            nursery.start_soon(self.catalog.run)
            nursery.start_soon(self._reap_tombstones)
            nursery.start_soon(self._sessions.run)
            nursery.start_soon(self._tokens.run)
            nursery.start_soon(self._copies.run)
            nursery.start_soon(self._writes.coordinates.run, self._writes.commit)
            nursery.start_soon(self._retry_until_done, "assigning virtual IPs to services", self._begin_virtual_ips)
            # Before the CA exists, because agents trust the policy from then on.
            await self._intention_default.settle()
            nursery.start_soon(self._intention_default.run)
            for step in self._first:
                await step()
            if self._store.signing_root() is None:
                await self._retry_until_done("writing the cluster's defaults", self._write_initial)
            await self._tokens.begun()  # the ACL mode must also be set before the CA exists
            await self._retry_until_done("initialising the certificate authority", self._authority.ensure_root)
            self._has_root = True
            nursery.start_soon(self._authority.tend)
            nursery.start_soon(self._retry_until_done, "creating the agent CA", self._begin_agent_tls)
            for task in self._added:
                nursery.start_soon(task)
        self._has_root = False
        _LOG.info("cluster leadership lost")

    async def _end_with_term(self, term: int, scope: trio.CancelScope) -> None:
        while self._leadership.is_leader and self._leadership.term == term:
            await self._leadership.changed()
        scope.cancel()

    async def _end_with_restore(self, restored_index: int, scope: trio.CancelScope) -> None:
        """Wait for a snapshot restore, then cancel `scope` so that the leader's background tasks start again.

        The restart is needed because the restored state may lack a CA, virtual IPs or nodes.
        """
        while self._store.restored_index == restored_index:
            await self._watches.wait((EVERYTHING,), until=trio.current_time() + RESTORE_LOOK_S)
        _LOG.info("the state was restored from a snapshot: restarting the leader's duties")
        self.catalog.handle_restore()
        scope.cancel()

    async def _begin_autopilot(self) -> None:
        if not self._store.autopilot.modify_index:
            await self._writes.commit(AutopilotSet(self._autopilot, cas_index=0))

    async def _begin_virtual_ips(self) -> None:
        former = self._store.catalog.virtual_ips.network
        if former == self._virtual_network:
            return
        if former:
            text = "every virtual IP changes, from %s to %s: connect.virtual_ip_cidr_v4 must be the same on all servers"
            _LOG.warning(text, former, self._virtual_network)
        await self._writes.commit(VirtualIpsBegin(self._virtual_network))

    async def _retry_until_done(self, what: str, action: Callable[[], Awaitable[object]]) -> None:
        """Retry `action` every second until it succeeds or is cancelled. `what` is its description for log messages."""
        while True:
            try:
                await action()
                return
            except (NotLeader, OutcomeUnknown) as error:
                _LOG.debug("%s: %s", what, error)
            except MeshError as error:
                _LOG.error("%s failed, trying again: %s", what, error)
            await trio.sleep(RETRY_INTERVAL_S)

    async def _reap_tombstones(self) -> None:
        """Periodically delete KV tombstones that are older than 15 minutes.

        A tombstone records a deleted key, so that the index of a prefix query does not decrease after the deletion.
        """
        seen: deque[tuple[float, int]] = deque()
        reaped = 0
        while True:
            await trio.sleep(TOMBSTONE_INTERVAL_S)
            now = trio.current_time()
            seen.append((now, self._raft.status.applied_index))
            while len(seen) > 1 and now - seen[1][0] >= TOMBSTONE_AGE_S:
                seen.popleft()
            since, index = seen[0]
            buried = self._store.kv.tombstones.values()
            if now - since < TOMBSTONE_AGE_S or index <= reaped or all(at > index for at in buried):
                continue
            try:
                await self._writes.apply_here(TombstonesReap(index))
                reaped = index
            except MeshError as error:
                _LOG.debug("reaping tombstones: %s", error)
