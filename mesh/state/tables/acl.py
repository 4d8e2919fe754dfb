"""The table of ACL tokens, policies, roles, auth methods and binding rules."""

from collections.abc import Iterable
from heapq import heappop, heappush
from math import inf
from typing import assert_never, get_args

from msgspec.structs import replace

from mesh.errors import Code, Refused
from mesh.model.command import AclBootstrap, AclCopy, AclDelete, AclModeSet, AclSet
from mesh.model.security.acl import (
    ANONYMOUS_ACCESSOR,
    AclAuthMethod,
    AclBindingRule,
    AclKey,
    AclKind,
    AclMode,
    AclPolicy,
    AclRole,
    AclRow,
    AclSource,
    AclToken,
    key_of,
    secret_digest,
)
from mesh.names import fold
from mesh.state.replication.acl_copies import RecentChanges, is_replicated
from mesh.state.validation import require_json
from mesh.state.watch import ACL, ACL_PERMISSIONS, WatchKey


class AclTable:
    """The table of all ACL objects (tokens, policies, roles and so on) and the cluster's ACL mode.

    `index` is the Raft index of the last change. `permissions_index` is the index of the last change that could affect
    an existing token's permissions. `links_index` is the index of the last change to anything other than a token, and
    may differ between servers.

    `copies` is the set of keys of the objects replicated from another datacenter. `source` is the position that
    replication has reached.
    """

    def __init__(self) -> None:
        self.rows: dict[AclKey, AclRow] = {}
        self.mode = AclMode()
        self.bootstrapped_at = 0
        self.index = 0
        self.permissions_index = 0
        self.links_index = 0
        self.copies: set[AclKey] = set()
        self.source = AclSource()
        self.recent = RecentChanges()
        self.user_logins: dict[str, float] = {}  # the expiry time of each user's token, by accessor
        self.deleted: list[AclRow] = []  # by the last command
        self._by_name: dict[AclKey, AclKey] = {}  # policies and roles, by case-folded name
        self._by_secret: dict[bytes, str] = {}  # digest -> accessor
        self._of_kind: dict[AclKind, dict[str, AclRow]] = {kind: {} for kind in get_args(AclKind)}
        self._ends: list[tuple[float, str]] = []  # a heap of (expiry time, accessor); stale items are removed lazily

    def apply(
        self, command: AclSet | AclDelete | AclModeSet | AclBootstrap | AclCopy, index: int, changed: set[WatchKey]
    ) -> bool:
        """Apply an ACL command and add the changed watch keys to `changed`.

        Return False if a check-and-set fails or there is nothing to delete.
        """
        is_token = is_new = False
        self.deleted = []
        match command:
            case AclSet(row, cas_index=cas_index):
                old = self.rows.get(key_of(row))
                if cas_index not in (None, old.modify_index if old else 0):
                    return False
                is_token, is_new = isinstance(row, AclToken), key_of(row) not in self.rows
                self._put(row, index)
            case AclDelete(kind, keys):
                if not self._delete(kind, keys, index):
                    return False
                is_token = kind == "token"
            case AclModeSet(mode, cas_index):
                if cas_index not in (None, self.mode.modify_index):
                    return False
                self.mode = replace(mode, create_index=self.mode.create_index or index, modify_index=index)
            case AclBootstrap(token, cas_index):
                if cas_index != self.bootstrapped_at:
                    return False
                is_token, is_new = True, key_of(token) not in self.rows
                self._put(token, index)
                self.bootstrapped_at = index
            case AclCopy():
                is_new = not self._copy(command, index)
                is_token = all(key[0] == "token" for key in (*command.gone, *map(key_of, command.rows)))
            case _:
                assert_never(command)
        self.index = index
        changed.add(ACL)
        if not (is_token and is_new):
            self.permissions_index = index
            changed.add(ACL_PERMISSIONS)
        if not is_token:
            self.links_index = index
        return True

    def after_restore(self, other: AclTable) -> AclTable:
        """Return the ACL table to use after a backup is restored. `other` is the table from the backup.

        If this cluster has no ACL mode set, use the backup's table. If only the backup has none, keep the current
        table. If both have one, use the backup's objects with the current mode, so that an old backup cannot turn off
        enforcement.
        """
        if not self.mode.create_index:
            return other
        if not other.mode.create_index:
            return self
        other.mode = self.mode
        return other

    def keep_copies(self, current: AclTable, index: int) -> None:
        """Carry ACL replication over into this restored backup, which must not revive a token that was revoked."""
        if current.source.index:
            rows = tuple(current.rows[key] for key in sorted(current.copies))
            self._copy(AclCopy(current.source, rows, tuple(sorted(self.copies - current.copies))), index)

    def token_of(self, secret: str) -> AclToken | None:
        """Return the token with this secret, or None."""
        return self.token_by_digest(secret_digest(secret))

    def token_by_digest(self, digest: bytes) -> AclToken | None:
        row = self.rows.get(("token", self._by_secret.get(digest, "")))
        return row if isinstance(row, AclToken) else None

    def select(self, kind: AclKind, key: str = "") -> tuple[AclRow, ...]:
        """Return the ACL objects of one kind, sorted by ID.

        If `key` is set, return only the one with that ID or name.
        """
        if not key:
            return tuple(row for _, row in sorted(self.of_kind(kind)))
        found = self.rows.get((kind, key)) or self.rows.get(self._by_name.get((kind, fold(key)), (kind, fold(key))))
        return () if found is None else (found,)

    def of_kind(self, kind: AclKind) -> list[tuple[str, AclRow]]:
        """Return (ID, object) for all objects of one kind, in insertion order."""
        return list(self._of_kind[kind].items())

    def next_end(self) -> float:
        """Return the Unix time at which the next token expires, or infinity if none does."""
        while self._ends and not self._is_token(self._ends[0]):
            heappop(self._ends)
        return self._ends[0][0] if self._ends else inf

    def ended(self, now_s: float, at_most: int) -> tuple[str, ...]:
        """Return the accessor IDs of expired ACL tokens, no more than `at_most`. This does not delete the tokens."""
        found: set[tuple[float, str]] = set()
        while len(found) < at_most and self.next_end() <= now_s:
            found.add(heappop(self._ends))  # the heap may hold duplicates
        for end in found:
            heappush(self._ends, end)
        return tuple(sorted(accessor for _, accessor in found))

    def _is_token(self, end: tuple[float, str]) -> bool:
        row = self._of_kind["token"].get(end[1])
        return isinstance(row, AclToken) and row.expires_at_s == end[0]

    def restore_row(self, row: AclRow) -> None:
        """Store an ACL object as it is, without validating it or setting its create and modify indexes."""
        key = key_of(row)
        former = self.rows.get(key)
        self.rows[key] = self._of_kind[key[0]][key[1]] = row
        if isinstance(row, AclPolicy | AclRole):
            self._by_name[key[0], fold(row.name)] = key
        elif isinstance(row, AclToken):
            if digest := _digest(row):
                self._by_secret[digest] = row.accessor
            if row.user is not None:
                self.user_logins[row.accessor] = row.expires_at_s
            if row.expires_at_s and not (isinstance(former, AclToken) and former.expires_at_s == row.expires_at_s):
                heappush(self._ends, (row.expires_at_s, row.accessor))

    def _put(self, row: AclRow, index: int) -> None:
        """Create or replace an object. Raises Refused, without changing anything, if it is invalid."""
        key = key_of(row)
        old = self.rows.get(key)
        if not key[1]:
            raise Refused(f"an ACL {key[0]} needs an ID")
        if isinstance(row, AclAuthMethod):
            require_json(row.config, "Config")
        if isinstance(row, AclToken) and not row.expires_at_s >= 0:
            raise Refused("the ACL token's expiration time is invalid")
        if isinstance(row, AclPolicy | AclRole) and self._by_name.get((key[0], fold(row.name)), key) != key:
            raise Refused(
                f'Invalid {key[0].title()}: A {key[0].title()} with Name "{row.name}" already exists',
                code=Code.ALREADY_EXISTS,
            )
        if isinstance(row, AclToken) and self._by_secret.get(_digest(row), row.accessor) != row.accessor:
            raise Refused("Invalid Token: SecretID is already in use")
        if old is not None:
            self._forget(old)
        self.copies.discard(key)
        self._remember(index, key, old, row)
        self.restore_row(replace(row, create_index=index if old is None else old.create_index, modify_index=index))

    def _remember(self, index: int, key: AclKey, *rows: AclRow | None) -> None:
        if any(map(is_replicated, rows)):
            self.recent.add(index, key)

    def _copy(self, command: AclCopy, index: int) -> bool:
        """Store and delete the ACL objects that were replicated from another datacenter.

        Return True if an existing token's permissions may have changed. The objects keep their Raft indexes from the
        source datacenter. They replace local objects with the same ID or secret, but not those that only have the same
        name.
        """
        touches = False
        self.deleted = [self.rows[key] for key in command.gone if key in self.rows]
        taken = (self._by_secret.get(row.digest, "") for row in command.rows if isinstance(row, AclToken))
        for key in (*command.gone, *(("token", accessor) for accessor in taken), *map(key_of, command.rows)):
            touches = self._remove(key, index) or touches
        for row in command.rows:
            self.restore_row(row)
            self.copies.add(key_of(row))
            if isinstance(row, AclToken) and row.accessor != ANONYMOUS_ACCESSOR:
                self.bootstrapped_at = self.bootstrapped_at or index  # replicated tokens disable local bootstrap
        self.source = command.source
        return touches or bool(command.gone)

    def _delete(self, kind: AclKind, keys: Iterable[str], index: int) -> bool:
        gone = {(kind, fold(key) if kind == "auth-method" else key) for key in keys} & self.rows.keys()
        if kind == "auth-method" and gone:
            methods = {key for _, key in gone}
            gone |= {
                key
                for key, row in self.rows.items()
                if isinstance(row, AclToken | AclBindingRule)
                and fold(row.auth_method) in methods
                and key not in self.copies
            }
        for key in sorted(gone):
            self.deleted.append(self.rows[key])
            self._remove(key, index)
        return bool(gone)

    def _remove(self, key: AclKey, index: int) -> bool:
        """Remove an object, and return whether it existed."""
        row = self.rows.pop(key, None)
        if row is None:
            return False
        del self._of_kind[key[0]][key[1]]
        self.copies.discard(key)
        self._forget(row)
        self._remember(index, key, row)
        return True

    def _forget(self, row: AclRow) -> None:
        """Remove an object from the lookups by name and by secret, and from the users' logins."""
        if isinstance(row, AclToken):
            self.user_logins.pop(row.accessor, None)
        if isinstance(row, AclPolicy | AclRole):
            key, name = key_of(row), (key_of(row)[0], fold(row.name))
            if self._by_name.get(name) == key:
                del self._by_name[name]
                if self.copies:  # names are unique unless some objects are replicated
                    self._reindex_name(key, name)
        elif isinstance(row, AclToken) and self._by_secret.get(_digest(row)) == row.accessor:
            del self._by_secret[_digest(row)]

    def _reindex_name(self, key: AclKey, name: AclKey) -> None:
        """Make `name` resolve to another policy or role of that name, if any, after the object `key` has lost it.

        Two objects can share a name if one is local and the other is replicated.
        """
        named = (one for one in map(key_of, self._of_kind[key[0]].values()) if one != key and self._name(one) == name)
        if other := min(named, key=lambda one: (one not in self.copies, one), default=None):
            self._by_name[name] = other

    def _name(self, key: AclKey) -> AclKey | None:
        row = self.rows.get(key)
        return (key[0], fold(row.name)) if isinstance(row, AclPolicy | AclRole) else None


def _digest(token: AclToken) -> bytes:
    """Return the SHA-256 digest of an ACL token's secret.

    The result is empty for a replicated token with a guessable secret, because such digests are not replicated.
    """
    return secret_digest(token.secret) if token.secret else token.digest
