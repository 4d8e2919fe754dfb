"""The allows that were deleted or narrowed after a backup, and that stay so when it is restored."""

from collections.abc import Iterator

from mesh.model.config.config_entry import ConfigEntry
from mesh.model.intentions.intention import WILDCARD, Intention, wildcard_for
from mesh.names import fold
from mesh.state.backups.returning_access import entry_name, intention_name
from mesh.state.migrations.old_restores.kept_denies import enforced_policy, take_intention
from mesh.state.store import Store
from mesh.state.tables.intentions import IntentionTable, pair_key


def keep_withdrawn_allows(backup: Store, current: Store, index: int) -> tuple[list[str], list[str]]:
    """Repeat the withdrawals in a backup. Return a line for each object that stays, and for each that is left out.

    The later allows that may have replaced a withdrawn one stay, or the restore would stop calls that work today.
    """
    saved, running = backup.intentions, current.intentions
    before = dict(saved.rows)
    withdrawn = {key for key, rule in before.items() if _is_withdrawn(rule, saved, current)}
    later = (rule for key, rule in running.rows.items() if key not in before and rule.action != "deny")
    replacements = {pair_key(rule) for rule in later if not withdrawn.isdisjoint(_overlapping(rule, saved))}
    for key in sorted(withdrawn | replacements):
        take_intention(saved, running, key, index)
    kept = [intention_name(rule) for key, rule in sorted(saved.rows.items()) if before.get(key) != rule]
    left_out = [intention_name(rule) for key, rule in sorted(before.items()) if key not in saved.rows]
    kept_policies, deleted_policies = _keep_policies(backup, current, index)
    return kept + kept_policies, left_out + deleted_policies


def _is_withdrawn(rule: Intention, saved: IntentionTable, current: Store) -> bool:
    """Return whether an intention of the backup allows calls that may be denied now."""
    allows = [one for one in rule.own_permissions if "allow" in (one.get("Action"), one.get("action"))]
    if rule.action != "allow" and not allows:
        return False
    if now := current.intentions.rows.get(pair_key(rule)):
        is_narrowed = rule.action == "allow" or any(one not in now.own_permissions for one in allows)
        return now.action != "allow" and not now.audit and is_narrowed
    if fallbacks := _fallbacks(rule, current.intentions):
        return fallbacks[0].action != "allow" or rule.source == wildcard_for(rule.source)
    # Under a default allow, a deny that returns needs its exceptions.
    return current.intention_default == "deny" or all(one.action == "allow" for one in _fallbacks(rule, saved))


def _fallbacks(rule: Intention, table: IntentionTable) -> list[Intention]:
    """Return the intentions with a wildcard that apply in the absence of this one, highest precedence first."""
    destination, source = pair_key(rule)
    keys = ((at, caller) for at in (destination, WILDCARD) for caller in (source, wildcard_for(source)))
    return [table.rows[key] for key in keys if key != (destination, source) and key in table.rows]


def _overlapping(rule: Intention, table: IntentionTable) -> Iterator[tuple[str, str]]:
    """Yield the keys of the intentions that concern some of the same calls."""
    source = fold(rule.source)
    for other in table.rows.values() if rule.destination == WILDCARD else table.match_destination(rule.destination):
        theirs = fold(other.source)
        if source in (theirs, wildcard_for(theirs)) or theirs == wildcard_for(source):
            yield pair_key(other)


def _keep_policies(backup: Store, current: Store, index: int) -> tuple[list[str], list[str]]:
    """Keep all current ALLOW policies if one was withdrawn, because a service without any may allow every call."""
    saved, running = _allow_policies(backup), _allow_policies(current)
    if not running and current.intention_default != "deny":
        return [], []
    withdrawn = [entry for key, entry in saved.items() if _allows_more(entry, running.get(key))]
    if not withdrawn:
        return [], []
    deleted = [entry for entry in withdrawn if current.config.get(entry.kind, entry.name) is None]
    for entry in deleted:
        backup.config.delete(entry.kind, entry.name, None, index, set())
    kept = [entry for key, entry in running.items() if key not in saved or saved[key] in withdrawn]
    for entry in kept:
        backup.config.rewrite(entry, index, set())
    return [*map(entry_name, kept)], [*map(entry_name, deleted)]


def _allow_policies(store: Store) -> dict[tuple[str, str], ConfigEntry]:
    return {key: entry for key, entry in sorted(store.config.rows.items()) if enforced_policy(entry, "ALLOW")}


def _allows_more(saved: ConfigEntry, running: ConfigEntry | None) -> bool:
    scope, rules = enforced_policy(saved, "ALLOW") or ({}, [])
    current_scope, current_rules = enforced_policy(running, "ALLOW") or ({}, [])
    return any(scope != current_scope or rule not in current_rules for rule in rules)
