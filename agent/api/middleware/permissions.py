"""The ACL permission of each endpoint. Every route needs an entry here, or the agent does not start.

Servers authorize access to the cluster's state (`agent.state.guard`); for those routes the entry documents what they
require. The agent authorizes all other routes: either here, by a name in the path, or in the handler, with
`request.rights`.
"""

from collections.abc import Iterable, Mapping
from typing import Final, Literal, NamedTuple

from msgspec.structs import replace

from agent.http.request import ApiRequest, ApiResponse, Handler, Reply, Route
from agent.rpc.calls import Principal
from agent.state.guard import Judge
from mesh.acl.rights import ALL_RIGHTS, Access, Rights
from mesh.model.acl import Resource

Where = Literal["servers", "agent", "handler", "local handler"]
Without = Literal["refused", "less"]

AGENT: Final = "*agent"
"""A placeholder for this agent's node name."""
ALL: Final = "*all"
"""A placeholder that requires the permission on all names."""


class Need(NamedTuple):
    """One ACL permission that an endpoint requires, such as `service:write`.

    The field `name` identifies the object that the permission must cover. It is a path parameter such as `:service`,
    `*agent` for this agent's node, `*all` for every object, or "" if the name comes from elsewhere in the request.
    """

    resource: Resource
    access: Access
    name: str = ""


class Permission(NamedTuple):
    """The ACL permissions that an endpoint requires, and how they are enforced.

    A caller must have every permission in the field `needs`. The field `where` is the component that checks them:
    "servers", "agent", "handler", or "local handler", which leaves a request with `?dc=` to the servers. The field
    `without` is the outcome for a caller that lacks them: "refused" denies the request, and "less" filters the results.
    """

    needs: tuple[Need, ...] = ()
    where: Where = "servers"
    without: Without = "refused"

    def __str__(self) -> str:
        text = " and ".join(f"`{need.resource}:{need.access}`" for need in self.needs)
        return text if self.without == "refused" else f"{text} (results are filtered)"


ANYBODY: Final = Permission()


def _here(resource: Resource, access: Access, name: str = "") -> Permission:
    return Permission((Need(resource, access, name),), "agent")


def _handler(resource: Resource, access: Access, without: Without = "refused") -> Permission:
    return Permission((Need(resource, access),), "handler", without)


def _servers(resource: Resource, access: Access, name: str = "") -> Permission:
    return Permission((Need(resource, access, name),))


def _rows(*resources: Resource) -> Permission:
    return Permission(tuple(Need(resource, "read") for resource in resources), "servers", "less")


_INSTANCES: Final = _rows("service", "node")

PERMISSIONS: Final[Mapping[tuple[str, str], Permission]] = {
    # This agent
    ("GET", "/v1/openapi.json"): ANYBODY,
    ("GET", "/v1/agent/version"): ANYBODY,
    ("GET", "/v1/agent/self"): _here("agent", "read", AGENT),
    ("GET", "/v1/agent/host"): _here("operator", "read"),
    ("GET", "/v1/agent/metrics"): _here("agent", "read", AGENT),
    ("GET", "/v1/agent/metrics/stream"): _here("agent", "read", AGENT),
    ("GET", "/v1/agent/monitor"): _here("agent", "read", AGENT),
    ("GET", "/v1/agent/members"): _handler("node", "read", "less"),
    ("PUT", "/v1/agent/join/:address"): _here("agent", "write", AGENT),
    ("PUT", "/v1/agent/leave"): _here("agent", "write", AGENT),
    ("PUT", "/v1/agent/reload"): _here("agent", "write", AGENT),
    ("PUT", "/v1/agent/force-leave/:node"): _here("operator", "write"),
    ("PUT", "/v1/agent/token/:type"): _here("agent", "write", AGENT),
    ("PUT", "/v1/agent/maintenance"): _here("node", "write", AGENT),
    ("PUT", "/v1/agent/service/maintenance/:id"): _handler("service", "write"),
    ("GET", "/v1/agent/services"): _handler("service", "read", "less"),
    ("GET", "/v1/agent/service/:id"): _handler("service", "read"),
    ("PUT", "/v1/agent/service/register"): _handler("service", "write"),
    ("PUT", "/v1/agent/service/deregister/:id"): _handler("service", "write"),
    ("GET", "/v1/agent/health/service/id/:id"): _handler("service", "read"),
    ("GET", "/v1/agent/health/service/name/:name"): _here("service", "read", ":name"),
    ("GET", "/v1/agent/checks"): _handler("service", "read", "less"),
    ("PUT", "/v1/agent/check/register"): _handler("service", "write"),
    ("PUT", "/v1/agent/check/deregister/:id"): _handler("service", "write"),
    ("PUT", "/v1/agent/check/pass/:id"): _handler("service", "write"),
    ("PUT", "/v1/agent/check/warn/:id"): _handler("service", "write"),
    ("PUT", "/v1/agent/check/fail/:id"): _handler("service", "write"),
    ("PUT", "/v1/agent/check/update/:id"): _handler("service", "write"),
    ("GET", "/v1/agent/connect/ca/roots"): ANYBODY,
    ("GET", "/v1/agent/connect/ca/leaf/:service"): _here("service", "write", ":service"),
    ("POST", "/v1/agent/connect/authorize"): _handler("service", "write"),
    ("GET", "/v1/agent/proxy/config"): _here("agent", "read", AGENT),
    ("GET", "/v1/agent/proxy/edges"): _here("agent", "read", AGENT),
    ("GET", "/v1/agent/proxy/status"): _here("agent", "read", AGENT),
    ("GET", "/v1/agent/proxy/workers"): _here("agent", "read", AGENT),
    ("GET", "/v1/agent/proxy/tap"): _here("agent", "write", AGENT),  # exposes other callers' requests
    ("PUT", "/v1/agent/proxy/owner/:id"): _handler("service", "write"),
    ("PUT", "/v1/agent/proxy/replace-workers"): _here("agent", "write", AGENT),
    ("PUT", "/v1/event/fire/:name"): _here("event", "write", ":name"),
    ("GET", "/v1/event/list"): _handler("event", "read", "less"),
    # The catalog and health
    ("GET", "/v1/status/leader"): ANYBODY,
    ("GET", "/v1/status/peers"): ANYBODY,
    ("GET", "/v1/catalog/datacenters"): ANYBODY,
    ("GET", "/v1/catalog/nodes"): _rows("node"),
    ("GET", "/v1/catalog/services"): _rows("service"),
    ("GET", "/v1/catalog/service/:service"): _INSTANCES,
    ("GET", "/v1/catalog/connect/:service"): _INSTANCES,
    ("GET", "/v1/catalog/node/:node"): _INSTANCES,
    ("GET", "/v1/catalog/node-services/:node"): _INSTANCES,
    ("GET", "/v1/catalog/gateway-services/:gateway"): _here("service", "read", ":gateway"),
    ("PUT", "/v1/catalog/register"): _servers("node", "write"),
    ("PUT", "/v1/catalog/deregister"): _servers("node", "write"),
    ("GET", "/v1/health/node/:node"): _INSTANCES,
    ("GET", "/v1/health/checks/:service"): _INSTANCES,
    ("GET", "/v1/health/state/:state"): _INSTANCES,
    ("GET", "/v1/health/service/:service"): _INSTANCES,
    ("GET", "/v1/health/connect/:service"): _here("service", "read", ":service"),
    ("GET", "/v1/health/ingress/:service"): _here("service", "read", ":service"),
    ("GET", "/v1/coordinate/datacenters"): ANYBODY,
    ("GET", "/v1/coordinate/nodes"): _rows("node"),
    ("GET", "/v1/coordinate/node/:node"): _here("node", "read", ":node"),
    ("PUT", "/v1/coordinate/update"): _servers("node", "write"),
    # Keys, sessions, prepared queries
    ("GET", "/v1/kv/:key"): _servers("key", "read", ":key"),
    ("PUT", "/v1/kv/:key"): _servers("key", "write", ":key"),
    ("DELETE", "/v1/kv/:key"): _servers("key", "write", ":key"),
    ("PUT", "/v1/txn"): _servers("key", "write"),
    ("PUT", "/v1/session/create"): _servers("session", "write"),
    ("PUT", "/v1/session/destroy/:session"): _servers("session", "write"),
    ("PUT", "/v1/session/renew/:session"): _servers("session", "write"),
    ("GET", "/v1/session/info/:session"): _rows("session"),
    ("GET", "/v1/session/node/:node"): _rows("session"),
    ("GET", "/v1/session/list"): _rows("session"),
    ("GET", "/v1/session/locks"): _rows("key"),
    ("GET", "/v1/query"): _rows("query"),
    ("POST", "/v1/query"): _servers("query", "write"),
    # An ID takes precedence over every name, so choosing one needs the permission on all of them.
    ("PUT", "/v1/import/query"): _here("query", "write", ALL),
    ("GET", "/v1/query/:query"): _servers("query", "read"),
    ("PUT", "/v1/query/:query"): _servers("query", "write"),
    ("DELETE", "/v1/query/:query"): _servers("query", "write"),
    ("GET", "/v1/query/:query/execute"): _INSTANCES,
    ("GET", "/v1/query/:query/explain"): _handler("query", "read"),
    # Intentions, config entries (by their kind: `mesh.acl.entries`), the mesh
    ("GET", "/v1/connect/intentions"): _rows("intention"),
    ("POST", "/v1/connect/intentions"): _servers("intention", "write"),
    ("GET", "/v1/connect/intentions/exact"): _servers("intention", "read"),
    ("PUT", "/v1/connect/intentions/exact"): _servers("intention", "write"),
    ("DELETE", "/v1/connect/intentions/exact"): _servers("intention", "write"),
    ("GET", "/v1/connect/intentions/match"): _servers("intention", "read"),
    ("GET", "/v1/connect/intentions/check"): _servers("service", "read"),
    ("PUT", "/v1/connect/intentions/dry-run"): _servers("service", "read", ALL),
    ("GET", "/v1/connect/intentions/:id"): _rows("intention"),
    ("PUT", "/v1/connect/intentions/:id"): _handler("intention", "write"),
    ("DELETE", "/v1/connect/intentions/:id"): _handler("intention", "write"),
    ("GET", "/v1/connect/edges"): _servers("service", "read", ALL),  # seeing request paths needs more: see `traffic`
    ("GET", "/v1/mesh/tap"): _servers("agent", "write", ALL),  # exposes other callers' requests
    ("GET", "/v1/connect/targets/:service"): _here("service", "read", ":service"),
    ("PUT", "/v1/config"): _handler("service", "write"),
    ("GET", "/v1/config"): _rows("service"),
    ("GET", "/v1/config/:kind"): _rows("service"),
    ("DELETE", "/v1/config/:kind"): ANYBODY,  # always fails because the name is missing
    ("GET", "/v1/config/:kind/:name"): _servers("service", "read", ":name"),
    ("DELETE", "/v1/config/:kind/:name"): _handler("service", "write"),
    ("GET", "/v1/mesh/routing/:service"): _here("service", "read", ":service"),
    ("GET", "/v1/discovery-chain/:service"): _here("service", "read", ":service"),
    ("POST", "/v1/discovery-chain/:service"): _here("service", "read", ":service"),
    ("GET", "/v1/exported-services"): _here("mesh", "read"),
    ("GET", "/v1/imported-services"): _rows("mesh"),
    # service:write is enough for a team's own resources: see `mesh.gateways.resource_access`
    ("PUT", "/v1/resources"): _handler("mesh", "write"),
    ("DELETE", "/v1/resources"): _handler("mesh", "write"),
    ("GET", "/v1/resources"): Permission((Need("mesh", "read"),), "local handler", "less"),
    ("GET", "/v1/resources/:name"): Permission((Need("mesh", "read"),), "local handler"),
    ("DELETE", "/v1/resources/:name"): Permission((Need("mesh", "write"),), "local handler"),
    ("GET", "/v1/owners/:owner"): _here("mesh", "read"),
    ("PUT", "/v1/owners/:owner"): _here("mesh", "write"),
    ("GET", "/v1/gateways"): _here("mesh", "read"),
    ("POST", "/v1/resources/analysis"): _handler("mesh", "read"),
    ("POST", "/v1/resources/changes"): _handler("mesh", "read"),
    ("POST", "/v1/resources/explanation"): _handler("mesh", "read"),
    ("GET", "/v1/connect/ca/roots"): ANYBODY,
    ("GET", "/v1/connect/ca/configuration"): _servers("operator", "write"),
    ("PUT", "/v1/connect/ca/configuration"): _servers("operator", "write"),
    ("PUT", "/v1/connect/ca/csr"): _servers("operator", "write"),
    ("PUT", "/v1/connect/ca/intermediate"): _servers("operator", "write"),
    ("PUT", "/v1/connect/ca/retire"): _servers("operator", "write"),
    ("PUT", "/v1/internal/service-virtual-ip"): _servers("mesh", "write"),
    ("GET", "/v1/mesh/overview"): _INSTANCES,
    ("GET", "/v1/mesh/proxies"): _servers("operator", "read"),  # filtered by node:read and service:read
    ("GET", "/v1/mesh/remote-clusters"): _here("mesh", "read"),
    ("GET", "/v1/mesh/egress"): _handler("service", "read", "less"),
    ("GET", "/v1/mesh/traffic"): _handler("service", "read", "less"),
    ("GET", "/v1/mesh/history"): _handler("service", "read", "less"),
    ("GET", "/v1/internal/ui/nodes"): _rows("node"),
    ("GET", "/v1/internal/ui/node/:node"): _rows("node"),
    ("GET", "/v1/internal/ui/services"): _INSTANCES,
    ("GET", "/v1/internal/ui/service-topology/:service"): _here("service", "read", ":service"),
    ("GET", "/v1/internal/ui/gateway-services-nodes/:gateway"): _here("service", "read", ":gateway"),
    ("GET", "/v1/internal/ui/gateway-intentions/:gateway"): _here("service", "read", ":gateway"),
    ("GET", "/v1/internal/ui/exported-services"): _rows("peering"),
    ("GET", "/v1/internal/ui/catalog-overview"): _here("operator", "read"),
    ("GET", "/v1/internal/ui/metrics-proxy/:path"): ANYBODY,  # not supported
    ("GET", "/v1/internal/federation-states"): ANYBODY,
    ("GET", "/v1/internal/federation-states/mesh-gateways"): ANYBODY,
    ("GET", "/v1/internal/federation-state/:datacenter"): ANYBODY,
    # The cluster
    ("GET", "/v1/snapshot"): _servers("acl", "write"),
    ("PUT", "/v1/snapshot"): _here("acl", "write"),  # checked before the archive is read
    ("GET", "/v1/operator/keyring"): _servers("keyring", "read"),
    ("POST", "/v1/operator/keyring"): _servers("keyring", "write"),
    ("PUT", "/v1/operator/keyring"): _servers("keyring", "write"),
    ("DELETE", "/v1/operator/keyring"): _servers("keyring", "write"),
    ("GET", "/v1/operator/raft/configuration"): _servers("operator", "read"),
    ("DELETE", "/v1/operator/raft/peer"): _servers("operator", "write"),
    ("POST", "/v1/operator/raft/transfer-leader"): _servers("operator", "write"),
    ("GET", "/v1/operator/autopilot/configuration"): _servers("operator", "read"),
    ("PUT", "/v1/operator/autopilot/configuration"): _servers("operator", "write"),
    ("GET", "/v1/operator/autopilot/health"): _servers("operator", "read"),
    ("GET", "/v1/operator/autopilot/state"): _servers("operator", "read"),
    ("DELETE", "/v1/operator/datacenter/:datacenter"): _servers("operator", "write"),
    ("GET", "/v1/operator/backups"): _servers("operator", "read"),
    ("GET", "/v1/operator/overload"): _servers("operator", "read"),
    ("GET", "/v1/operator/replication"): _servers("operator", "read"),
    ("PUT", "/v1/operator/replication"): Permission(
        (Need("operator", "write"), Need("mesh", "write"), Need("intention", "write", ALL))
    ),
    ("PUT", "/v1/operator/replication/resume"): Permission(
        (Need("operator", "write"), Need("mesh", "write"), Need("intention", "write", ALL), Need("acl", "write"))
    ),
    ("GET", "/v1/operator/tls"): _servers("operator", "read"),
    ("PUT", "/v1/operator/tls"): _servers("operator", "write"),
    ("PUT", "/v1/operator/tls/rotate"): _servers("operator", "write"),
    ("PUT", "/v1/operator/tls/revoke/:node"): _servers("operator", "write"),
    ("GET", "/v1/operator/join-tokens"): _servers("operator", "read"),
    ("PUT", "/v1/operator/join-tokens"): _servers("operator", "write"),
    ("DELETE", "/v1/operator/join-tokens/:id"): _servers("operator", "write"),
    ("GET", "/v1/operator/usage"): _here("operator", "read"),
    ("GET", "/v1/operator/utilization"): ANYBODY,  # not supported
    ("POST", "/v1/peering/token"): _servers("peering", "write"),
    ("POST", "/v1/peering/establish"): _servers("peering", "write"),
    ("GET", "/v1/peering/:name"): _servers("peering", "read"),
    ("DELETE", "/v1/peering/:name"): _servers("peering", "write"),
    ("GET", "/v1/peerings"): _servers("peering", "read"),
    # ACLs
    ("GET", "/v1/acl/usage"): _servers("acl", "read"),
    ("PUT", "/v1/acl/bootstrap"): ANYBODY,  # works only once
    ("POST", "/v1/acl/login"): ANYBODY,
    ("POST", "/v1/acl/logout"): ANYBODY,  # deletes the caller's own token
    ("GET", "/v1/acl/replication"): ANYBODY,
    ("GET", "/v1/acl/token/self"): ANYBODY,
    ("POST", "/v1/internal/acl/authorize"): Permission(where="handler"),  # reports only the caller's permissions
    ("GET", "/v1/acl/mode"): ANYBODY,
    ("PUT", "/v1/acl/mode"): _here("acl", "write"),
    ("PUT", "/v1/import/acl"): _here("acl", "write"),
    **{
        (method, f"/v1/acl/{path}"): _servers("acl", "read") if method == "GET" else _here("acl", "write")
        for kind in ("policy", "role", "binding-rule", "auth-method", "token")
        for method, path in (
            ("GET", f"{kind[:-1]}ies" if kind == "policy" else f"{kind}s"),
            ("PUT", kind),
            *((method, f"{kind}/{':name' if kind == 'auth-method' else ':id'}") for method in ("GET", "PUT", "DELETE")),
        )
    },
    ("GET", "/v1/acl/policy/name/:name"): _servers("acl", "read"),
    ("GET", "/v1/acl/role/name/:name"): _servers("acl", "read"),
    ("GET", "/v1/acl/templated-policies"): _here("acl", "read"),
    ("GET", "/v1/acl/templated-policy/name/:template"): _here("acl", "read"),
    ("POST", "/v1/acl/templated-policy/preview/:template"): _here("acl", "read"),
}


def guarded(routes: Iterable[Route], judge: Judge, node: str) -> tuple[Route, ...]:
    """Return the routes, each wrapped with the ACL check that this module's permission table specifies for it.

    `judge` is the ACL resolver, and `node` is this agent's node name.
    """
    return tuple(_guarded(route, PERMISSIONS[route.method, route.pattern], judge, node) for route in routes)


def require_needs(needs: Iterable[Need], rights: Rights, request: ApiRequest, node: str) -> None:
    """Raise PermissionDenied if the caller's permissions, `rights`, lack any of the permissions listed in `needs`.

    `node` is this agent's node name, for the permissions that apply to the agent itself.
    """
    for resource, access, name in needs:
        if name == ALL:
            if not rights.allows_all(resource, access):
                raise rights.denial(resource, access)
            continue
        meant = node if name == AGENT else request.captures[name[1:]] if name else ""
        if meant or not name:  # the handler reports a name that is missing from the path
            rights.require(resource, access, meant)


def _guarded(route: Route, permission: Permission, judge: Judge, node: str) -> Route:
    if permission.where == "servers":
        return route
    inner: Handler = route.handler
    needs = permission.needs if permission.where == "agent" else ()

    def speaker(request: ApiRequest) -> Principal:
        return Principal(request.token or judge.default_token())

    def require(request: ApiRequest, rights: Rights) -> None:
        if rights is not ALL_RIGHTS:
            require_needs(needs, rights, request, node)

    def admit(request: ApiRequest) -> None:
        rights = judge.known(speaker(request))
        if rights is not None:
            require(request, rights)

    def handler(request: ApiRequest) -> Reply:
        if permission.where == "local handler" and request.params.datacenter():
            return inner(request)  # the token may be unknown here
        rights = judge.known(speaker(request))
        if rights is None:
            return late(request)
        require(request, rights)
        request.rights = rights
        return inner(request)

    async def late(request: ApiRequest) -> ApiResponse:
        request.rights = await judge.rights(speaker(request))
        require(request, request.rights)
        reply = inner(request)
        return reply if isinstance(reply, ApiResponse) else await reply

    return replace(route, handler=handler, admit=admit if route.make_body_file is not None else None)
