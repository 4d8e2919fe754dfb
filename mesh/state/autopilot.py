"""Autopilot: server health, promotion to voter, and removal of dead servers."""

from collections.abc import Sequence

import msgspec

from mesh.model.autopilot import AutopilotConfig

SERVERS_MIN = 3  # without min_quorum, a dead server is removed only if this many (or bootstrap_expect) live ones remain


class ServerInputs(msgspec.Struct, frozen=True):
    """The facts from which autopilot on the leader decides whether one Raft server is healthy.

    `is_alive` is true if gossip reports the server as alive. `last_term` and `last_index` identify the last log entry
    on that server's disk.
    """

    node_id: str
    is_voter: bool
    is_alive: bool
    last_contact_s: float = 0.0
    last_term: int = 0
    last_index: int = 0


class Health(msgspec.Struct, frozen=True):
    """A server's health, and the monotonic time in seconds at which it last changed."""

    is_healthy: bool
    since_s: float


class Autopilot:
    """A record of how long each server has been healthy or unhealthy. Use one object for a whole leadership term."""

    def __init__(self) -> None:
        self._health: dict[str, Health] = {}

    def observe(
        self, servers: Sequence[ServerInputs], leader: ServerInputs, config: AutopilotConfig, now: float
    ) -> dict[str, Health]:
        """Evaluate the health of each server, and return the health by node ID.

        A server is healthy if gossip reports it as alive, its last contact is recent, and its log is close to the
        leader's. `config` sets the thresholds. Call this at intervals shorter than the server stabilization time.
        """
        health: dict[str, Health] = {}
        for server in servers:
            is_healthy = (
                server.is_alive
                and server.last_contact_s <= config.last_contact_threshold_s
                and server.last_term == leader.last_term
                and leader.last_index - server.last_index <= config.max_trailing_logs
            )
            known = self._health.get(server.node_id)
            if known is None or known.is_healthy != is_healthy:
                known = Health(is_healthy, now)
            health[server.node_id] = known
        self._health = health
        return health


def may_vote(health: Health, config: AutopilotConfig, now: float) -> bool:
    """Return True if a non-voter has been healthy for long enough to be promoted."""
    return health.is_healthy and now - health.since_s >= config.server_stabilization_time_s


def may_lose_one(voters: int, living: int, living_min: int) -> bool:
    """Return True if it is safe to remove one dead voter from the Raft configuration.

    `voters` is the number of all voters, and `living` is the number of those that are alive. Removal is safe if the
    live voters form a majority and there are at least `living_min` of them.
    """
    return living >= living_min and living > voters // 2


def may_demote(node_id: str, servers: Sequence[ServerInputs], health: dict[str, Health], voters_min: int) -> bool:
    """Return True if at least `voters_min` voters remain without `node_id`, and a majority of them is healthy."""
    others = [server for server in servers if server.is_voter and server.node_id != node_id]
    return len(others) >= voters_min and sum(health[server.node_id].is_healthy for server in others) > len(others) // 2


def failure_tolerance(servers: Sequence[ServerInputs], health: dict[str, Health]) -> int:
    """Return the number of additional voters that can fail without loss of quorum."""
    voters = [server for server in servers if server.is_voter]
    healthy = sum(health[server.node_id].is_healthy for server in voters)
    return max(0, healthy - (len(voters) // 2 + 1))
