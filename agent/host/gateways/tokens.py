"""The ACL tokens of this host's gateways: obtained at registration, watched, and deleted at deregistration.

A lost token is obtained again with the host's token, unless that could give the gateway more permissions than it had.
When the host's token itself is replaced, all that it has registered passes to the new one.
"""

import logging
import math
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import ExitStack, asynccontextmanager
from typing import Final

import trio

from agent.cluster.acl.host_token import HostToken
from agent.cluster.state.backends.server_calls import Datacenter
from agent.cluster.state.open_requests import OpenRequests
from agent.common.rpc.calls import DeleteGatewayTokenCall, GatewayTokenCall
from agent.host.services.local_state import LocalState
from agent.system.tasks.subscribers import Subscribers
from agent.system.tasks.ticks import tick_after
from mesh.errors import MeshError, StorageFailed, Unreachable
from mesh.model.catalog import GATEWAY_KINDS, MESH_GATEWAY_KIND, Service
from mesh.model.security.acl import GatewayScope
from mesh.model.security.workload_identity import declared_identity
from mesh.names import fold

_LOG = logging.getLogger("mesh.gateways")

CALL_S_MAX: Final = 10.0  # a registration must also work without servers
LOOK_S: Final = 10.0  # nothing reports that a token has expired, or that a lookup works again


class GatewayTokens:
    """The keeper of the gateways' tokens. `changes` is notified when the result of `is_lost` changes."""

    def __init__(
        self,
        state: LocalState,
        backend: Datacenter,
        requests: OpenRequests,
        acls_enforced: Callable[[], bool],
        host_token: HostToken | None = None,
    ) -> None:
        self._state = state
        self._host_token = host_token
        self._host_secret = host_token.secret if host_token else ""  # as the registrations have it
        self._failures: dict[str, str] = {}  # the last logged one, by lost token
        if host_token is not None:
            host_token.replacements.add(lambda: self._stale.set())
        self._backend = backend
        self._requests = requests
        self._acls_enforced = acls_enforced
        self._secrets: set[str] = set()
        self._lost: set[str] = set()  # those of `_secrets` that do not exist
        self._stale = trio.Event()
        self.changes = Subscribers[[]]()

    @asynccontextmanager
    async def issued(self, service: Service, token: str) -> AsyncIterator[str]:
        """Yield a token for the gateway that the block registers with `token`, or "" if the service gets none.

        Afterwards, delete whichever of the former and the new token the registration does not have.
        """
        former = self._state.tokens.gateway_token_of(service.service_id)
        is_due = service.kind in GATEWAY_KINDS and bool(token) and self._acls_enforced()
        new = await self._request(service, token, former) if is_due else ""
        try:
            yield new
        finally:
            for unused in {former, new} - {self._state.tokens.gateway_token_of(service.service_id)}:
                await self.delete(unused)

    async def _request(self, service: Service, token: str, current: str) -> str:
        try:
            return await self._ask(service, token, current)
        except MeshError as error:
            text = "gateway %s has no ACL token of its own, and uses the caller's until it is registered again: %s"
            _LOG.warning(text, service.service_id, error)
            return ""

    async def _ask(self, service: Service, token: str, current: str) -> str:
        account = declared_identity(service.service, service.meta).service_account
        scope = GatewayScope(self._state.node_name, service.service, service.kind, account)
        with trio.move_on_after(CALL_S_MAX):
            return await self._backend.on_behalf(token).ask(GatewayTokenCall(scope, current))
        raise Unreachable("the servers do not respond")

    async def delete(self, secret: str) -> None:
        """Delete a token that no gateway uses any more. Do nothing if `secret` is empty."""
        if not secret:
            return
        reason = "the servers do not respond"
        with trio.move_on_after(CALL_S_MAX):
            try:
                await self._backend.ask(DeleteGatewayTokenCall(secret))
            except MeshError as error:
                reason = str(error)
            else:
                return
        _LOG.warning("cannot delete a gateway's unused ACL token; find it in `mesh acl token list`: %s", reason)

    def follow(self, service_ids: Iterable[str]) -> None:
        """Watch the current tokens of exactly these gateways."""
        secrets = set(map(self._state.token_of, service_ids)) - {""}
        if secrets != self._secrets:
            self._secrets = secrets
            self._stale.set()

    def is_lost(self, service_id: str) -> bool:
        """Return whether the gateway's token has been deleted or has expired."""
        return self._state.token_of(service_id) in self._lost

    async def run(self) -> None:
        """Look the tokens up whenever ACLs or the gateways change, until cancelled."""
        while True:
            self._stale = trio.Event()
            is_current = await self._follow_host_token()
            with ExitStack() as watches:
                await self._look_up(self._requests, self._secrets, watches)
                for service in filter(self._is_replaceable, self._state.services() if self._lost else ()):
                    await self._replace(service)
                with trio.move_on_at(tick_after(LOOK_S if self._secrets or not is_current else math.inf)):
                    await self._stale.wait()

    async def _follow_host_token(self) -> bool:
        """Put the host's new token in the place of its former one. Return False if that must be tried again."""
        former, secret = self._host_secret, self._host_token.secret if self._host_token else ""
        if former and secret not in ("", former):
            try:
                await self._state.replace_token(former, secret)
            except StorageFailed as error:
                _LOG.warning("cannot pass this host's new ACL token to its services; retrying: %s", error)
                return False
        self._host_secret = secret or former
        return True

    def _is_replaceable(self, service: Service) -> bool:
        if not self._host_secret or self._state.tokens.gateway_token_of(service.service_id) not in self._lost:
            return False
        tenant = self._state.tenants.get(fold(service.service_id))
        # A mesh gateway's token also inherits mesh:write, which `writes_all` does not imply.
        is_operators = tenant is not None and tenant.grant.writes_all and service.kind != MESH_GATEWAY_KIND
        return is_operators or self._state.tokens.is_registrant(service.service_id, self._host_secret)

    async def _replace(self, service: Service) -> None:
        service_id = service.service_id
        lost, new = self._state.tokens.gateway_token_of(service_id), ""
        try:
            new = await self._ask(service, self._host_secret, "")
            await self._state.replace_token(lost, new)
        except MeshError as error:
            if self._failures.get(lost) != str(error):
                _LOG.warning("gateway %s has lost its ACL token, and cannot obtain another: %s", service_id, error)
            self._failures[lost] = str(error)
        if self._state.tokens.gateway_token_of(service_id) != new:  # it may also have been deregistered meanwhile
            await self.delete(new)
        elif new:
            _LOG.warning("gateway %s had lost its ACL token, and has obtained another", service_id)

    async def _look_up(self, requests: OpenRequests, secrets: set[str], watches: ExitStack) -> None:
        lost = set()
        for secret in sorted(secrets):
            grant = await requests.grant(secret)
            watches.enter_context(requests.watch(secret, grant, lambda _grant: self._stale.set()))
            if grant.authorizer is None and (grant.failure is None or secret in self._lost):
                lost.add(secret)
        if lost != self._lost:
            self._lost = lost
            self._failures.clear()
            self.changes.tell()
