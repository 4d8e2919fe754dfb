"""Raft status of a server and its followers, for monitoring."""

from dataclasses import dataclass

from mesh.raft.peer import Peer


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """The replication progress of one follower and the time since its last contact, as known to the leader."""

    match_index: int
    match_term: int
    """The term of the entry at `match_index`, or 0 if the leader does not know it."""
    last_contact_s: float
    is_voter: bool
    is_counted: bool = True
    """True once the follower has shown that it no longer withholds its vote. See `mesh.raft.readmission`."""


@dataclass(frozen=True, slots=True)
class RaftStatus:
    """A server's Raft role, log position and cluster membership at one point in time."""

    role: str
    term: int
    leader_id: str | None
    commit_index: int
    applied_index: int
    first_log_index: int
    last_log_index: int
    last_log_term: int
    last_snapshot_index: int
    last_snapshot_term: int
    configuration_index: int
    voters: dict[str, str]
    learners: dict[str, str]
    last_contact_s: float | None
    """Seconds since the last contact with a leader: 0 on the leader, None if there was never any."""
    peers: dict[str, PeerStatus]


def status_of(peer: Peer, now: float) -> RaftStatus:
    """Return the RaftStatus of `peer`, this server's Raft core, at the monotonic time `now`."""
    log, configuration = peer.log, peer.log.configuration
    contact_s = None if peer.contact_s == float("-inf") else now - peer.contact_s
    return RaftStatus(
        role=peer.role.value,
        term=peer.term,
        leader_id=peer.leader_id,
        commit_index=log.commit,
        applied_index=log.applied - 1 if log.is_held else log.applied,  # a held entry is not in the state yet
        first_log_index=log.first_index,
        last_log_index=log.last_index,
        last_log_term=log.last_term,
        last_snapshot_index=log.snapshot.index if log.snapshot is not None else 0,
        last_snapshot_term=log.snapshot.term if log.snapshot is not None else 0,
        configuration_index=log.configuration_index,
        voters={server.node_id: server.address for server in configuration.voters},
        learners={server.node_id: server.address for server in configuration.learners},
        last_contact_s=0.0 if peer.is_leader else contact_s,
        peers={
            peer_id: PeerStatus(
                other.match,
                log.term_at(other.match) or 0,
                now - other.contact_s,
                peer_id in configuration.voter_ids,
                is_counted=other.counted_match > 0,
            )
            for peer_id, other in sorted(peer.progress.items())
        },
    )
