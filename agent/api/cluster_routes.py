"""The routes with which operators, the web UI and controllers configure and observe the cluster.

The imports of endpoints are `lazy`, so that `resolve_lazy_imports` can pause between them.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

from agent.api.parts import AgentParts
from agent.cluster.state.backends.server_calls import Datacenter
from agent.cluster.state.intention_default import DefaultAllow
from agent.cluster.state.usage_reports import report
from agent.common.http.messages import ApiRequest
from agent.common.http.request import Route
from agent.common.rpc.calls import (
    AgentTlsCall,
    ConfigureCaCall,
    EdgesGatherCall,
    EdgesGathered,
    JournalCall,
    OlderAgentsCall,
    OperatorCall,
    PlacesCall,
    ServerDiagnostics,
    StatusCall,
    UsageGatherCall,
)
from mesh.acl.usage import UsageRecord
from mesh.agent_levels import OlderAgents
from mesh.errors import MeshError
from mesh.gossip.members import Member
from mesh.model.query import GetCatalogSummary, ReadOptions
from mesh.model.security.acl import Mode
from mesh.model.summary import CatalogSummary
from mesh.traffic_metrics.report import MetricsRequest
lazy from agent.api.acl.imports import AclImportApi
lazy from agent.api.acl.invitations import InvitationsApi
lazy from agent.api.acl.login import LoginApi
lazy from agent.api.acl.methods import AuthMethodsApi
lazy from agent.api.acl.mode import AclModeApi
lazy from agent.api.acl.oidc import OidcApi
lazy from agent.api.acl.owners import NameOwnersApi
lazy from agent.api.acl.policies import PoliciesApi
lazy from agent.api.acl.replication import ReplicationApi
lazy from agent.api.acl.service_tokens import ServiceTokenApi
lazy from agent.api.acl.tokens import TokensApi
lazy from agent.api.acl.usage import AclUsageApi
lazy from agent.api.common.shared import Shared
lazy from agent.api.coordination.events import EventsApi
lazy from agent.api.disabled import DisabledApi
lazy from agent.api.discovery.coordinates import CoordinatesApi
lazy from agent.api.discovery.internal_ui import InternalUiApi
lazy from agent.api.discovery.prepared_queries import PreparedQueriesApi
lazy from agent.api.discovery.virtual_ips import VirtualIpsApi
lazy from agent.api.local.notifications import NotificationsApi
lazy from agent.api.observability.cluster_tap import ClusterTapApi
lazy from agent.api.observability.egress import EgressApi
lazy from agent.api.observability.health import StatesApi
lazy from agent.api.observability.outdated import OutdatedApi
lazy from agent.api.observability.overview import OverviewApi, security_of
lazy from agent.api.observability.proxies import ProxiesApi
lazy from agent.api.observability.remote_clusters import RemoteClustersApi
lazy from agent.api.observability.route_metrics import RouteMetricsApi
lazy from agent.api.observability.target_reports import TargetReportsApi
lazy from agent.api.observability.traffic import TrafficApi
lazy from agent.api.observability.traffic_metrics import TrafficMetricsApi
lazy from agent.api.observability.workloads import WorkloadsApi
lazy from agent.api.openapi import OpenApi
lazy from agent.api.operations.admissions import AdmissionsApi
lazy from agent.api.operations.agent_tls import AgentTlsApi
lazy from agent.api.operations.datacenters import DatacenterApi
lazy from agent.api.operations.diagnostics import DiagnosticsApi
lazy from agent.api.operations.keyring import KeyringApi
lazy from agent.api.operations.operator import OperatorApi
lazy from agent.api.operations.recovery_key import RecoveryKeyApi
lazy from agent.api.operations.replication import EntryReplicationApi
lazy from agent.api.operations.snapshot import SnapshotApi
lazy from agent.api.service_mesh.canaries import CanariesApi
lazy from agent.api.service_mesh.config_entries import ConfigApi
lazy from agent.api.service_mesh.connect_ca import CaRootsApi, ConnectCaApi
lazy from agent.api.service_mesh.discovery_chain import DiscoveryChainApi
lazy from agent.api.service_mesh.forwarding import ForwardingApi
lazy from agent.api.service_mesh.gateway_status import GatewayStatusApi
lazy from agent.api.service_mesh.gateways import GatewaysApi
lazy from agent.api.service_mesh.intentions import IntentionsApi
lazy from agent.api.service_mesh.learning import LearningApi
lazy from agent.api.service_mesh.owners import OwnersApi
lazy from agent.api.service_mesh.peering import PeeringApi
lazy from agent.api.service_mesh.propagation import PropagationApi
lazy from agent.api.service_mesh.resources import ResourcesApi
lazy from agent.diagnosis.gateway_state import GatewayReader
lazy from agent.diagnosis.stored_pairs import read_pairs
lazy from agent.diagnosis.workloads import MemberTags
lazy from agent.diagnosis.writes.cut_calls import CutCalls


class ClusterRoutes:
    """The builder of these routes."""

    def __init__(self, parts: AgentParts) -> None:
        self._parts = parts
        self._config, self._runtime, self._cache = parts.config, parts.runtime, parts.cache
        self._cluster, self._host = parts.cluster, parts.host

    def routes(self, earlier: Sequence[Route], guarded: Callable[[], Sequence[Route]]) -> tuple[Route, ...]:
        """Build the routes, without ACL checks.

        `earlier` are the API's other routes. `guarded` returns all routes with their ACL checks, once those are added.
        """
        parts = self._parts
        backend, datacenter = parts.cluster.backend, parts.config.datacenter
        routes = (
            *ForwardingApi(backend, datacenter, parts.runtime).routes(),
            *NotificationsApi(parts.cluster.publish_tag, guarded).routes(),
            *EventsApi(parts.events, backend, datacenter).routes(),
            *parts.state_routes(self._state_routes),
            *DisabledApi().routes(),
            *KeyringApi(lambda token, call: backend.on_behalf(token).ask(call)).routes(),
        )
        return *routes, *OpenApi((*earlier, *routes)).routes()

    async def _notes(self, backend: Datacenter, token: str) -> tuple[UsageRecord, ...]:
        """Return the ACL permissions that callers used in ACL mode `warn`, collected from all agents.

        The data from other agents can be a few seconds old.
        """
        await report(self._cluster.backend, self._cluster.authorizers.usage, self._config.node_name)
        return await backend.on_behalf(token).ask(UsageGatherCall())

    def _client_report(self) -> tuple[ServerDiagnostics, ...]:
        """Return this agent's diagnostic report if it is a client agent, which the servers' reports do not cover."""
        if self._config.server:
            return ()
        return (ServerDiagnostics(self._config.node_name, overload=self._cluster.overload.status()),)

    async def _older_agents(self, datacenter: str) -> Sequence[OlderAgents]:
        """Return the older agents that would receive an entry."""
        return await self._cluster.backend.in_datacenter(datacenter).ask(OlderAgentsCall())

    def _state_routes(self, datacenter: str) -> tuple[Route, ...]:
        """Build the routes that are served from a datacenter's replicated state."""
        config, runtime = self._config, self._runtime
        backend, node = self._cluster.backend.in_datacenter(datacenter), config.node_name
        is_own, intentions = datacenter == config.datacenter, self._host.intention_default
        default_allow = intentions.allows if is_own else partial(intentions.allows_in, backend)

        def mode() -> Mode:
            return self._cluster.acl.mode if is_own else "deny"  # the remote servers apply their real mode

        def members() -> MemberTags:
            return {one.name: one.tags for one in self._cluster.members()} if is_own else {}

        def towards(service: str) -> Awaitable[EdgesGathered]:
            return backend.ask(EdgesGatherCall(0.0, service))

        cut_calls = CutCalls(backend, default_allow, members, runtime.unix_time_s)
        gateways = GatewayReader(datacenter, runtime.unix_time_s)
        return (
            *self._acl_routes(backend, datacenter, mode),
            *CoordinatesApi(backend, datacenter, lambda: self._cluster.backend.ask(PlacesCall())).routes(),
            *PreparedQueriesApi(backend, datacenter, runtime, node=node).routes(),
            *IntentionsApi(
                backend, datacenter, runtime, default_allow=default_allow, members=members, cut_calls=cut_calls
            ).routes(),
            *self._observed_routes(backend, datacenter, default_allow, cut_calls),
            *AclUsageApi(
                backend,
                datacenter,
                notes=partial(self._notes, backend),
                edges=lambda since_s: backend.ask(EdgesGatherCall(since_s)),
            ).routes(),
            *ConfigApi(
                backend, datacenter, runtime, members, default_allow=default_allow, cut_calls=cut_calls
            ).routes(),
            *ResourcesApi(
                backend,
                datacenter,
                runtime,
                towards,
                default_allow=default_allow,
                members=members,
                cut_calls=cut_calls,
                gateways=gateways,
                older_agents=partial(self._older_agents, datacenter),
                ask_hosts=backend.ask,
            ).routes(),
            *CanariesApi(backend, datacenter, runtime).routes(),
            *OwnersApi(backend, datacenter, runtime).routes(),
            *PeeringApi(backend, datacenter).routes(),
            *GatewayStatusApi(backend, datacenter, gateways).routes(),
            *TargetReportsApi(datacenter, towards).routes(),
            *OutdatedApi(lambda token, call: backend.on_behalf(token).ask(call)).routes(),
            *ClusterTapApi(lambda token: backend.on_behalf(token).ask, runtime).routes(),
            *self._ca_routes(backend, datacenter),
            *DiscoveryChainApi(backend, datacenter).routes(),
            *GatewaysApi(backend, datacenter, node=node, domain=config.dns.domain).routes(),
            *self._views(backend, datacenter),
            *InternalUiApi(backend, datacenter, default_allow=default_allow).routes(),
            *VirtualIpsApi(backend, datacenter).routes(),
            *SnapshotApi(
                backend,
                datacenter,
                runtime,
                part=lambda token, call: backend.on_behalf(token).ask(call),
                folder=config.data_dir or None,
                cut_calls=cut_calls,
            ).routes(),
            *DiagnosticsApi(
                lambda token, call: backend.on_behalf(token).ask(call), self._client_report if is_own else tuple
            ).routes(),
            *DatacenterApi(lambda token, call: backend.on_behalf(token).ask(call)).routes(),
            *EntryReplicationApi(lambda token, call: backend.on_behalf(token).ask(call)).routes(),
            *AdmissionsApi(lambda token, action: backend.on_behalf(token).ask(AgentTlsCall(action))).routes(),
            *AgentTlsApi(lambda token, action: backend.on_behalf(token).ask(AgentTlsCall(action))).routes(),
            *OperatorApi(
                backend, datacenter, lambda token, action: backend.on_behalf(token).ask(OperatorCall(action))
            ).routes(),
        )

    def _ca_routes(self, backend: Datacenter, datacenter: str) -> tuple[Route, ...]:
        """Build the routes of the service CA and of the recovery key."""
        return (
            *ConnectCaApi(
                backend,
                datacenter,
                self._cache,
                configure=lambda token, wanted: backend.on_behalf(token).ask(ConfigureCaCall(wanted)),
            ).routes(),
            *CaRootsApi(backend).routes(),
            *RecoveryKeyApi(backend).routes(),
        )

    def _acl_routes(self, backend: Datacenter, datacenter: str, mode: Callable[[], Mode]) -> tuple[Route, ...]:
        """Build the routes for tokens, policies, roles and logins."""
        runtime = self._runtime
        return (
            *TokensApi(
                backend,
                datacenter,
                runtime,
                self._config.acl,
                mode=mode,
                node=self._config.node_name,
                unix_time_s=self._cluster.time.unix_time_s,
                make_first=backend.ask,
                copies=backend.ask,
            ).routes(),
            *ReplicationApi(backend, datacenter, runtime, mode=mode, ask=backend.ask).routes(),
            *PoliciesApi(backend, datacenter, runtime, mode=mode).routes(),
            *AuthMethodsApi(backend, datacenter, runtime, mode=mode).routes(),
            *AclImportApi(backend, datacenter, runtime, mode=mode, unix_time_s=self._cluster.time.unix_time_s).routes(),
            *LoginApi(backend, datacenter, runtime, mode=mode, login=backend.ask, logout=backend.ask).routes(),
            *InvitationsApi(backend, datacenter, runtime, mode=mode).routes(),
            *OidcApi(backend, datacenter, runtime, mode=mode, ask=backend.ask).routes(),
            *ServiceTokenApi(self._config.node_name, lambda token, call: backend.on_behalf(token).ask(call)).routes(),
            *NameOwnersApi(backend, self._cluster.acl.authorizer, self._config.node_name, self._server_token).routes(),
            *AclModeApi(backend, datacenter).routes(),
        )

    def _observed_routes(
        self, backend: Datacenter, datacenter: str, default_allow: DefaultAllow, cut_calls: CutCalls
    ) -> tuple[Route, ...]:
        """Build the routes that compare rules with observed calls."""
        traffic = TrafficApi(
            backend,
            datacenter,
            cut_calls=cut_calls,
            gather=lambda token, since_s, services: backend.on_behalf(token).ask(
                EdgesGatherCall(since_s, services=services)
            ),
            observed_here=self._host.traffic.observed,
            node=self._config.node_name,
            default_allow=default_allow,
            pairs=partial(read_pairs, backend),
        )
        learning = LearningApi(backend, default_allow, self._config.node_name)
        return *traffic.routes(), *learning.routes()

    def _server_token(self) -> str:
        return self._cluster.host_token.secret if self._config.server else ""

    def _views(self, backend: Datacenter, datacenter: str) -> tuple[Route, ...]:
        """Build the dashboard routes: overview, traffic, health and history."""
        journal = Shared(partial(backend.ask, JournalCall()))

        def signals(requested: MetricsRequest) -> Awaitable[EdgesGathered]:
            return backend.ask(EdgesGatherCall(0.0, signals=requested))

        async def read_catalog(request: ApiRequest) -> CatalogSummary:
            return (await backend.on_behalf(request.token).read(GetCatalogSummary(), ReadOptions())).value

        remote_security = Shared(partial(security_of, backend))

        async def security() -> tuple[Mode, bool]:
            if datacenter == self._config.datacenter:
                return self._cluster.acl.mode, self._cluster.port.is_closed
            return await remote_security()

        async def members() -> Sequence[Member]:
            if datacenter != self._config.datacenter:
                return ()
            with suppress(MeshError):
                return await self._cluster.all_members()
            return self._cluster.members()

        status = Shared(partial(backend.ask, StatusCall()))
        overview = OverviewApi(
            backend, datacenter, self._cache, status=status, journal=journal, security=security, runtime=self._runtime
        )
        traffic = TrafficMetricsApi(datacenter, signals, journal, self._runtime, read_catalog)
        return (
            *overview.routes(),
            *traffic.routes(),
            *StatesApi(
                backend,
                overview=overview.overview,
                traffic=traffic.traffic,
                status=status,
                journal=journal,
                members=members,
                routing_problems=DiscoveryChainApi(backend, datacenter).routing_problems,
            ).routes(),
            *RouteMetricsApi(datacenter, lambda token, call: backend.on_behalf(token).ask(call)).routes(),
            *EgressApi(datacenter, signals, partial(read_pairs, backend)).routes(),
            *ProxiesApi(lambda token, call: backend.on_behalf(token).ask(call)).routes(),
            *PropagationApi(
                backend, self._host.propagation if datacenter == self._config.datacenter else None
            ).routes(),
            *RemoteClustersApi(backend, datacenter, self._cache).routes(),
            *WorkloadsApi(backend, datacenter, self._cache).routes(),
        )
