"""The cluster components of a server."""

import logging
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final, NamedTuple

import trio

from agent.cluster.base import Cluster
from agent.cluster.ca.agent_certificate import AgentCertificate
from agent.cluster.gossip.servers import CLUSTER_TAG, EXTERNAL_TAG, WAN_PORT_TAG, ServerMember, server_tags
from agent.cluster.gossip.wan import WanPool
from agent.cluster.state.guard import Guard
from agent.cluster.state.request_limits import RequestLimits
from agent.cluster.state.usage_reports import keep_reporting
from agent.cluster.trust import proves_server_role
from agent.common.config import PORT_OFF, AgentConfig
from agent.common.config.interfaces import place_of_peer
from agent.common.config.values import Limits
from agent.common.definitions import configured_entries
from agent.common.rpc import RpcServer
from agent.common.rpc.caller import Caller
from agent.common.rpc.calls import (
    AgentTlsCall,
    AgentTlsReport,
    ArchiveCall,
    BootstrapCall,
    ConfigureCaCall,
    DiagnosticsCall,
    EntryBatchCall,
    FederateCall,
    ImportIntermediateCall,
    JoinCall,
    JoinCheckCall,
    JournalCall,
    LearnCall,
    LinkCall,
    LinkRelayCall,
    ListPairsCall,
    LoginStateCall,
    MeetCall,
    MembersCall,
    OlderAgentsCall,
    OperatorCall,
    PrivateKeyCall,
    ProxyStatusCall,
    RecoveryKeyCall,
    RejoinCall,
    RemoveDatacenterCall,
    RemoveNodeCall,
    RemoveServer,
    RenewSessionCall,
    ReplicationCall,
    ReportPairsCall,
    RetireRootsCall,
    RevocationNoticeCall,
    ServerSettings,
    ServerSettingsCall,
    ServersReport,
    SetPrimaryCall,
    SigningRequestCall,
    SignLeafCall,
    SignUserCall,
    TrustCall,
    WantImportsCall,
)
from agent.common.rpc.intake import PatientQueue
from agent.common.telemetry import Metrics
from agent.server import departure
from agent.server.auditor import Auditor
from agent.server.backups.recovery_keys import handle_recovery_key
from agent.server.backups.server_backups import ServerBackups
from agent.server.bootstrap import Bootstrapper
from agent.server.ca.admission_list import AdmissionList
from agent.server.ca.agent_authority import AgentAuthority, makes_server
from agent.server.ca.closing import Closing
from agent.server.ca.join_check import JoinChecker, shared_settings
from agent.server.ca.leaf_terms import LeafTerms, leaf_terms, with_granted_namespace
from agent.server.ca.member_entries import MemberEntries
from agent.server.ca.node_names import is_revoked, require_name_holder
from agent.server.diagnostics import Diagnostics, own_report
from agent.server.federation.admission import DatacenterAdmission
from agent.server.federation.demand import ImportDemand
from agent.server.federation.importer import Importer
from agent.server.federation.link import Federation
from agent.server.federation.primary import primary_change
from agent.server.federation.removal import remove_datacenter
from agent.server.fencing import Fence, RevokedServers
from agent.server.gauges import add_rpc_gauges, add_state_gauges, sample_contact
from agent.server.identity import ClusterIdentity
from agent.server.journal import JournalKeeper
from agent.server.leader.duties import LeaderDuties
from agent.server.leader.first_entries import initial_entries
from agent.server.leader.key_requests import KeyRequests
from agent.server.leader.learning import LearningKeeper
from agent.server.leader.login_state import LoginState
from agent.server.leader.pairs import PairKeeper
from agent.server.leader.replication.control import ReplicationControl
from agent.server.leader.replication.feed import EntryFeed
from agent.server.leader.replication.follower import EntryFollower
from agent.server.leader.session_keeper import SessionKeeper
from agent.server.leader.token_copies import AclReplicator
from agent.server.leader.voters import VoterReconciler
from agent.server.leading import make_duties
from agent.server.links import LinkServer
from agent.server.peering.context import Context
from agent.server.peering.manager import PeeringManager
from agent.server.peering.port import PeeringPort
from agent.server.propagation import PropagationWaits
from agent.server.proxy_status import ProxyStatuses
from agent.server.publishing import make_subscription_server
from agent.server.raft.driver import RaftDriver
from agent.server.raft.leadership import Leadership
from agent.server.raft.store import RaftStore
from agent.server.raft.transport import RaftTransport
from agent.server.sealing import SealingBackups
from agent.server.state.backend import ServerBackend
from agent.server.state.formats import ClusterFormats
from agent.server.state.leader_calls import LeaderCalls
from agent.server.state.pools import Pools
from agent.server.state.reads import LocalReads
from agent.server.state.remote_servers import RemoteServers
from agent.server.state.watches import WatchedState, Watches
from agent.server.state.writes import LocalWrites
from agent.server.subscriptions.server import SubscriptionServer
from agent.server.tokens import ServerTokens
from agent.server.trust import Introductions, LocalTrust
from agent.server.voter_clocks import VoterClocks
from agent.system.capacity import waiting_calls_max
from agent.system.garbage import postpone_full_collections
from agent.system.net.addresses import Address, join_address
from agent.system.runtime import Runtime
from agent.system.version import CONSUL_API_VERSION
from mesh.acl.owners import may_accept_users, owner_row
from mesh.ca.authority import requested_identity
from mesh.errors import ProtocolError, Refused
from mesh.gossip.config import GossipConfig
from mesh.gossip.events import GossipEvent
from mesh.gossip.members import Member
from mesh.model.config.config_entry import ConfigEntry
from mesh.model.query import ReadOptions
from mesh.model.remote.mesh_gateways import runs_mesh_gateway
from mesh.model.security.admissions import host_id
from mesh.model.security.ca import IssuedLeaf
from mesh.model.security.users import API_SERVER_NAME
from mesh.model.session import Session
from mesh.proxy.workers.sync_status import NodeProxies
from mesh.raft.config import RaftConfig
from mesh.rules.gateways.consul.leaf_names import leaf_dns_names
from mesh.state.fsm import Fsm
from mesh.state.store import Store
from mesh.state.watch import ACL_PERMISSIONS, WatchKey, WatchRegistry

_LOG = logging.getLogger("mesh.agent")

_COPIES = "consul.leader.replication.acl-tokens"  # prefix of the leader's ACL replication metrics

# The assembly of a server's parts for the replication of config entries.
_GAUGES: Final = "consul.leader.replication.config-entries"


class RemoteClusters:
    """A server's parts for calls between datacenters and clusters, with their RPC handlers and the leader's tasks."""

    def __init__(
        self,
        runtime: Runtime,
        store: Store,
        backend: ServerBackend,
        writes: LocalWrites,
        *,
        duties: LeaderDuties,
        servers: RemoteServers,
        registries: Sequence[WatchRegistry],
    ) -> None:
        federation = Federation(store, backend, writes.apply_here, servers.of, runtime.random_source("federation"))
        importer = self.importer = Importer(federation, servers.datacenters)
        servers.on_change = importer.members_changed
        backend.answer(WantImportsCall, importer.want)
        duties.add(importer.run)
        self._demand = ImportDemand(registries, backend.ask)

    async def run(self) -> None:
        """Run the tasks that every server has, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._demand.run)


class ServerCluster(Cluster):
    """The cluster components of a server: gossip, RPC, Raft, the state store and the leader's background tasks.

    The `cluster_id` argument is the cluster ID that is saved with the Raft log, or "" if there is none.
    """

    def __init__(
        self,
        config: AgentConfig,
        runtime: Runtime,
        metrics: Metrics,
        *,
        node_id: str,
        listeners: Sequence[trio.SocketListener],
        raft_store: RaftStore,
        cluster_id: str = "",
        gossip: GossipConfig | None = None,
        raft: RaftConfig | None = None,
    ) -> None:
        super().__init__(config, runtime, metrics, node_id=node_id, gossip=gossip or config.gossip_lan)
        raft = raft or config.raft.core_config()
        self._listeners = listeners
        self.rpc_port = int(listeners[0].socket.getsockname()[1])
        self.leadership = Leadership()
        self.store = Store()
        registry, fsm = WatchRegistry(watchers_max=waiting_calls_max()), Fsm(self.store, in_steps=True)
        self.watches = Watches(registry)
        self._raft_store = raft_store
        self._transport = RaftTransport(
            node_id, lambda peer: self._leader.resolve(peer), runtime.random_source("raft-transport"), tls=self.port
        )
        self.raft = RaftDriver(
            node_id=node_id,
            config=raft,
            store=raft_store,
            state_machine=WatchedState(fsm, registry, self._note_changes),
            send=self._transport.send,
            rng=runtime.random_source("raft"),
            on_leadership=self.leadership.update,
            on_loaded=lambda commands: self._trust.load(self.port, commands, cluster_id),
            name_of=self._name_of,
        )
        self._clocks = VoterClocks(
            self.time, node_id, raft=self.raft, leadership=self.leadership, servers=self.servers, pool=self._pool
        )

        tags = self._own_tags(cluster_id) | self._tls_tags()
        self._remote = RemoteServers(config.datacenter, self._pool, runtime.random_source("remote"), metrics)
        self._make_pools(tags)
        self._identity = ClusterIdentity(
            cluster_id,
            node_id=node_id,
            store=self.store,
            watches=self.watches,
            pools=[self.gossip] if self.wan is None else [self.gossip, self.wan.gossip],
            servers=self.servers,
            leadership=self.leadership,
            raft_folder=config.raft_folder,
        )
        self._bootstrapper = Bootstrapper(self.raft, self.servers, self._pool, config, node_id=node_id)
        self.servers.serves = lambda server: server.cluster_id in ("", self.store.cluster_id)
        secondaries = self._remote.older_agents if config.token_datacenter == config.datacenter else tuple
        self._formats = ClusterFormats(self.servers, self.raft, lambda: self.store.formats, secondaries)
        self.voters = self._make_voters(raft)

        hold_s = config.performance.rpc_hold_timeout_s
        self._leader = LeaderCalls(self.leadership, self.raft, self.servers, self._pool, hold_s=hold_s)
        self.limits = RequestLimits(config.limits, metrics, is_leader=lambda: self.leadership.is_leader)
        self._reads = LocalReads(
            self.store, self.watches, self.raft, self.leadership, runtime.random_source("server"), hold_s=hold_s
        )
        self._writes = LocalWrites(self.raft, self.leadership, self._formats, self.store, metrics)
        self._tokens = self._make_tokens()
        self._set_up_acls(self._tokens.resolver, self.store)
        registry.register((ACL_PERMISSIONS,), self.open_requests.acls_changed)
        self.backend = self._make_backend()
        self.subscriptions = self._make_subscriptions(raft)
        self.rpc = self._make_rpc()
        self._set_up_admission()
        self._auditor = self._make_auditor(fsm)
        self._journal = JournalKeeper(
            self.store, self._reads, self.raft, self.leadership, self.servers, self.time.unix_time_s
        )
        sessions = SessionKeeper(self.store, self.watches, self._writes.commit)
        self._duties = self._make_duties(sessions)
        self._duties.add_first(self._clocks.settle)
        self._remote_clusters = self._make_remote_clusters(registry)
        self.peering = self._make_peering()
        self._backups = self._make_backups()
        self._set_up_recovery()
        self._register_handlers(sessions)
        self.subscribe(self._duties.handle_event)
        self.subscribe(self._identity.handle_event)
        self._add_gauges()

    def _make_pools(self, tags: dict[str, str]) -> None:
        config, runtime = self._config, self.runtime
        external = {EXTERNAL_TAG: config.external_rpc_address} if config.external_rpc_address else {}
        self.gossip = self._make_gossip(tags | external)
        self._links = LinkServer(
            self.gossip,
            self.servers,
            self._pool,
            self._gossip_config,
            run_id=f"{runtime.random_source('links').getrandbits(64):016x}",
            has_leader=lambda: self.leadership.leader_id is not None,
            on_event=super()._on_gossip,
            publish_tag=self.publish_tag,
        )
        self.wan = self._make_wan(tags)
        self.pools = Pools(config.datacenter, self.gossip, None if self.wan is None else self.wan.gossip, self.members)

    def _on_gossip(self, event: GossipEvent) -> None:
        self._links.handle_event(event)

    def members(self) -> tuple[Member, ...]:
        """Return all members of the datacenter, including those that do not gossip."""
        return self._links.members()

    def _make_subscriptions(self, timing: RaftConfig) -> SubscriptionServer:
        return make_subscription_server(
            self._config,
            timing,
            self._metrics,
            self.store,
            self.guard,
            self.backend,
            self.raft,
            self.leadership,
            self.port,
        )

    def _make_remote_clusters(self, registry: WatchRegistry) -> RemoteClusters:
        state = ServerState(self.store, self.watches, self._reads, self._writes, self.guard)
        tokens = self._tokens.copies
        add_replication(self._config, self.runtime, self._metrics, state, self.backend, self._duties, tokens)
        remotes = RemoteClusters(
            self.runtime,
            self.store,
            self.backend,
            self._writes,
            duties=self._duties,
            servers=self._remote,
            registries=(registry, self.subscriptions.watchers),
        )
        remove = partial(remove_datacenter, servers=self._remote, pools=self.pools, authority=self.agent_authority)
        self.backend.answer(RemoveDatacenterCall, partial(remove, importer=remotes.importer))
        return remotes

    def _make_peering(self) -> PeeringManager:
        context = Context(
            self._config, self.runtime, self.store, self.servers, self._writes.apply_here, self.raft.barrier
        )
        port = PeeringPort(context, self.watches, self.leadership, self.gossip, self.grpc_tls_port)
        manager = PeeringManager(context, port, self.watches, self._metrics)
        manager.serve_calls(self.backend)
        self._duties.add(manager.run)
        return manager

    def _note_changes(self, keys: Iterable[WatchKey]) -> None:
        self.subscriptions.note_changes(keys)
        self.peering.note_changes(keys)

    def _make_backups(self) -> ServerBackups:
        return ServerBackups(
            self._config,
            self.runtime,
            self._metrics,
            self.store,
            self.raft,
            leadership=self.leadership,
            node_id=self.node_id,
            sealing=SealingBackups(
                self.store,
                self._config.datacenter,
                self.gossip,
                None if self.wan is None else self.wan.gossip,
                shared_settings(self._config),
            ),
        )

    def _set_up_recovery(self) -> None:
        """Serve the recovery key, and fence the servers that a recovery has revoked."""
        config, change = self._config, self.agent_authority.change
        self.backend.answer(
            RecoveryKeyCall, partial(handle_recovery_key, self.store, change, lambda: self.raft.is_caught_up)
        )
        pools = {"": self.gossip} | ({} if self.wan is None else {f".{config.datacenter}": self.wan.gossip})
        fence = Fence(self.port, self.leadership, config.node_name, config.raft_folder)
        self.backend.answer(RevocationNoticeCall, fence.handle_notice)
        self._leave_when_revoked = partial(fence.run, tuple(pools.values()))
        self._duties.add(RevokedServers(self.store, self.raft, self.servers, self.port, self.runtime, pools).run)

    def _make_rpc(self) -> RpcServer:
        limits = self._config.limits
        return RpcServer(
            self._handle_call,
            receive_raft=self._receive_raft,
            connections_per_ip_max=limits.rpc_max_conns_per_client,
            handshake_s=limits.rpc_handshake_timeout_s,
            unix_time_s=self._clocks.reported_time_s,
            host_time_s=self.time.host_time_s,
            tls=self.port,
            name_of=self._name_of,
            node_id=self.node_id,
            is_server_host=self._leader.is_server_host,
            serve_subscriptions=self.subscriptions.serve,
            is_exposed=bool(self._config.external_rpc_address),
            patient=PatientQueue(lambda: self.raft.is_caught_up, self.subscriptions.is_busy),
        )

    def _receive_raft(self, sender_id: str, data: bytes) -> None:
        """Pass a message to Raft. Raises ProtocolError if it is invalid or not from a server of this cluster."""
        # A server that joined while this one was down may be the leader. Gossip will know it by a later retry.
        if self.servers.get(sender_id) is None and not self.raft.may_know(sender_id):
            raise ProtocolError(
                f"rejected Raft messages from {sender_id[:64]!r}, which is not a server of this cluster"
            )
        self.raft.receive_message(sender_id, data)

    async def _handle_call(self, body: bytes, caller: Caller) -> bytes:
        require_name_holder(self.store, caller)
        return await self.backend.handle(body, caller)

    def _begin_certificates(self) -> AgentCertificate:
        self.watches.tell((ACL_PERMISSIONS,), self.host_token.check_soon)
        self.backend.is_closed = lambda: self.port.is_closed
        self._remote.trusts = self._trusts_datacenter
        self._trust = LocalTrust(
            self.servers,
            self._pool,
            self.node_id,
            store=self.store,
            watches=self.watches,
            saved=self._saved.authority,
            given=lambda: self.port.given.roots,
            unix_time_s=self.runtime.unix_time_s,
            has_leader=lambda: self.leadership.leader_id is not None,
        )
        self.admissions = AdmissionList(
            self.store,
            self._writes.apply_here,
            self._config,
            self.port,
            members=self.members,
            keys=self.gossip_keys,
            unix_time_s=self.runtime.unix_time_s,
            audit=lambda event_type, payload: self.audit(event_type, payload),
        )
        self._member_entries = MemberEntries(self.store, self.admissions, self.raft, self._config, self.members)
        self.subscribe(self._member_entries.handle_event)
        self.agent_authority = AgentAuthority(
            self.store,
            self._writes.apply_here,
            self.runtime,
            node=self._config.node_name,
            datacenter=self._config.datacenter,
            members=self.members,
            admissions=self.admissions,
            fills_vacancy=self._member_entries.fills_vacancy,
            wan_keys=self._wan_keys,
            others=self._remote.all,
            renew_services=lambda action: self._duties.authority.renew(self_signed=action.self_signed),
            port=self.port,
            config=self._config,
            responding=self.gossip.responding,
            owners=lambda: self._tokens.owners,
            server_addresses=lambda: [join_address(one.address) for one in self.servers.all() if one.alive],
        )
        return self._certificate(self._trust)

    def _set_up_admission(self) -> None:
        self._own_certificate = self._begin_certificates()
        config, authority = self._config, self.agent_authority
        self.applicant = self._make_applicant(
            stored_key=lambda: self.store.agent_tls.admission.gossip_key,
            has_own_authority=lambda: self._trust.authority() is not None or self.leadership.is_leader,
        )
        self._bootstrapper.has_found_cluster = lambda: self.applicant.has_found_cluster
        self._bootstrapper.is_kept_waiting = lambda: self._own_certificate.is_kept_waiting
        if self.wan is not None:
            self.backend.is_in_wan_pool = self._may_introduce
            self.wan.gossip.expects_other_keys = self._bootstrapper.is_kept_waiting
        self._introductions = Introductions(authority, self._pool, self._remote.all, config.token_datacenter)
        self._closing = Closing(
            self.store,
            config,
            change=authority.change,
            members=self.members,
            admissions=self.admissions,
            is_waiting=authority.is_waiting,
            unix_time_s=self.runtime.unix_time_s,
        )
        self.subscribe(self._closing.handle_event)

    def _may_introduce(self, host: str) -> bool:
        is_optional = self.port.trust.admits_by_address and not self.port.given.verify_incoming
        return bool(host) and is_optional and self.wan is not None and self.wan.accepts_without_key(host)

    def _admits_to_wan(self, host: str) -> bool:
        if not (self.port.is_closed or self.applicant.has_found_cluster):
            return True
        place = place_of_peer(host)
        return place == "machine" or (place == "private" and self.admissions.is_first_hour)

    async def _operate_agent_tls(self, call: AgentTlsCall) -> AgentTlsReport:
        is_unchecked = self.acl.mode == "off" and call.asker.agent and self.port.is_closed
        has_operators_key = self.gossip_keys() and not self.store.agent_tls.admission.gossip_key
        if is_unchecked and not has_operators_key and makes_server(call.action):
            raise Refused("this could admit a server, which gets the CA's key; without ACLs, run it on a server")
        return await self.agent_authority.operate(call.action)

    def _make_tokens(self) -> ServerTokens:
        return ServerTokens(
            self._config,
            self.runtime,
            self.time,
            self.store,
            self.watches,
            reads=self._reads,
            writes=self._writes,
            backend=lambda: self.backend,
            is_time_certain=lambda: self._clocks.has_majority,
        )

    def _make_auditor(self, fsm: Fsm) -> Auditor:
        return Auditor(
            fsm.audit,
            self.watches,
            self.raft,
            self.backend.apply,
            self._metrics,
            node_id=self.node_id,
            folder=self._config.raft_folder,
        )

    def _receive_time(self, server: Address, unix_time_s: float) -> None:
        self._clocks.receive_cluster_time(server, unix_time_s)

    def _receive_host_time(self, server: Address, unix_time_s: float) -> None:
        self._clocks.receive_host_time(server, unix_time_s)

    def _own_tags(self, cluster_id: str) -> dict[str, str]:
        tags = server_tags(
            datacenter=self._config.datacenter,
            node_id=self.node_id,
            rpc_port=self.rpc_port,
            expect=self._config.bootstrap_expect,
            build=CONSUL_API_VERSION,
            is_replica=self.is_replica,
        )
        # Advertise the cluster ID from the start. Another cluster's leader could otherwise mistake equal terms and
        # indexes for the same log, and mix the two.
        return tags | ({CLUSTER_TAG: cluster_id} if cluster_id else {})

    def has_leader(self) -> bool:
        """Return whether this server knows a leader and has applied its log."""
        return self.leadership.leader_id is not None and self.raft.is_caught_up

    def _make_backend(self) -> ServerBackend:
        config = self._config
        backend = ServerBackend(
            config.datacenter,
            reads=self._reads,
            writes=self._writes,
            leader=self._leader,
            remote=self._remote,
            pools=self.pools,
            limits=self.limits,
            overload=self.overload,
            metrics=self._metrics,
            guard=self.guard,
            open_requests=self.open_requests,
            wan_addresses=config.translate_wan_addrs,
            node=config.node_name,
        )
        self._tokens.serve(backend)
        self.leadership.subscribe(self._tokens.owners.note_election)
        return backend

    async def _remove_node(self, call: RemoveNodeCall) -> bool:
        was_admitted = self.store.admissions.get(host_id(call.node)) is not None
        await self.admissions.change(lambda: ((), (host_id(call.node),)))
        was_linked = self._links.force_leave(call.node, prune=call.prune)
        statuses = ("failed", "left") if call.prune else ("failed",)
        if any(one.name == call.node and one.status in statuses for one in self.gossip.members()):
            return await self.gossip.force_leave(call.node, prune=call.prune)
        return was_linked or await self._duties.catalog.remove_unknown(call.node) or was_admitted

    async def _operate_raft(self, call: OperatorCall) -> ServersReport:
        before = self.voters.report().servers if isinstance(call.action, RemoveServer) else ()
        report = await self.voters.operate(call.action)
        removed = {one.address for one in before} - {one.address for one in report.servers}
        await self._member_entries.end_servers(removed)
        return report

    def _add_learning(self) -> None:
        apply, unix_time_s = self._writes.apply_here, self.time.unix_time_s
        learning = LearningKeeper(self.store, apply, unix_time_s)
        pairs = PairKeeper(self.store, apply, partial(self._reads.verify, ReadOptions()), unix_time_s)
        self.backend.answer(LearnCall, learning.learn)
        self.backend.answer(ReportPairsCall, pairs.report)
        self.backend.answer(ListPairsCall, pairs.list)
        self._duties.add(learning.run)
        self._duties.add(pairs.run)

    def _register_handlers(self, sessions: SessionKeeper) -> None:
        """Register the RPC handlers for sessions, certificates, snapshots, bootstrapping and operator actions."""
        config, duties = self._config, self._duties

        async def renew(call: RenewSessionCall) -> Session | None:
            await self._reads.verify(ReadOptions())  # a renewal on a deposed leader would have no effect
            return sessions.renew(call.session_id)

        def has_users_port(node: str) -> bool:
            return may_accept_users((owner_row(self.store.acl, node),), node)

        async def sign(call: SignLeafCall) -> IssuedLeaf:
            if is_revoked(self.store, call.asker.agent):  # a follower that lags may have forwarded the call
                raise Refused(f"the certificate of {call.asker.agent} was revoked")
            requested = requested_identity(call.csr_der)[0].service
            service = requested if call.with_dns_names else None
            zones = [".".join(labels) for labels in config.dns.zones]
            names = leaf_dns_names(service, self.store.config.of_kind, config.datacenter, zones) if service else ()
            if service and runs_mesh_gateway(self.store.catalog.services, call.asker.agent, service, has_users_port):
                names += (API_SERVER_NAME,)
            terms = LeafTerms()
            if requested:  # before any wait, so that a revocation during the wait covers this certificate
                call = with_granted_namespace(self.store, config.datacenter, requested, call)
                terms = leaf_terms(self.store, config.datacenter, requested, call)
                self._tokens.owners.note_certificate(requested, terms.node, terms.names)
            subject = call.namespace, call.service_account
            return await duties.authority.sign(call.csr_der, *subject, names + terms.marks, extends=terms.extends)

        async def settings(_: ServerSettingsCall) -> ServerSettings:
            return ServerSettings(self.node_id, config.own_intention_policy)

        async def proxies() -> Sequence[NodeProxies]:
            return (await self.backend.ask(ProxyStatusCall())).nodes

        own = partial(own_report, config.node_name, self.leadership, self._backups, self.overload)
        archives, streams = self._backups.archives, self.subscriptions.stream_ages_s
        response = self.backend.answer
        self._add_learning()
        response(RemoveNodeCall, self._remove_node)
        response(LinkCall, self._links.handle_link)
        response(LinkRelayCall, self._links.handle_relay)
        response(MembersCall, self._links.handle_members)
        response(JournalCall, self._journal.answer)
        response(RenewSessionCall, renew)
        response(SignLeafCall, sign)
        response(
            SignUserCall, lambda call: duties.authority.sign_user(call.csr_der, self.store.acl.token_of(call.secret))
        )
        response(ConfigureCaCall, lambda call: duties.authority.configure(call.config))
        response(
            SigningRequestCall, lambda call: duties.authority.request_intermediate(call.subject, replaces=call.replaces)
        )
        response(
            ImportIntermediateCall,
            lambda call: duties.authority.import_intermediate(call.chain_pem, None if call.force else proxies),
        )
        response(RetireRootsCall, lambda call: duties.authority.retire_old_roots(None if call.force else proxies))
        response(PrivateKeyCall, partial(self._private_key, KeyRequests(self.store, self.guard, config.datacenter)))
        response(LoginStateCall, LoginState(self.store, self.backend.apply, self.runtime.unix_time_s).answer)
        response(ArchiveCall, archives.answer, has=lambda call: call.archive_id in archives)
        self._proxy_statuses = ProxyStatuses(self, self._metrics)
        self._propagation = PropagationWaits(self, config.node_name, self._pool)
        response(DiagnosticsCall, Diagnostics(self.node_id, self.servers, self._pool, own, streams).answer)
        response(OperatorCall, self._operate_raft)
        response(BootstrapCall, self._bootstrapper.answer)
        response(ServerSettingsCall, settings)
        response(JoinCall, self.agent_authority.join, has=lambda _: not self.agent_authority.has_cluster)
        checker = JoinChecker(self.store, self.agent_authority, self.gossip, config, self.runtime.unix_time_s)
        response(JoinCheckCall, checker.answer)
        admission = DatacenterAdmission(
            self.store,
            config,
            self.agent_authority,
            checker,
            wan=None if self.wan is None else self.wan.gossip,
            remote=self._remote,
            unix_time_s=self.runtime.unix_time_s,
        )
        response(FederateCall, admission.answer)
        response(SetPrimaryCall, self._set_primary)
        response(MeetCall, self.agent_authority.meet)
        response(TrustCall, self._trust.answer)
        response(OlderAgentsCall, self._formats.report_older_agents)
        response(AgentTlsCall, self._operate_agent_tls)
        response(RejoinCall, self.agent_authority.rejoin)

    async def _private_key(self, requests: KeyRequests, call: PrivateKeyCall) -> ConfigEntry:
        entry = await requests.answer(call)
        self._tokens.owners.note_private_key(call.node)
        return entry

    async def _set_primary(self, call: SetPrimaryCall) -> None:
        if self._config.raft_folder is None:
            raise Refused("a server without data_dir cannot change its primary datacenter; set primary_datacenter")
        await self.agent_authority.set_primary(call)

    async def primary_change(self) -> str:
        """Wait until this server must restart to follow another primary datacenter, and describe the change."""
        return await primary_change(
            self._config, self.store, self.watches, self.raft, self.node_id, lambda: self._reads.is_caught_up
        )

    def _make_wan(self, tags: dict[str, str]) -> WanPool | None:
        if self._config.ports.serf_wan == PORT_OFF:
            return None
        return WanPool(
            self._config,
            self._config.gossip_wan,
            tags=tags,
            servers=self.servers,
            lan_members=lambda: self.gossip.members(),
            rng=self.runtime.random_source("gossip-wan"),
            on_event=self._on_wan_gossip,
            admits_stranger=self._admits_to_wan,
        )

    def _on_wan_gossip(self, event: GossipEvent) -> None:
        self._metrics.count(f"mesh.gossip.wan.events.{type(event).__name__}")
        self._remote.handle_event(event)
        self._introductions.handle_event(event)

    def _make_voters(self, raft: RaftConfig) -> VoterReconciler:
        return VoterReconciler(
            raft=self.raft,
            servers=self.servers,
            own_id=self.node_id,
            expect=self._config.bootstrap_expect,
            cluster_of=self._identity.of,
            is_server=partial(proves_server_role, self.port, self._pool),
            formats=self._formats,
            settings=lambda: self.store.autopilot,
            heartbeat_interval_s=raft.heartbeat_interval_s,
            runtime=self.runtime,
        )

    def _make_duties(self, sessions: SessionKeeper) -> LeaderDuties:
        return make_duties(
            self,
            self._config,
            self.runtime,
            writes=self._writes,
            pool=self._pool,
            sessions=sessions,
            tokens=self._tokens,
            begin_agent_tls=self._begin_agent_tls,
            members=self.members,
        )

    async def _begin_agent_tls(self) -> None:
        """Create the agent CA, close the cluster, and exchange CA roots with other datacenters."""
        if self._config.bootstrap_secure and (keys := self.gossip_keys()):
            self._keys.save(keys)  # every other member gets this file when it joins
        await self.agent_authority.ensure(is_secure=self._config.bootstrap_secure)
        is_kept_open = self._config.open_admission or self.store.agent_tls.admission.kept_open_by == "command"
        is_required = self.store.agent_tls.required or self.port.given.verify_incoming
        if is_kept_open and not (is_required or self._config.external_rpc_address):
            _LOG.warning(
                "mTLS is not required between agents: anyone who can reach port %d of a server can read and change "
                "all data; run `mesh secure` to require it",
                self.rpc_port,
            )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._closing.run)
            nursery.start_soon(self._member_entries.run)
            nursery.start_soon(self._introductions.run)

    def _wan_keys(self) -> tuple[bytes, ...]:
        keyring = None if self.wan is None else self.wan.gossip.keyring
        return () if keyring is None else tuple(keyring.keys)

    def _trusts_datacenter(self, name: str) -> bool:
        other = self.port.trust.datacenters.get(name)
        return not self.port.is_closed or (other is not None and other.is_mutual)

    def _server_at(self, address: Address) -> ServerMember | None:
        return super()._server_at(address) or self._remote.at(address)

    def _name_of(self, node_id: str) -> str:
        server = self.servers.get(node_id)
        return "" if server is None else server.name

    def _add_gauges(self) -> None:
        add_state_gauges(
            self._metrics,
            self.store,
            self._config.datacenter,
            is_leader=lambda: self.leadership.is_leader,
            unix_time_s=self.runtime.unix_time_s,
        )
        if self._tokens.copies.is_needed:
            self._metrics.gauge(
                f"{_COPIES}.status", lambda: float(self.leadership.is_leader and self._tokens.copies.is_in_touch())
            )
            self._metrics.gauge(f"{_COPIES}.index", lambda: float(self.store.acl.source.index))
        self._metrics.gauge("consul.raft.leader", lambda: float(self.leadership.is_leader))
        self._metrics.gauge("consul.autopilot.healthy", lambda: float(self.voters.all_healthy()))
        self._metrics.gauge("consul.rpc.connections", lambda: float(self.rpc.connection_count))
        self._metrics.gauge("mesh.subscriptions.waiting", lambda: float(self.rpc.patient.waiting))
        self._metrics.gauge("consul.rpc.queries_blocking", lambda: float(len(self.watches)))
        self._metrics.gauge("consul.raft.commitIndex", lambda: float(self.raft.status.commit_index))
        self._metrics.gauge("consul.raft.appliedIndex", lambda: float(self.raft.status.applied_index))
        add_rpc_gauges(self._metrics, server=self.rpc.counters, raft=self._transport.counters)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run all components until cancelled.

        Raises ConfigError for a port conflict, StorageFailed for a disk error.
        """
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._protect_leadership)
                await nursery.start(self._pool.run)
                await nursery.start(self._transport.run)
                await nursery.start(self.watches.run)
                await nursery.start(self.raft.run)
                await nursery.start(self.rpc.serve, self._listeners)
                if self.wan is not None:
                    await nursery.start(self.wan.run)
                wan_port = 0 if self.wan is None else self.wan.gossip.address[1]
                self.gossip.set_tags({**self.gossip.local_member().tags, WAN_PORT_TAG: str(wan_port)})
                await nursery.start(self.gossip.run)
                await nursery.start(self._bootstrapper.run)
                await nursery.start(self._duties.run)
                nursery.start_soon(self._transport.stay_connected, lambda: self.raft.status.voters)
                nursery.start_soon(self._clocks.run)
                nursery.start_soon(self._links.run)
                nursery.start_soon(self._tokens.run)
                nursery.start_soon(self.open_requests.run)
                nursery.start_soon(self.overload.run)
                nursery.start_soon(self.subscriptions.run)
                nursery.start_soon(self._identity.run)
                nursery.start_soon(self._own_certificate.run)
                nursery.start_soon(self.applicant.run)
                nursery.start_soon(self.host_token.run, self.backend.ask, self.runtime.random_source("host-token"))
                nursery.start_soon(self._auditor.run)
                nursery.start_soon(self._backups.run)
                nursery.start_soon(self._leave_when_revoked)
                nursery.start_soon(self._proxy_statuses.run)
                nursery.start_soon(self._propagation.run)
                nursery.start_soon(self._remote_clusters.run)
                nursery.start_soon(self.peering.port.run)
                nursery.start_soon(self._journal.run, self.backend)
                nursery.start_soon(sample_contact, self._metrics, self.raft)
                nursery.start_soon(self._send_coordinates, self.backend)
                nursery.start_soon(keep_reporting, self.backend, self.authorizers.usage, self._config.node_name)
                nursery.start_soon(self._name_conflicts.run)
                task_status.started()
        finally:
            self.close()

    async def _protect_leadership(self) -> None:
        with postpone_full_collections(lambda: self.leadership.is_leader and len(self.raft.status.voters) > 1):
            await trio.sleep_forever()

    def is_in_place(self) -> bool:
        """Return True if this server has joined as a Raft voter or read replica, or has no cluster to join.

        The agent reports readiness only then, so that a rolling restart does not stop the next server too early.
        """
        others = (server for server in self.servers.all() if server.node_id != self.node_id)
        is_expected = any(server.alive and server.cluster_id for server in others) and not self.leadership.revocation
        status = self.raft.status
        return not is_expected or self.node_id in status.voters or (self.is_replica and self.node_id in status.learners)

    def look_first(self, may_find_others: Callable[[], bool]) -> None:
        """Delay bootstrapping a new cluster while the callback reports that a join may still find an existing one.

        Call this before `run`.
        """
        self._bootstrapper.may_find_others = may_find_others

    def close(self) -> None:
        """Close the RPC port and the Raft store after a failed start. Once `run` is called, it closes them itself."""
        for listener in self._listeners:
            listener.socket.close()
        self._raft_store.close()

    def join_statistics(self) -> dict[str, str]:
        """Return the `join` section of /v1/agent/self, with the messages for a revoked or a waiting server."""
        own = {"revocation": self.leadership.revocation, "founding_advice": self._bootstrapper.founding_advice}
        return super().join_statistics() | own

    def statistics(self) -> dict[str, dict[str, str]]:
        """Return this server's sections of the `Stats` object in /v1/agent/self, with Consul's key names."""
        leader = self._leader.address()
        return {
            "certificate": self._own_certificate_dates(),
            "consul": {
                "acl": self._acl_status(),
                "bootstrap": str(self._config.bootstrap_expect == 1).lower(),
                "known_datacenters": str(len(self.pools.datacenters())),
                "leader": str(self.leadership.is_leader).lower(),
                "leader_addr": "" if leader is None else join_address(leader),
                "server": "true",
            },
            "raft": self.voters.statistics(),
            "runtime": self._clock(),
        }

    def reload(self, limits: Limits) -> None:
        """Apply new request and connection limits."""
        self.overload.mode = limits.overload_mode
        self.limits.reload(limits)
        self.rpc.connections_per_ip_max = limits.rpc_max_conns_per_client

    async def risk_of_leaving(self) -> str:
        """Return why a leave could end the quorum, or ""."""
        if self.leadership.revocation or (self._config.dev_mode and len(self.raft.status.voters) <= 1):
            return ""
        return await departure.risk_of_leaving(self.raft, self.backend, self.node_id, self.members())

    async def leave(self) -> str:
        """Leave gossip and Raft. Return why that is incomplete, or ""."""
        pools = [self.gossip] if self.wan is None else [self.wan.gossip, self.gossip]
        return await departure.leave(
            self.raft, self._leader, pools, self.node_id, (self._config.advertise_address, self.rpc_port)
        )

    async def retire(self) -> None:
        """Prepare to stop: transfer leadership, then give the RPC calls in flight a short time to finish."""
        await departure.retire(self.raft, self._leader, self.rpc)

    async def hand_over(self) -> None:
        """Transfer leadership if this server is the leader, which avoids waiting for an election timeout."""
        await departure.hand_over_leadership(self.raft, self._leader)


class ServerState(NamedTuple):
    """A server's state, and the parts through which it is read, written and authorized."""

    store: Store
    watches: Watches
    reads: LocalReads
    writes: LocalWrites
    guard: Guard


def add_replication(
    config: AgentConfig,
    runtime: Runtime,
    metrics: Metrics,
    state: ServerState,
    backend: ServerBackend,
    duties: LeaderDuties,
    tokens: AclReplicator,
) -> None:
    """Register the RPC handlers, the leader's task and the gauges for the replication of config entries."""
    store, watches, reads, writes, guard = state
    datacenter = config.datacenter
    verify = partial(reads.verify, ReadOptions())
    follower = EntryFollower(
        store,
        watches,
        writes.apply_here,
        lambda call: backend.in_datacenter(config.primary_datacenter).ask(call),
        runtime.random_source("replication"),
        datacenter=datacenter,
        configured=config.primary_datacenter,
        bootstrapped=[entry.key for entry in (*configured_entries(config.bootstrap_entries), *initial_entries(config))],
    )
    feed = EntryFeed(store, watches, verify, runtime.new_uuid, datacenter=datacenter, primary=follower.primary)
    control = ReplicationControl(
        store,
        follower,
        verify,
        lambda call: guard.authorizer(call.asker, call),
        datacenter=datacenter,
        unix_time_s=runtime.unix_time_s,
        tokens=tokens,
    )
    backend.answer(EntryBatchCall, feed.answer)
    backend.answer(ReplicationCall, control.answer)
    duties.add_first(follower.begin)
    duties.add(follower.run)
    if follower.primary:
        metrics.gauge(f"{_GAUGES}.status", lambda: float(follower.is_working))
        metrics.gauge(f"{_GAUGES}.index", lambda: float(follower.index))
        metrics.gauge("mesh.replication.lag_seconds", lambda: follower.lag_s)
