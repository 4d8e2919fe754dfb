"""Enforcement of the ACL permission that each route declares. An agent does not start if a route has none."""

from collections.abc import Iterable
from functools import partial

from msgspec.structs import replace

from agent.cluster.state.guard import AuthorizerLookup
from agent.common.http.api_basics import PROBE_HEADER
from agent.common.http.messages import ApiRequest, ApiResponse, Handler, Reply
from agent.common.http.permission import AGENT, ALL, Need, Permission
from agent.common.http.request import Route
from agent.common.rpc.calls import IS_PROBE, Principal
from mesh.acl.authorizer import ALLOW_ALL, AclAuthorizer


def permission_of(route: Route) -> Permission:
    """Return the permission that the route declares. Raise KeyError if it has none."""
    if route.permission is None:
        raise KeyError(f"the route {route.method} {route.pattern} declares no permission")
    return route.permission


def with_permission_checks(routes: Iterable[Route], authorizers: AuthorizerLookup, node: str) -> tuple[Route, ...]:
    """Return the routes, each wrapped with the ACL check that it declares.

    `authorizers` is the ACL resolver, and `node` is this agent's node name.
    """
    checked = (_with_permission_check(route, permission_of(route), authorizers, node) for route in routes)
    return tuple(replace(route, handler=partial(_note_probe, route.handler)) for route in checked)


def _note_probe(handler: Handler, request: ApiRequest) -> Reply:
    return _serve_probe(handler, request) if PROBE_HEADER in request.headers else handler(request)


async def _serve_probe(handler: Handler, request: ApiRequest) -> ApiResponse:
    with IS_PROBE.set(True):
        reply = handler(request)
        return reply if isinstance(reply, ApiResponse) else await reply


def require_needs(needs: Iterable[Need], authorizer: AclAuthorizer, request: ApiRequest, node: str) -> None:
    """Raise PermissionDenied if the caller's permissions, `authorizer`, lack any of the permissions listed in `needs`.

    `node` is this agent's node name, for the permissions that apply to the agent itself.
    """
    for resource, access, name in needs:
        if name == ALL:
            if not authorizer.allows_all(resource, access):
                raise authorizer.denial(resource, access)
            continue
        meant = node if name == AGENT else request.captures[name[1:]] if name else ""
        if meant or not name:  # the handler reports a name that is missing from the path
            authorizer.require(resource, access, meant)


def _with_permission_check(route: Route, permission: Permission, lookup: AuthorizerLookup, node: str) -> Route:
    if permission.where == "servers":
        return route
    inner: Handler = route.handler
    needs = permission.needs if permission.where == "agent" else ()

    def principal(request: ApiRequest) -> Principal:
        return Principal(request.token or lookup.default_token())

    def require(request: ApiRequest, authorizer: AclAuthorizer) -> None:
        if authorizer is not ALLOW_ALL:
            require_needs(needs, authorizer, request, node)

    def admit(request: ApiRequest) -> None:
        authorizer = lookup.known(principal(request))
        if authorizer is not None:
            require(request, authorizer)

    def handler(request: ApiRequest) -> Reply:
        if permission.where == "local handler" and request.params.datacenter():
            return inner(request)  # the token may be unknown here
        authorizer = lookup.known(principal(request))
        if authorizer is None:
            return late(request)
        require(request, authorizer)
        request.authorizer = authorizer
        return inner(request)

    async def late(request: ApiRequest) -> ApiResponse:
        request.authorizer = await lookup.authorizer(principal(request))
        require(request, request.authorizer)
        reply = inner(request)
        return reply if isinstance(reply, ApiResponse) else await reply

    return replace(route, handler=handler, admit=admit if route.make_body_file is not None else None)
