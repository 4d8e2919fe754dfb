"""The driver of `mesh.acl.denied_services`. It looks up each token that the API receives once, and logs the denials.

The owners of tokens are stored by digest, so that a restart of the agent does not end a report.
"""

import logging
from collections.abc import Iterable
from typing import Final

import trio

from agent.cluster.state.open_requests import OpenRequests
from agent.cluster.state.stored_inputs import StoredInputs
from agent.common.parsing.error_texts import missing_permission
from agent.system.logs.repeats import RepeatedLog
from mesh.acl.authorizer import ALLOW_ALL, AclAuthorizer
from mesh.acl.denied_services import DeniedServices, TokenOwner, owner_of
from mesh.acl.owners import name_of
from mesh.errors import Code, MeshError
from mesh.model.catalog import Service
from mesh.model.security.acl import secret_digest
from mesh.model.security.denied_requests import DeniedRequests
from mesh.wire import Codec

_LOG = logging.getLogger("mesh.acl")

FILE: Final = "token-owners"  # in the data directory
SEEN_MAX: Final = 4096  # valid tokens that need no further lookup
PENDING_MAX: Final = 64
LOOKUP_PAUSE_S: Final = 0.1  # invented tokens must not keep the servers busy
LINES_MAX: Final = 8  # about services, in ten seconds
_KEY: Final = b"owners"
_OWNERS: Final[Codec[dict[bytes, TokenOwner]]] = Codec(dict[bytes, TokenOwner])


class DenialMonitor:
    """The denied requests of this host's services."""

    def __init__(self, node: str, requests: OpenRequests, stored: StoredInputs) -> None:
        self.stored = stored
        self._node, self._requests = node, requests
        self._services = DeniedServices(node, {})
        self._seen: set[str] = set()
        self._pending: dict[str, None] = {}  # oldest first
        self._has_pending, self._has_owners = trio.Event(), trio.Event()
        self._service_log, self._unknown_log = RepeatedLog(_LOG, LINES_MAX), RepeatedLog(_LOG)

    async def load(self) -> None:
        await self.stored.load()
        self._services = DeniedServices(self._node, self.stored.get(_KEY, _OWNERS, {}))

    def note_request(self, secret: str) -> None:
        """Find the owner of a request's token, without delaying the request."""
        if secret not in self._seen:
            self._look_up(secret)

    def note_registration(self, secret: str, services: Iterable[Service]) -> None:
        """Note that a token has registered these services. Its permissions are cached, unless no server responds."""
        if secret and (grant := self._requests.cached_grant(secret)) and grant.authorizer:
            self._set_authorizer(secret, grant.authorizer, map(name_of, services))

    def _look_up(self, secret: str) -> None:
        if (grant := self._requests.cached_grant(secret)) and grant.authorizer:
            self._set_authorizer(secret, grant.authorizer)
            return
        self._pending[secret] = None
        if len(self._pending) > PENDING_MAX:
            del self._pending[next(iter(self._pending))]
        self._has_pending.set()

    def _set_authorizer(self, secret: str, authorizer: AclAuthorizer, registered: Iterable[str] = ()) -> None:
        if authorizer is ALLOW_ALL:  # ACLs are off
            return
        if len(self._seen) >= SEEN_MAX:
            self._seen.clear()
        self._seen.add(secret)
        former = self._services.owners.get(digest := secret_digest(secret))
        owner = owner_of(authorizer.actual, (*registered, *(former.services if former else ())))
        if owner is not None and owner != former:
            self._services.set_owner(digest, owner)
            self.stored.put(_KEY, dict(self._services.owners), "setting")
            self._has_owners.set()

    def note_denial(self, secret: str, error: MeshError, client_address: str) -> None:
        """Count a request that was denied for an unknown token or a missing permission."""
        digest, is_unknown = secret_digest(secret), error.code == Code.UNKNOWN_TOKEN
        permission = "" if is_unknown else missing_permission(str(error))
        if is_unknown:
            self._pending.pop(secret, None)
        if digest not in self._services.owners:
            if is_unknown:
                text = "denied a request from %s, whose ACL token is mistyped, expired or deleted"
                self._unknown_log.log("unknown", logging.INFO, text, client_address or "the Unix socket")
        elif is_unknown or permission:
            for report in self._services.deny(digest, permission, trio.current_time()):
                level = logging.INFO if report.severity == "hint" else logging.WARNING
                self._service_log.log(report.severity, level, "%s: %s; %s", report.service, report.text, report.fix)
                if permission:  # the token may now belong to another service
                    self._look_up(secret)

    def reports(self) -> tuple[DeniedRequests, ...]:
        return self._services.reports(trio.current_time())

    async def run(self) -> None:
        """Look up the tokens that this agent has not cached, and store the owners, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._store)
            while True:
                await self._has_pending.wait()
                self._has_pending = trio.Event()
                while self._pending:
                    secret, _ = self._pending.popitem()
                    if authorizer := (await self._requests.grant(secret)).authorizer:
                        self._set_authorizer(secret, authorizer)
                    else:
                        await trio.sleep(LOOKUP_PAUSE_S)

    async def _store(self) -> None:
        await self._has_owners.wait()  # an agent without any needs no timer for the file
        await self.stored.run()
