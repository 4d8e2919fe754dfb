"""The assembly of the leader's background tasks."""

from collections.abc import Awaitable, Callable
from typing import Protocol

from agent.cluster.gossip.driver import GossipDriver
from agent.cluster.gossip.servers import ServerList
from agent.common.config import AgentConfig
from agent.common.definitions import configured_entries
from agent.common.rpc import RpcPool
from agent.server.acme.issuing import CertificateIssuing
from agent.server.ca.admission_list import AdmissionList
from agent.server.ca.duties import CertificateAuthority
from agent.server.leader.catalog import CatalogReconciler
from agent.server.leader.duties import LeaderDuties
from agent.server.leader.first_entries import (
    initial_entries,
    write_first_entries,
)
from agent.server.leader.intention_default import IntentionDefaultKeeper
from agent.server.leader.session_keeper import SessionKeeper
from agent.server.leader.voters import VoterReconciler
from agent.server.raft.driver import RaftDriver
from agent.server.raft.leadership import Leadership
from agent.server.state.backend import ServerBackend
from agent.server.state.watches import Watches
from agent.server.state.writes import LocalWrites
from agent.server.tokens import ServerTokens
from agent.system.runtime import Runtime
from mesh.gossip.members import Member
from mesh.state.store import Store


class Server(Protocol):
    """The public parts of a server that its leader's tasks use."""

    node_id: str
    store: Store
    watches: Watches
    raft: RaftDriver
    leadership: Leadership
    gossip: GossipDriver
    servers: ServerList
    voters: VoterReconciler
    backend: ServerBackend
    admissions: AdmissionList


def make_duties(
    server: Server,
    config: AgentConfig,
    runtime: Runtime,
    *,
    writes: LocalWrites,
    pool: RpcPool,
    sessions: SessionKeeper,
    tokens: ServerTokens,
    begin_agent_tls: Callable[[], Awaitable[None]],
    members: Callable[[], tuple[Member, ...]],
) -> LeaderDuties:
    """Create the tasks that `server` runs while it leads."""
    store, raft, commit = server.store, server.raft, writes.commit
    entries, initial = configured_entries(config.bootstrap_entries), initial_entries(config)
    return LeaderDuties(
        leadership=server.leadership,
        writes=writes,
        raft=raft,
        store=store,
        watches=server.watches,
        catalog=CatalogReconciler(
            store=store,
            commit=commit,
            members=members,
            datacenter=config.datacenter,
            own_name=config.node_name,
            reconnect=server.gossip.reconnect,
            responding=server.gossip.responding,
            is_unadmitted=server.admissions.is_unadmitted,
            reconnect_timeout_s=config.gossip_lan.reconnect_timeout_s,
        ),
        voters=server.voters,
        authority=CertificateAuthority(
            state=store,
            apply=writes.apply_here,
            runtime=runtime,
            datacenter=config.datacenter,
            cluster_id=config.cluster_id,
            first_config=config.ca,
        ),
        sessions=sessions,
        tokens=tokens.keeper,
        copies=tokens.copies,
        virtual_network=config.virtual_network,
        autopilot=config.autopilot,
        write_entries=lambda: write_first_entries(entries, server.backend, commit, runtime, config.datacenter),
        write_initial=lambda: write_first_entries(initial, server.backend, commit, runtime, config.datacenter),
        issuing=CertificateIssuing(store, server.watches, writes.apply_here, runtime.unix_time_s, config.acme),
        begin_agent_tls=begin_agent_tls,
        intention_default=IntentionDefaultKeeper(
            store,
            commit,
            server.servers,
            pool,
            own=config.own_intention_policy,
            denies_at_first=config.acl.secures_new_cluster,
            peers=lambda: {*raft.status.voters, *raft.status.learners} - {server.node_id},
        ),
    )
