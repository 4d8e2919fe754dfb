"""The permissions that tokens, policies and roles lost after a backup, and that a restore does not return.

An object that has lost any keeps its whole current version, since the same edit may have added their replacement.
"""

from typing import Final

from msgspec.structs import astuple

from mesh.model.command import AclDelete
from mesh.model.security.acl import (
    BUILTIN_POLICIES,
    AclKind,
    AclPolicy,
    AclRole,
    AclRow,
    AclToken,
    Grants,
    Rule,
    key_of,
)
from mesh.state.backups.later_credentials import linked_rows
from mesh.state.backups.returning_access import acl_name, is_same_row
from mesh.state.migrations.old_restores.kept_tokens import keep_row
from mesh.state.tables.acl import AclTable

_KINDS: Final[tuple[AclKind, ...]] = ("policy", "role", "token")
_RANKS: Final = {"deny": 0, "read": 1, "list": 2, "write": 3}


def keep_withdrawn_permissions(backup: AclTable, current: AclTable, index: int) -> tuple[list[str], list[str]]:
    """Repeat the withdrawals in a backup. Return a line for each object that stays, and for each that is left out."""
    deleted: list[AclRow] = []
    staying: list[AclRow] = []
    for kind in _KINDS:
        for saved in backup.select(kind):
            key = key_of(saved)
            if key in backup.copies or key in current.copies or (kind == "policy" and key[1] in BUILTIN_POLICIES):
                continue
            if running := current.rows.get(key):
                if not is_same_row(saved, running) and _is_narrowed(saved, running, current):
                    staying.append(running)
            elif isinstance(saved, AclPolicy | AclRole) and _grants_anything(saved):
                deleted.append(saved)
                staying += current.select(kind, saved.name)  # binding rules refer to the name
    for kind, row_id in map(key_of, deleted):
        backup.apply(AclDelete(kind, (row_id,)), index, set())
    kept = []
    for row in staying:
        for linked in linked_rows(current, row) if isinstance(row, AclRole | AclToken) else ():
            if key_of(linked) not in backup.rows:
                kept += keep_row(backup, linked, index)
        if not is_same_row(backup.rows.get(key_of(row)), row):
            kept += keep_row(backup, row, index)
    return kept, [*map(acl_name, deleted)]


def _grants_anything(row: AclPolicy | AclRole) -> bool:
    return row.grants != Grants() if isinstance(row, AclRole) else any(rule.level != "deny" for rule in row.rules)


def _is_narrowed(saved: AclRow, running: AclRow, current: AclTable) -> bool:
    """Return whether the current version of an object may lack a permission of its earlier one."""
    if isinstance(saved, AclPolicy) and isinstance(running, AclPolicy):
        return _is_limited(saved.datacenters, running.datacenters) or _has_lost_rules(saved.rules, running.rules)
    if not (isinstance(saved, AclRole | AclToken) and isinstance(running, AclRole | AclToken)):
        return False
    if isinstance(saved, AclToken) and isinstance(running, AclToken):
        has_lost_role = not set(saved.roles) <= set(running.roles)
        if has_lost_role or _is_limited(saved.addresses, running.addresses):
            return True
    if any(set(old) - set(new) for old, new in zip(astuple(saved.grants), astuple(running.grants), strict=True)):
        return True
    earlier = list(linked_rows(current, saved))
    added = (row for row in linked_rows(current, running) if isinstance(row, AclPolicy) and row not in earlier)
    rules = tuple(rule for row in earlier if isinstance(row, AclPolicy) for rule in row.rules)
    return any(_restricts(rule, rules) for policy in added for rule in policy.rules)


def _is_limited(saved: tuple[str, ...], running: tuple[str, ...]) -> bool:
    """Return whether a list in which no item means all has lost any."""
    return bool(running) and not (saved and set(saved) <= set(running))


def _has_lost_rules(saved: tuple[Rule, ...], running: tuple[Rule, ...]) -> bool:
    granted = {rule[:3] for rule in saved if rule.level != "deny"}
    is_removed = not granted <= {rule[:3] for rule in running}
    return is_removed or any(_restricts(rule, saved) for rule in set(running) - set(saved))


def _restricts(added: Rule, rules: tuple[Rule, ...]) -> bool:
    """Return whether a new rule denies, or gives less than one of `rules` gives for its name."""
    return added.level == "deny" or any(
        rule.resource == added.resource
        and (added.name.startswith(rule.name) if rule.is_prefix else added.name == rule.name)
        and _RANKS[added.level] < _RANKS[rule.level]
        for rule in rules
    )
