"""Revocation for requests that stay open: blocking queries and streams are authorized again when ACLs change.

Requests are grouped by token, so an ACL change costs one lookup per distinct token. A request is woken only if the
permissions of its token have changed.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

import trio

from agent.cluster.state.guard import AuthorizerLookup
from agent.common.rpc.calls import Principal
from agent.system.tasks.turn import Turn
from mesh.acl.authorizer import AclAuthorizer
from mesh.errors import MeshError, UnknownToken

LOOKUPS_MAX = 32  # tokens that are resolved by RPC concurrently after a change
NO_WAIT_S = 0.001  # the shortest wait: in the HTTP API, 0 selects the default


type Token = str | None
"""A secret, or None for the agent's default token, which can be replaced while a request is open."""


class Grant(NamedTuple):
    """The result of looking up an ACL token's permissions at one moment.

    The field `authorizer` holds the permissions, or None if the token does not exist or the lookup failed. The field
    `failure` holds the error of a failed lookup.
    """

    secret: str
    authorizer: AclAuthorizer | None
    failure: MeshError | None = None

    def __repr__(self) -> str:
        return f"Grant(authorizer={self.authorizer!r})"

    def require(self) -> AclAuthorizer:
        """Return the token's permissions. If the token could not be resolved, raise that error (e.g. UnknownToken)."""
        if self.authorizer is None:
            raise self.failure or UnknownToken()
        return self.authorizer


class _Group:
    """The open blocking queries and streams that use the same ACL token.

    The attribute `grant` holds the permissions with which they were last authorized. It is None if they were not all
    authorized with the same permissions.
    """

    __slots__ = ("callbacks", "grant", "is_resolving")

    def __init__(self, grant: Grant) -> None:
        self.grant: Grant | None = grant
        self.callbacks: set[Callable[[Grant], None]] = set()
        self.is_resolving = False

    def update(self, grant: Grant) -> None:
        """Notify the requests if the token's permissions have changed."""
        if grant != self.grant:
            self.grant = grant
            for callback in tuple(self.callbacks):
                callback(grant)


class OpenRequests:
    """A registry of the blocking queries and streams that an agent is serving, grouped by ACL token.

    After each ACL change, it notifies the requests whose permissions have changed.
    """

    def __init__(self, authorizers: AuthorizerLookup) -> None:
        self._lookup = authorizers
        self._groups: dict[Token, _Group] = {}
        self._changes = 0
        self._check_due = trio.Event()
        self._lookups = trio.CapacityLimiter(LOOKUPS_MAX)
        self._others: list[OpenRequests] = []

    def with_lookup(self, authorizers: AuthorizerLookup) -> OpenRequests:
        """Return a registry for requests with another lookup. It runs with this one, which must not have started."""
        self._others.append(OpenRequests(authorizers))
        return self._others[-1]

    def __len__(self) -> int:
        return sum(len(group.callbacks) for group in self._groups.values()) + sum(map(len, self._others))

    def acls_changed(self) -> None:
        """Schedule a new authorization of all open requests, because the permissions of some token may have changed."""
        self._changes += 1
        self._check_due.set()
        for other in self._others:
            other.acls_changed()

    async def run(self) -> None:
        """After each ACL change, notify the open requests whose permissions have changed. Runs until cancelled."""
        async with trio.open_nursery() as nursery:
            for other in self._others:
                nursery.start_soon(other.run)
            while True:
                await self._check_due.wait()
                self._check_due, turn = trio.Event(), Turn()
                for token, group in tuple(self._groups.items()):
                    if (grant := self.cached_grant(token)) is not None:
                        group.update(grant)
                    elif not group.is_resolving:
                        group.is_resolving = True
                        nursery.start_soon(self._resolve, token, group)
                    await turn.share()

    async def _resolve(self, token: Token, group: _Group) -> None:
        async with self._lookups:
            grant = await self.grant(token)
            group.is_resolving = False
            group.update(grant)

    def _secret(self, token: Token) -> str:
        return self._lookup.default_token() if token is None else token

    def cached_grant(self, token: Token) -> Grant | None:
        """Return the ACL token's current permissions, or None if that needs a server."""
        secret = self._secret(token)
        authorizer = self._lookup.known(Principal(secret))
        return None if authorizer is None else Grant(secret, authorizer)

    async def grant(self, token: Token) -> Grant:
        """Look up the ACL token's current permissions, querying a server if this agent has not cached them."""
        if (known := self.cached_grant(token)) is not None:
            return known
        secret, changes = self._secret(token), self._changes
        try:
            return Grant(secret, await self._lookup.authorizer(Principal(secret)))
        except UnknownToken:
            return Grant(secret, None)
        except MeshError as error:
            return Grant(secret, None, error)
        finally:
            if changes != self._changes:  # the result may be out of date already
                self._check_due.set()

    @contextmanager
    def watch(self, token: Token, grant: Grant, callback: Callable[[Grant], None]) -> Iterator[None]:
        """While the `with` block runs, call `callback` with the token's permissions whenever they may have changed.

        `grant` holds the permissions with which the request was authorized. The callback must not raise or block. Do
        not await between looking up those permissions and this call, or a change in between would be missed.
        """
        group = self._groups.get(token)
        if group is None:
            group = self._groups[token] = _Group(grant)
        elif group.grant != grant:
            group.grant = None
        group.callbacks.add(callback)
        try:
            yield
        finally:
            group.callbacks.remove(callback)
            if not group.callbacks:
                del self._groups[token]

    async def block[ResultT](self, token: Token, wait_s: float, read: Callable[[float], Awaitable[ResultT]]) -> ResultT:
        """Run a blocking query, and return only a result that was authorized with the token's current permissions.

        `read` is a function that authorizes and runs the query; its argument is the maximum wait in seconds. When the
        token's permissions change, `read` is cancelled and called again with the remaining wait time. If the token no
        longer exists, `read` is called again without a wait.
        """
        until = trio.current_time() + wait_s
        grant = await self.grant(token)
        while True:
            results: list[ResultT] = []
            with trio.CancelScope() as scope, self.watch(token, grant, _cancel_unless(grant, scope)):
                results.append(await read(wait_s))
            former, grant = grant, await self.grant(token)
            if results and grant == former:
                return results[0]
            wait_s = until - trio.current_time()
            if results or grant.authorizer is None or wait_s <= NO_WAIT_S:
                return await read(NO_WAIT_S)


def _cancel_unless(grant: Grant, scope: trio.CancelScope) -> Callable[[Grant], None]:
    return lambda current: None if current == grant else scope.cancel()
