"""The lists of the access that a restore brings back, and of the access that it ends.

The first has every difference that may allow more. Whether an earlier version of a policy really does is left to
the reader. Old logs have that list in their results, so its lines must not change.
"""

from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from typing import Final, get_args

from msgspec.structs import replace

from mesh.errors import shortened
from mesh.model.config.config_entry import CLUSTER_DEFAULTS, RESOURCE, ConfigEntry
from mesh.model.intentions.intention import Intention, is_audit
from mesh.model.intentions.learning import periods_of
from mesh.model.security.acl import (
    ANONYMOUS_ACCESSOR,
    BUILTIN_POLICIES,
    AclBindingRule,
    AclKind,
    AclOwner,
    AclPolicy,
    AclRow,
    AclToken,
    Grants,
    key_of,
)
from mesh.state.migrations.resources import plain_entry
from mesh.state.store import Store
from mesh.state.tables.intentions import pair_key

LINES_MAX: Final = 500  # of each kind of object, so that the list fits in one message
LINE_CHARS_MAX: Final = 200
_ONLY_BALANCING: Final = ("service-resolver", "service-splitter")


def returning_access(current: Store, restored: Store) -> tuple[str, ...]:
    """Return a line for each object that may allow more in the restored state. No line has a secret."""
    groups = (
        _learning(current, restored),
        *(_acl_objects(current, restored, kind) for kind in get_args(AclKind)),
        _intentions(current, restored),
        _entries(current, restored),
        (f"peering {name}" for name, _ in sorted(_peerings(restored) - _peerings(current))),
    )
    return tuple(line for group in groups for line in limited(group))


def ending_access(current: Store, restored: Store) -> tuple[str, ...]:
    """Return a line for each intention that may deny more in the restored state, and for each removed credential."""
    before, after = current.intentions.rows, restored.intentions.rows
    changed = [
        rule for key, rule in sorted((before | after).items()) if _effect(before.get(key)) != _effect(after.get(key))
    ]
    removed = (acl_name(current.acl.rows[key]) for key in sorted(current.acl.rows.keys() - restored.acl.rows.keys()))
    groups = (
        ["the default policy becomes deny"] if restored.intention_default != current.intention_default else [],
        (intention_name(rule) for rule in changed if pair_key(rule) in after and rule.action != "allow"),
        (
            f"{intention_name(rule)} is removed"
            for rule in changed
            if pair_key(rule) not in after and rule.action != "deny"
        ),
        (f"{name} is removed" for name in removed if name),
        (f"peering {name} is removed" for name, _ in sorted(_peerings(current) - _peerings(restored))),
    )
    return tuple(line for group in groups for line in limited(group))


def limited(lines: Iterable[str]) -> tuple[str, ...]:
    """Return the first lines, and the number of the others."""
    return tuple(shortened((line[:LINE_CHARS_MAX] for line in lines), LINES_MAX, suffix=" of that kind"))


def _learning(current: Store, restored: Store) -> Iterator[str]:
    before, after = (periods_of(store.config.get(*CLUSTER_DEFAULTS)) for store in (current, restored))
    for scope, until_s in sorted(after.items() - before.items()):
        until = datetime.fromtimestamp(until_s, UTC)
        yield f"learning for {scope}, which lifts the default deny until {until:%Y-%m-%d %H:%M} UTC"


def _acl_objects(current: Store, restored: Store, kind: AclKind) -> Iterator[str]:
    for key, row in sorted(restored.acl.of_kind(kind)):
        former = current.acl.rows.get((kind, key))
        if not is_same_row(former, row) and (name := acl_name(row)):
            yield f"{name}, as it was" if former else name


def is_same_row(first: AclRow | None, second: AclRow) -> bool:
    """Return whether two ACL objects differ only in their indexes."""
    if first is None:
        return False
    return first == replace(second, create_index=first.create_index, modify_index=first.modify_index)


def acl_name(row: AclRow) -> str:
    """Describe an ACL object. Return "" for one that every cluster or host has, or that grants nothing."""
    if isinstance(row, AclToken):
        if row.host or (row.accessor == ANONYMOUS_ACCESSOR and row.grants == Grants() and not row.roles):
            return ""
        detail = f"login of {row.user.name}" if row.user else row.description
        return f"ACL token {row.accessor}" + (f" ({detail})" if detail else "")
    if isinstance(row, AclOwner):
        names = ", ".join((*row.claimed, *row.granted))
        return names and f"names of the host {row.node}: {names}"
    if isinstance(row, AclBindingRule):
        return f"ACL binding-rule {row.rule_id} of {row.auth_method}"
    is_builtin = isinstance(row, AclPolicy) and row.policy_id in BUILTIN_POLICIES
    return "" if is_builtin else f"ACL {key_of(row)[0]} {row.name}"


def intention_name(rule: Intention) -> str:
    mode = ", in audit mode" if rule.audit else ""
    return f"intention {rule.source} => {rule.destination} ({rule.action or 'L7 permissions'}{mode})"


def entry_name(entry: ConfigEntry) -> str:
    return entry.name if entry.kind == RESOURCE else f"{entry.kind}/{entry.name}"


def _intentions(current: Store, restored: Store) -> Iterator[str]:
    before, after = current.intentions.rows, restored.intentions.rows
    for key, rule in sorted((before | after).items()):
        name = intention_name(rule)
        if key not in after:
            if rule.action != "allow" or rule.permissions:
                yield f"{name} no longer applies"
        elif (rule.action != "deny" or rule.audit) and _effect(rule) != _effect(before.get(key)):
            yield name


def _effect(rule: Intention | None) -> object:
    return rule and (rule.action, rule.permissions, rule.audit)


def _entries(current: Store, restored: Store) -> Iterator[str]:
    before, after = current.config.rows, restored.config.rows
    for key, entry in sorted((before | after).items()):
        if entry.kind not in _ONLY_BALANCING and _contents(before.get(key)) != _contents(after.get(key)):
            name = entry_name(entry)
            yield name if key not in before else f"{name}, as it was" if key in after else f"{name} no longer applies"


def _contents(entry: ConfigEntry | None) -> object:
    return entry and (plain_entry(entry).body, is_audit(entry.meta))


def _peerings(store: Store) -> set[tuple[str, str]]:
    return {(peering.name, peering.peering_id) for peering in store.peerings.rows.values() if not peering.deleted_at_s}
