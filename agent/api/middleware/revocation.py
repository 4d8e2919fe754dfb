"""Token revocation in the HTTP API: wraps every route so that no blocking query or stream outlives its permission.

A request may block if it has the parameter `index` or `hash`, and is a GET or its route declares that parameter. It
streams if its response has a `stream`. Handlers need no code of their own for this.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Final

import trio
from msgspec.structs import replace

from agent.api.middleware.permissions import permission_of, require_needs
from agent.cluster.state.open_requests import Grant, OpenRequests
from agent.common.http.messages import ApiRequest, ApiResponse, Handler, Reply, Send
from agent.common.http.promises import Promise
from agent.common.http.request import Route
from mesh.errors import MeshError, PermissionDenied
lazy from agent.api.observability.tap import NDJSON_TYPE, error_line

_LOG = logging.getLogger("mesh.http")

BLOCKING_PARAMETERS: Final = ("index", "hash")
LAST_LINE_S: Final = 0.5  # time for a client to read the last line, which explains why its stream ends


def with_revocation(
    routes: Iterable[Route], requests: OpenRequests, *, node: str, datacenter: str
) -> tuple[Route, ...]:
    """Wrap the routes so that their blocking queries and streams are authorized again when ACLs change.

    The routes must already have been wrapped with their ACL checks by `permissions.with_permission_checks`. `node` and
    `datacenter` are the names of this agent's node and datacenter.
    """
    return tuple(replace(route, handler=_Revocable(route, requests, node, datacenter).handle) for route in routes)


class _Revocable:
    """A route wrapper that re-authorizes blocking queries and streams."""

    def __init__(self, route: Route, requests: OpenRequests, node: str, datacenter: str) -> None:
        self._name = f"{route.method} {route.pattern}"
        self._inner: Handler = route.handler
        self._blocks_on = [name for name in BLOCKING_PARAMETERS if route.method == "GET" or name in route.query]
        self._permission = permission_of(route)
        self._requests = requests
        self._node = node
        self._datacenter = datacenter

    def handle(self, request: ApiRequest) -> Reply:
        """Run the wrapped route's handler. For a blocking query or a stream, also watch for ACL changes while it runs.

        A response that is ready immediately is returned directly instead of as an awaitable.
        """
        for name in self._blocks_on:
            if request.params.has(name):
                return self._block(request)
        reply = self._inner(request)
        if isinstance(reply, ApiResponse):
            return reply if reply.stream is None else self._with_revocation_watch(request, reply)
        return reply if isinstance(reply, Promise) else self._finish(request, reply)

    async def _finish(self, request: ApiRequest, reply: Reply) -> ApiResponse:
        return self._with_revocation_watch(request, reply if isinstance(reply, ApiResponse) else await reply)

    async def _block(self, request: ApiRequest) -> ApiResponse:
        wait_s = request.params.wait_s()

        def read(left_s: float) -> Awaitable[ApiResponse]:
            attempt = request if left_s == wait_s else request.with_params(request.params.with_wait(left_s))
            return self._finish(attempt, self._inner(attempt))

        return await self._requests.block(request.token or None, wait_s, read)

    def _with_revocation_watch(self, request: ApiRequest, response: ApiResponse) -> ApiResponse:
        if response.stream is None:
            return response
        if self._permission.where == "servers" and request.params.datacenter() not in ("", self._datacenter):
            return response  # the token may be unknown here; that datacenter's servers authorize each part
        stream = partial(self._stream, request, response.stream, has_lines=response.content_type == NDJSON_TYPE)
        return ApiResponse(response.status, response.body, response.content_type, response.headers, stream)

    async def _stream(
        self, request: ApiRequest, stream: Callable[[Send], Awaitable[None]], send: Send, *, has_lines: bool
    ) -> None:
        """Run a streaming response, and end it when the request's token no longer permits it.

        The token is checked after each ACL change and before each part is sent.
        """
        token, scope = request.token or None, trio.CancelScope()
        accepted: Grant | None = None
        denial: MeshError | None = None
        is_sending = False

        def check(grant: Grant) -> None:
            nonlocal accepted, denial
            if grant != accepted and denial is None:
                try:
                    self._authorize(request, grant)
                    accepted = grant
                except MeshError as error:
                    denial = error
                    scope.cancel()

        async def send_checked(data: bytes) -> None:
            nonlocal is_sending
            check(await self._requests.grant(token))
            await trio.lowlevel.checkpoint_if_cancelled()
            is_sending = True
            await send(data)
            is_sending = False

        first = await self._requests.grant(token)
        with scope, self._requests.watch(token, first, check):
            check(first)
            await stream(send_checked)
        if not scope.cancelled_caught:
            return
        _LOG.info(
            "%s: closed the stream to client %s after an ACL change: %s",
            self._name,
            request.client_address or "unix socket",
            denial,
        )
        if has_lines and not is_sending:
            with trio.move_on_after(LAST_LINE_S):
                await send(error_line(str(denial)))
                return
        raise trio.ClosedResourceError  # omit the final chunk, so that the client sees an incomplete response

    def _authorize(self, request: ApiRequest, grant: Grant) -> None:
        """Raise an error if the token may no longer receive the stream. `grant` is the token's current ACL state.

        For routes whose handler does its own ACL check, any change to the token's permissions raises PermissionDenied.
        """
        authorizer = grant.require()
        if self._permission.where != "handler":
            require_needs(self._permission.needs, authorizer, request, self._node)
        elif authorizer is not request.authorizer:
            raise PermissionDenied("Permission denied: the token's permissions have changed; send the request again")
