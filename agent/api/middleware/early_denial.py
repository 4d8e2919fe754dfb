"""An early ACL check that denies a request before its body is decoded, if the token could never be allowed.

Some handlers decode and validate the body before they authorize, because the permission depends on a name in the body
or is checked by the servers. The early check can only deny: the handler and the servers still authorize every request
that passes it.
"""

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from agent.cluster.state.guard import AuthorizerLookup
from agent.common.http.messages import ApiRequest, ApiResponse, Reply
from agent.common.http.permission import Precheck
from agent.common.http.request import Route
from agent.common.rpc.calls import Principal
from mesh.acl.authorizer import ALLOW_ALL, AclAuthorizer
from mesh.acl.usage import Recording

NAMED_BODY_BYTES_MAX: Final = 8 * 1024  # up to this body size, a denial names the requested object


def denying_early(routes: Iterable[Route], authorizers: AuthorizerLookup, datacenter: str) -> tuple[Route, ...]:
    """Return the routes, adding an ACL check before body decoding to each route that declares a precheck.

    `datacenter` is this agent's datacenter; requests for other datacenters skip the check.
    """
    return tuple(
        _with_precheck(route, route.precheck, authorizers, datacenter) if route.precheck else route for route in routes
    )


def _with_precheck(route: Route, precheck: Precheck, lookup: AuthorizerLookup, datacenter: str) -> Route:
    inner = route.handler

    def handler(request: ApiRequest) -> Reply:
        if request.params.datacenter() not in ("", datacenter):
            return inner(request)  # a token can have other permissions there
        principal = Principal(request.token or lookup.default_token())
        authorizer = lookup.known(principal)
        if authorizer is None:
            return late(request, principal)
        _check(precheck, authorizer, request)
        return inner(request)

    async def late(request: ApiRequest, principal: Principal) -> ApiResponse:
        _check(precheck, await lookup.authorizer(principal), request)
        reply = inner(request)
        return reply if isinstance(reply, ApiResponse) else await reply

    return replace(route, handler=handler)


def _check(precheck: Precheck, authorizer: AclAuthorizer, request: ApiRequest) -> None:
    if authorizer is ALLOW_ALL or isinstance(authorizer, Recording):  # warn mode would record a need for all names
        return
    if any(authorizer.allows_any(resource, precheck.access) for resource in precheck.resources):
        return
    if len(request.body) > NAMED_BODY_BYTES_MAX:
        raise authorizer.denial(precheck.resources[0], precheck.access)
    precheck.deny(authorizer, request)
