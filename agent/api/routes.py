"""Assembly of an agent's HTTP API.

An agent starts with the routes that register services and report its state, which is all that a pod needs. It loads
`host_routes` at the first request that those do not match, and then `cluster_routes` likewise.
"""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial

from agent.api.local.agent_api import AgentApi, RequestLeave
from agent.api.local.drain import wait_until_idle
from agent.api.local.maintenance import AgentMaintenanceApi
from agent.api.local.proxy_status import ProxyStatusApi
from agent.api.local.services import AgentServicesApi
from agent.api.local.workers import AgentWorkersApi
from agent.api.middleware.denial_advice import DenialAdvice
from agent.api.middleware.early_denial import denying_early
from agent.api.middleware.permissions import with_permission_checks
from agent.api.middleware.revocation import with_revocation
from agent.api.parts import AgentParts
from agent.cluster.acl.offline import Fallback, OfflineResolver
from agent.cluster.state.guard import AuthorizerLookup
from agent.common.http.late_routes import LateRoutes
from agent.common.http.request import Route
from agent.common.rpc.calls import RemoveDatacenterCall
from agent.common.telemetry.metrics import MergedMetrics
from agent.host.expiry import host_expiry
from agent.system.late_imports import resolve_lazy_imports
from mesh.model.catalog import Service
lazy import agent.api.cluster_routes as cluster_routes
lazy import agent.api.host_routes as host_routes

_PREFIX = "/v1/"
_REGISTRATION_PATHS = (
    "/v1/agent/check/",
    *(f"/v1/agent/service/{verb}" for verb in ("register", "deregister", "maintenance")),
)


def _is_lookup(route: Route) -> bool:
    return route.method == "GET" and route.pattern.startswith(("/v1/health/", "/v1/catalog/"))


class Api:
    """All routes of an agent's HTTP API, with ACL checks: `routes` from the start, and the groups in `late`."""

    def __init__(
        self,
        parts: AgentParts,
        lookups: Fallback,
        *,
        request_leave: RequestLeave,
        reload: Callable[[], Awaitable[str]],
        reload_error: Callable[[], str],
    ) -> None:
        """`lookups` has the tokens that may make lookups without a server.

        `request_leave` makes the agent leave the cluster, and `reload` reloads its configuration. `reload_error`
        returns why the latest reload failed, or "".
        """
        config, runtime, cluster, host = parts.config, parts.runtime, parts.cluster, parts.host
        backend, datacenter = cluster.backend, config.datacenter
        self._parts = parts
        self._for_lookups = self._with_fallback(lookups)
        self._open_lookups = parts.cluster.open_requests.with_lookup(self._for_lookups)
        self._for_registrations = self._with_fallback(host.registrants.fallback())
        self._unguarded: list[Route] = []  # all that are loaded
        self._guarded: list[Route] = []
        agent = AgentApi(
            config,
            runtime,
            node=lambda: host.node,
            state=host.state,
            gossip=cluster.gossip,
            wan=None if cluster.wan is None else cluster.wan.gossip,
            metrics=MergedMetrics(parts.metrics, lambda: host.workers.stats(host.external_traffic)),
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
        routes = (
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
            *AgentMaintenanceApi(
                host.state, written=host.written, callers_gone=partial(wait_until_idle, host)
            ).routes(),
            *ProxyStatusApi(host).routes(),
            *AgentWorkersApi(host.workers).routes(),
        )
        self.routes = self._add(routes)
        self.late = LateRoutes(_PREFIX, self._load_host_routes), LateRoutes(_PREFIX, self._load_cluster_routes)

    async def all_routes(self) -> tuple[Route, ...]:
        """Load and return all routes. Raises Overloaded."""
        return *self.routes, *[route for group in self.late for route in await group.routes()]

    async def _load_host_routes(self) -> tuple[Route, ...]:
        await resolve_lazy_imports(host_routes)
        return self._add(host_routes.host_routes(self._parts))

    async def _load_cluster_routes(self) -> tuple[Route, ...]:
        await resolve_lazy_imports(cluster_routes)
        return self._add(cluster_routes.ClusterRoutes(self._parts).routes(self._unguarded, lambda: self._guarded))

    def _add(self, routes: Sequence[Route]) -> tuple[Route, ...]:
        """Record routes as loaded, and return them as they are served."""
        guarded = tuple(self._with_acls(routes))
        self._unguarded += routes
        self._guarded += guarded
        return self._with_advice(tuple(self._with_revocation(guarded)))

    def _with_revocation(self, routes: Sequence[Route]) -> Iterator[Route]:
        config, usual = self._parts.config, self._parts.cluster.open_requests
        for route in routes:
            requests = self._open_lookups if _is_lookup(route) else usual
            yield from with_revocation((route,), requests, node=config.node_name, datacenter=config.datacenter)

    def _note_registration(self, token: str, services: Sequence[Service]) -> None:
        self._parts.host.registrants.add(token or self._parts.cluster.tokens.default, services)
        self._parts.host.denials.note_registration(token, services)

    def _with_fallback(self, fallback: Fallback) -> AuthorizerLookup:
        cluster = self._parts.cluster
        resolver = OfflineResolver(cluster.acl, fallback)
        return AuthorizerLookup(resolver, cluster.authorizers.usage, default_token=cluster.authorizers.default_token)

    def _authorizers_for(self, route: Route) -> AuthorizerLookup:
        """Return the lookup for a route's purpose. Only registrations and lookups accept a stored token."""
        if route.pattern.startswith(_REGISTRATION_PATHS):
            return self._for_registrations
        return self._for_lookups if _is_lookup(route) else self._parts.cluster.authorizers

    def _with_acls(self, routes: Sequence[Route]) -> Iterator[Route]:
        config = self._parts.config
        for route in routes:
            lookup = self._authorizers_for(route)
            yield from with_permission_checks(
                denying_early((route,), lookup, config.datacenter), lookup, config.node_name
            )

    def _with_advice(self, routes: Sequence[Route]) -> tuple[Route, ...]:
        config, cluster = self._parts.config, self._parts.cluster
        return DenialAdvice(
            cluster.authorizers,
            cluster.host_token.file,
            self._parts.host.denials,
            datacenter=config.datacenter,
            is_server=config.server,
            admin="root" if config.is_installed else "the agent's user",
            host_token=lambda: config.data_dir and cluster.host_token.secret,
        ).wrap(routes)

    def _statistics(self) -> dict[str, dict[str, str]]:
        """Return the cluster statistics for /v1/agent/self, with the default policies and the last join error."""
        intentions, acl = self._parts.host.intention_default, self._parts.cluster.acl
        policies = {"intentions": intentions.displayed or "deny", "cluster_intentions": intentions.of_cluster or ""}
        return self._parts.cluster.statistics() | {
            "default_policy": policies | {"acl": "" if acl.mode == "off" else acl.default},
            "join": self._parts.cluster.join_statistics(),
            "expiry": host_expiry(self._parts.host, self._parts.cluster.time.unix_time_s()),
            "discovery": self._parts.last_known.statistics(),
        }
