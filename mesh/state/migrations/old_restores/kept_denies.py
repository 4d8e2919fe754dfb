"""The denies that were added or enforced after a backup, and that stay in effect when it is restored."""

from collections.abc import Iterator

from msgspec.structs import replace

from mesh.model.config.config_entry import RESOURCE, ConfigEntry
from mesh.model.config.ownership import OWNER_KEY
from mesh.model.intentions.intention import MODE_KEY, WILDCARD, Intention, is_audit, wildcard_for
from mesh.names import fold
from mesh.state.backups.returning_access import entry_name, intention_name
from mesh.state.migrations.resources import plain_entry
from mesh.state.store import Store
from mesh.state.tables.intentions import IntentionTable, PairKey, pair_key
from mesh.state.validation import PROXY_KINDS

_POLICY_PREFIX = "AuthorizationPolicy/"


def keep_denies(backup: Store, current: Store, index: int) -> tuple[list[str], list[str]]:
    """Copy the later denies into a backup. Return a line for each object that stays, and for each that is left out."""
    saved, running = backup.intentions, current.intentions
    before = dict(saved.rows)
    denies = [rule for key, rule in sorted(running.rows.items()) if _denies_more(rule, before.get(key))]
    keys = {key for deny in denies for key in (pair_key(deny), *_exceptions(deny, saved, running))}
    for key in sorted(keys):
        take_intention(saved, running, key, index)
    changed = sorted(key for key in before.keys() | saved.rows.keys() if before.get(key) != saved.rows.get(key))
    kept = [intention_name(saved.rows[key]) for key in changed if key in saved.rows]
    kept += _keep_policies(backup, current, index)
    kept += _keep_enforcement(backup, current, index)
    return kept, [intention_name(before[key]) for key in changed if key not in saved.rows]


def _is_deny(rule: Intention | None) -> bool:
    return rule is not None and rule.action == "deny" and not rule.audit


def _denies_more(running: Intention, saved: Intention | None) -> bool:
    """Return whether an intention enforces a deny that its earlier version does not."""
    if running.audit or _is_deny(saved):
        return False
    earlier = saved.own_permissions if saved and not saved.audit else ()
    added = (permission for permission in running.own_permissions if permission not in earlier)
    # A ServiceIntentions spells the key in lower case.
    return _is_deny(running) or any("deny" in (one.get("Action"), one.get("action")) for one in added)


def _exceptions(deny: Intention, saved: IntentionTable, running: IntentionTable) -> Iterator[PairKey]:
    """Yield the intentions that take precedence over a deny with a wildcard, and that only one of the tables has.

    An earlier allow would lift a part of the deny. Without a later allow, the deny would stop calls that work today.
    """
    source = fold(deny.source)
    for table, other in ((saved, running), (running, saved)):
        is_general = deny.destination == WILDCARD
        for rule in table.rows.values() if is_general else table.of_destination(fold(deny.destination)):
            shares_callers = source in (fold(rule.source), wildcard_for(fold(rule.source)))
            shares_callers |= fold(rule.source) == wildcard_for(source)
            is_exception = shares_callers and rule.precedence > deny.precedence and not _is_deny(rule)
            if is_exception and pair_key(rule) not in other.rows:
                yield pair_key(rule)


def take_intention(saved: IntentionTable, running: IntentionTable, key: PairKey, index: int) -> None:
    """Give the backup the current intention for a pair, or its absence."""
    destination, source = key
    entries = filter(None, (table.entries.get(destination) for table in (saved, running)))
    # The owner, the primary datacenter and audit mode concern a whole entry, so its intentions cannot be mixed.
    if any(one.is_replicated or OWNER_KEY in one.meta or is_audit(one.meta, source) for one in entries):
        _copy_destination(saved, running, destination, index)
    elif (rule := running.rows.get(key)) is None:
        saved.delete(source, destination, index, set())
    else:
        saved.upsert(rule, index, set())


def _copy_destination(saved: IntentionTable, running: IntentionTable, name: str, index: int) -> None:
    """Give the backup the current intentions and entry of a case-folded destination."""
    for source in [source for source in saved._sources_of.get(name, ()) if (name, source) not in running.rows]:
        saved._remove(name, source, index, set())
    if entry := running.entries.get(name):
        for rule in running.of_destination(name):
            saved._put(rule, entry.meta, index, set())
        saved.entries[name] = entry
    saved._touch_entry(name, index, set())


def _keep_policies(backup: Store, current: Store, index: int) -> Iterator[str]:
    for key, entry in sorted(current.config.rows.items()):
        if (running := enforced_policy(entry, "DENY")) is None:
            continue
        saved = enforced_policy(backup.config.rows.get(key), "DENY")
        is_covered = saved and saved[0] == running[0] and all(rule in saved[1] for rule in running[1])
        if not is_covered:
            backup.config.rewrite(entry, index, set())
            yield entry_name(entry)


def enforced_policy(entry: ConfigEntry | None, action: str) -> tuple[dict[str, object], list[object]] | None:
    """Return the scope and the rules of an enforced AuthorizationPolicy with this action."""
    if entry is None or entry.kind != RESOURCE or not entry.name.startswith(_POLICY_PREFIX):
        return None
    body = plain_entry(entry).body
    spec = body.get("spec")
    if body.get("dry_run") or not isinstance(spec, dict) or (spec.get("action") or "ALLOW") != action:
        return None
    rules = spec.get("rules")
    return {**spec, "rules": None}, list(rules) if isinstance(rules, list | tuple) else []


def _keep_enforcement(backup: Store, current: Store, index: int) -> Iterator[str]:
    """End the audit mode of a service or of the mesh if it has ended since, because it would suspend every deny."""
    for key, entry in sorted(backup.config.rows.items()):
        running = current.config.rows.get(key)
        mode = running.meta.get(MODE_KEY) if running else None
        if entry.kind not in PROXY_KINDS or entry.is_replicated or mode == "audit":
            continue
        if mode != entry.meta.get(MODE_KEY) and (mode or is_audit(entry.meta)):
            meta = {name: value for name, value in entry.meta.items() if name != MODE_KEY}
            backup.config.rewrite(replace(entry, meta=meta | ({MODE_KEY: mode} if mode else {})), index, set())
            yield f"the end of audit mode in {entry_name(entry)}"
