"""Cluster ID pinning, which keeps a client agent with its own cluster if it sees the servers of two clusters.

Two clusters share a gossip pool when they have the same key or are kept open, and their pools are joined by mistake.
An agent belongs to the cluster whose CA it trusts, and uses no other servers, even while none of its own is reachable.

Another cluster may be the successor of the agent's own: if its own servers were removed, or if the other cluster
started after its own servers had all failed. `agent.cluster.applicant` then decides whether the agent moves.
"""

import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path

import trio

from agent.cluster.gossip.servers import ServerList, ServerMember
from agent.system.files import replace_file
from agent.system.logs.repeats import OnceLog
from agent.system.net.addresses import Address

_LOG = logging.getLogger("mesh.client")

# A cluster that coexists this long with the agent's own is not its replacement. The delay is needed because a replaced
# server looks alive until gossip detects the failure.
BESIDE_S = 30.0
RETRY_S = 5.0
SETTLE_S = 1.0  # batches changes into one write


class ClusterPinning:
    """The ID of the cluster that a client agent belongs to, which decides which servers the agent uses.

    The ID is saved to disk, together with the IDs of other clusters seen in the same gossip pool.
    """

    def __init__(self, servers: ServerList, data_dir: str, trusted_id: Callable[[], str]) -> None:
        """Create the pin. `trusted_id` returns the cluster ID in the agent's trust settings, or "" if it has none."""
        self._servers = servers
        self._trusted_id = trusted_id
        self._path = Path(data_dir) / "cluster-id" if data_dir else None
        self._saved = self._load()
        self._saved_id, *others = self._saved
        self._last_alive_s: float | None = None  # when the own cluster's last server went down
        self._beside_s = dict.fromkeys(others, -math.inf)  # when each other cluster began to coexist
        self._once = OnceLog(_LOG)
        servers.subscribe(self._update_pin)
        servers.serves = self.serves

    @property
    def cluster_id(self) -> str:
        """The ID of the agent's cluster. An agent with the operator's certificate saves no trust settings."""
        return self._trusted_id() or self._saved_id

    def serves(self, server: ServerMember) -> bool:
        """Return True if this agent may use the server, which must advertise the agent's cluster ID or none."""
        return not server.cluster_id or self.cluster_id in ("", server.cluster_id)

    def _update_pin(self) -> None:
        now, living = trio.current_time(), self._live_clusters()
        if self.cluster_id in living:
            self._last_alive_s = None
            others = living.keys() - {self.cluster_id}
            self._beside_s = {one: self._beside_s.get(one, now) for one in {*others, *self._beside_s}}
        elif self._last_alive_s is None:
            self._last_alive_s = now

    def _live_clusters(self) -> Counter[str]:
        return Counter(server.cluster_id for server in self._servers.all() if server.alive and server.cluster_id)

    def successors(self) -> list[ServerMember]:
        """Return the live servers of the cluster that seems to have replaced this agent's own, if there is one."""
        living = self._live_clusters()
        if not self.cluster_id or self.cluster_id in living:
            return []
        if any(server.cluster_id == self.cluster_id and not server.left for server in self._servers.all()):
            for one in self._other_clusters(trio.current_time()) & living.keys():
                self._log_other_cluster(one)
                del living[one]
        largest = [cluster_id for cluster_id, _ in living.most_common(1)]
        return [server for server in self._servers.all() if server.alive and server.cluster_id in largest]

    def _other_clusters(self, now: float) -> set[str]:
        """Return the IDs of other clusters whose servers were alive alongside this agent's servers for 30 s or more.

        Such a cluster is a separate one, and not a rebuilt replacement of this agent's cluster.
        """
        until_s = now if self._last_alive_s is None else self._last_alive_s
        return {one for one, since_s in self._beside_s.items() if until_s - since_s >= BESIDE_S}

    def _log_other_cluster(self, other: str) -> None:
        names = " ".join(server.name for server in self._servers.all() if server.cluster_id == self.cluster_id)
        self._once.log(
            other,
            logging.ERROR,
            "no server of this agent's cluster (%s) can be reached. The servers of cluster %s are in the same "
            "gossip pool but are not used. If %s will not come back, run `mesh join ADDRESS` with a server of the "
            "other cluster to move this agent there",
            self.cluster_id,
            other,
            names,
        )

    async def run(self, follow: Callable[[list[Address]], Awaitable[None]]) -> None:
        """Pass the addresses of any successors to `follow`, and save the IDs to `<data_dir>/cluster-id`."""
        while True:
            if not self.successors():
                with trio.move_on_after(BESIDE_S):
                    await self._servers.changed()
            await trio.sleep(SETTLE_S)  # gossip has then delivered the full member list
            if successors := self.successors():
                await follow([server.address for server in successors])
                with trio.move_on_after(RETRY_S if self.successors() else 0):
                    await self._servers.changed()
            known = [self.cluster_id, *sorted(self._other_clusters(trio.current_time()) - {self.cluster_id})]
            if self._path is None or known == self._saved:
                continue
            try:
                await trio.to_thread.run_sync(replace_file, self._path, "\n".join(known).encode())
                self._saved = known
            except OSError as error:
                _LOG.warning("cannot save this agent's cluster ID to %s: %s", self._path, error)

    def _load(self) -> list[str]:
        try:
            return [""] if self._path is None else self._path.read_text("ascii", "replace").split("\n")
        except OSError:
            return [""]
