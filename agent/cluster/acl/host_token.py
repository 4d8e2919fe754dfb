"""This host's own ACL token (see `mesh.acl.host_tokens`), which the agent stores for its user's and root's commands."""

import hmac
import logging
import math
import random
from collections.abc import Awaitable, Callable, Set
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from agent.cluster.acl.offline import Fallback
from agent.cluster.acl.resolver import Resolver
from agent.common.rpc.calls import HostTokenCall
from agent.system.files import replace_file
from agent.system.server_contact import ServerContact
from agent.system.tasks.backoff import Backoff
from agent.system.tasks.subscribers import Subscribers
from agent.system.tasks.ticks import tick_after
from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.host_tokens import host_rules
from mesh.acl.owners import owner_rules
from mesh.errors import MeshError, UnknownToken
from mesh.model.security.acl import AclOwner
from mesh.names import fold

_LOG = logging.getLogger("mesh.acl")

FILE: Final = "host-token"  # in the data directory
RETRY_S_MIN, RETRY_S_MAX = 0.1, 5.0
LOOK_S: Final = 10.0  # nothing reports that a server has lost its leader
_FAILURES_LOGGED: Final = 10  # the first attempts of a new host fail until the catalog has it


class HostToken:
    """A task that keeps the host's token valid.

    Without servers, the token has the rules that every host has, and those for the names of `set_offline_names`.
    """

    def __init__(self, resolver: Resolver, node: str, data_dir: str, *, is_enabled: Callable[[], bool]) -> None:
        self._resolver = resolver
        self._node = node
        self._is_enabled = is_enabled
        self._path = Path(data_dir) / FILE if data_dir else None
        self.offline_names: Set[str] = set()
        self._offline = self._offline_authorizer()
        self.contact = ServerContact()
        self.is_known = trio.Event()  # set once the host has a token
        self.replacements = Subscribers[[]]()
        self._is_offline = False
        self._is_confirmed = False  # by the leader, since the start: the host's role may have changed
        self._stale = trio.Event()
        self.secret = ""
        if self._path is not None:
            with suppress(OSError, ValueError):
                self.secret = self._path.read_text("ascii").strip()
        self._stored_secret = self.secret
        if self.secret:
            self.is_known.set()

    def file(self) -> str:
        """Return the absolute path of the stored token, or "" if there is none."""
        return str(self._path.absolute()) if self._path and self._stored_secret else ""

    def set_offline_names(self, names: Set[str]) -> None:
        """Set the names that the token may run while no server responds."""
        if names != self.offline_names:
            self.offline_names = names
            self._offline = self._offline_authorizer()

    def _offline_authorizer(self) -> AclAuthorizer:
        rules = *host_rules(self._node), *owner_rules(AclOwner(node=fold(self._node), claimed=(*self.offline_names,)))
        return AclAuthorizer(rules, accessor=f"host {self._node}", host=fold(self._node))

    def _is_own(self, secret: str) -> bool:
        return bool(secret) and secret.isascii() and hmac.compare_digest(secret, self.secret)

    def fallback(self) -> Fallback:
        """Return the rules by which this token is accepted for any purpose while no server responds."""
        return Fallback(
            contact=lambda: self.contact,
            stored=lambda secret: self._offline if self._is_own(secret) else None,
            after_wait=lambda _secret, _earlier: self._offline,
            skips_wait=lambda: self._is_offline or self.contact.is_cut_off,
            tolerated_errors=(MeshError,),
        )

    def check_soon(self) -> None:
        """Look the token up again, because ACLs or the cluster's settings have changed."""
        self._stale.set()

    async def run(self, ask: Callable[[HostTokenCall], Awaitable[str]], rng: random.Random) -> None:
        """Obtain a token, and another whenever the servers do not know it, until cancelled."""
        backoff = Backoff(RETRY_S_MIN, RETRY_S_MAX, rng)
        while True:
            self._stale = trio.Event()
            try:
                await self._refresh(ask)
            except (MeshError, OSError) as error:
                pause_s = backoff.fail()
                level = logging.WARNING if backoff.failures == _FAILURES_LOGGED else logging.DEBUG
                _LOG.log(level, "cannot obtain or verify this host's ACL token: %s", error)
            else:
                backoff.reset()
                pause_s = LOOK_S if self.secret else math.inf
            with trio.move_on_at(tick_after(pause_s)):
                await self._stale.wait()

    async def _refresh(self, ask: Callable[[HostTokenCall], Awaitable[str]]) -> None:
        is_valid = bool(self.secret) and await self._is_valid()
        if self._is_enabled() and self._resolver.mode != "off" and not (is_valid and self._is_confirmed):
            await self._store(await ask(HostTokenCall(node=self._node, current=self.secret)))
            self._is_confirmed = True
        else:
            await self._store(self.secret if is_valid else "")

    async def _is_valid(self) -> bool:
        try:
            await self._resolver.authorizer(self.secret)
        except MeshError as error:
            self._is_offline = not isinstance(error, UnknownToken)
            if self._is_offline:
                raise
            return False
        self._is_offline = False
        return True

    async def _store(self, secret: str) -> None:
        try:
            if secret != self._stored_secret and self._path is not None:
                await trio.to_thread.run_sync(replace_file, self._path, f"{secret}\n".encode())
            self._stored_secret = secret
        finally:  # on a full disk, the agent uses the token nevertheless
            if secret != self.secret:
                self.secret = secret
                self.is_known.set()
                self.replacements.tell()
