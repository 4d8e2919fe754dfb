"""How a secondary datacenter differs from the primary: its overrides, the restrictions that they hide, and previews."""

from collections.abc import Iterator, Mapping
from typing import Final

from mesh.model.config_entry import CLUSTER_DEFAULTS, RESOURCE, SERVICE_INTENTIONS, ConfigEntry
from mesh.model.equality import strictly_equal
from mesh.model.intention import WILDCARD, Intention, is_audit, wildcard_for
from mesh.model.ownership import CREATED_KEY, INITIAL_KEY, OWNER_KEY, SHARED_KEY, unedited_mark
from mesh.model.replication import HiddenRestriction, Override, PlannedChange, is_replicable
from mesh.names import fold
from mesh.state.config import EntryKey
from mesh.state.intentions import IntentionTable, PairKey, pair_key
from mesh.state.migrations.resources import plain_entry
from mesh.state.store import Store
from mesh.state.validation import PROXY_KINDS

_PEER_AUTHENTICATION: Final = "PeerAuthentication/"
_POLICIES: Final = ("AuthorizationPolicy/", _PEER_AUTHENTICATION, "RequestAuthentication/")


def entries_copy(store: Store) -> Store:
    """Return a store with copies of the tables that replication uses, which any thread may read or change."""
    copy = Store()
    copy.formats, copy.intention_default = store.formats, store.intention_default
    copy.config.rows = dict(store.config.rows)
    copy.intentions = IntentionTable.restored(dict(store.intentions.rows), dict(store.intentions.entries), 0)
    copy.replicas.state, copy.replicas.pending = store.replicas.state, set(store.replicas.pending)
    copy.replicas.rows = dict(store.replicas.rows)
    return copy


def planned_changes(before: Store, after: Store) -> tuple[PlannedChange, ...]:
    """Return the differences in the entries and intentions that are in effect."""
    changes = [
        PlannedChange("create" if old is None else "update" if new else "delete", row.kind, row.name)
        for old, new, row in _pairs(before.config.rows, after.config.rows)
        if not (old and new and _is_same_entry(old, new))
    ]
    for was, now, rule in _pairs(before.intentions.rows, after.intentions.rows):
        if not (was and now and _is_same_rule(was, now)):
            named = SERVICE_INTENTIONS, rule.destination, rule.source, _action(rule)
            changes.append(PlannedChange("create" if was is None else "update" if now else "delete", *named))
    return tuple(sorted(changes, key=lambda one: (one.kind, one.name, one.source)))


def _pairs[KeyT, RowT](
    before: Mapping[KeyT, RowT], after: Mapping[KeyT, RowT]
) -> Iterator[tuple[RowT | None, RowT | None, RowT]]:
    """Yield the old, the new and the latest row for each key whose row was replaced."""
    for key, latest in {**before, **after}.items():
        if before.get(key) is not after.get(key):
            yield before.get(key), after.get(key), latest


def overrides(store: Store) -> tuple[Override, ...]:
    """Return the local entries and intentions that are in effect in place of the primary's."""
    found = [
        Override(theirs.kind, theirs.name, is_identical=_is_same_entry(theirs, store.config.rows[theirs.key]))
        for theirs in store.replicas.overridden(store.config)
    ]
    for (kind, name), replica in store.replicas.rows.items():
        if kind != SERVICE_INTENTIONS or name not in store.intentions.entries:
            continue
        pairs = [(rule, store.intentions.rows.get(pair_key(rule))) for rule in replica.intentions]
        if store.intentions.entries[name].is_override:
            is_identical = len(store.intentions.of_destination(name)) == len(pairs)
            is_identical = is_identical and all(ours and _is_same_rule(rule, ours) for rule, ours in pairs)
            found.append(Override(kind, pairs[0][0].destination, is_identical=is_identical))
            continue
        for rule, ours in pairs:
            if ours is not None and not ours.is_replicated:
                found.append(Override(kind, rule.destination, rule.source, _is_same_rule(rule, ours)))
    return tuple(sorted(found, key=lambda one: (one.kind, one.name, one.source)))


def hidden_restrictions(store: Store) -> tuple[HiddenRestriction, ...]:
    """Return the primary's denies and security policies that local entries weaken or replace."""
    found = list(_hidden_denies(store))
    for theirs in store.replicas.overridden(store.config):
        ours = store.config.rows[theirs.key]
        if theirs.kind == RESOURCE and theirs.name.startswith(_POLICIES) and not _is_same_entry(theirs, ours):
            text = f"a different local {theirs.name.replace('/', ' ', 1)} replaces the primary's"
            found.append(HiddenRestriction(theirs.kind, theirs.name, text))
        elif theirs.kind == "jwt-provider" and not _is_same_entry(theirs, ours):
            text = f"a different local jwt-provider {theirs.name} replaces the primary's"
            found.append(HiddenRestriction(theirs.kind, theirs.name, text))
    return (*found, *_relaxed_defaults(store), *_added_policies(store))


def _relaxed_defaults(store: Store) -> Iterator[HiddenRestriction]:
    """Yield the local defaults that let callers bypass intentions, if the primary has such an entry or intentions."""
    replicas = store.replicas.rows
    restricted = {name for (_, name), row in replicas.items() if any(map(_restricts, row.intentions))}
    for key in sorted(key for key, row in store.config.rows.items() if key[0] in PROXY_KINDS and not row.is_replicated):
        ours, theirs = store.config.rows[key], replicas[key].entry if key in replicas else None
        is_restricted = (
            bool(restricted) if ours.kind == "proxy-defaults" else not restricted.isdisjoint((key[1], WILDCARD))
        )
        added = _relaxations(ours) - (_relaxations(theirs) if theirs else set())
        if added and (theirs or is_restricted):
            text = f"the local {ours.kind} {ours.name} sets {' and '.join(sorted(added))}, and the primary does not"
            yield HiddenRestriction(ours.kind, ours.name, text)


def _relaxations(entry: ConfigEntry) -> set[str]:
    settings = {"audit mode": is_audit(entry.meta), "permissive mTLS": entry.body.get("MutualTLSMode") == "permissive"}
    return {name for name, is_set in settings.items() if is_set}


def _added_policies(store: Store) -> Iterator[HiddenRestriction]:
    """Yield the PeerAuthentications that only this datacenter has, if they accept plaintext and the primary has any."""
    theirs = {key for key, row in store.replicas.rows.items() if row.entry.name.startswith(_PEER_AUTHENTICATION)}
    for ours in store.config.of_kind(RESOURCE) if theirs else ():
        if (
            ours.name.startswith(_PEER_AUTHENTICATION)
            and ours.key not in theirs
            and _accepts_plaintext(ours.body.get("spec"))
        ):
            named = ours.name.replace("/", " ", 1)
            text = f"the local {named} accepts plaintext, and may take precedence over the primary's"
            yield HiddenRestriction(RESOURCE, ours.name, text)


def _accepts_plaintext(spec: object) -> bool:
    if not isinstance(spec, dict):
        return False
    return spec.get("mode") in ("PERMISSIVE", "DISABLE") or any(map(_accepts_plaintext, spec.values()))


def _restricts(rule: Intention) -> bool:
    return not rule.audit and (rule.action != "allow" or bool(rule.permissions))


def _hidden_denies(store: Store) -> Iterator[HiddenRestriction]:
    primary = {pair_key(rule): rule for row in store.replicas.rows.values() for rule in row.intentions}
    local = store.intentions.rows
    calls = {key for key, rule in local.items() if not rule.is_replicated} | (primary.keys() - local.keys())
    # `* => db` also takes precedence over `web => *`.
    sources: dict[str, list[str]] = {}  # by the wildcard that covers them
    for destination, source in primary:
        if destination == WILDCARD:
            sources.setdefault(wildcard_for(source), []).append(source)
    calls |= {(destination, other) for destination, source in calls for other in sources.get(source, ())}
    for call in sorted(calls):
        theirs, ours = _deciding_intention(primary, call), _deciding_intention(local, call)
        if theirs is None or not _restricts(theirs):
            continue
        if pair_key(theirs) == (WILDCARD, WILDCARD) != call:
            continue  # it serves as a default policy, to which every allow is an exception
        if ours is None and store.intention_default == "deny":
            continue
        if ours is not None and (_is_same_rule(theirs, ours) or (ours.action == "deny" and not ours.audit)):
            continue
        instead = "the default policy (allow)" if ours is None else f"the local {_display_name(ours)}"
        text = f"{instead} applies in place of the primary's {_display_name(theirs)}"
        yield HiddenRestriction(SERVICE_INTENTIONS, theirs.destination, text)


def _deciding_intention(rules: Mapping[PairKey, Intention], call: PairKey) -> Intention | None:
    destination, source = call
    anyone = wildcard_for(source)
    keys = call, (destination, anyone), (WILDCARD, source), (WILDCARD, anyone)
    return next((rules[key] for key in keys if key in rules), None)


def _display_name(rule: Intention) -> str:
    return f"{rule.source} => {rule.destination} ({_action(rule)})"


def _action(rule: Intention) -> str:
    details = (rule.action or "L7 permissions", "JWT" if rule.asked_token else "", "audit" if rule.audit else "")
    return ", ".join(filter(None, details))


def _is_same_rule(one: Intention, other: Intention) -> bool:
    return strictly_equal((one.action, one.permissions, one.audit), (other.action, other.permissions, other.audit))


def _is_same_entry(one: ConfigEntry, other: ConfigEntry) -> bool:
    return strictly_equal(_effect(one), _effect(other))


def _effect(entry: ConfigEntry) -> object:
    """Return an entry's contents without its owner and without the text of its manifest."""
    meta = {key: value for key, value in entry.meta.items() if key not in (OWNER_KEY, CREATED_KEY, SHARED_KEY)}
    return {key: value for key, value in plain_entry(entry).body.items() if key != "source"}, meta


def initial_defaults(store: Store) -> tuple[EntryKey, ...]:
    """Return the keys of the defaults that this cluster wrote at its start, if they hide the primary's."""
    own = (store.config.rows[theirs.key] for theirs in store.replicas.overridden(store.config))
    initial = (one for one in own if INITIAL_KEY in one.meta or one.key == CLUSTER_DEFAULTS)
    return tuple(one.key for one in initial if unedited_mark(one) and OWNER_KEY not in one.meta)


def local_entries(store: Store) -> list[EntryKey]:
    """Return the keys of all entries that a primary would replicate, if this datacenter has written any part."""
    rules = (one.destination for one in store.intentions.rows.values() if not one.is_replicated)
    entries = (key for key, row in store.config.rows.items() if not row.is_replicated and is_replicable(row))
    return sorted({*entries, *((SERVICE_INTENTIONS, fold(name)) for name in rules)})
