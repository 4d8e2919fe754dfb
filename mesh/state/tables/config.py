"""The config entry table. It holds every kind except service-intentions (see `mesh.state.tables.intentions`)."""

from bisect import bisect_left
from collections.abc import Iterable

from msgspec.structs import replace

from mesh.errors import Refused
from mesh.model.config.config_entry import RESOURCE, ConfigEntry
from mesh.model.config.scopes import scopes_of
from mesh.model.equality import strictly_equal
from mesh.model.security.private_keys import HIDDEN_KEY, private_key_of, with_private_key, without_private_key
from mesh.names import fold
from mesh.state.migrations.resources import plain_entry
from mesh.state.validation import PROXY_KINDS, require_config_entry, require_resource
from mesh.state.watch import WatchKey, config_key, config_kind_key, config_scope_key

EntryKey = tuple[str, str]  # kind, case-folded name

# The kinds that route calls to a service, even one without instances.
ROUTING_KINDS = ("service-resolver", "service-router", "service-splitter", "service-traffic")
_LIST_EDITS_MAX = 16  # for more changes in one write, sorting a cached list again is cheaper than editing it


class ConfigTable:
    """Config entries by kind and case-insensitive name. Private keys are kept apart, so that no query returns one."""

    def __init__(self) -> None:
        self.rows: dict[EntryKey, ConfigEntry] = {}
        self.overruled: dict[EntryKey, ConfigEntry] = {}  # local entries that are set aside for the primary's
        self._private_keys: dict[EntryKey, str] = {}
        self.index = 0
        self.kind_index: dict[str, int] = {}
        self._lists: dict[str, tuple[ConfigEntry, ...]] = {}  # cached sorted lists, by kind
        self._scopes: dict[str, set[EntryKey]] | None = None  # derived from `rows` on the first read of a scope
        self._scope_lists: dict[str, tuple[ConfigEntry, ...]] = {}  # cached sorted lists, by scope

    def put(self, entry: ConfigEntry, cas_index: int | None, index: int, changed: set[WatchKey]) -> bool:
        """Write an entry, or return False if `cas_index` does not match. Raises Refused if the entry is invalid."""
        require_config_entry(entry)
        return self._put(entry, cas_index, index, changed)

    def put_all(
        self, entries: Iterable[ConfigEntry], deleted: Iterable[EntryKey], index: int, changed: set[WatchKey]
    ) -> None:
        """Write and delete entries and resources atomically. Raises Refused, changing nothing, if one is invalid."""
        before = dict(self.rows), dict(self._private_keys), self.index, dict(self.kind_index)
        changes: set[WatchKey] = set()
        entries, deleted = tuple(entries), tuple(deleted)
        self.expect_changes(len(entries) + len(deleted))
        try:
            for kind, name in deleted:
                self.delete(kind, name, None, index, changes)
            for entry in sorted(entries, key=lambda entry: entry.kind != "mesh"):  # `mesh` may allow permissive mTLS
                if entry.kind == RESOURCE:
                    require_resource(entry)
                else:
                    require_config_entry(entry)
                self._put(entry, None, index, changes)
        except Refused:
            self.rows, self._private_keys, self.index, self.kind_index = before
            self._lists.clear()
            self._scopes = None  # no list is cached for a scope that changed
            raise
        changed |= changes

    def expect_changes(self, count: int) -> None:
        """Prepare for one write that changes `count` entries."""
        if count > _LIST_EDITS_MAX:
            self._lists.clear()  # rebuilt once, on the next read

    def merge_replica(self, key: EntryKey, entry: ConfigEntry | None, index: int, changed: set[WatchKey]) -> None:
        """Store the primary's entry, or its absence, unless a local entry overrides it."""
        old = self.rows.get(key)
        if old is not None and not old.is_replicated:
            return
        if entry is None:
            self.delete(*key, None, index, changed)
            return
        entry = replace(entry.as_replicated(), create_index=old.create_index if old else index)
        if old is None or not strictly_equal(replace(entry, modify_index=old.modify_index), old):
            self._replace(key, replace(entry, modify_index=index), index, changed)

    def adopt_replicated(self, index: int, changed: set[WatchKey]) -> None:
        """Turn the primary's entries into local ones. Their new create indexes keep their order."""
        self.overruled = {}
        rows = [row for row in self.rows.values() if row.is_replicated]
        newest_first = sorted({row.primary_create_index for row in rows}, reverse=True)
        created = {former: max(1, index - rank) for rank, former in enumerate(newest_first)}
        self.expect_changes(len(rows))
        for row in rows:
            local = ConfigEntry(row.kind, row.name, row.body, row.meta, created[row.primary_create_index], index)
            self._replace(row.key, local, index, changed)

    def rewrite(self, entry: ConfigEntry, index: int, changed: set[WatchKey]) -> None:
        """Store a migrated entry without validating it. It keeps its private key."""
        self._replace(
            entry.key, replace(entry, create_index=entry.create_index or index, modify_index=index), index, changed
        )

    def _replace(self, key: EntryKey, row: ConfigEntry, index: int, changed: set[WatchKey]) -> None:
        old, self.rows[key] = self.rows.get(key), row
        self._touch(key, index, changed)
        self._rescope(key, old, changed)

    def _put(self, entry: ConfigEntry, cas_index: int | None, index: int, changed: set[WatchKey]) -> bool:
        self._require_permissive_allowed(entry)
        key = (entry.kind, fold(entry.name))
        old = self.rows.get(key)
        if cas_index is not None and cas_index != (old.modify_index if old else 0):
            return False
        private_key, old_private_key = private_key_of(entry), self._private_keys.get(key, "")
        if private_key == HIDDEN_KEY and not old_private_key:
            raise Refused(f"{entry.name} has no stored private key to keep: supply the key")
        private_key = old_private_key if private_key == HIDDEN_KEY else private_key
        entry = replace(without_private_key(entry), primary_create_index=0)
        if old is not None:
            entry = replace(entry, create_index=old.create_index, modify_index=old.modify_index)
            if strictly_equal(entry, old) and private_key == old_private_key:
                return True
        self._private_keys.pop(key, None)
        if private_key:
            self._private_keys[key] = private_key
        created = index if old is None or old.is_replicated else old.create_index
        self._replace(key, replace(entry, create_index=created, modify_index=index), index, changed)
        return True

    def _require_permissive_allowed(self, entry: ConfigEntry) -> None:
        """Raise Refused if a config entry sets permissive mTLS and the `mesh` config entry does not allow that.

        As in Consul, this applies only to writes. Entries that are already stored stay valid.
        """
        if entry.kind not in PROXY_KINDS or entry.body.get("MutualTLSMode") != "permissive":
            return
        mesh = self.get("mesh", "mesh")
        if mesh is None or mesh.body.get("AllowEnablingPermissiveMutualTLS") is not True:
            raise Refused(
                "cannot set MutualTLSMode=permissive because AllowEnablingPermissiveMutualTLS=false in the mesh config "
                "entry"
            )

    def delete(self, kind: str, name: str, cas_index: int | None, index: int, changed: set[WatchKey]) -> bool:
        """Delete a config entry. Return False if it exists but `cas_index` does not match, and True otherwise."""
        key = (kind, fold(name))
        old = self.rows.get(key)
        if old is None:
            return True
        if cas_index is not None and cas_index != old.modify_index:
            return False
        del self.rows[key]
        self._private_keys.pop(key, None)
        self._touch(key, index, changed)
        self._rescope(key, old, changed)
        return True

    def get(self, kind: str, name: str) -> ConfigEntry | None:
        """Return the config entry with this kind and name, or None if there is none."""
        return self.rows.get((kind, fold(name)))

    def with_key(self, kind: str, name: str) -> ConfigEntry | None:
        """Return an entry with its private key, or None if there is no such entry. No query may call this."""
        row, private_key = self.get(kind, name), self._private_keys.get((kind, fold(name)))
        return with_private_key(row, private_key) if row and private_key else row

    def snapshot_rows(self) -> dict[EntryKey, ConfigEntry]:
        """Return a copy of `rows` with the private keys."""
        return self.rows | {key: with_private_key(self.rows[key], one) for key, one in self._private_keys.items()}

    def restore(self, rows: Iterable[ConfigEntry]) -> None:
        """Add rows from a snapshot."""
        for row in rows:
            key = row.kind, fold(row.name)
            self.rows[key] = without_private_key(row)
            if private_key := private_key_of(row):
                self._private_keys[key] = private_key

    def routed_name(self, key: str) -> str:
        """Return a service's name in its original letter case if it has a routing config entry, or else "".

        `key` is the case-folded name. The routing kinds are service-resolver, service-router, service-splitter and
        service-traffic.
        """
        found = (self.rows.get((kind, key)) for kind in ROUTING_KINDS)
        return next((entry.name for entry in found if entry is not None), "")

    def of_kind(self, kind: str) -> tuple[ConfigEntry, ...]:
        """Return all entries of one kind, sorted by name."""
        found = self._lists.get(kind)
        if found is None:
            found = self._lists[kind] = tuple(
                self.rows[key] for key in sorted(key for key in self.rows if key[0] == kind)
            )
        return found

    def in_scope(self, scope: str) -> tuple[ConfigEntry, ...]:
        """Return the entries and resources in one scope, sorted by kind and name."""
        if self._scopes is None:
            self._scopes = {}
            for key, row in self.rows.items():
                for one in scopes_of(plain_entry(row)):
                    self._scopes.setdefault(one, set()).add(key)
        found = self._scope_lists.get(scope, ())
        if not found and scope in self._scopes:  # empty scopes are not cached, because a caller can name any
            found = self._scope_lists[scope] = tuple(self.rows[key] for key in sorted(self._scopes[scope]))
        return found

    def entry_index(self, kind: str, name: str) -> int:
        """Return the blocking-query index for one config entry, which is its modify index.

        If the entry does not exist, return the index of the last change to any entry in the table.
        """
        row = self.get(kind, name)
        return row.modify_index if row is not None else self.index

    def list_index(self, kind: str) -> int:
        """Return the blocking-query index for listing the entries of one kind."""
        return self.kind_index.get(kind) or self.index

    def _touch(self, key: EntryKey, index: int, changed: set[WatchKey]) -> None:
        self.index = self.kind_index[key[0]] = index
        self._update_list(key)
        changed.update((config_key(*key), config_kind_key(key[0])))

    def _rescope(self, key: EntryKey, old: ConfigEntry | None, changed: set[WatchKey]) -> None:
        """Update the index of scopes after the entry `old` was replaced or deleted, or a new one was written."""
        rows = old, self.rows.get(key)
        before, after = (frozenset() if row is None else scopes_of(plain_entry(row)) for row in rows)
        for scope in before | after:
            changed.add(config_scope_key(scope))
            self._scope_lists.pop(scope, None)
            if self._scopes is None:
                continue
            keys = self._scopes.setdefault(scope, set())
            if scope in after:
                keys.add(key)
            else:
                keys.remove(key)
                if not keys:
                    del self._scopes[scope]

    def _update_list(self, key: EntryKey) -> None:
        """Update the cached, sorted list of one kind's entries after the entry `key` was written or deleted."""
        kind, name = key
        found = self._lists.get(kind)
        if found is None:
            return
        start = bisect_left(found, name, key=_folded_name)
        end = start + (start < len(found) and _folded_name(found[start]) == name)
        row = self.rows.get(key)
        self._lists[kind] = (*found[:start], *(() if row is None else (row,)), *found[end:])


def _folded_name(entry: ConfigEntry) -> str:
    return fold(entry.name)
