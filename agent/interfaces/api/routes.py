"""Assembly of an agent's HTTP API: creates each endpoint family with its dependencies."""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from agent.cluster.acl.host_token import FILE as HOST_TOKEN_FILE
from agent.cluster.acl.resolver import Resolver
from agent.cluster.client import ClientCluster
from agent.cluster.gossip.user_events import UserEvents
from agent.cluster.state.backends.server_calls import Datacenter
from agent.cluster.state.guard import AuthorizerLookup
from agent.cluster.state.intention_default import DefaultAllow
from agent.cluster.state.last_known import LastKnown
from agent.cluster.state.read_cache import ReadCache
from agent.cluster.state.request_limits import Operation, RequestLimits
from agent.cluster.state.usage_reports import report
from agent.common.config import AgentConfig
from agent.common.http.messages import ApiRequest, Reply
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
    RemoveDatacenterCall,
    ServerDiagnostics,
    StatusCall,
    UsageGatherCall,
)
from agent.common.telemetry.metrics import MergedMetrics, Metrics
from agent.host.expiry import host_expiry
from agent.host.host import Host
from agent.host.services.registrants import WithRegistrants
from agent.interfaces.analysis.cut_calls import CutCalls
from agent.interfaces.analysis.gateway_state import GatewayReader
from agent.interfaces.analysis.stored_pairs import read_pairs
from agent.interfaces.analysis.workloads import MemberTags
from agent.interfaces.api.acl.imports import AclImportApi
from agent.interfaces.api.acl.invitations import InvitationsApi
from agent.interfaces.api.acl.login import LoginApi
from agent.interfaces.api.acl.methods import AuthMethodsApi
from agent.interfaces.api.acl.mode import AclModeApi
from agent.interfaces.api.acl.oidc import OidcApi
from agent.interfaces.api.acl.owners import NameOwnersApi
from agent.interfaces.api.acl.policies import PoliciesApi
from agent.interfaces.api.acl.replication import ReplicationApi
from agent.interfaces.api.acl.service_tokens import ServiceTokenApi
from agent.interfaces.api.acl.tokens import TokensApi
from agent.interfaces.api.acl.usage import AclUsageApi
from agent.interfaces.api.common.datacenters import Datacenters
from agent.interfaces.api.common.shared import Shared
from agent.interfaces.api.coordination.events import EventsApi
from agent.interfaces.api.coordination.kv import KvApi
from agent.interfaces.api.coordination.sessions import SessionsApi
from agent.interfaces.api.coordination.transactions import TransactionsApi
from agent.interfaces.api.disabled import DisabledApi
from agent.interfaces.api.discovery.catalog import CatalogApi
from agent.interfaces.api.discovery.coordinates import CoordinatesApi
from agent.interfaces.api.discovery.health import HealthApi
from agent.interfaces.api.discovery.internal_ui import InternalUiApi
from agent.interfaces.api.discovery.prepared_queries import PreparedQueriesApi
from agent.interfaces.api.discovery.virtual_ips import VirtualIpsApi
from agent.interfaces.api.local.agent_api import AgentApi, RequestLeave
from agent.interfaces.api.local.connect import AgentConnectApi
from agent.interfaces.api.local.drain import wait_until_idle
from agent.interfaces.api.local.internal_errors import InternalErrorsApi
from agent.interfaces.api.local.maintenance import AgentMaintenanceApi
from agent.interfaces.api.local.notifications import NotificationsApi
from agent.interfaces.api.local.proxy import AgentProxyApi
from agent.interfaces.api.local.proxy_owner import ProxyOwnerApi
from agent.interfaces.api.local.proxy_status import ProxyStatusApi
from agent.interfaces.api.local.services import AgentServicesApi
from agent.interfaces.api.local.streams import AgentStreamsApi
from agent.interfaces.api.local.tokens import AgentTokensApi
from agent.interfaces.api.local.workers import AgentWorkersApi, replaced_rows
from agent.interfaces.api.local.workloads import AgentWorkloadsApi
from agent.interfaces.api.middleware.denial_advice import DenialAdvice
from agent.interfaces.api.middleware.early_denial import denying_early
from agent.interfaces.api.middleware.permissions import with_permission_checks
from agent.interfaces.api.middleware.read_admission import with_overload_protection
from agent.interfaces.api.middleware.revocation import with_revocation
from agent.interfaces.api.observability.cluster_tap import ClusterTapApi
from agent.interfaces.api.observability.egress import EgressApi
from agent.interfaces.api.observability.health import StatesApi
from agent.interfaces.api.observability.outdated import OutdatedApi
from agent.interfaces.api.observability.overview import OverviewApi, security_of
from agent.interfaces.api.observability.proxies import ProxiesApi
from agent.interfaces.api.observability.remote_clusters import RemoteClustersApi
from agent.interfaces.api.observability.route_metrics import RouteMetricsApi
from agent.interfaces.api.observability.target_reports import TargetReportsApi
from agent.interfaces.api.observability.traffic import TrafficApi
from agent.interfaces.api.observability.traffic_metrics import TrafficMetricsApi
from agent.interfaces.api.observability.workloads import WorkloadsApi
from agent.interfaces.api.openapi import OpenApi
from agent.interfaces.api.operations.agent_tls import AgentTlsApi
from agent.interfaces.api.operations.datacenters import DatacenterApi
from agent.interfaces.api.operations.diagnostics import DiagnosticsApi
from agent.interfaces.api.operations.keyring import KeyringApi
from agent.interfaces.api.operations.operator import OperatorApi
from agent.interfaces.api.operations.other_datacenters import OtherDatacentersApi
from agent.interfaces.api.operations.recovery_key import RecoveryKeyApi
from agent.interfaces.api.operations.replication import EntryReplicationApi
from agent.interfaces.api.operations.snapshot import SnapshotApi
from agent.interfaces.api.operations.status import StatusApi
from agent.interfaces.api.service_mesh.canaries import CanariesApi
from agent.interfaces.api.service_mesh.config_entries import ConfigApi
from agent.interfaces.api.service_mesh.connect_ca import CaRootsApi, ConnectCaApi
from agent.interfaces.api.service_mesh.discovery_chain import DiscoveryChainApi
from agent.interfaces.api.service_mesh.forwarding import ForwardingApi
from agent.interfaces.api.service_mesh.gateway_status import GatewayStatusApi
from agent.interfaces.api.service_mesh.gateways import GatewaysApi
from agent.interfaces.api.service_mesh.intentions import IntentionsApi
from agent.interfaces.api.service_mesh.label_callers import LabelCallersApi
from agent.interfaces.api.service_mesh.learning import LearningApi
from agent.interfaces.api.service_mesh.owners import OwnersApi
from agent.interfaces.api.service_mesh.peering import PeeringApi
from agent.interfaces.api.service_mesh.propagation import PropagationApi
from agent.interfaces.api.service_mesh.resources import ResourcesApi
from agent.system.runtime import Runtime
from mesh.acl.usage import UsageRecord
from mesh.agent_levels import OlderAgents
from mesh.errors import MeshError
from mesh.gossip.members import Member
from mesh.model.acl import Mode
from mesh.model.catalog import Service
from mesh.model.query import GetCatalogSummary, ReadOptions
from mesh.model.summary import CatalogSummary
from mesh.traffic_metrics.report import MetricsRequest

if TYPE_CHECKING:
    from agent.server.server import ServerCluster


def _is_lookup(route: Route) -> bool:
    return route.method == "GET" and route.pattern.startswith(("/v1/health/", "/v1/catalog/"))


class Api:
    """The builder of all HTTP API routes of an agent."""

    def __init__(
        self,
        config: AgentConfig,
        runtime: Runtime,
        cluster: ServerCluster | ClientCluster,
        host: Host,
        cache: ReadCache,
        metrics: Metrics,
        last_known: LastKnown | None = None,
        readers: Resolver | None = None,
    ) -> None:
        """`last_known` answers lookups without a server, and `readers` resolves their tokens."""
        self._last_known = last_known
        readers = readers or cluster.acl
        self._readers = AuthorizerLookup(readers, cluster.judge.usage, default_token=cluster.judge.default_token)
        self._config = config
        self._runtime = runtime
        self._cluster = cluster
        self._host = host
        self._cache = cache
        self._metrics = metrics

    def routes(
        self,
        events: UserEvents,
        *,
        request_leave: RequestLeave,
        reload: Callable[[], Awaitable[str]],
        reload_error: Callable[[], str] = str,
    ) -> tuple[Route, ...]:
        """Return all routes of the HTTP API, with ACL checks applied.

        `request_leave` makes the agent leave the cluster, and `reload` reloads its configuration. `reload_error`
        returns why the latest reload failed, or "".
        """
        config, runtime, cluster, host = self._config, self._runtime, self._cluster, self._host
        name_owners = NameOwnersApi(cluster.backend, cluster.acl.rights, config.node_name, contact=host.contact)
        backend, datacenter = cluster.backend, config.datacenter
        agent = AgentApi(
            config,
            runtime,
            node=lambda: host.node,
            state=host.state,
            gossip=cluster.gossip,
            wan=None if cluster.wan is None else cluster.wan.gossip,
            metrics=MergedMetrics(self._metrics, lambda: host.workers.stats(host.external_traffic)),
            examples=host.workers.examples,
            server_statistics=lambda: (
                self._statistics() | {"reload": {"last_error": reload_error()}, "jwks": host.key_sets.statistics()}
            ),
            request_leave=request_leave,
            reload=reload,
            xds_ports=lambda: host.external.ports,
            all_members=cluster.all_members,
            join_lan=cluster.join,
            remove_node=lambda token, call: backend.on_behalf(token).ask(call),
            remove_datacenter=lambda token, name: backend.on_behalf(token).ask(RemoveDatacenterCall(name)),
        )
        routes: tuple[Route, ...] = (
            *agent.routes(),
            *AgentServicesApi(
                host.state,
                host.sidecars,
                host.checks,
                runtime,
                datacenter,
                on_register=self._note_registration,
                on_deregister=host.records.note_deregistration,
                written=host.written,
                gateway_tokens=host.gateway_tokens,
                workloads=host.workloads,
                auto_sidecars=host.auto_sidecars,
            ).routes(),
            *AgentProxyApi(
                host.views,
                host.proxy_problems,
                runtime,
                datacenter,
                host.external,
                host.views.sandbox_gaps,
                lambda: replaced_rows(host.workers),
            ).routes(),
            *AgentConnectApi(
                backend,
                datacenter,
                host.leaves,
                runtime,
                default_allow=host.intention_default.allows,
                cache=self._cache,
                services=host.state.services,
            ).routes(),
            *AgentMaintenanceApi(
                host.state, written=host.written, callers_gone=partial(wait_until_idle, host)
            ).routes(),
            *AgentStreamsApi(self._metrics, runtime).routes(),
            *ForwardingApi(backend, datacenter, runtime).routes(),
            *ProxyOwnerApi(host).routes(),
            *ProxyStatusApi(host).routes(),
            *AgentWorkloadsApi(backend, host.workloads, name_owners.ensure_owned, name_owners.ensure_project).routes(),
            *LabelCallersApi(backend.on_behalf, config.node_name, runtime.unix_time_s).routes(),
            *AgentWorkersApi(host.workers).routes(),
            *InternalErrorsApi().routes(),
            *NotificationsApi(cluster.publish_tag, lambda: guarded).routes(),
            *AgentTokensApi(cluster.tokens, lambda: cluster.acl.mode).routes(),
            *EventsApi(events, backend, datacenter).routes(),
            *Datacenters(datacenter, self._limited_routes).routes(),
            *DisabledApi().routes(),
            *KeyringApi(lambda token, call: backend.on_behalf(token).ask(call)).routes(),
        )
        guarded: tuple[Route, ...] = tuple(self._with_acls((*routes, *OpenApi(routes).routes())))
        return self._with_advice(tuple(self._with_revocation(guarded)))

    def _with_revocation(self, routes: Sequence[Route]) -> Iterator[Route]:
        config, usual = self._config, self._cluster.open_requests
        of_readers = usual.with_lookup(self._readers)
        for route in routes:
            requests = of_readers if _is_lookup(route) else usual
            yield from with_revocation((route,), requests, node=config.node_name, datacenter=config.datacenter)

    def _note_registration(self, token: str, services: Sequence[Service]) -> None:
        self._host.registrants.add(token or self._cluster.tokens.default, services)
        self._host.denials.note_registration(token, services)

    def _with_acls(self, routes: Sequence[Route]) -> Iterator[Route]:
        """Add the ACL checks. Only lookups and the routes that write registrations accept a stored token."""
        config, usual = self._config, self._cluster.judge
        resolver = WithRegistrants(self._cluster.acl, self._host.registrants)
        with_stored = AuthorizerLookup(resolver, usual.usage, default_token=usual.default_token)
        paths = "/v1/agent/check/", *(f"/v1/agent/service/{verb}" for verb in ("register", "deregister", "maintenance"))
        for route in routes:
            lookup = with_stored if route.pattern.startswith(paths) else self._readers if _is_lookup(route) else usual
            yield from with_permission_checks(
                denying_early((route,), lookup, config.datacenter), lookup, config.node_name
            )

    def _with_advice(self, routes: Sequence[Route]) -> tuple[Route, ...]:
        config, cluster = self._config, self._cluster
        return DenialAdvice(
            cluster.judge,
            f"{config.data_dir}/{HOST_TOKEN_FILE}",
            self._host.denials,
            datacenter=config.datacenter,
            is_server=config.server,
            host_token=lambda: config.data_dir and cluster.host_token.secret,
        ).wrap(routes)

    def _statistics(self) -> dict[str, dict[str, str]]:
        """Return the cluster statistics for /v1/agent/self, with the default policies and the last join error."""
        intentions, acl = self._host.intention_default, self._cluster.acl
        policies = {"intentions": intentions.displayed or "deny", "cluster_intentions": intentions.of_cluster or ""}
        return self._cluster.statistics() | {
            "default_policy": policies | {"acl": "" if acl.mode == "off" else acl.default},
            "join": self._cluster.join_statistics(),
            "expiry": host_expiry(self._host, self._cluster.time.unix_time_s()),
            "discovery": self._last_known.statistics() if self._last_known else {},
        }

    async def _notes(self, backend: Datacenter, token: str) -> tuple[UsageRecord, ...]:
        """Return the ACL permissions that callers used in ACL mode `warn`, collected from all agents.

        The data from other agents can be a few seconds old.
        """
        await report(self._cluster.backend, self._cluster.judge.usage, self._config.node_name)
        return await backend.on_behalf(token).ask(UsageGatherCall())

    def _limited_routes(self, datacenter: str) -> tuple[Route, ...]:
        """Build the routes that access a datacenter's state, with overload protection and a server's rate limits."""
        overload, node, token = self._cluster.overload, self._config.node_name, self._cluster.judge.default_token
        routes = tuple(
            with_overload_protection(route, overload, node, token) for route in self._state_routes(datacenter)
        )
        if isinstance(self._cluster, ClientCluster):
            return routes
        return tuple(_with_rate_limit(route, self._cluster.limits) for route in routes)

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
            *self._discovery_routes(backend, datacenter),
            *KvApi(backend, datacenter, value_bytes_max=config.limits.kv_max_value_size).routes(),
            *TransactionsApi(
                backend,
                datacenter,
                value_bytes_max=config.limits.kv_max_value_size,
                body_bytes_max=config.limits.txn_max_req_len,
            ).routes(),
            *SessionsApi(backend, datacenter, runtime, node=node, ttl_s_min=config.session_ttl_min_s).routes(),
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
            ).routes(),
            *DiagnosticsApi(
                lambda token, call: backend.on_behalf(token).ask(call), self._client_report if is_own else tuple
            ).routes(),
            *DatacenterApi(lambda token, call: backend.on_behalf(token).ask(call)).routes(),
            *EntryReplicationApi(lambda token, call: backend.on_behalf(token).ask(call)).routes(),
            *AgentTlsApi(lambda token, action: backend.on_behalf(token).ask(AgentTlsCall(action))).routes(),
            *OperatorApi(
                backend, datacenter, lambda token, action: backend.on_behalf(token).ask(OperatorCall(action))
            ).routes(),
        )

    def _discovery_routes(self, backend: Datacenter, datacenter: str) -> tuple[Route, ...]:
        """Build the routes by which applications find services."""
        node, last_known = self._config.node_name, self._last_known if datacenter == self._config.datacenter else None
        return (
            *StatusApi(backend, datacenter, last_known=last_known).routes(),
            *OtherDatacentersApi(backend).routes(),
            *CatalogApi(backend, datacenter, self._cache, node=node, last_known=last_known).routes(),
            *HealthApi(backend, datacenter, self._cache, node=node, last_known=last_known).routes(),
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
            *NameOwnersApi(backend, self._cluster.acl.rights, self._config.node_name, self._server_token).routes(),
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
            gather=lambda token, since_s: backend.on_behalf(token).ask(EdgesGatherCall(since_s)),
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


def _with_rate_limit(route: Route, limits: RequestLimits) -> Route:
    """Return the route wrapped with the server's rate limit for reads or for writes, depending on the route.

    Routes under /v1/status and /v1/operator are returned unchanged, so that they stay usable during an outage.
    """
    if route.pattern.startswith(("/v1/status/", "/v1/operator/")):
        return route
    is_read = route.method == "GET" or route.pattern.startswith("/v1/discovery-chain/")
    operation: Operation = "read" if is_read else "write"
    name, check, inner = f"{route.method} {route.pattern}", limits.check, route.handler

    def handler(request: ApiRequest) -> Reply:
        check(operation, name)
        return inner(request)

    return replace(route, handler=handler)
