"""The next step after an ACL denial, in a cluster whose hosts have their own tokens.

The server that denies a request does not know the caller's host or route. The agent that received the request does, so
it adds a command that works there. In any cluster, it also passes each token and each denial to its `DenialMonitor`.
"""

import shlex
from collections.abc import Callable, Iterable
from contextlib import suppress
from hmac import compare_digest
from typing import Final

import trio
from msgspec.structs import replace

from agent.api.common.warnings import WARNING
from agent.cluster.state.guard import AuthorizerLookup
from agent.common.http.messages import ApiRequest, ApiResponse, Reply
from agent.common.http.request import Route
from agent.common.parsing.error_texts import missing_permission
from agent.common.rpc.calls import Principal
from agent.host.services.denial_monitor import DenialMonitor
from mesh.acl.host_tokens import host_rules
from mesh.acl.owners import is_ownable
from mesh.errors import MeshError, PermissionDenied
from mesh.names import is_service_label
lazy from agent.api.common.family import await_response

_OF_LOCAL_SERVICES: Final = ("/v1/agent/service/", "/v1/agent/check/", "/v1/agent/connect/")
_OF_CATALOG: Final = ("/v1/catalog/", "/v1/health/")
_LOOKUP_S: Final = 0.5  # a stale read must not wait for a leader
_SEND: Final = 'Send it as in: curl --oauth2-bearer "$token"'
_OF_EVERY_HOST: Final = {f"{rule.resource}:{level}" for rule in host_rules("") for level in ("read", rule.level)}
_HIDDEN: Final = (
    '299 - "ACLs hide the catalog from requests without a token. As {} on this host, `mesh service token NAME` '
    'prints one for the application NAME; send it with curl --oauth2-bearer"'
)


class DenialAdvice:
    """The middleware. It advises while `host_token` returns the secret in `token_file`, which `admin` can read."""

    def __init__(
        self,
        lookup: AuthorizerLookup,
        token_file: Callable[[], str],
        monitor: DenialMonitor,
        *,
        datacenter: str,
        is_server: bool,
        admin: str = "root",
        host_token: Callable[[], str],
    ) -> None:
        self._monitor = monitor
        self._datacenter = datacenter
        self._lookup = lookup
        self._token_file = token_file
        self._admin = admin
        self._is_server = is_server
        self._host_token = host_token

    def wrap(self, routes: Iterable[Route]) -> tuple[Route, ...]:
        return tuple(map(self._wrap, routes))

    def _wrap(self, route: Route) -> Route:
        inner, on_denial, note_request = route.handler, self._on_denial, self._monitor.note_request
        is_filtered = route.permission is not None and route.permission.without == "less"
        reads_catalog = is_filtered and route.pattern.startswith(_OF_CATALOG)

        def handler(request: ApiRequest) -> Reply:
            request.on_denial = on_denial
            if request.token:
                note_request(request.token)
            if reads_catalog and self._is_anonymous(request) and self._host_token():
                return self._with_warning(inner(request))
            return inner(request)

        return replace(route, handler=handler)

    def _is_anonymous(self, request: ApiRequest) -> bool:
        return not (request.token or self._lookup.default_token())

    async def _with_warning(self, reply: Reply) -> ApiResponse:
        """Explain an empty result. The warning depends only on permissions, so it reveals no hidden row."""
        response = await await_response(reply)
        if response.body.strip() not in (b"{}", b"[]", b"null"):
            return response
        with suppress(MeshError), trio.move_on_after(_LOOKUP_S):
            authorizer = await self._lookup.authorizer(Principal(""))
            if not authorizer.unrecorded.allows_any("service", "read"):
                headers = (*response.headers, (WARNING, _HIDDEN.format(self._admin)))
                return ApiResponse(response.status, response.body, response.content_type, headers)
        return response

    def _on_denial(self, request: ApiRequest, error: MeshError) -> MeshError:
        is_local = request.params.datacenter() in ("", self._datacenter)  # a valid token can be unknown elsewhere
        if request.token and is_local:
            self._monitor.note_denial(request.token, error, request.client_address)
        if isinstance(error, PermissionDenied):
            return PermissionDenied(self._advise(request, error), code=error.code, position=error.position)
        return error

    def _advise(self, request: ApiRequest, error: PermissionDenied) -> str:
        text, name = str(error), error.service
        if not (self._host_token() and missing_permission(text)) or request.is_from_users_port:
            return text
        if request.path.startswith(_OF_LOCAL_SERVICES) and is_service_label(name) and is_ownable(name):
            create = f"`token=$(mesh service token {name})`"
            advice = f"As {self._admin} on this host, create a token once, and store it: {create}"
            return f"{error.statement}. {advice}. {_SEND}"
        if self._is_anonymous(request):
            if not (self._is_server or missing_permission(text) in _OF_EVERY_HOST):
                create = "`mesh acl token create -role-name reader`"
                return f"{text} On a server, create one with {create}, and extend it with `mesh acl grant`. {_SEND}"
            kind = "management token, which is not for applications" if self._is_server else "token"
            read = f"`token=$(cat {shlex.quote(self._token_file())})`"
            return f"{text} {self._admin.capitalize()} can use this host's {kind}: {read}. {_SEND}"
        if self._is_server or compare_digest(ascii(request.token), ascii(self._host_token())):
            return text
        return f"{text}\nGrant permissions as {self._admin} on a server; this host is a client."
