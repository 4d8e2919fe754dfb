"""ACL token resolution on a client agent, with a cache that every ACL change invalidates."""

import logging
import random
from collections.abc import Callable
from typing import Protocol

import trio

from agent.cluster.acl.resolver import KNOWN_MAX, CachedToken
from agent.cluster.acl.saved_mode import SavedMode
from agent.common.config.acl import DownPolicy
from agent.common.rpc.calls import ResolvedToken, ResolveTokenCall
from agent.system.tasks.backoff import Backoff
from agent.system.tasks.subscribers import Subscribers
from mesh.acl.authorizer import ALLOW_ALL, Access, AclAuthorizer
from mesh.errors import Code, MeshError, NoLeader, OutcomeUnknown, UnknownToken, Unreachable
from mesh.model.query import GetAclMode, IndexedResult, ReadOptions, StandingRead
from mesh.model.security.acl import ANONYMOUS_SECRET, AclMode, Default, Mode, Resource, Rule

_LOG = logging.getLogger("mesh.acl")

RETRY_S_MIN, RETRY_S_MAX = 0.1, 5.0
FIRST_WORD_S = 10.0  # wait for the ACL mode; slightly longer than a call waits for a server
_UNREACHABLE = (Unreachable, NoLeader, OutcomeUnknown)


class Servers(Protocol):
    """The RPC calls that a client agent needs to resolve ACL tokens."""

    @property
    def has_server(self) -> bool: ...

    async def read(self, query: GetAclMode, options: ReadOptions) -> IndexedResult[AclMode]: ...

    async def ask(self, call: ResolveTokenCall) -> ResolvedToken: ...


class _Diagnosis(AclAuthorizer):
    """The permissions of all callers on a host that is denied admission: enough for `mesh check` to name the cause."""

    def __init__(self) -> None:
        super().__init__(
            [Rule("agent", "", is_prefix=True, level="read"), Rule("node", "", is_prefix=True, level="read")]
        )

    def require(self, resource: Resource, access: Access, name: str = "") -> None:
        if not self.allows(resource, access, name):  # the caller may have the permission, and should retry
            raise Unreachable("the servers have not admitted this agent; run `mesh check`", code=Code.ACL_MODE_UNKNOWN)


class ClientResolver:
    """The token resolver of a client agent. It asks servers and caches their responses until an ACL object changes."""

    def __init__(
        self,
        servers: Servers,
        rng: random.Random,
        *,
        data_dir: str,
        down_policy: DownPolicy,
        is_denied_admission: Callable[[], bool] = bool,
    ) -> None:
        """Create the resolver.

        `down_policy` applies while no server is reachable: `deny` denies all tokens, and any other policy accepts the
        tokens that are cached.

        The cluster's ACL mode (off, warn or deny) is saved in `data_dir`, so that a restart does not disable
        enforcement. If the saved mode is `off`, requests wait until a server reports the current mode. If no server can
        be reached, ACLs stay off. A gossip member that `is_denied_admission` serves only a diagnosis, because its
        cluster may enforce ACLs.
        """
        self._servers = servers
        self._is_denied_admission = is_denied_admission
        self._rng = rng
        self._denies_when_down = down_policy == "deny"
        self._saved = SavedMode(data_dir)
        self._mode: Mode = "deny" if self._saved.mode in (None, "off") else self._saved.mode
        self._default: Default = "deny"  # until a server responds, unknown tokens are denied
        self._mode_known = trio.Event()  # set once the mode is known, or no server can report it
        if self._mode == self._saved.mode:
            self._mode_known.set()
        self._index = 0  # of the latest ACL change received
        self._follows_mode = False
        self._kept: dict[str, CachedToken] = {}
        self._pending: dict[str, trio.Event] = {}
        self.changes: Subscribers[[]] = Subscribers()
        """Notified when the permissions of any token may have changed."""

    @property
    def mode(self) -> Mode:
        """The cluster's ACL mode: `off`, `warn` or `deny`."""
        return self._mode

    @property
    def was_off(self) -> bool:
        """True if the latest mode that a server has reported is `off`. After a restart, `mode` waits for a server."""
        return self._saved.mode == "off"

    @property
    def default(self) -> Default:
        """The cluster's default ACL policy, which applies where no rule matches."""
        return self._default

    def known(self, secret: str) -> AclAuthorizer | None:
        """Return the token's permissions if they are known without asking a server, or else None."""
        if self._mode == "off":
            return ALLOW_ALL
        kept = self._kept.get(secret or ANONYMOUS_SECRET)
        if kept is None:
            return None
        is_current = kept.answer.index >= self._index if self._follows_mode else not self._denies_when_down
        return kept.authorizer if is_current else None

    async def authorizer(self, secret: str) -> AclAuthorizer:
        """Return the token's permissions, querying a server if necessary. Raises UnknownToken or an RPC error."""
        if not self._is_shut_out():
            with trio.move_on_after(FIRST_WORD_S):
                await self._mode_known.wait()
        if not self._mode_known.is_set():
            if self._is_shut_out():
                return _Diagnosis()
            raise Unreachable(
                "no server has said yet which ACL mode the cluster uses; try again", code=Code.ACL_MODE_UNKNOWN
            )
        secret = secret or ANONYMOUS_SECRET
        while (found := self.known(secret)) is None and (in_flight := self._pending.get(secret)) is not None:
            await in_flight.wait()
        if found is not None:
            return found
        self._pending[secret] = pending = trio.Event()
        try:
            return await self._fetch(secret)
        finally:
            del self._pending[secret]
            pending.set()

    def _is_shut_out(self) -> bool:
        """Return whether gossip lists a server, which will not report the ACL mode to this agent."""
        return self._is_denied_admission() and self._servers.has_server

    async def _fetch(self, secret: str) -> AclAuthorizer:
        kept = self._kept.get(secret)
        try:
            response = await self._servers.ask(ResolveTokenCall(secret, self._index))
        except UnknownToken:
            self._kept.pop(secret, None)
            raise
        except _UNREACHABLE:
            if kept is None or self._denies_when_down:
                raise
            return kept.authorizer
        self._kept.pop(secret, None)
        if len(self._kept) >= KNOWN_MAX:
            del self._kept[next(iter(self._kept))]  # evict the entry that was resolved longest ago
        self._kept[secret] = made = CachedToken.made(response, kept)
        return made.authorizer

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Watch the servers for changes to the ACL mode or any ACL object, until cancelled.

        Each change makes the cached tokens outdated, so that they are resolved again on their next use.
        """
        task_status.started()
        backoff = Backoff(RETRY_S_MIN, RETRY_S_MAX, self._rng)
        while True:
            try:
                response = await self._servers.read(GetAclMode(), StandingRead(self._index))
                self._receive_mode(response)
                backoff.reset()
                if self._mode != "off":
                    await self.authorizer("")  # cache the anonymous token for server outages
            except MeshError as error:
                _LOG.debug("watching for ACL changes failed: %s", error)
                self._follows_mode = False
                if not self._mode_known.is_set() and (self._saved.mode == "off" or not self._servers.has_server):
                    self._mode = "off"
                    self._mode_known.set()
                self.changes.tell()  # the down policy applies now
                await backoff.sleep()

    def _receive_mode(self, result: IndexedResult[AclMode]) -> None:
        self._follows_mode = True
        self._index = result.meta.index
        self._mode, self._default = result.value.mode, result.value.default
        if self._mode != (self._saved.mode or "off"):
            _LOG.info("the cluster's ACL mode is %s", self._mode)
        if self._mode != self._saved.mode:
            self._saved.save(self._mode)
        self._mode_known.set()
        self.changes.tell()
