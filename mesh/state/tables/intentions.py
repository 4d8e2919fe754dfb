"""The intentions table, accessible both per intention and as service-intentions config entries."""

from collections.abc import Collection, Iterable, Mapping
from datetime import UTC, datetime

import msgspec
from msgspec.structs import replace

from mesh.model.config.config_entry import SERVICE_INTENTIONS, ConfigEntry
from mesh.model.config.folders import folder_of, has_other_sources
from mesh.model.config.ownership import DIRECT_PREFIX, OWNER_KEY
from mesh.model.equality import strictly_equal
from mesh.model.intentions.intention import MODE_KEY, OVERRULED_KEY, WILDCARD, Intention, is_audit, split_source
from mesh.model.intentions.intention_authors import (
    has_same_effect,
    is_allowed_by_labels,
    is_automatic,
    is_only_from_labels,
    label_intention,
    manifest_author,
    was_changed_elsewhere,
)
from mesh.model.intentions.shared_intentions import SharedSource
from mesh.model.remote.replication import Replica
from mesh.names import fold
from mesh.state.validation import intentions_of, require_intention
from mesh.state.watch import (
    INTENTIONS,
    WatchKey,
    config_key,
    config_kind_key,
    intention_destination_key,
    intention_key,
    intention_source_key,
)

PairKey = tuple[str, str]  # case-folded destination and source


class IntentionEntry(msgspec.Struct, frozen=True):
    """The indexes, metadata and source order of a service-intentions config entry.

    The intentions themselves are stored separately. This record exists while the destination has at least one.
    """

    create_index: int
    modify_index: int
    meta: dict[str, str] = {}
    order: tuple[str, ...] = ()  # case-folded source names in the order written
    is_replicated: bool = False  # `meta` and `order` are those of the primary datacenter
    shared: dict[str, SharedSource] = {}  # the direct intentions in an owner's entry, by case-folded source

    @property
    def is_override(self) -> bool:
        """True if the entry was written here as a whole, so that it replaces all of the primary's intentions."""
        return not self.is_replicated and bool(self.order or self.meta)


def pair_key(rule: Intention) -> PairKey:
    """Return the table key of an intention: its case-folded destination and source."""
    return fold(rule.destination), fold(rule.source)


def by_precedence(rules: Iterable[Intention]) -> tuple[Intention, ...]:
    """Sort intentions by descending precedence, then by source and destination."""
    return tuple(sorted(rules, key=lambda rule: (-rule.precedence, rule.source, rule.destination)))


class IntentionTable:
    """Intentions by destination and source. Names are case-insensitive, so that changing case cannot bypass a deny."""

    def __init__(self) -> None:
        self.rows: dict[PairKey, Intention] = {}
        self.entries: dict[str, IntentionEntry] = {}
        self.label_callers: dict[str, dict[str, tuple[str, ...]]] = {}  # by destination and host; see `label_callers`
        self.index = 0
        self.withdrawn: list[PairKey] = []  # deleted by the current command, except denies; the store takes them
        self._sources_of: dict[str, dict[str, None]] = {}
        self._destinations_of: dict[str, dict[str, None]] = {}

    @classmethod
    def restored(cls, rows: dict[PairKey, Intention], entries: dict[str, IntentionEntry], index: int) -> IntentionTable:
        """Build a table from snapshot data. The table takes ownership of the dicts."""
        table = cls()
        table.rows, table.entries, table.index = rows, entries, index
        for destination, source in rows:
            table._link(destination, source)
        return table

    # Reads

    def get(self, source: str, destination: str) -> Intention | None:
        """Return the intention with exactly this source and destination, or None."""
        return self.rows.get((fold(destination), fold(source)))

    def all(self) -> tuple[Intention, ...]:
        """Return all intentions, highest precedence first."""
        return by_precedence(self.rows.values())

    def match_destination(self, name: str) -> tuple[Intention, ...]:
        """Return the intentions whose destination is `name` or `*`, highest precedence first."""
        names = (name,) if name == WILDCARD else (fold(name), WILDCARD)
        return by_precedence(self.rows[at, source] for at in names for source in self._sources_of.get(at, ()))

    def match_source(self, name: str) -> tuple[Intention, ...]:
        """Return the intentions whose source is `name` or `*`, highest precedence first."""
        names = (name,) if name == WILDCARD else (fold(name), WILDCARD)
        return by_precedence(self.rows[at, source] for source in names for at in self._destinations_of.get(source, ()))

    def of_destination(self, key: str) -> tuple[Intention, ...]:
        """Return the intentions with exactly this case-folded destination, sorted by source."""
        return tuple(self.rows[key, source] for source in sorted(self._sources_of.get(key, ())))

    def entry_header(self, destination: str) -> ConfigEntry | None:
        """Return a service-intentions entry without its body, which is cheaper than `config_entry`."""
        key = fold(destination)
        entry = self.entries.get(key)
        if entry is None:
            return None
        meta = entry.meta | {DIRECT_PREFIX + name: one.direct.action or "" for name, one in entry.shared.items()}
        header = ConfigEntry(SERVICE_INTENTIONS, destination, {}, meta, entry.create_index, entry.modify_index)
        is_replicated = all(self.rows[key, source].is_replicated for source in self._sources_of[key])
        return header.as_replicated() if is_replicated else header

    def config_entry(self, destination: str) -> ConfigEntry | None:
        """Return a destination's intentions as a service-intentions entry, or None if it has none."""
        key = fold(destination)
        header = self.entry_header(key)
        if header is None:
            return None
        rules = _as_written(by_precedence(self.of_destination(key)), self.entries[key].order)
        token = rules[0].asked_token
        return replace(
            header,
            name=rules[0].destination,
            body={"Sources": [_source_of(rule) for rule in rules], **({"JWT": token} if token else {})},
        )

    # Writes

    def upsert(
        self,
        intention: Intention,
        index: int,
        changed: set[WatchKey],
        *,
        tokens: bool = True,
        renames: bool = False,
        shares: bool = False,
    ) -> None:
        """Create or replace one intention. Raises Refused if it is invalid.

        If `tokens` is false, JWT requirements are rejected. If `renames` is true, a stored intention with the same ID
        and destination is updated even if its source is different. If `shares` is true, an owner's intention
        for the same source is kept.
        """
        require_intention(intention, tokens=tokens)
        intention = replace(intention, is_replicated=False, applied_from="")
        destination, _ = pair_key(intention)
        others = self._sources_of.get(destination)
        if others:
            intention = intention.asking(self.rows[destination, next(iter(others))].asked_token)
        entry = self.entries.get(destination)
        if entry is not None and OWNER_KEY in entry.meta and shares:
            source = fold(intention.source)
            if renames and intention.intention_id and source not in entry.shared:
                for former, one in entry.shared.items():
                    if one.direct.intention_id == intention.intention_id:
                        self.delete(former, destination, index, changed)
            self._share(intention, index, changed)
            return
        if renames and intention.intention_id:
            self._rename(intention, index, changed)
        if self._put(intention, entry.meta if entry is not None else {}, index, changed):
            self._touch_entry(destination, index, changed)

    def _share(self, intention: Intention, index: int, changed: set[WatchKey]) -> None:
        """Store a direct intention in an entry that has an owner."""
        key = destination, source = pair_key(intention)
        entry, direct = self.entries[destination], intention.asking(None)
        if former := entry.shared.get(source):
            direct = replace(direct, intention_id=direct.intention_id or former.direct.intention_id)
        shared = SharedSource(direct=direct, owned=former.owned if former else self.rows.get(key))
        self.entries[destination] = replace(entry, shared=entry.shared | {source: shared})
        self._put_shared(shared, intention.asked_token, entry.meta, index, changed)
        self._touch_entry(destination, index, changed)

    def _put_shared(
        self, shared: SharedSource, token: object, entry_meta: dict[str, str], index: int, changed: set[WatchKey]
    ) -> bool:
        if shared.ignores_owner(entry_meta):
            return self._put(shared.direct.asking(token), {}, index, changed)
        return self._put(shared.in_effect(token), entry_meta, index, changed)

    def _rename(self, intention: Intention, index: int, changed: set[WatchKey]) -> None:
        """Store an intention under a new (source, destination) key if an update by ID changes its source.

        Call this before applying the update, so that the intention keeps its creation time and create index.
        """
        key = destination, _ = pair_key(intention)
        rules = (self.rows[destination, source] for source in sorted(self._sources_of.get(destination, ())))
        former = next((rule for rule in rules if rule.intention_id == intention.intention_id), None)
        if former is not None and key not in self.rows:
            self._remove(*pair_key(former), index, changed)
            self.rows[key] = former
            self._link(*key)

    def delete(self, source: str, destination: str, index: int, changed: set[WatchKey]) -> None:
        """Delete one intention if it exists. If it is a direct one in an owner's entry, the owner's applies again."""
        key = fold(destination), fold(source)
        if key in self.rows:
            self._remove(*key, index, changed)
            entry = self.entries[key[0]]
            if shared := entry.shared.get(key[1]):
                others = {name: one for name, one in entry.shared.items() if name != key[1]}
                self.entries[key[0]] = replace(entry, shared=others)
                if shared.owned is not None:
                    self._put(shared.owned, entry.meta, index, changed)
            self._touch_entry(key[0], index, changed)

    def set_entry(
        self,
        entry: ConfigEntry,
        cas_index: int | None,
        at_s: float,
        index: int,
        changed: set[WatchKey],
        *,
        is_ordered: bool = True,
        tokens: bool = True,
        shares: bool = False,
        is_manifest: bool = False,
    ) -> bool:
        """Replace all intentions of a destination with those in a service-intentions config entry.

        Return False if `cas_index` does not match. If `is_ordered` is true, the order of the sources is stored. If
        `tokens` is true, JWT requirements are accepted. If `shares` is true, an owner's entry keeps the direct
        intentions. If `is_manifest` is true, the intentions of labels stay. Each flag is true only once all servers
        support that feature.
        """
        rules, name = intentions_of(entry, tokens=tokens), fold(entry.name)
        old_entry = self.entries.get(name)
        if cas_index is not None and cas_index != (old_entry.modify_index if old_entry else 0):
            return False
        order = tuple(fold(rule.source) for rule in rules) if is_ordered else ()
        changes = (
            old_entry is None or old_entry.is_replicated or old_entry.meta != entry.meta or old_entry.order != order
        )
        written = {fold(rule.source): replace(rule, created_at_s=at_s, updated_at_s=at_s) for rule in rules}
        for source, new in written.items():
            if is_manifest:
                written[source] = replace(new, applied_from=manifest_author(entry))
            elif (old := self.rows.get((name, source))) and has_same_effect(old, new):
                written[source] = replace(new, applied_from=old.applied_from)
        for labelled in self._of_labels(name) if is_manifest else ():
            written.setdefault(fold(labelled.source), labelled.asking(rules[0].asked_token))
        direct = self._direct(name) if shares and OWNER_KEY in entry.meta else {}
        shared = {source: SharedSource(direct=one, owned=written.get(source)) for source, one in direct.items()}
        changes |= old_entry is not None and old_entry.shared != shared
        kept = written | shared
        for source in [source for source in self._sources_of.get(name, ()) if source not in kept]:
            self._remove(name, source, index, changed)
            changes = True
        for source, rule in kept.items():
            if isinstance(rule, SharedSource):
                changes |= self._put_shared(rule, rules[0].asked_token, entry.meta, index, changed)
                continue
            old = self.rows.get((name, source))
            if old is not None:  # the primary's metadata could put a local deny in audit mode
                rule = replace(rule, intention_id=old.intention_id, meta={} if old.is_replicated else old.meta)
            changes |= self._put(rule, entry.meta, index, changed)
        if changes:
            self._touch_entry(name, index, changed, meta=entry.meta)
            self.entries[name] = replace(self.entries[name], order=order, is_replicated=False, shared=shared)
        return True

    def _of_labels(self, name: str) -> list[Intention]:
        """Return the intentions that a destination would have from its labels alone."""
        rules = filter(is_allowed_by_labels, self.of_destination(name))
        return [label_intention(rule.source, rule.destination, rule.created_at_s) for rule in rules]

    def set_label_callers(
        self, name: str, lists: Mapping[str, Collection[str]], index: int, changed: set[WatchKey]
    ) -> None:
        """Store the hosts' lists for a case-folded destination, and update the hosts of the existing intentions."""
        self.label_callers.pop(name, None)
        if stored := {host: tuple(sorted(lists[host])) for host in sorted(lists) if lists[host]}:
            self.label_callers[name] = stored
        for rule in self.of_destination(name):
            if (hosts := self._label_hosts(rule)) != rule.label_hosts:
                self.rows[pair_key(rule)] = replace(rule, label_hosts=hosts, modify_index=index)
                self._touch(*pair_key(rule), index, changed)

    def _label_hosts(self, rule: Intention) -> tuple[str, ...]:
        lists = {} if rule.is_replicated else self.label_callers.get(fold(rule.destination), {})
        return tuple(host for host, callers in lists.items() if host and fold(rule.source) in callers)

    def attribute_to_folders(self, index: int, changed: set[WatchKey]) -> None:
        """Set the author of the intentions that folders have written before authors were stored."""
        for name in self.entries:
            entry, rules = self.config_entry(name), self.of_destination(name)
            if entry is not None and folder_of(entry) and not was_changed_elsewhere(entry, rules):
                has_labels = has_other_sources(entry)
                for rule in rules:
                    if not (has_labels and is_only_from_labels(rule)):
                        self._put(replace(rule, applied_from=manifest_author(entry)), entry.meta, index, changed)

    def _direct(self, name: str) -> dict[str, Intention]:
        """Return the intentions of a destination that were written here, and not by an owner."""
        entry = self.entries.get(name)
        if entry is not None and OWNER_KEY in entry.meta:
            return {source: one.direct for source, one in entry.shared.items()}
        return {fold(one.source): one.asking(None) for one in self.of_destination(name) if not one.is_replicated}

    def yield_to(self, replica: Replica, index: int, changed: set[WatchKey]) -> None:
        """Delete the intentions from this datacenter's flags and labels for the pairs that the primary restricts."""
        for theirs in replica.intentions:
            ours = self.rows.get(pair_key(theirs))
            if theirs.action != "allow" and not theirs.audit and ours and not ours.is_replicated and is_automatic(ours):
                self.delete(ours.source, ours.destination, index, changed)

    def merge_replica(self, name: str, replica: Replica | None, index: int, changed: set[WatchKey]) -> None:
        """Store the primary's intentions for a case-folded destination beside the local ones.

        A local intention overrides the primary's for the same source. A local config entry overrides all of them.
        """
        old = self.entries.get(name)
        if (old is None and replica is None) or (old is not None and old.is_override):
            return
        theirs, meta, order = (replica.intentions, replica.entry.meta, replica.order) if replica else ((), {}, ())
        token = theirs[0].asked_token if theirs else None
        wanted = {fold(rule.source): replace(rule, is_replicated=True) for rule in theirs}
        source_of_id = {rule.intention_id: source for source, rule in wanted.items() if rule.intention_id}
        for rule in self.of_destination(name):
            source = fold(rule.source)
            if rule.is_replicated:
                continue
            if source_of_id.get(rule.intention_id, source) != source:  # the primary gave this ID a new source
                self.rows[name, source] = replace(rule, intention_id="", modify_index=index)
                self._touch(name, source, index, changed)
            wanted[source] = self.rows[name, source].asking(token)
        changes = old is None or (old.meta, old.order, old.is_replicated) != (meta, order, replica is not None)
        for source in sorted(self._sources_of.get(name, {}).keys() - wanted.keys()):
            self._remove(name, source, index, changed)
            changes = True
        for rule in wanted.values():
            changes |= self._put(rule, meta, index, changed)
        if changes:
            self._touch_entry(name, index, changed, meta=meta)
            if wanted:
                self.entries[name] = replace(self.entries[name], order=order, is_replicated=replica is not None)

    def adopt_replicated(self, index: int, changed: set[WatchKey]) -> None:
        """Turn the primary's intentions into local ones."""
        for name in [name for name, entry in self.entries.items() if entry.is_replicated]:
            for rule in self.of_destination(name):
                self._put(replace(rule, is_replicated=False), self.entries[name].meta, index, changed)
            self._touch_entry(name, index, changed)
            self.entries[name] = replace(self.entries[name], is_replicated=False)

    def adopt_overruling(self, rules: Iterable[Intention], index: int, changed: set[WatchKey]) -> None:
        """Store as local intentions those that have been in effect in place of the table's."""
        for rule in rules:
            name = fold(rule.destination)
            entry_meta = self.entries[name].meta
            if is_audit(entry_meta, rule.source) != rule.audit:
                entry_meta = entry_meta | {f"{MODE_KEY}/{rule.source}": "audit" if rule.audit else "enforce"}
            meta = {key: value for key, value in rule.meta.items() if key != OVERRULED_KEY}
            self._put(replace(rule, meta=meta, is_replicated=False), entry_meta, index, changed)
            self._touch_entry(name, index, changed, meta=entry_meta)

    def notify(self, keys: Iterable[PairKey], index: int, changed: set[WatchKey]) -> None:
        """Wake the readers of the pairs whose intention in effect has changed, although their rows have not."""
        for key in keys:
            self._touch(*key, index, changed)

    def delete_entry(
        self, name: str, cas_index: int | None, index: int, changed: set[WatchKey], *, is_manifest: bool = False
    ) -> bool:
        """Delete a destination's intentions, except for the direct ones in an owner's entry.

        Return False if `cas_index` does not match. If `is_manifest` is true, the intentions of labels stay too.
        """
        name = fold(name)
        entry = self.entries.get(name)
        if entry is None:
            return True
        if cas_index is not None and cas_index != entry.modify_index:
            return False
        kept = self._of_labels(name) if is_manifest else [shared.direct for shared in entry.shared.values()]
        for source in list(self._sources_of[name]):
            self._remove(name, source, index, changed)
        del self.entries[name]
        for rule in kept:
            self._put(rule, {}, index, changed)
        self._touch_entry(name, index, changed)
        return True

    def _put(self, rule: Intention, entry_meta: dict[str, str], index: int, changed: set[WatchKey]) -> bool:
        """Store an intention and return whether it changed. A new update time alone is not a change."""
        key = pair_key(rule)
        audit = is_audit(rule.meta) or is_audit(entry_meta, rule.source)
        rule = replace(rule, audit=audit, label_hosts=self._label_hosts(rule))
        old = self.rows.get(key)
        if old is None:
            self.rows[key] = replace(rule, create_index=index, modify_index=index)
            self._link(*key)
        else:
            rule = replace(rule, create_index=old.create_index, modify_index=old.modify_index)
            if not rule.is_replicated:  # an update by source and destination has no ID
                rule = replace(rule, intention_id=rule.intention_id or old.intention_id, created_at_s=old.created_at_s)
            if strictly_equal(replace(rule, updated_at_s=old.updated_at_s), old):
                return False
            self.rows[key] = replace(rule, modify_index=index)
        self._touch(*key, index, changed)
        return True

    def _remove(self, destination: str, source: str, index: int, changed: set[WatchKey]) -> None:
        if self.rows.pop((destination, source)).action != "deny":
            self.withdrawn.append((destination, source))
        for links, one, other in (
            (self._sources_of, destination, source),
            (self._destinations_of, source, destination),
        ):
            del links[one][other]
            if not links[one]:
                del links[one]
        self._touch(destination, source, index, changed)

    def _link(self, destination: str, source: str) -> None:
        self._sources_of.setdefault(destination, {})[source] = None
        self._destinations_of.setdefault(source, {})[destination] = None

    def _touch(self, destination: str, source: str, index: int, changed: set[WatchKey]) -> None:
        self.index = index
        changed.update(
            (
                INTENTIONS,
                intention_key(source, destination),
                intention_source_key(source),
                intention_destination_key(destination),
            )
        )

    def _touch_entry(
        self, destination: str, index: int, changed: set[WatchKey], *, meta: dict[str, str] | None = None
    ) -> None:
        old = self.entries.get(destination)
        if destination not in self._sources_of:
            self.entries.pop(destination, None)
        elif old is None:
            self.entries[destination] = IntentionEntry(index, index, meta or {})
        else:
            self.entries[destination] = replace(old, modify_index=index, meta=old.meta if meta is None else meta)
        self.index = index
        changed.update((config_key(SERVICE_INTENTIONS, destination), config_kind_key(SERVICE_INTENTIONS)))


def _as_written(rules: tuple[Intention, ...], order: tuple[str, ...]) -> tuple[Intention, ...]:
    """Sort intentions by descending precedence, then by the position of their source in the config entry.

    Within one precedence, intentions that were added outside the config entry come last.
    """
    places = {source: place for place, source in enumerate(order)}
    return tuple(sorted(rules, key=lambda rule: (-rule.precedence, places.get(fold(rule.source), len(order)))))


def _source_of(rule: Intention) -> dict[str, object]:
    peer, name = split_source(rule.source)
    source: dict[str, object] = {"Name": name, "Peer": peer} if peer else {"Name": name}
    if rule.own_permissions:
        source["Permissions"] = list(rule.own_permissions)
    else:
        source["Action"] = rule.action
    source["Precedence"] = rule.precedence
    source["Type"] = "consul"
    if rule.description:
        source["Description"] = rule.description
    if rule.intention_id:
        source["LegacyID"] = rule.intention_id
        source["LegacyMeta"] = dict(rule.meta)
        source["LegacyCreateTime"] = _rfc3339(rule.created_at_s)
        source["LegacyUpdateTime"] = _rfc3339(rule.updated_at_s)
    return source


def _rfc3339(at_s: float) -> str:
    """Format a Unix time as RFC 3339, to the second. An out-of-range time becomes year 1."""
    try:
        return datetime.fromtimestamp(int(at_s), UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    except ValueError, OverflowError, OSError:
        return "0001-01-01T00:00:00Z"
