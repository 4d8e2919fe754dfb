"""ACL enforcement on servers: resolve the caller's token, authorize writes, filter reads."""

from collections.abc import Callable
from typing import Any, Final, cast

from msgspec.structs import replace

from agent.cluster.acl.resolver import Resolver
from agent.common.rpc.calls import OWN, Call, ElsewhereCall, PlacesCall, Principal, StatusCall
from agent.system.tasks.shared_work import SharedWork
from agent.system.tasks.slices import run_sliced
from mesh.acl import commands, results, selectors, sliced_results
from mesh.acl.agents import agent_authorizer, unenforced_agent_authorizer
from mesh.acl.authorizer import ALLOW_ALL, AclAuthorizer
from mesh.acl.usage import UNKNOWN, Recording, Usage
from mesh.errors import UnknownToken
from mesh.model.command import Applied, Command, CommandResult, ConfigEntrySet, EntriesApply, Transaction
from mesh.model.query import (
    GetAclMode,
    GetCaRoots,
    GetCatalogSummary,
    IndexedResult,
    ListKv,
    ListKvKeys,
    ListServiceHealth,
    ListServiceNodes,
    ListServices,
    ReadQuery,
)
from mesh.model.security.acl import AclToken
from mesh.model.slices import Sliced
from mesh.state import queries
from mesh.state.store import Store
from mesh.wire import encode
lazy from agent.cluster.state import permissions
lazy from agent.cluster.state.server_only import deny_if_server_only
lazy from mesh.acl.admission import command_to_append
lazy from mesh.acl.granted_namespaces import authorizer_of
lazy from mesh.rules.gateways.resource_access import require_redirects, without_resources
lazy from mesh.rules.gateways.site_access import require_backends
lazy from mesh.state.screening import failed_transaction

SEEN_MAX = 1024
# Queries for which the store returns the same object until the result changes, so filtering can be cached.
_KEPT_BY_STATE = (GetCatalogSummary, ListServiceHealth, ListServiceNodes, ListServices)

OPEN = frozenset({ElsewhereCall, GetAclMode, GetCaRoots, PlacesCall, StatusCall})


class AuthorizerLookup:
    """A lookup of the ACL permissions of a caller, which is either a token holder or an agent.

    If the cluster's ACL mode is `warn`, the returned permissions record each check instead of enforcing it.
    """

    def __init__(self, resolver: Resolver, usage: Usage, *, default_token: Callable[[], str] = str) -> None:
        """Create the lookup. `default_token` is a function that returns the ACL token for callers that send none."""
        self._resolver = resolver
        self.default_token = default_token
        self.usage = usage

    @property
    def is_off(self) -> bool:
        return self._resolver.mode == "off"

    def known(self, principal: Principal) -> AclAuthorizer | None:
        """Return the permissions of `principal`, or None if a server must be queried for them."""
        mode = self._resolver.mode
        if mode == "off" or principal == OWN:
            return ALLOW_ALL
        if principal.token is None:
            return (unenforced_agent_authorizer if mode == "warn" else agent_authorizer)(principal.agent)
        found = self._resolver.known(principal.token)
        return self.usage.recording(found) if found is not None and mode == "warn" else found

    async def authorizer(self, principal: Principal) -> AclAuthorizer:
        """Return the permissions of `principal`, querying a server if necessary.

        Raises UnknownToken if ACLs are enforced and the token does not exist, and an RPC error if the lookup fails.
        """
        found = self.known(principal)
        if found is not None:
            return found
        assert principal.token is not None, "permissions of a principal without a token are always known"
        try:
            authorizer = await self._resolver.authorizer(principal.token)
        except UnknownToken:
            if self._resolver.mode == "deny":
                raise
            authorizer = _UNKNOWN
        return self.usage.recording(authorizer) if self._resolver.mode == "warn" else authorizer


_UNKNOWN: Final = AclAuthorizer((), accessor=UNKNOWN)


class Guard:
    """ACL enforcement for the replicated state: it authorizes reads and writes, and filters query results."""

    def __init__(self, store: Store, authorizers: AuthorizerLookup, *, key_lists: bool = False) -> None:
        """Create the guard.

        If `key_lists` is true (acl.enable_key_list_policy), listing KV keys requires the `list` permission.
        """
        self._key_lists = key_lists
        self._store = store
        self.default_token = authorizers.default_token
        self._lookup = authorizers
        self._seen: dict[tuple[int, int], tuple[object, AclAuthorizer, object]] = {}
        self._shared: SharedWork[tuple[Any, bool]] = SharedWork()

    @property
    def is_off(self) -> bool:
        return self._lookup.is_off

    @property
    def acl_index(self) -> int:
        """The Raft index of the latest change to any ACL object."""
        return self._store.acl.index

    def of_prepared(self, principal: Principal) -> Principal:
        """Return the identity with which a read by `principal` is authorized.

        If the caller is executing a prepared query, that is the prepared query's ACL token. Otherwise it is the caller.
        """
        query = self._store.prepared_queries.rows.get(principal.prepared) if principal.prepared else None
        return principal if query is None else Principal(query.token)

    def permissions_of(self, datacenter: str, accessor: str) -> AclAuthorizer:
        """Return the permissions of the token with this accessor ID, or none if it does not exist."""
        token = self._store.acl.rows.get(("token", accessor))
        return authorizer_of(self._store.acl, datacenter, token) if isinstance(token, AclToken) else _UNKNOWN

    def is_local(self, principal: Principal) -> bool:
        """Return True if the caller's ACL token is a local token, which is valid only in this datacenter."""
        token = self._store.acl.token_of(principal.token) if principal.token else None
        return token is not None and token.is_local

    def known(self, principal: Principal, asked: object) -> AclAuthorizer | None:
        """Return the permissions of `principal` for the request `asked`, or None if a server must be queried.

        Requests that need no permissions, such as reading the CA roots or the leader's address, are allowed even with
        an unknown token.
        """
        authorizer = self._lookup.known(principal)
        return ALLOW_ALL if authorizer is None and type(asked) in OPEN else authorizer

    async def authorizer(self, principal: Principal, asked: object) -> AclAuthorizer:
        """Return the permissions of `principal` for the request `asked`, querying a server if necessary.

        Raises UnknownToken if the token does not exist, and an RPC error if the lookup fails.
        """
        authorizer = self.known(principal, asked)
        return await self._lookup.authorizer(principal) if authorizer is None else authorizer

    def refusal(self, authorizer: AclAuthorizer, command: Command) -> CommandResult | None:
        """Check a write command against the caller's permissions, and return None if it is allowed.

        If the command is a transaction with denied operations, return a failed transaction result that lists them. For
        any other denied command, raise PermissionDenied.
        """
        if authorizer is ALLOW_ALL:
            return None
        if isinstance(command, Transaction):
            denied = commands.denied_operations(self._store, authorizer, command.operations)
            return failed_transaction(denied) if denied else None
        if isinstance(command, EntriesApply):
            written, command = command.written, without_resources(self._store.config.rows, authorizer, command)
            require_backends(self._store, authorizer, written)
        commands.require_write(self._store, authorizer, command)
        if isinstance(command, ConfigEntrySet):
            require_redirects(self._store.config.rows, authorizer, (command.entry,))
        return None

    def admit(self, authorizer: AclAuthorizer, command: Command) -> Command | CommandResult:
        """Authorize a write and return the command to append to the Raft log. Raises PermissionDenied if it is denied.

        If nothing should be appended, as for a transaction with denied operations, return the result to send to the
        caller instead.
        """
        return self.refusal(authorizer, command) or command_to_append(self._store, authorizer, command)

    def seen_of_result(self, authorizer: AclAuthorizer, result: CommandResult) -> CommandResult:
        """Remove the data that the caller may not read from a transaction's result."""
        if authorizer is ALLOW_ALL or not isinstance(result, Applied) or result.transaction is None:
            return result
        return Applied(result.index, result.ok, results.filter_transaction_result(authorizer, result.transaction))

    def require_call(self, authorizer: AclAuthorizer, call: Call[Any]) -> None:
        """Raise PermissionDenied unless the caller may make this RPC call."""
        if authorizer is not ALLOW_ALL:
            permissions.require_call(self._store, authorizer, call)

    def require_relayed(self, call: Call[Any], datacenter: str) -> None:
        """Raise PermissionDenied if ACLs are off, and the call would have to come from a server's own API."""
        if self._lookup.is_off:
            deny_if_server_only(call, datacenter)

    def require_read(self, authorizer: AclAuthorizer, query: ReadQuery[object]) -> None:
        """Raise PermissionDenied if the caller may not run this query, whatever its result would be."""
        if authorizer is not ALLOW_ALL:
            self._require_read(authorizer, query)

    def _require_read(self, authorizer: AclAuthorizer, query: ReadQuery[object]) -> None:
        if self._key_lists and isinstance(query, ListKv | ListKvKeys):
            authorizer.require("key", "list", query.prefix)
        results.require_read(authorizer, query)

    def seen[QueryResultT](
        self, authorizer: AclAuthorizer, query: ReadQuery[QueryResultT], answer: IndexedResult[QueryResultT]
    ) -> IndexedResult[QueryResultT]:
        """Return the query result `answer` without the items that the caller's permissions do not allow it to read.

        Raises PermissionDenied if the caller may not run the query at all.
        """
        if authorizer is ALLOW_ALL:
            return answer
        value: Any = answer.value
        if isinstance(query, ListServices) and selectors.selects_by_hidden_nodes(authorizer, query):
            value = selectors.services_on_visible_nodes(self._store, authorizer, query)
        kept = self._visible(authorizer, query, value)
        whole = selectors.without_selectors(query)
        if results.hides_peer(authorizer, query):
            is_less = True
        elif whole is None or isinstance(authorizer, Recording):  # warn mode hides nothing, and would record more reads
            is_less = kept is not value and not isinstance(query, results.ONLY_SECRETS_HIDDEN)
        else:
            rows = queries.run(self._store, whole).value
            is_less = self._visible(authorizer, whole, rows) is not rows
        return _filtered_result(answer, kept, is_less=is_less)

    def is_slow[QueryResultT](
        self, authorizer: AclAuthorizer, query: ReadQuery[QueryResultT], answer: IndexedResult[QueryResultT]
    ) -> bool:
        """Return True if `seen` would take too long for the event loop, so that `seen_in_slices` must be used."""
        return authorizer is not ALLOW_ALL and sliced_results.is_large(self._store, authorizer, query, answer.value)

    async def seen_in_slices[QueryResultT](
        self, authorizer: AclAuthorizer, query: ReadQuery[QueryResultT], answer: IndexedResult[QueryResultT]
    ) -> IndexedResult[QueryResultT]:
        """Return the result of `seen`. A large result is filtered in slices, once for each authorizer."""
        if not self.is_slow(authorizer, query, answer):
            return self.seen(authorizer, query, answer)
        self._require_read(authorizer, query)
        value = answer.value
        kept, is_less = await self._shared.result(
            (encode(query), id(value), id(authorizer), answer.meta.index),
            lambda: run_sliced(sliced_results.filter_result(self._store, authorizer, query, value)),
            pinned=(value, authorizer),
        )
        return _filtered_result(answer, kept, is_less=is_less)

    def seen_in_steps[QueryResultT](
        self, authorizer: AclAuthorizer, query: ReadQuery[QueryResultT], answer: IndexedResult[QueryResultT]
    ) -> Sliced[IndexedResult[QueryResultT]]:
        """Return the result of `seen`, in steps if it is large, for a caller that is itself a sliced computation."""
        if not self.is_slow(authorizer, query, answer):
            return self.seen(authorizer, query, answer)
        self._require_read(authorizer, query)
        kept, is_less = yield from sliced_results.filter_result(self._store, authorizer, query, answer.value)
        return _filtered_result(answer, kept, is_less=is_less)

    def _visible[QueryResultT](
        self, authorizer: AclAuthorizer, query: ReadQuery[QueryResultT], value: QueryResultT
    ) -> QueryResultT:
        """Return the part of the query result `value` that the caller may read.

        If nothing is filtered out, `value` itself is returned rather than a copy.
        """
        if not isinstance(query, _KEPT_BY_STATE):
            self._require_read(authorizer, query)
            return results.filter_result(self._store, authorizer, query, value)
        key = id(value), id(authorizer)
        known = self._seen.get(key)
        if known is None or known[0] is not value or known[1] is not authorizer:
            if len(self._seen) >= SEEN_MAX:
                self._seen.clear()
            known = self._seen[key] = (value, authorizer, results.filter_result(self._store, authorizer, query, value))
        return cast(QueryResultT, known[2])


def _filtered_result[QueryResultT](
    result: IndexedResult[QueryResultT], kept: QueryResultT, *, is_less: bool
) -> IndexedResult[QueryResultT]:
    if kept is result.value and not is_less:
        return result
    return IndexedResult(kept, replace(result.meta, is_less=is_less))
