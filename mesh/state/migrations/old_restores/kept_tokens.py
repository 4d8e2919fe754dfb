"""The ACL tokens that a restore keeps or leaves out. Users' logins follow the rules of `withdrawn_access`.

Nothing records which token has replaced a deleted one, so all later tokens stay. They allow only what they did before
the restore.
"""

from msgspec.structs import replace

from mesh.model.command import AclDelete, AclSet
from mesh.model.security.acl import ANONYMOUS_ACCESSOR, AclKey, AclPolicy, AclRole, AclRow, AclToken, key_of
from mesh.state.backups.later_credentials import linked_rows
from mesh.state.backups.returning_access import acl_name, is_same_row
from mesh.state.tables.acl import AclTable

_NAME_CHARS_MAX = 100  # leaves room for a suffix


def has_same_origin(backup: AclTable, current: AclTable) -> bool:
    """Return whether both tables began together. A new cluster with a lost one's CA has deleted none of its tokens."""
    anonymous = (table.rows.get(("token", ANONYMOUS_ACCESSOR)) for table in (backup, current))
    saved, running = (row.created_at_s if isinstance(row, AclToken) else None for row in anonymous)
    return saved == running


def delete_ended_tokens(backup: AclTable, current: AclTable, index: int) -> list[str]:
    """Delete the backup's tokens that were deleted or have expired since. Return a line for each."""
    ended = [token for token in _tokens(backup) if key_of(token) not in current.rows]
    backup.apply(AclDelete("token", tuple(token.accessor for token in ended)), index, set())
    return [name for token in ended if (name := acl_name(token))]


def keep_later_tokens(backup: AclTable, current: AclTable, saved: set[AclKey], index: int) -> list[str]:
    """Add the later tokens, with the policies and roles that the backup lacks. Return a line for each object.

    `saved` has the keys of the backup as it was taken. Call this after `delete_ended_tokens`.
    """
    kept = []
    for token in _tokens(current):
        has_method = not token.auth_method or backup.select("auth-method", token.auth_method)
        is_own = key_of(token) not in current.copies and not (token.user or token.invitation)
        if key_of(token) in saved or not (is_own and has_method):
            continue
        for row in linked_rows(current, token):
            if key_of(row) not in backup.rows:
                kept += keep_row(backup, row, index)
        kept += keep_row(backup, token, index)
    backup.bootstrapped_at = backup.bootstrapped_at or current.bootstrapped_at  # or anyone could bootstrap again
    return kept


def keep_operator(backup: AclTable, current: AclTable, accessor: str, index: int) -> list[str]:
    """Keep the token that runs the restore, with its current policies and roles. Return a line for each change."""
    token = current.rows.get(("token", accessor))
    if not isinstance(token, AclToken):
        return []
    rows = [*linked_rows(current, token), token]
    if token.secret and (twin := backup.token_of(token.secret)):  # as in two clusters with one initial_management
        rows[-1] = replace(twin, grants=token.grants, roles=token.roles, addresses=token.addresses)
    changed = (row for row in rows if not is_same_row(backup.rows.get(key_of(row)), row))
    backup.bootstrapped_at = backup.bootstrapped_at or current.bootstrapped_at
    return [line for row in changed if key_of(row) not in current.copies for line in keep_row(backup, row, index)]


def _tokens(table: AclTable) -> list[AclToken]:
    return [row for row in table.select("token") if isinstance(row, AclToken)]


def keep_row(backup: AclTable, row: AclRow, index: int) -> list[str]:
    """Store a current object in the backup. A policy or role of the backup that has its name gets another one."""
    line = acl_name(row)
    if isinstance(row, AclPolicy | AclRole):
        kind = key_of(row)[0]
        for other in backup.select(kind, row.name):
            if isinstance(other, AclPolicy | AclRole) and key_of(other) != key_of(row):
                if key_of(other) in backup.copies:  # a replicated object may share its name, but cannot be renamed
                    backup.restore_row(replace(row, modify_index=index))
                    return [line]
                renamed = replace(other, name=f"{other.name[:_NAME_CHARS_MAX]}-restored-{index}")
                backup.apply(AclSet(renamed), index, set())
                line += f"; the snapshot's {kind} of that name is now {renamed.name}"
    backup.apply(AclSet(row), index, set())
    return [line] if line else []
