"""The interface for looking up the permissions of an ACL token, and its implementation for servers."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple, Protocol

from msgspec.structs import replace

from agent.common.rpc.calls import ConfirmedToken, ResolvedToken, ResolveTokenCall
from agent.system.cluster_time import APART_S_MIN, ClusterTime
from mesh.acl.authorizer import ALLOW_ALL, AclAuthorizer
from mesh.acl.gateway_tokens import limited_rules
from mesh.acl.host_tokens import host_rules
from mesh.acl.owners import delegated_rules, owner_row, owner_rules
from mesh.errors import Code, NoLeader, UnknownToken
from mesh.model.security.acl import ANONYMOUS_ACCESSOR, ANONYMOUS_SECRET, AclMode, AclToken, Default, Mode
from mesh.model.security.ca import LEAF_LIFETIME_S
from mesh.names import fold
from mesh.state.store import Store
lazy from mesh.acl.builtin import ANONYMOUS
lazy from mesh.acl.granted import rules_of

KNOWN_MAX = 4096  # tokens in the cache, at about 4 KiB each


_OFF: Final = AclMode()
_NOT_LOADED: Final = AclMode("deny", "deny")  # ACLs are enforced, but the state is incomplete
_NO_TOKENS_YET: Final = (
    "ACL system must be bootstrapped before making any requests that require authorization: ACL not found"
)


class Resolver(Protocol):
    """The interface for looking up an ACL token's permissions by the token's secret.

    Repeated lookups of a token return the same `AclAuthorizer` object until the token's permissions change.
    """

    @property
    def mode(self) -> Mode:
        """The cluster's ACL mode: `off`, `warn` or `deny`."""
        ...

    @property
    def default(self) -> Default:
        """The cluster's default ACL policy, which applies where no rule matches."""
        ...

    def known(self, secret: str) -> AclAuthorizer | None:
        """Return the token's permissions if they are known locally, or None if the caller must await `authorizer`.

        An empty secret means the anonymous token. If the cluster's ACL mode is `off`, every token has all permissions.
        In the modes `warn` and `deny`, the token's real permissions are returned.
        """
        ...

    async def authorizer(self, secret: str) -> AclAuthorizer:
        """Return the token's permissions, querying a server if necessary. Raises UnknownToken or an RPC error."""
        ...


class ResolverWrapper:
    """The base of a resolver that handles some tokens itself, and leaves the others to another resolver."""

    def __init__(self, resolver: Resolver) -> None:
        self._resolver = resolver

    @property
    def mode(self) -> Mode:
        return self._resolver.mode

    @property
    def default(self) -> Default:
        return self._resolver.default


class CachedToken(NamedTuple):
    """A cache entry for one ACL token: the server's response to the lookup, and the permissions built from it.

    `row` is the token's record in the state store. It is None on client agents, and for an anonymous token that has no
    record.
    """

    answer: ResolvedToken
    authorizer: AclAuthorizer
    row: AclToken | None = None

    @classmethod
    def made(cls, answer: ResolvedToken, former: CachedToken | None, row: AclToken | None = None) -> CachedToken:
        """Create a cache entry from `answer`, a server's response to an ACL token lookup.

        `former` is the token's previous cache entry, if any. If the permissions have not changed, its `AclAuthorizer`
        object is reused, because other caches use that object as a key.
        """
        if former is not None and replace(former.answer, index=answer.index) == answer:
            return cls(answer, former.authorizer, row)
        authorizer = AclAuthorizer(
            answer.rules,
            accessor=answer.accessor,
            default=answer.default,
            addresses=answer.addresses,
            host=answer.host,
            user=answer.user,
        )
        return cls(answer, authorizer, row)


class ServerResolver:
    """A `Resolver` that reads this server's state, and checks with the leader before reporting an unknown token."""

    def __init__(
        self,
        store: Store,
        datacenter: str,
        time: ClusterTime,
        ask: Callable[[ResolveTokenCall], Awaitable[ResolvedToken]],
        *,
        first: AclMode = _OFF,
        find: Callable[[str], Awaitable[AclToken]] | None = None,
        is_caught_up: Callable[[], bool] = lambda: True,
        was_enforced: bool = False,
    ) -> None:
        """Create the resolver.

        `ask` is a function that sends a token lookup to the leader. `first` is the ACL mode (off, warn or deny) to use
        until the leader of a new cluster has stored a mode. `find` is a function that looks up a secret in the primary
        datacenter, and raises UnknownToken if there is no such token.

        `is_caught_up` is false from the server's start until it has applied its log. If ACLs were enforced when it
        stopped (`was_enforced`), they stay enforced meanwhile.
        """
        self._is_caught_up = is_caught_up
        self._was_enforced = was_enforced
        self._find = find
        self._store = store
        self._first = first
        self._datacenter = datacenter
        self._unix_time_s = time.unix_time_s
        self._call = ask
        self._kept: dict[str, CachedToken] = {}
        self._table = store.acl

    @property
    def mode(self) -> Mode:
        """The cluster's ACL mode: `off`, `warn` or `deny`."""
        return self._row.mode

    @property
    def default(self) -> Default:
        """The cluster's default ACL policy, which applies where no rule matches."""
        return self._row.default

    @property
    def _row(self) -> AclMode:
        if self._was_enforced and not self._is_caught_up():  # the rest of the log may delete tokens
            return _NOT_LOADED
        return self.in_effect(self._store.acl.mode)

    def in_effect(self, stored: AclMode) -> AclMode:
        """Return the stored mode, or the one that the leader of a new cluster is about to store."""
        return stored if stored.create_index or self._store.cluster_id else self._first

    def known(self, secret: str) -> AclAuthorizer | None:
        """Return the token's permissions if this server's own state is enough to resolve it, or else None."""
        table, mode = self._store.acl, self._row
        if mode.mode == "off":
            return ALLOW_ALL
        if mode is _NOT_LOADED:
            return None
        if table is not self._table:  # a snapshot was restored, so indexes may have gone backwards
            self._table, self._kept = table, {}
        row, kept = table.token_of(secret or ANONYMOUS_SECRET), self._kept.get(secret)
        if kept is None or kept.row is not row or kept.answer.index < table.links_index:
            token = self._token(secret)
            if token is None:
                self._kept.pop(secret, None)
                return None
            if kept is None and len(self._kept) >= KNOWN_MAX:
                self._kept.clear()
            kept = self._kept[secret] = CachedToken.made(self._resolve_token(token), kept, row)
        if row is not None and row.expires_at_s and self._unix_time_s() >= _end(row):
            return None
        return kept.authorizer

    async def authorizer(self, secret: str) -> AclAuthorizer:
        """Return the token's permissions, querying a server if necessary. Raises UnknownToken or an RPC error."""
        found = self.known(secret)
        return CachedToken.made(await self._call(ResolveTokenCall(secret)), None).authorizer if found is None else found

    def can_answer(self, call: ResolveTokenCall) -> bool:
        """Return True if this server can resolve the requested ACL token without asking the leader.

        That requires the token to be in the local state, and the local ACL data to have reached `call.at_index`.
        """
        return self._is_caught_up() and self._store.acl.index >= call.at_index and self._token(call.secret) is not None

    async def answer(self, call: ResolveTokenCall) -> ResolvedToken:
        """Serve an agent's ACL token lookup: return the token's accessor ID and rules.

        Raises UnknownToken if the token does not exist or has expired.
        """
        token = self._token(call.secret)
        if token is None and not self._store.cluster_id:
            raise NoLeader("the cluster is starting and has not created its first ACL tokens yet; try again")
        if token is None and self._find is not None:
            token = await self._find(call.secret)
        if token is None:
            raise (
                UnknownToken
                if self._store.acl.bootstrapped_at
                else UnknownToken(_NO_TOKENS_YET, code=Code.ACL_NOT_BOOTSTRAPPED)
            )
        return self._resolve_token(token)

    def confirm(self, digests: Sequence[bytes]) -> dict[bytes, ConfirmedToken]:
        """Resolve the tokens that exist. Without an outage tolerance, the result lasts as long as a certificate."""
        tolerance_s = self._store.roots.active().outage_s if self._store.roots.rows else 0.0
        until_s = self._unix_time_s() + (tolerance_s or LEAF_LIFETIME_S)
        return {
            key: ConfirmedToken(
                token=self._resolve_token(row), expires_at_s=row.expires_at_s, tolerated_until_s=until_s
            )
            for key in digests[:KNOWN_MAX]
            if (row := self._store.acl.token_by_digest(key))
        }

    def _resolve_token(self, token: AclToken) -> ResolvedToken:
        table = self._store.acl
        accessor = "" if token.accessor == ANONYMOUS_ACCESSOR else token.accessor
        rules, default = rules_of(token, table, self._datacenter), self._row.default
        if (scope := token.gateway) is not None:
            kept = delegated_rules(table, scope, rules) if scope.is_of_host else rules
            rules = iter(()) if kept is None else limited_rules(kept, scope, default)
        host = "" if token.host is None or ("token", token.accessor) in table.copies else fold(token.host.node)
        own = (*host_rules(host), *owner_rules(owner_row(table, host))) if host else ()
        return ResolvedToken(
            accessor,
            (*rules, *own),
            default,
            table.index,
            addresses=token.addresses,
            host=host,
            user=token.user.name if token.user else "",
        )

    def _token(self, secret: str) -> AclToken | None:
        token = self._store.acl.token_of(secret or ANONYMOUS_SECRET)
        if token is None:
            return ANONYMOUS if secret in ("", ANONYMOUS_SECRET) else None
        return None if token.expires_at_s and self._unix_time_s() >= _end(token) else token


def _end(token: AclToken) -> float:
    """Return the Unix time from which a server rejects the token: its expiry time plus a margin for clock skew."""
    return token.expires_at_s + APART_S_MIN
