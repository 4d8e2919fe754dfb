"""The leader's creation, validation and use of join tokens, which are entries of the admission list."""

import hashlib
import hmac
import logging
from fnmatch import fnmatchcase
from typing import Final

from msgspec.structs import replace

from agent.common.rpc.calls import CreateJoinToken, JoinCall, JoinCheckCall
from agent.server.ca.admission_list import AdmissionList, Change, with_admitted
from agent.system.runtime import Runtime
from mesh.acl.owners import checked_names
from mesh.errors import Refused
from mesh.model.security.admissions import AdmissionEntry
from mesh.model.security.agent_tls import AgentKey
from mesh.names import fold
from mesh.state.store import Store

_LOG = logging.getLogger("mesh.ca")

REPEAT_S: Final = 600.0  # how long a join may be repeated without using its token again
RECENT_USES_MAX: Final = 128  # for each token; every join rewrites them in the Raft log


def secret_hash(secret: str) -> str:
    """Return the SHA-256 hash under which a join token's secret is stored.

    A slow password hash is unnecessary, because the secret has 122 random bits.
    """
    return hashlib.sha256(secret.encode()).hexdigest()


class JoinTokens:
    """The join tokens of a cluster."""

    def __init__(self, store: Store, admissions: AdmissionList, runtime: Runtime) -> None:
        self._store = store
        self._admissions = admissions
        self._runtime = runtime

    async def create(self, action: CreateJoinToken) -> tuple[AdmissionEntry, str]:
        """Store a new token, and return it with its secret."""
        now_s, secret = self._runtime.unix_time_s(), self._runtime.new_uuid().replace("-", "")
        token = AdmissionEntry(
            kind="token",
            token_id=self._runtime.new_uuid()[:8],
            role=action.role,
            secret_hash=secret_hash(secret),
            created_at_s=now_s,
            expires_at_s=now_s + action.ttl_s,
            uses_left=action.uses,
            node=action.node,
            replaces=action.replaces,
            services=checked_names(action.services, patterns=True),
        )
        await self._admissions.put(token)
        return token, secret

    def find(self, token_id: str, secret: str) -> AdmissionEntry | None:
        """Return the stored token with this ID and secret, or None."""
        token = self._store.admissions.get(token_id)
        return token if token and hmac.compare_digest(token.secret_hash, secret_hash(secret)) else None

    def require(self, call: JoinCall | JoinCheckCall, pin: str) -> AdmissionEntry:
        """Return the token that a host presents. Raises Refused if it is invalid, or for another role or name."""
        token = self.find(call.token_id, call.secret)
        if token is None or not (token.uses_left or self._is_repeated(token, call.node, pin)):
            raise Refused("this cluster has no such join token: it is revoked, used up, or from another cluster")
        if self._runtime.unix_time_s() >= token.expires_at_s:
            raise Refused(f"join token {token.token_id} has expired; create a new one with `mesh join-token create`")
        if token.role != call.role:
            raise Refused(f"join token {token.token_id} is for a {token.role}, and this agent is a {call.role}")
        if not fnmatchcase(call.node, token.node):
            raise Refused(f"join token {token.token_id} is for nodes named {token.node}, not {call.node}")
        return token

    def _is_repeated(self, token: AdmissionEntry, node: str, pin: str) -> bool:
        """Return whether this node has just used the token with the same key, and has not been revoked since."""
        until_s = max((use.expires_at_s for use in token.recent if (use.node, use.pin) == (node, pin)), default=0.0)
        revoked = self._store.agent_tls.revoked
        revoked_at_s = max((at_s for name, at_s in revoked.items() if fold(name) == fold(node)), default=0.0)
        return self._runtime.unix_time_s() < until_s and revoked_at_s < until_s - REPEAT_S

    async def spend(self, call: JoinCall, pin: str) -> None:
        """Use a token once. A repeated request, whose response was lost, is free. Raises Refused as `require` does."""
        now_s = self._runtime.unix_time_s()

        def spent() -> Change:
            token = with_admitted(self.require(call, pin), call.node)
            if self._is_repeated(token, call.node, pin):
                return (), ()
            uses = (
                *(use for use in token.recent if now_s < use.expires_at_s),
                AgentKey(call.node, pin, now_s + REPEAT_S),
            )
            return (replace(token, uses_left=token.uses_left - 1, recent=uses[-RECENT_USES_MAX:], used_at_s=now_s),), ()

        await self._admissions.change(spent)
        text = "node %s is joining the cluster as a %s, using the join token with ID %s"
        _LOG.info(text, call.node, call.role, call.token_id)
