"""The ACL tokens of this host's gateways: obtained at registration, watched, and deleted at deregistration."""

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
from agent.system.subscribers import Subscribers
from agent.system.ticks import tick_after
from mesh.errors import MeshError
from mesh.model.acl import GatewayScope
from mesh.model.catalog import GATEWAY_KINDS, Service
from mesh.model.workload_identity import declared_identity

_LOG = logging.getLogger("mesh.gateways")

CALL_S_MAX: Final = 10.0  # a registration must also work without servers
LOOK_S: Final = 10.0  # nothing reports that a token has expired, or that a lookup works again


class GatewayTokens:
    """The keeper of the gateways' tokens. `changes` is notified when the result of `is_lost` changes."""

    def __init__(
        self,
        state: LocalState,
        backend: Datacenter,
        requests: OpenRequests | None,
        acls_enforced: Callable[[], bool],
        host_token: HostToken | None = None,
    ) -> None:
        self._state = state
        self._host_token = host_token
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
        former = self._state.gateway_token_of(service.service_id)
        is_due = service.kind in GATEWAY_KINDS and bool(token) and self._acls_enforced()
        new = await self._request(service, token, former) if is_due else ""
        try:
            yield new
        finally:
            for unused in {former, new} - {self._state.gateway_token_of(service.service_id)}:
                await self.delete(unused)

    async def _request(self, service: Service, token: str, current: str) -> str:
        account = declared_identity(service.service, service.meta).service_account
        scope = GatewayScope(self._state.node_name, service.service, service.kind, account)
        reason = "the servers do not respond"
        with trio.move_on_after(CALL_S_MAX):
            try:
                return await self._backend.on_behalf(token).ask(GatewayTokenCall(scope, current))
            except MeshError as error:
                reason = str(error)
        text = "gateway %s has no ACL token of its own, and uses the caller's until it is registered again: %s"
        _LOG.warning(text, service.service_id, reason)
        return ""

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
            with ExitStack() as watches:
                if self._requests is not None:
                    await self._look_up(self._requests, self._secrets, watches)
                with trio.move_on_at(tick_after(LOOK_S if self._secrets else math.inf)):
                    await self._stale.wait()

    async def _look_up(self, requests: OpenRequests, secrets: set[str], watches: ExitStack) -> None:
        lost = set()
        for secret in sorted(secrets):
            grant = await requests.grant(secret)
            watches.enter_context(requests.watch(secret, grant, lambda _grant: self._stale.set()))
            if grant.rights is None and (grant.failure is None or secret in self._lost):
                lost.add(secret)
        if lost != self._lost:
            self._lost = lost
            self.changes.tell()
