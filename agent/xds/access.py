"""Authorization of gRPC calls. A call for a proxy needs `service:write` on its service, for as long as it lasts.

The agent obtains some keys with further permissions of the token that registered the proxy. Any other token needs
those permissions too, because the stream carries the keys.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

import trio

from agent.credentials.store import Credentials
from agent.services.local_state import LocalState
from agent.sidecars.external_proxies import ExternalProxies
from agent.state.open_requests import Grant, OpenRequests
from agent.xds.grpc import Call, GrpcError, Status
from mesh.acl.identities import require_namespace
from mesh.acl.tenants import owner_of
from mesh.errors import MeshError, NotFound, PermissionDenied
from mesh.gateways.key_access import require_key_permission
from mesh.model.catalog import Service
from mesh.model.workload_identity import declared_identity

TOKEN_HEADER: Final = b"x-consul-token"
FIRST_MESSAGE_S: Final = 10.0
ID_CHARACTERS_MAX: Final = 256  # in messages


class Access:
    """The ACL checks of the xDS server. A call without a token uses the agent's default token."""

    def __init__(
        self, state: LocalState, requests: OpenRequests, external: ExternalProxies, credentials: Credentials
    ) -> None:
        self._external = external
        self._credentials = credentials
        self._state = state
        self._requests = requests

    async def first_message(self, call: Call) -> bytes:
        """Return the message that names the call's proxy. It is read only if the token may write to some service."""
        rights = (await self._requests.grant(_token(call))).require()
        # In warn mode this check would be recorded, and `mesh acl suggest` would propose access to all services.
        if rights is rights.actual and not rights.allows_any("service", "write"):
            holder = f"token with AccessorID '{rights.accessor}'" if rights.accessor else "anonymous token"
            raise PermissionDenied(f"Permission denied: {holder} lacks permission 'service:write' on any service")
        with trio.move_on_after(FIRST_MESSAGE_S):
            message = await call.receive()
            if message is None:
                raise GrpcError(Status.INVALID_ARGUMENT, "the stream ended before its first message")
            return message
        raise GrpcError(Status.DEADLINE_EXCEEDED, f"the client sent no message within {FIRST_MESSAGE_S:g} s")

    async def require(self, call: Call, registration: Service) -> None:
        """Raise an error unless the call's token is valid for the proxy now."""
        self._require(await self._requests.grant(_token(call)), registration)

    def _require(self, grant: Grant, registration: Service) -> None:
        rights, proxy_id = grant.require(), registration.service_id
        rights.require("service", "write", owner_of(registration))
        if grant.secret == self._state.token_of(proxy_id):
            return
        current = self._state.service(proxy_id) or registration
        require_namespace(rights, declared_identity(owner_of(current), current.meta))
        for ref, credential in self._credentials.of(proxy_id).items():
            if ref.kind == "Secret" and credential.key_pem:
                require_key_permission(rights, current, ref)
        proxy = self._external.get(proxy_id)
        for listener in proxy.sidecar.gateway if proxy else ():
            for chain in listener.chains:
                if chain.identity is not None:
                    rights.require("service", "write", chain.identity.service)

    @asynccontextmanager
    async def authorized(self, call: Call, node_id: str) -> AsyncIterator[Service]:
        """Yield the registration of the proxy `node_id`. Cancel the block and raise once the token loses access."""
        if not node_id:
            raise GrpcError(Status.INVALID_ARGUMENT, "the first message has no node.id; set it to the proxy's ID")
        call.subject = node_id[:ID_CHARACTERS_MAX]
        grant = await self._requests.grant(_token(call))
        registration = self._state.service(node_id)
        if registration is None or not registration.kind:
            raise NotFound(f"no sidecar or gateway with the ID {call.subject!r} is registered on this agent")
        self._require(grant, registration)
        denials: list[MeshError] = []

        def check(current: Grant) -> None:
            try:
                self._require(current, registration)
            except MeshError as error:
                denials.append(error)
                scope.cancel()

        with trio.CancelScope() as scope, self._requests.watch(_token(call), grant, check):
            yield registration
        if denials:
            raise denials[0]


def _token(call: Call) -> str | None:
    return call.header(TOKEN_HEADER) or None
