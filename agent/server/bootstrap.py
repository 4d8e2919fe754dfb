"""Bootstrapping of a new cluster from `bootstrap_expect` servers that find each other by gossip.

Two servers that bootstrap with different voters would create two clusters. To prevent that, the initial voters (the
candidates) are the `bootstrap_expect` live servers with the lowest IDs, and only the one with the lowest ID bootstraps.
That server first confirms that no other server has Raft state and that all candidates computed the same list. The other
candidates start with an empty log and receive it by replication.

A server with `bootstrap_expect` 1 tries its join addresses before it bootstraps. If those addresses belong to an
existing cluster, bootstrapping would create a second cluster that could take over the existing cluster's clients.

A server that an existing cluster has kept waiting never bootstraps. Otherwise servers that are re-imaged in turn would
found an empty cluster once the last former server is gone. It stores that fact, and passes it on to other new servers.
"""

import logging
from collections.abc import Callable

import trio

from agent.cluster.gossip.servers import ServerList, ServerMember
from agent.common.config import AgentConfig
from agent.common.rpc import RpcPool
from agent.common.rpc.calls import CALLS, BootstrapCall, BootstrapResponse, decode_result
from agent.server.raft.driver import RaftDriver
from agent.system.files import replace_file
from agent.system.logs.repeats import OnceLog
from agent.system.net.addresses import join_address
from mesh.errors import MeshError

_LOG = logging.getLogger("mesh.server")

RETRY_S = 0.5
RESPONSE_S = 5.0
PATIENCE_S = 10.0  # delay before logging what this server is waiting for
ALONE_S = 60.0  # delay before a single server bootstraps although its join addresses do not respond
AWAITING_FILE = "awaits-cluster"  # in the raft folder


class Bootstrapper:
    """A task that bootstraps Raft once all expected servers are present and agree."""

    def __init__(
        self, raft: RaftDriver, servers: ServerList, pool: RpcPool, config: AgentConfig, *, node_id: str
    ) -> None:
        self._raft = raft
        self._servers = servers
        self._pool = pool
        self._node_id = node_id
        self._expect = config.expected_voters
        self._once = OnceLog(_LOG)
        self._path = None if config.raft_folder is None else config.raft_folder / AWAITING_FILE
        self._awaits_cluster = self._path is not None and self._path.exists()
        self.is_kept_waiting: Callable[[], bool] = lambda: False
        """Callback that is true once an existing cluster has responded, and has not admitted this server."""
        self.may_find_others: Callable[[], bool] = lambda: False
        """Callback that is true while this server is alone and still trying to join. Set it before `run`."""
        self.has_found_cluster: Callable[[], bool] = lambda: False
        """Callback that is true while an existing cluster may still admit this server."""

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Wait until this server has Raft state, by bootstrapping or by being added by a leader."""
        task_status.started()
        began_at = trio.current_time()
        while not self._raft.has_state():
            if self.is_kept_waiting():
                self._await_cluster()
            may_begin = self._expect and not self._awaits_cluster
            candidates = self.candidates() if may_begin and self._has_tried_joining(began_at + ALONE_S) else ()
            if may_begin and await self._all_servers_agree(candidates):
                self._begin(candidates)
                return
            if trio.current_time() >= began_at + PATIENCE_S:
                self._log_missing()
            with trio.move_on_after(RETRY_S):
                await self._servers.changed()
        if self._path is not None and self._awaits_cluster:
            await trio.Path(self._path).unlink(missing_ok=True)

    def _await_cluster(self) -> None:
        if self._path is not None and not self._awaits_cluster:
            try:
                replace_file(self._path, b"")
            except OSError as error:
                _LOG.error("cannot write %s, so this server may found a cluster after a restart: %s", self._path, error)
        self._awaits_cluster = True

    @property
    def founding_advice(self) -> str:
        """The steps by which an operator gives up the cluster that this server awaits, or ""."""
        if not (self._awaits_cluster and self._expect) or self._raft.has_state():
            return ""
        removal = f", delete {self._path} on each," if self._path else ","
        return (
            "if all servers of that cluster are lost, restart one new server with `-restore BACKUP`. For an empty "
            f"cluster instead, stop all waiting servers{removal} and start them again"
        )

    def _has_tried_joining(self, until: float) -> bool:
        if self.has_found_cluster():
            return False
        # A cluster whose servers are briefly unreachable still exists.
        is_elsewhere = any(server.cluster_id and not (server.alive or server.left) for server in self._servers.all())
        if self._expect > 1 or not (is_elsewhere or self.may_find_others()):
            return True
        if trio.current_time() < until:
            self._log_once(
                "bootstrap_expect is 1, but there may be a cluster to join: looking for its servers before "
                "bootstrapping a new one. The first server of a new cluster needs no retry_join"
            )
            return False
        self._log_once(
            f"no server responded at the join addresses for {ALONE_S:g} s: bootstrapping a new cluster. If a cluster "
            "already exists, stop this server, move the raft folder out of its data_dir, and restart it when the "
            "other servers are reachable"
        )
        return True

    async def answer(self, _: BootstrapCall) -> BootstrapResponse:
        """Tell another server whether this server has Raft state, and which initial voters it expects."""
        if self._awaits_cluster and not self._raft.has_state():
            return BootstrapResponse(has_state=False, awaits_cluster=True)
        return BootstrapResponse(self._raft.has_state(), self.candidates())

    def candidates(self) -> tuple[str, ...]:
        """Return the sorted IDs of the servers that should be the initial voters.

        Returns () if too few servers are alive, or if the servers disagree on `bootstrap_expect`.
        """
        if not self._expect:
            return ()
        alive = [server for server in self._servers.all() if server.alive]
        for server in alive:
            if server.expect not in (0, self._expect):
                # The majorities of two different voter sets need not overlap, which would allow two leaders.
                self._log_once(
                    f"{server.name} has bootstrap_expect {server.expect}, this server has {self._expect}: not "
                    "bootstrapping; give all servers of the datacenter the same bootstrap_expect and restart them"
                )
                return ()
        expecting = sorted(server.node_id for server in alive if server.expect == self._expect)
        return tuple(expecting[: self._expect]) if len(expecting) >= self._expect else ()

    def _log_missing(self) -> None:
        """Log why the cluster has not bootstrapped, if servers or settings are missing."""
        names = sorted(server.name for server in self._servers.all() if server.alive and not server.is_replica)
        if advice := self.founding_advice:
            self._log_once(f"this server waits to join an existing cluster, and founds no other; {advice}")
        if self._awaits_cluster or any(server.cluster_id for server in self._servers.all()):
            return  # that cluster's leader will add this server
        own = self._servers.get(self._node_id)
        if own is not None and own.is_replica:
            self._log_once(
                "this read replica is waiting for a leader to add it: check that retry_join lists a member of the "
                "cluster, and that the voting servers are running"
            )
        elif not self._expect and not any(server.expect for server in self._servers.all()):
            self._log_once(
                "this server is not in a cluster and will not bootstrap one: for a new cluster, set "
                "bootstrap_expect to the number of servers; to join an existing one, set retry_join to the address "
                "of a member"
            )
        elif len(names) < self._expect:
            self._log_once(
                f"waiting for {self._expect} servers (bootstrap_expect), found {len(names)}: {', '.join(names)}. "
                "Check that the others are running and that retry_join lists one of them"
            )

    async def _all_servers_agree(self, candidates: tuple[str, ...]) -> bool:
        """Return whether this server is to bootstrap. The other new servers ask too, to learn of an awaited cluster."""
        is_first = candidates[:1] == (self._node_id,)
        alive = (server for server in self._servers.all() if server.alive and server.node_id != self._node_id)
        others = [server for server in alive if is_first or not server.cluster_id]
        agreed: list[bool] = []

        async def ask(server: ServerMember) -> None:
            agreed.append(await self._agrees(server, candidates))

        async with trio.open_nursery() as nursery:
            for server in others:
                nursery.start_soon(ask, server)
        # Gossip may have changed the candidates during the calls.
        return is_first and all(agreed) and candidates == self.candidates() and not self._raft.has_state()

    async def _agrees(self, server: ServerMember, candidates: tuple[str, ...]) -> bool:
        try:
            call = BootstrapCall()
            response = decode_result(
                call, await self._pool.call(server.address, CALLS.encode(call), timeout_s=RESPONSE_S)
            )
        except MeshError as error:
            _LOG.debug("asking %s before bootstrapping: %s", server.name, error)
            return False
        if response.awaits_cluster:
            self._await_cluster()
            return False
        if response.has_state and candidates[:1] == (self._node_id,):
            self._log_once(f"{server.name} is part of a cluster already: waiting for its leader to add this server")
            return False
        # A server that chose other candidates might bootstrap with them.
        return response.candidates == candidates or (server.node_id not in candidates and not response.candidates)

    def _begin(self, candidates: tuple[str, ...]) -> None:
        voters = [server for server in map(self._servers.get, candidates) if server is not None]
        if self._raft.bootstrap({server.node_id: join_address(server.address) for server in voters}, campaign=True):
            names = ", ".join(server.name for server in voters)
            _LOG.info("found enough servers for bootstrap_expect; bootstrapping the cluster with servers %s", names)

    def _log_once(self, text: str) -> None:
        self._once.log(text, logging.WARNING, text)
