"""Raft membership on the leader (autopilot): adding, promoting and removing servers, and operator actions."""

import logging
from collections.abc import Awaitable, Callable
from typing import assert_never

import trio
from msgspec.structs import replace

from agent.cluster.gossip.servers import ServerList, ServerMember
from agent.common.rpc.calls import (
    ListServers,
    OperatorAction,
    RemoveServer,
    ServerReport,
    ServersReport,
    TransferLeadership,
)
from agent.server.raft.driver import RaftDriver
from agent.server.state.formats import ClusterFormats
from agent.system.logs.repeats import OnceLog
from agent.system.net.addresses import join_address
from agent.system.runtime import Runtime
from agent.system.tasks.ticks import tick_after
from mesh.agent_levels import PREVIOUS
from mesh.errors import Code, MeshError, NotLeader, OutcomeUnknown, Refused, Unreachable
from mesh.model.autopilot import AutopilotConfig
from mesh.model.command import COMMAND_CODEC, FormatsBegin
from mesh.state.autopilot import (
    SERVERS_MIN,
    Autopilot,
    Health,
    ServerInputs,
    failure_tolerance,
    may_demote,
    may_lose_one,
    may_vote,
)

_LOG = logging.getLogger("mesh.leader")

# A server that is missing from gossip was either reaped, or is not yet known to a leader that just started. It counts
# as dead only after this long without Raft contact.
UNKNOWN_SILENT_S = 45.0
REBUILT_SILENT_S = 5.0  # the same, if a new server has taken its name
REPLICAS_MAX = 56  # Raft allows 64 non-voters, and new voters need room among them
RECONCILE_INTERVAL_S = 2.0  # the interval of Consul's autopilot
PROMOTION_INTERVAL_S = 0.25  # while a learner awaits promotion
RETRY_INTERVAL_S = 1.0


class VoterReconciler:
    """A task that makes Raft membership match gossip.

    Live servers become voters, except read replicas. Servers that left are removed, and dead voters are removed if
    enough others are alive.
    """

    def __init__(
        self,
        *,
        raft: RaftDriver,
        servers: ServerList,
        own_id: str,
        expect: int,
        cluster_of: Callable[[str], str],
        is_server: Callable[[ServerMember], Awaitable[bool]],
        formats: ClusterFormats,
        settings: Callable[[], AutopilotConfig],
        heartbeat_interval_s: float,
        runtime: Runtime,
    ) -> None:
        """Create the task.

        `cluster_of` is a function that returns the cluster ID that a server advertises, or "". `is_server` is a
        function that checks by certificate whether a gossip member that claims to be a server really is one.
        """
        self._raft = raft
        self._servers = servers
        self._own_id = own_id
        self._servers_min = max(SERVERS_MIN, expect)
        self._cluster_of = cluster_of
        self._is_server = is_server
        self._formats = formats
        self._settings = settings
        self._heartbeat_interval_s = heartbeat_interval_s
        self._runtime = runtime
        self._autopilot = Autopilot()
        self._once = OnceLog(_LOG)
        self._awaiting_demotion: set[str] = set()

        self._servers_changed = trio.Event()
        servers.subscribe(lambda: self._servers_changed.set())

    # -- reconciliation

    async def run(self) -> None:
        """Update Raft membership from gossip every 2 seconds and whenever the server list changes, until cancelled."""
        while True:
            self._servers_changed = trio.Event()
            pause_s = RECONCILE_INTERVAL_S
            try:
                if await self.reconcile():
                    pause_s = PROMOTION_INTERVAL_S
            except (NotLeader, OutcomeUnknown, Refused) as error:
                # Raft allows one membership change at a time, and none before the term's first commit.
                _LOG.debug("changing the voters: %s", error)
                pause_s = RETRY_INTERVAL_S
            except MeshError as error:
                _LOG.error("autopilot could not update the Raft servers; retrying: %s", error)
            with trio.move_on_at(tick_after(pause_s)):
                await self._servers_changed.wait()

    async def reconcile(self) -> bool:
        """Add, promote and remove Raft servers to match gossip. Return True if a non-voter still awaits promotion.

        Raises NotLeader, OutcomeUnknown or Refused if a membership change fails.
        """
        for server in self._servers.all():
            if server.alive and server.node_id != self._own_id:
                await self._add(server)
        for server in self._servers.all():
            if server.left and server.node_id != self._own_id:
                await self._remove(server.node_id, "left")
        await self._promote()
        if self._settings().cleanup_dead_servers:
            await self._remove_dead()
        await self.begin_formats()
        await self._demote_replicas()  # last, because this server may step down
        return not all(map(self._is_replica, self._raft.status.learners))

    async def begin_formats(self) -> None:
        """Switch the Raft log to the newest format level that all servers support.

        That is at least the level of `PREVIOUS`, because no older server runs beside this one. A server that is down or
        missing from gossip therefore cannot keep a new cluster, or one with old data, from starting.

        Never call this concurrently with a membership change, which could add a server that lacks the new level. Raises
        NotLeader or OutcomeUnknown if the commit fails.
        """
        level = max(PREVIOUS.formats, min(self._formats.levels().values()))
        if level > self._formats.in_force():
            _LOG.info("all servers support Raft log format version %d; switching the cluster to that format", level)
            await self._raft.propose(COMMAND_CODEC.encode(FormatsBegin(level)))

    async def _add(self, server: ServerMember) -> None:
        address = join_address(server.address)
        status = self._raft.status
        if address in (status.voters.get(server.node_id), status.learners.get(server.node_id)):
            return
        if server.node_id not in status.voters and (self._is_foreign(server) or self._is_outdated(server)):
            return
        if self._is_surplus_replica(server) or not await self._is_server(server):
            return
        if server.is_replica:
            _LOG.info("adding server %s at %s as a read replica", server.name, address)
        else:
            _LOG.info("adding server %s at %s as a non-voter until it is stable", server.name, address)
        await self._raft.add_learner(server.node_id, address)

    async def _promote(self) -> None:
        inputs, health = self._observe()
        settings = self._settings()
        # Promote the replacement of a dead voter immediately, because until then one more failure could lose quorum.
        at_once = replace(settings, server_stabilization_time_s=0.0)
        rebuilt = {self._servers.successor(voter) for voter in self._raft.status.voters if not self._is_alive(voter)}
        # A voter that still withholds its vote raises the quorum without contributing to it. Together with a dead
        # voter, that could prevent any election.
        ready = {node_id for node_id, peer in self._raft.status.peers.items() if peer.is_counted and not peer.is_voter}
        for server in inputs:
            rules = at_once if server.node_id in rebuilt else settings
            is_candidate = server.node_id in ready and not self._is_replica(server.node_id)
            if is_candidate and may_vote(health[server.node_id], rules, trio.current_time()):
                _LOG.info("server %s is stable: promoting it to voter", self._name(server.node_id))
                await self._raft.promote(server.node_id)

    async def _demote_replicas(self) -> None:
        """Demote the voters that were restarted as read replicas, as long as the other voters keep a quorum."""
        replicas = [one for one in self._raft.status.voters if self._is_replica(one) and self._is_alive(one)]
        self._awaiting_demotion.intersection_update(replicas)
        for node_id in sorted(replicas, key=lambda one: one == self._own_id):
            inputs, health = self._observe()
            if may_demote(node_id, inputs, health, self._settings().min_quorum):
                _LOG.info("server %s is now a read replica: demoting it to non-voter", self._name(node_id))
                await self._raft.demote(node_id)
            elif node_id not in self._awaiting_demotion:
                self._awaiting_demotion.add(node_id)
                _LOG.warning(
                    "server %s is configured as a read replica, but stays a voter until the other voters have a "
                    "healthy majority and satisfy min_quorum: start or add voting servers, or remove read_replica",
                    self._name(node_id),
                )

    async def _remove(self, node_id: str, reason: str) -> None:
        status = self._raft.status
        if node_id in status.voters or node_id in status.learners:
            group = "read replicas" if self._is_replica(node_id) else "voters"
            _LOG.info("server %s %s: removing it from the %s", self._name(node_id), reason, group)
            await self._raft.remove_server(node_id)

    async def _remove_dead(self) -> None:
        status = self._raft.status
        for node_id in (*status.learners, *status.voters):
            if self._is_alive(node_id) or not self._is_lost(node_id):
                continue
            voters = self._raft.status.voters
            # A rebuilt server replaces its predecessor, regardless of how many others are down.
            is_rebuilt = self._servers.successor(node_id) in voters
            living_min = 0 if is_rebuilt else self._settings().min_quorum or self._servers_min
            # Without a minimum, a cluster of three would shrink to two, which tolerates no failure, although the dead
            # server may well return.
            if node_id not in voters:
                await self._remove(node_id, "failed" if self._is_replica(node_id) else "failed before it could vote")
            elif may_lose_one(len(voters), living := sum(map(self._is_alive, voters)), living_min):
                await self._remove(node_id, f"failed, and {living} other voters are alive")

    def _is_lost(self, node_id: str) -> bool:
        """Return True if a Raft server that is not alive in gossip can be considered dead.

        That is the case if gossip lists the server as failed or left. A server that gossip does not list must have had
        no Raft contact for 45 s, or for 5 s if a new server has taken its name.
        """
        if self._servers.get(node_id) is not None:
            return True
        peer = self._raft.status.peers.get(node_id)
        patience_s = UNKNOWN_SILENT_S if self._servers.successor(node_id) is None else REBUILT_SILENT_S
        return peer is None or peer.last_contact_s >= patience_s

    def _is_alive(self, node_id: str) -> bool:
        server = self._servers.get(node_id)
        return node_id == self._own_id or (server is not None and server.alive)

    def _is_replica(self, node_id: str) -> bool:
        server = self._servers.get(node_id)
        return server is not None and server.is_replica

    def _name(self, node_id: str) -> str:
        server = self._servers.get(node_id)
        return node_id if server is None else server.name

    def _is_foreign(self, server: ServerMember) -> bool:
        own, other = self._cluster_of(self._own_id), self._cluster_of(server.node_id)
        if not own or not other or own == other:
            return False
        self._once.log(
            server.node_id,
            logging.ERROR,
            "server %s belongs to another cluster (%s, ours is %s) and is not added. If its data_dir or join "
            "address is wrong, correct that. To move it here, stop it, move its raft folder aside, which may be "
            "the only copy of that cluster's data, and start it again",
            server.name,
            other,
            own,
        )
        return True

    def _is_surplus_replica(self, server: ServerMember) -> bool:
        status = self._raft.status
        is_new = server.node_id not in status.voters and server.node_id not in status.learners
        if not (is_new and server.is_replica and sum(map(self._is_replica, status.learners)) >= REPLICAS_MAX):
            return False
        self._once.log(
            server.node_id,
            logging.ERROR,
            "read replica %s is not added: the limit is %d; stop another one",
            server.name,
            REPLICAS_MAX,
        )
        return True

    def _is_outdated(self, server: ServerMember) -> bool:
        if server.formats >= self._formats.in_force():
            return False
        self._once.log(
            server.node_id,
            logging.ERROR,
            "server %s runs an older version of mesh, which would lose part of this cluster's log, so it "
            "is not added: upgrade it",
            server.name,
        )
        return True

    # -- health

    def _observe(self) -> tuple[list[ServerInputs], dict[str, Health]]:
        status = self._raft.status
        own = ServerInputs(
            self._own_id,
            is_voter=self._own_id in status.voters,
            is_alive=True,
            last_term=status.last_log_term,
            last_index=status.last_log_index,
        )
        inputs = [own] if own.is_voter or self._own_id in status.learners else []
        for node_id in sorted({*status.voters, *status.learners} - {self._own_id}):
            is_voter, is_alive, peer = node_id in status.voters, self._is_alive(node_id), status.peers.get(node_id)
            if peer is None:
                inputs.append(ServerInputs(node_id, is_voter, is_alive))
            else:
                last = (peer.last_contact_s, peer.match_term, peer.match_index)
                inputs.append(ServerInputs(node_id, is_voter, is_alive, *last))
        config = self._settings()
        # The leader hears from a follower once per heartbeat, which a large raft_multiplier puts above the threshold.
        threshold_s = max(config.last_contact_threshold_s, 2 * self._heartbeat_interval_s)
        config = replace(config, last_contact_threshold_s=threshold_s)
        return inputs, self._autopilot.observe(inputs, own, config, trio.current_time())

    def all_healthy(self) -> bool:
        """Return True if all servers are healthy, for the `consul.autopilot.healthy` gauge.

        Only the leader knows the servers' health. A follower always returns True, so that the gauge's minimum over all
        servers is the leader's value.
        """
        return self._raft.status.leader_id != self._own_id or all(one.is_healthy for one in self._observe()[1].values())

    def report(self) -> ServersReport:
        """Return the status of every Raft server. Health and replication progress are known only on the leader."""
        status = self._raft.status
        inputs, health = self._observe()
        wall_s = self._runtime.unix_time_s() - trio.current_time()
        rows: list[ServerReport] = []
        for server in inputs:
            member = self._servers.get(server.node_id)
            if member is None:
                gossip_status = "none"
            else:
                gossip_status = "alive" if member.alive else "left" if member.left else "failed"
            configured = status.voters.get(server.node_id) or status.learners.get(server.node_id, "")
            rows.append(
                ServerReport(
                    node_id=server.node_id,
                    name="(unknown)" if member is None else member.name,
                    address=configured if member is None or member.left else join_address(member.address),
                    gossip_status=gossip_status,
                    version="" if member is None else member.version,
                    is_leader=server.node_id == status.leader_id,
                    is_voter=server.is_voter,
                    is_healthy=health[server.node_id].is_healthy,
                    stable_since_s=wall_s + health[server.node_id].since_s,
                    last_contact_s=server.last_contact_s,
                    last_term=server.last_term,
                    last_index=server.last_index,
                    is_replica=self._is_replica(server.node_id),
                )
            )
        return ServersReport(status.configuration_index, tuple(rows), failure_tolerance(inputs, health))

    def statistics(self) -> dict[str, str]:
        """Return this server's Raft statistics, with Consul's keys."""
        raft = self._raft.status
        contact = "never" if raft.last_contact_s is None else f"{raft.last_contact_s * 1000:.6g}ms"
        shown = " ".join(
            f"{{Suffrage:{suffrage} ID:{node_id} Address:{address}}}"
            for suffrage, servers in (("Voter", raft.voters), ("Nonvoter", raft.learners))
            for node_id, address in servers.items()
        )
        return {
            "applied_index": str(raft.applied_index),
            "commit_index": str(raft.commit_index),
            "fsm_pending": str(raft.commit_index - raft.applied_index),
            "last_contact": "0" if raft.leader_id == self._own_id else contact,
            "last_log_index": str(raft.last_log_index),
            "last_log_term": str(raft.last_log_term),
            "last_snapshot_index": str(raft.last_snapshot_index),
            "last_snapshot_term": str(raft.last_snapshot_term),
            "latest_configuration": f"[{shown}]",
            "latest_configuration_index": str(raft.configuration_index),
            "num_peers": str(sum(node_id != self._own_id for node_id in raft.voters)),
            "protocol_version": "3",
            "state": raft.role.capitalize(),
            "term": str(raft.term),
        }

    # -- operator actions

    async def operate(self, action: OperatorAction) -> ServersReport:
        """Run an operator's Raft action (list servers, remove one, transfer leadership) and return the server list.

        Raises Refused, NotLeader or OutcomeUnknown if the action fails.
        """
        match action:
            case ListServers():
                pass
            case RemoveServer(node_id, address):
                await self._raft.remove_server(self._find_server(node_id, address))
            case TransferLeadership(node_id):
                if self._is_replica(node_id):
                    raise Refused(f"cannot transfer leadership to {self._name(node_id)}, a read replica: name a voter")
                try:
                    await self._raft.transfer_leadership(node_id or None)
                except Unreachable as error:
                    raise Refused(str(error)) from error
            case _:
                assert_never(action)
        return self.report()

    def _find_server(self, node_id: str, address: str) -> str:
        rows = self.report().servers
        for server in rows:
            if (server.node_id == node_id) if node_id else (server.address == address):
                return server.node_id
        named = f'id "{node_id}"' if node_id else f'address "{address}"'
        raise Refused(f"{named} was not found in the Raft configuration", code=Code.RAFT_PEER_NOT_FOUND)
