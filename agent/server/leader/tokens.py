"""ACL duties of the leader: initializing ACLs from the configuration, bootstrapping, and deleting expired tokens."""

import logging
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import trio
from msgspec.structs import replace

from agent.common.config.acl import Acl
from agent.server.state.watches import Watches
from mesh.acl.builtin import ANONYMOUS, BUILTIN_POLICIES
from mesh.acl.gateway_tokens import following_parents
from mesh.errors import AclDisabled, Code, MeshError, NoLeader, PermissionDenied, Refused
from mesh.model.command import AclBootstrap, AclDelete, AclModeSet, AclSet, Change, Command, CommandResult, Rejected
from mesh.model.security.acl import GLOBAL_MANAGEMENT, AclMode, AclRow, AclToken, Grants, key_of
from mesh.state.store import Store
from mesh.state.watch import ACL

_LOG = logging.getLogger("mesh.leader")

RETRY_INTERVAL_S = 1.0
SETTLE_INTERVAL_S = 0.05  # minimum pause between checks; also the retry delay while there is no leader
BEGIN_S = 5.0  # timeout, so that a failing ACL write cannot keep the CA from being created
LOOK_INTERVAL_S = 30.0  # bounds the delay if the wall clock is changed
ENDED_AT_ONCE_MAX = 256
_NO_LONGER = (
    "Permission denied: ACL bootstrap no longer allowed (reset index: {0}). If the management token is lost, write "
    "{0} into acl-bootstrap-reset in the leader's data directory and try again"
)


def first_mode(config: Acl) -> AclMode:
    """Return a new cluster's ACL mode (`deny` if `acl.enabled` is set, else `off`) and default ACL policy."""
    if config.secures_new_cluster:
        return AclMode("deny", "deny")
    return AclMode("deny" if config.enabled else "off", config.default_policy, is_of_file=True)


def with_expiration(command: AclSet, now_s: float) -> AclSet:
    """Return the ACL write command with the new token's TTL converted to absolute creation and expiry times.

    A command that writes no token with a TTL is returned unchanged.
    """
    if not command.life_s or not isinstance(command.row, AclToken):
        return command
    return AclSet(replace(command.row, created_at_s=now_s, expires_at_s=now_s + command.life_s))


class TokenKeeper:
    """A task on the leader that writes the initial ACL data, deletes expired tokens and updates gateways' tokens."""

    def __init__(
        self,
        store: Store,
        watches: Watches,
        apply: Callable[[Command], Awaitable[CommandResult]],
        config: Acl,
        *,
        primary: str = "",
        data_dir: str,
        new_uuid: Callable[[], str],
        unix_time_s: Callable[[], float],
        is_time_certain: Callable[[], bool],
    ) -> None:
        """Create the task. `primary` names the primary datacenter, or is empty if this is the primary.

        Deleting a token cannot be undone, so expired tokens are only rejected while `is_time_certain` returns False.
        """
        self._is_time_certain = is_time_certain
        self._primary = primary
        self._store = store
        self._watches = watches
        self._apply = apply
        self._reset_file = Path(data_dir) / "acl-bootstrap-reset" if data_dir else None
        self._config = config
        self._new_uuid = new_uuid
        self._unix_time_s = unix_time_s
        self._has_begun = trio.Event()
        self._followed_index = 0  # the table's `permissions_index` when all gateways' tokens last matched their parents

    async def begun(self) -> None:
        """Wait up to 5 s for the leader to write the initial ACL data, such as the built-in policies."""
        with trio.move_on_after(BEGIN_S):
            await self._has_begun.wait()

    async def run(self) -> None:
        """Write any missing initial ACL data and delete expired tokens, until cancelled.

        Call this only after the leader has applied all Raft log entries from earlier terms.
        """
        logged = ""
        last: list[Change] = []
        while True:
            try:
                due = list(self._due())
                if not due or due == last:  # do not immediately repeat commands that were just rejected
                    wait_s = LOOK_INTERVAL_S if due else self._next_expiry_check_s()
                    last = []
                    self._has_begun.set()
                    await self._watches.wait((ACL,), until=trio.current_time() + wait_s)
                    continue
                for command in due:
                    result = await self._apply(command)
                    if isinstance(result, Rejected):
                        _LOG.error(
                            "the leader's ACL update (%s) was rejected: %s", type(command).__name__, result.reason
                        )
                last, logged = due, ""
            except MeshError as error:
                if str(error) != logged and not isinstance(error, NoLeader):
                    _LOG.warning("cannot initialize ACLs or delete expired ACL tokens; retrying: %s", error)
                logged = str(error)
                await trio.sleep(SETTLE_INTERVAL_S if isinstance(error, NoLeader) else RETRY_INTERVAL_S)

    def _is_enabled(self) -> bool:
        return self._config.enabled or (self._config.secures_new_cluster and not self._store.cluster_id)

    def _due(self) -> Iterator[Change]:
        table, wanted = self._store.acl, self._config
        mode = table.mode
        # A leader whose file sets no default policy must not replace the cluster's deny with the built-in allow.
        differs = mode.is_of_file and not wanted.lacks_default_policy and mode.default != wanted.default_policy
        is_new = not mode.create_index or differs
        if is_new and self._is_enabled():
            yield AclModeSet(first_mode(wanted), mode.modify_index)
        elif mode.mode == "off":
            return
        now = self._unix_time_s()
        rows: tuple[AclRow, ...] = (*BUILTIN_POLICIES.values(), replace(ANONYMOUS, created_at_s=now))
        yield from (AclSet(row) for row in rows if key_of(row) not in table.rows)
        secret = "" if self._primary else wanted.tokens.initial_management
        if secret and table.token_of(secret) is None:
            grants = Grants((GLOBAL_MANAGEMENT,))
            token = AclToken(self._new_uuid(), secret, "Initial Management Token", grants, created_at_s=now)
            yield AclSet(token) if table.bootstrapped_at else AclBootstrap(token)
        if self._is_time_certain() and (over := table.ended(now, ENDED_AT_ONCE_MAX)):
            yield AclDelete("token", over)
        if table.permissions_index != self._followed_index:
            outdated = tuple(following_parents(table))
            self._followed_index = 0 if outdated else table.permissions_index
            yield from map(AclSet, outdated)

    async def make_first(self, secret: str) -> AclToken:
        """Bootstrap ACLs: create and return the first management token. If `secret` is empty, a secret is generated.

        Raises PermissionDenied if ACLs are already bootstrapped. To replace a lost management token, an operator can
        allow another bootstrap by writing the reset index to the file `acl-bootstrap-reset` in the leader's data
        directory.
        """
        if self._is_enabled() and key_of(ANONYMOUS) not in self._store.acl.rows:  # `run` is writing the first rows
            await self.begun()
            if not self._has_begun.is_set():
                raise NoLeader("the leader has not initialized ACLs yet; try again")
        if self._store.acl.mode.mode == "off":
            raise AclDisabled
        if self._primary:
            raise AclDisabled(
                f"ACL support disabled: tokens are created in the primary datacenter, {self._primary}, and "
                f"`mesh acl bootstrap -datacenter={self._primary}` creates the first one"
            )
        since = self._store.acl.bootstrapped_at
        if not since and self._config.tokens.initial_management:  # `run` is about to store it
            raise PermissionDenied(
                "Permission denied: ACL bootstrap no longer allowed, because the servers set initial_management",
                code=Code.ACL_BOOTSTRAPPED,
            )
        if since:
            await trio.to_thread.run_sync(self._take_reset, since)
        token = AclToken(
            self._new_uuid(),
            secret or self._new_uuid(),
            "Bootstrap Token (Global Management)",
            Grants((GLOBAL_MANAGEMENT,)),
            created_at_s=self._unix_time_s(),
        )
        result = await self._apply(AclBootstrap(token, since))
        if isinstance(result, Rejected):
            raise Refused(result.reason)
        if not result.ok:
            raise PermissionDenied(_NO_LONGER.format(self._store.acl.bootstrapped_at), code=Code.ACL_BOOTSTRAPPED)
        return replace(token, create_index=result.index, modify_index=result.index)

    def _take_reset(self, since: int) -> None:
        path = self._reset_file
        try:
            text = path.read_text().strip() if path is not None else ""
            if path is not None:
                path.unlink()
        except FileNotFoundError:
            text = ""
        except (OSError, ValueError) as error:
            raise Refused(f"{path} on the leader cannot be read: {error}") from None
        if not text:
            raise PermissionDenied(_NO_LONGER.format(since), code=Code.ACL_BOOTSTRAPPED)
        if text != str(since):
            raise Refused(f"Invalid bootstrap reset index (specified {text[:32]!r}, reset index: {since})")
        _LOG.warning("ACL bootstrap was reset: %s contained the reset index %s", path, since)

    def _next_expiry_check_s(self) -> float:
        """Return the seconds to wait before checking for expired ACL tokens: until the next expiry, but at most 30."""
        left_s = self._store.acl.next_end() - self._unix_time_s()
        return min(max(SETTLE_INTERVAL_S if self._is_time_certain() else RETRY_INTERVAL_S, left_s), LOOK_INTERVAL_S)
