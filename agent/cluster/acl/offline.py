"""Resolving an ACL token while no server responds.

A resolver is made for one purpose, whose `Fallback` has the stored tokens and the rule for waiting:

| Purpose | Provided by | Used without waiting | Used after waiting for a server |
|---|---|---|---|
| Any call with the host's own token | `HostToken` | While cut off or offline | Once cut off, or after an error |
| Registrations and their checks | `Registrants` | Never | Once cut off |
| Lookups | `HostKnowledge` | Without a leader | Once cut off, after an outage's error, or after a timeout |

A server's response always wins, including its response that a token is unknown.
"""

import logging
import math
from collections.abc import Callable

import msgspec
import trio

from agent.cluster.acl.resolver import Resolver, ResolverWrapper
from agent.system.server_contact import ServerContact
from mesh.acl.authorizer import AclAuthorizer
from mesh.errors import MeshError, UnknownToken

_LOG = logging.getLogger("mesh.acl")


class Fallback(msgspec.Struct, frozen=True, kw_only=True):
    """The stored tokens that serve one purpose, and when they take the place of a server's response."""

    contact: Callable[[], ServerContact]
    stored: Callable[[str], AclAuthorizer | None]  # by the token's secret
    # Gets the secret and the result of `stored` from before the wait. None denies the token.
    after_wait: Callable[[str, AclAuthorizer], AclAuthorizer | None]
    skips_wait: Callable[[], bool] = bool
    has_ended: Callable[[str], bool] = lambda _secret: False  # denies the token, even if it is cached
    timeout_s: float = math.inf
    tolerated_errors: tuple[type[MeshError], ...] = ()


class OfflineResolver(ResolverWrapper):
    """A resolver that uses stored tokens while no server responds."""

    def __init__(self, resolver: Resolver, fallback: Fallback) -> None:
        super().__init__(resolver)
        self._fallback = fallback

    def known(self, secret: str) -> AclAuthorizer | None:
        """Return the token's permissions if they are known without waiting for a server, or else None."""
        fallback = self._fallback
        if fallback.has_ended(secret):
            return None
        found = self._resolver.known(secret)
        return fallback.stored(secret) if found is None and fallback.skips_wait() else found

    async def authorizer(self, secret: str) -> AclAuthorizer:
        """Return the token's permissions, querying a server if necessary. Raises UnknownToken or an RPC error."""
        fallback = self._fallback
        if fallback.has_ended(secret):
            raise UnknownToken
        if (stored := fallback.stored(secret)) is None:
            return await self._resolver.authorizer(secret)
        try:
            with fallback.contact().until_cut_off(), trio.move_on_after(fallback.timeout_s):
                return await self._resolver.authorizer(secret)
        except UnknownToken:
            raise
        except fallback.tolerated_errors as error:
            _LOG.debug("cannot look up an ACL token, so its stored permissions apply: %s", error)
        if (stored := fallback.after_wait(secret, stored)) is None:
            raise UnknownToken
        return stored
