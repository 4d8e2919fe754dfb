"""The ACL tokens that have registered services on this host, so that they can do so again without a server.

The agent stores a token's digest, and has the leader confirm it after each change of ACLs. While the host is cut off,
such a token may write the registrations and checks of those services. The tokens of lookups are kept in the same
way, as *readers*, for `local_knowledge`. All other routes use the usual resolver.
"""

import math
import random
from collections.abc import Callable, Iterable
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from agent.cluster.acl.offline import Fallback
from agent.cluster.acl.resolver import CachedToken
from agent.cluster.state.backends.server_calls import Datacenter
from agent.cluster.state.follow import follow_reads
from agent.cluster.state.stored_inputs import StoredInputs
from agent.common.rpc.calls import ConfirmedToken, ConfirmTokensCall
from agent.system.tasks.backoff import Backoff
from mesh.acl.authorizer import Access, AclAuthorizer
from mesh.acl.owners import name_of
from mesh.errors import MeshError, Unreachable
from mesh.model.catalog import Service
from mesh.model.query import GetAclMode, IndexedResult, ReadOptions
from mesh.model.security.acl import ANONYMOUS_SECRET, AclMode, Resource, secret_digest
from mesh.names import fold
from mesh.wire import Codec

FILE: Final = "registrants"  # in the data directory
TOKENS_MAX: Final = 256  # the one that has registered longest ago makes room
READERS_MAX: Final = 256  # further tokens, which have registered nothing
NAMES_MAX: Final = 1024  # of one token
CONFIRM_S: Final = 3600.0  # an outage may begin this long after the tolerance has started to count
_PAUSE_S: Final = 1.0, 60.0  # between two calls on average, and at most after a failed one
_BURST: Final = 10  # calls without a pause, because an outage during a pause would preserve a removed permission
_KEY: Final = b"tokens"


class _Registrant(msgspec.Struct, frozen=True, kw_only=True):
    names: tuple[str, ...] = ()
    confirmed: ConfirmedToken | None = None
    is_deleted: bool = False


_REGISTRANTS: Final[Codec[dict[bytes, _Registrant]]] = Codec(dict[bytes, _Registrant])


class _StoredAuthorizer(AclAuthorizer):
    """A token's last known permissions, which suffice only for the services in `names`."""

    names: tuple[str, ...] = ()

    def require(self, resource: Resource, access: Access, name: str = "") -> None:
        if resource != "service" or fold(name) not in self.names:
            raise Unreachable(f"no server is reachable, and this token has not registered {name} on this host before")
        super().require(resource, access, name)


class Registrants:
    """The tokens by their digests. Unless `is_enabled`, none is stored."""

    def __init__(
        self, backend: Datacenter, stored: StoredInputs, unix_time_s: Callable[[], float], *, is_enabled: bool
    ) -> None:
        self.stored = stored
        self._backend, self._unix_time_s, self._is_enabled = backend, unix_time_s, is_enabled
        self._tokens: dict[bytes, _Registrant] = {}
        self._reader_authorizers: dict[bytes, AclAuthorizer] = {}
        self._stale = trio.Event()

    async def load(self) -> None:
        await self.stored.load(doubt="" if self._is_enabled else "acl.down_policy is deny")
        self._tokens = dict(self.stored.get(_KEY, _REGISTRANTS, {}))

    def add(self, secret: str, services: Iterable[Service]) -> None:
        """Note that a token was allowed to register these services."""
        if not self._is_enabled:
            return
        former = self._tokens.pop(digest := secret_digest(secret or ANONYMOUS_SECRET), _Registrant())
        new = {fold(name) for service in services for name in (service.service, name_of(service))} - {*former.names}
        self._tokens[digest] = replace(former, names=(*former.names, *new)[-NAMES_MAX:])
        self._limit([key for key, token in self._tokens.items() if token.names], TOKENS_MAX)
        if new or not former.confirmed:
            self._stale.set()

    def add_reader(self, secret: str) -> None:
        """Note that a token was used for a lookup."""
        if not self._is_enabled:
            return
        former = self._tokens.pop(digest := secret_digest(secret or ANONYMOUS_SECRET), None)
        self._tokens[digest] = former or _Registrant()
        if former is None:
            self._limit([key for key, token in self._tokens.items() if not token.names], READERS_MAX)
            self._stale.set()

    def _limit(self, digests: list[bytes], count_max: int) -> None:
        if len(digests) > count_max:
            del self._tokens[min(digests, key=lambda key: not self._tokens[key].is_deleted)]

    def reader_authorizer(self, secret: str) -> AclAuthorizer | None:
        """Return a token's last known permissions, unless it has expired. The caller applies the outage tolerance."""
        token = self._tokens.get(digest := secret_digest(secret or ANONYMOUS_SECRET))
        if token is None or token.confirmed is None or 0 < token.confirmed.expires_at_s <= self._unix_time_s():
            return None
        if digest not in self._reader_authorizers:
            self._reader_authorizers[digest] = CachedToken.made(token.confirmed.token, None).authorizer
        return self._reader_authorizers[digest]

    def has_ended(self, secret: str) -> bool:
        """Return whether a token was deleted or has expired, while no leader can be asked."""
        token = self._tokens.get(secret_digest(secret))
        if token is None or self.stored.contact.has_leader():
            return False
        return token.is_deleted or bool(token.confirmed and 0 < token.confirmed.expires_at_s <= self._unix_time_s())

    def fallback(self) -> Fallback:
        """Return the rules by which the stored tokens may write registrations while the host is cut off."""
        return Fallback(
            contact=lambda: self.stored.contact,
            stored=lambda secret: None if self.stored.contact.is_rejected else self.authorizer(secret),
            after_wait=lambda secret, earlier: None if self.has_ended(secret) else earlier,
            has_ended=self.has_ended,
        )

    def authorizer(self, secret: str) -> AclAuthorizer | None:
        token = self._tokens.get(secret_digest(secret or ANONYMOUS_SECRET), _Registrant())
        if not token.confirmed or self._unix_time_s() >= token.confirmed.tolerated_until_s:
            return None
        known = token.confirmed.token
        authorizer = _StoredAuthorizer(
            known.rules, accessor=known.accessor, default=known.default, addresses=known.addresses
        )
        authorizer.names = token.names
        return authorizer

    async def run(self, rng: random.Random) -> None:
        """Keep the tokens confirmed, until cancelled."""
        if not self._tokens:
            await self._stale.wait()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.stored.run)
            nursery.start_soon(self._confirm_forever, Backoff(*_PAUSE_S, rng))
            await follow_reads(self._read_acls, lambda _: None, name="the tokens of registrations", rng=rng)

    async def _read_acls(self, options: ReadOptions) -> IndexedResult[AclMode]:
        result = await self._backend.read(GetAclMode(), options)
        if result.meta.index != options.min_index:
            self._stale.set()
        return result

    async def _confirm_forever(self, backoff: Backoff) -> None:
        next_at = -math.inf
        while True:
            self._stale, digests, pause_s = trio.Event(), tuple(self._tokens), CONFIRM_S
            try:
                found = await self._backend.ask(ConfirmTokensCall(digests=digests))
            except MeshError:
                pause_s = backoff.fail()
            else:
                backoff.reset()
                for digest in self._tokens.keys() & digests:
                    former = self._tokens[digest]  # a token that only the primary datacenter knows is never confirmed
                    is_deleted = digest not in found and bool(former.confirmed or former.is_deleted)
                    confirmed = found.get(digest)
                    if confirmed and not former.names:  # without the parts that change although the token does not
                        confirmed = replace(confirmed, token=replace(confirmed.token, index=0), tolerated_until_s=0.0)
                    self._tokens[digest] = replace(former, confirmed=confirmed, is_deleted=is_deleted)
                self._reader_authorizers = {}
                tokens = {key: token for key, token in sorted(self._tokens.items()) if token.confirmed}
                self.stored.put(_KEY, tokens, "rule")
            next_at = max(next_at, trio.current_time() - _BURST * _PAUSE_S[0]) + _PAUSE_S[0]
            await trio.sleep_until(next_at)
            with trio.move_on_after(pause_s):
                await self._stale.wait()
