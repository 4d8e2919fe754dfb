"""The current credentials that a restore adds to a backup, so that their holders keep working."""

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from mesh.model.command import AclSet, PeeringDelete, PeeringSet
from mesh.model.security.acl import AclPolicy, AclRole, AclRow, AclToken, key_of
from mesh.state.backups.deleted_credentials import is_deleted_later
from mesh.state.backups.returning_access import acl_name, is_same_row
from mesh.state.store import Store
from mesh.state.tables.acl import AclTable
from mesh.state.tables.deletions import acl_key

_NAME_CHARS_MAX: Final = 90  # leaves room for a suffix


def keep_later_tokens(backup: Store, current: Store, index: int) -> Iterator[str]:
    """Add the tokens that the backup lacks, and yield a line for each object. A login needs its auth method."""
    saved = backup.acl
    for token in current.acl.select("token"):
        assert isinstance(token, AclToken)
        has_method = not token.auth_method or saved.select("auth-method", token.auth_method)
        if has_method and not is_deleted_later(acl_key(token), backup, current):
            yield from _add_token(saved, current.acl, token, index)
    saved.bootstrapped_at = saved.bootstrapped_at or current.acl.bootstrapped_at  # or anyone could bootstrap again


def keep_operator(backup: AclTable, current: AclTable, accessor: str, index: int) -> Iterator[str]:
    """Keep the token that runs the restore. It keeps its current permissions if it could lose the one to restore."""
    token = current.rows.get(("token", accessor))
    if not isinstance(token, AclToken):
        return
    yield from _add_token(backup, current, token, index)
    backup.bootstrapped_at = backup.bootstrapped_at or current.bootstrapped_at
    saved = backup.token_of(token.secret) if token.secret else backup.rows.get(key_of(token))
    if isinstance(saved, AclToken) and _acl_access(backup, saved) != _acl_access(current, token):
        restored = replace(token, accessor=saved.accessor)
        for row in (*linked_rows(current, token), restored):
            if key_of(row) not in backup.copies and not is_same_row(backup.rows.get(key_of(row)), row):
                yield from _store(backup, row, index)


def _acl_access(table: AclTable, token: AclToken) -> object:
    """Return everything that decides whether a token has `acl:write`."""
    policies = (row for row in linked_rows(table, token) if isinstance(row, AclPolicy))
    rules = {(rule, policy.datacenters) for policy in policies for rule in policy.rules if rule.resource == "acl"}
    return rules, token.addresses


def _add_token(backup: AclTable, current: AclTable, token: AclToken, index: int) -> Iterator[str]:
    """Add a token with the policies and roles that the backup lacks, unless the backup has its secret."""
    is_known = backup.token_of(token.secret) if token.secret else key_of(token) in backup.rows
    if is_known or key_of(token) in current.copies:
        return
    for row in linked_rows(current, token):
        if key_of(row) not in backup.rows:
            yield from _store(backup, row, index)
    yield from _store(backup, token, index)


def linked_rows(table: AclTable, holder: AclToken | AclRole) -> Iterator[AclRow]:
    """Yield the roles and policies from which a token or role has its permissions."""
    role_ids = holder.roles if isinstance(holder, AclToken) else ()
    roles = [role for role_id in role_ids if isinstance(role := table.rows.get(("role", role_id)), AclRole)]
    policy_ids = {*holder.grants.policies, *(policy_id for role in roles for policy_id in role.grants.policies)}
    for policy_id in sorted(policy_ids):
        if policy := table.rows.get(("policy", policy_id)):
            yield policy
    yield from roles


def _store(backup: AclTable, row: AclRow, index: int) -> Iterator[str]:
    """Store a current object. It gets another name if the backup uses its own, to which binding rules may refer."""
    if isinstance(row, AclPolicy | AclRole):
        kind, row_id = key_of(row)
        if any(key_of(other) != (kind, row_id) for other in backup.select(kind, row.name)):
            row = replace(row, name=f"{row.name[:_NAME_CHARS_MAX]}-kept-{row_id[:8]}-{index}")
    backup.apply(AclSet(row), index, set())
    if line := acl_name(row):
        yield line


def keep_renewed_peerings(backup: Store, current: Store, index: int) -> Iterator[str]:
    """Replace the backup's peerings that have other secrets now, which are the only ones that their peers accept."""
    for name, saved in sorted(backup.peerings.rows.items()):
        running, secrets = current.peerings.rows.get(name), current.peerings.secrets.get(name)
        if running is None or running.has_ended or secrets == backup.peerings.secrets[name]:
            continue
        cas_index = saved.modify_index
        if running.peering_id != saved.peering_id:
            backup.peerings.apply(PeeringDelete(name, cas_index), backup.remotes, index, set())
            cas_index = 0
        command = PeeringSet(running, cas_index, secrets, current.remotes.clusters.get(running.origin))
        backup.peerings.apply(command, backup.remotes, index, set())
        yield f"peering {name}"
