"""The withdrawals that a restore into a running cluster does not undo.

Those of learning, users, labels and suggestions always last. Deleted tokens, allows and peerings, withdrawn permissions
and later denies last unless the operator asks to revert them.
"""

from msgspec.structs import replace

from mesh.model.command import AclDelete, AclSet, RestoreEnd
from mesh.model.formats import Level
from mesh.model.security.acl import AclBindingRule, AclKey, AclToken, Grants
from mesh.model.security.users import ADDED_MARK, INVITED, user_name
from mesh.names import fold
from mesh.state.backups.outlasting import keep_learning
from mesh.state.backups.returning_access import limited
from mesh.state.migrations.old_restores.kept_allows import keep_withdrawn_allows
from mesh.state.migrations.old_restores.kept_denies import keep_denies
from mesh.state.migrations.old_restores.kept_labels import keep_labels
from mesh.state.migrations.old_restores.kept_peerings import keep_ended_peerings
from mesh.state.migrations.old_restores.kept_permissions import keep_withdrawn_permissions
from mesh.state.migrations.old_restores.kept_tokens import (
    delete_ended_tokens,
    has_same_origin,
    keep_later_tokens,
    keep_operator,
)
from mesh.state.store import Store


def keep_withdrawals(backup: Store, current: Store, index: int) -> tuple[str, ...]:
    """Apply the current withdrawals to a backup, after `keep_credentials`. Return a line for each part left out."""
    left_out = keep_learning(backup, current, index)
    if backup.roots is current.roots:  # a new cluster lacks the users without having removed them
        left_out += _delete_removed_users_intentions(backup, current, index)
        left_out += _keep_jobs(backup, current, index)
        left_out += _keep_logins(backup, current, index)
        _keep_lifetimes(backup, current, index)
        if current.formats >= Level.WITHDRAWN_LABELS:
            left_out += keep_labels(backup, current, index)
    backup.pairs.withdraw(current.pairs.withdrawn())
    return tuple(left_out)


def keep_later_access(
    backup: Store, current: Store, command: RestoreEnd, saved: set[AclKey], index: int
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Apply the current access to a backup, last. Return the lines for what stays, and what is left out.

    `saved` has the keys of the backup's ACL objects as it was taken.
    """
    keeps = backup.roots is current.roots and not command.reverts_access
    has_same_history = keeps and has_same_origin(backup.acl, current.acl)
    changes = [keep_denies(backup, current, index)] if keeps else []
    if has_same_history:
        changes += keep_withdrawn_allows(backup, current, index), keep_ended_peerings(backup, current, index)
    later, ended = [], []
    if backup.acl is not current.acl:  # a backup without ACLs has replaced none
        if has_same_history:
            ended = delete_ended_tokens(backup.acl, current.acl, index)
            changes.append(keep_withdrawn_permissions(backup.acl, current.acl, index))
            later = keep_later_tokens(backup.acl, current.acl, saved, index)
        later = keep_operator(backup.acl, current.acl, command.operator, index) + later
    changes.append((later, ended))
    return (
        tuple(line for kept, _ in changes for line in limited(kept)),
        tuple(line for _, left_out in changes for line in limited(left_out)),
    )


def _delete_removed_users_intentions(backup: Store, current: Store, index: int) -> list[str]:
    """Repeat the deletions of `mesh user remove` for the users of which it has left nothing."""
    invited, saved_jobs = user_name("user", INVITED, ""), _jobs(backup)
    remaining = {rule.source for rule in current.intentions.rows.values() if rule.action == "allow"}
    remaining |= _jobs(current).keys()
    for token in _tokens(current):
        name = token.user.name if token.user else token.invitation.user if token.invitation else ""
        if name.startswith(invited):  # an identity provider's user can log in after its removal
            remaining.add(name)
    left_out = []
    for key, rule in sorted(backup.intentions.rows.items()):
        is_removed = rule.source.startswith("user:") and rule.source not in remaining
        has_no_groups = rule.source.startswith(invited) or rule.source in saved_jobs
        only_allows = rule.action == "allow" or (rule.action is None and has_no_groups)
        if is_removed and only_allows and key not in current.intentions.rows:
            backup.intentions.delete(rule.source, rule.destination, index, set())
            left_out.append(f"intention {rule.source} => {rule.destination}")
    return left_out


def _keep_jobs(backup: Store, current: Store, index: int) -> list[str]:
    """Give each of the backup's CI jobs its current auth method and rules, or delete it."""
    saved, running = _jobs(backup), _jobs(current)
    backup.acl.apply(AclDelete("auth-method", tuple(saved.values())), index, set())
    for method in (saved[name] for name in saved if name in running):
        rules = (rule for rule in _binding_rules(current) if fold(rule.auth_method) == method)
        for row in (*current.acl.select("auth-method", method), *rules):
            backup.acl.apply(AclSet(row), index, set())
    return [f"CI job {name}" for name in saved if name not in running]


def _keep_logins(backup: Store, current: Store, index: int) -> list[str]:
    """Delete the users' logins that have ended. Keep the later ones that only identify a user."""
    running = current.acl.user_logins
    ended = {
        token.accessor: token.user.name for token in _tokens(backup) if token.user and token.accessor not in running
    }
    backup.acl.apply(AclDelete("token", tuple(ended)), index, set())
    for token in _tokens(current):
        has_method = not token.auth_method or backup.acl.select("auth-method", token.auth_method)
        if token.user and has_method and token.grants == Grants() and not token.roles:
            backup.acl.apply(AclSet(token), index, set())
    return [f"ended logins of {name}" for name in sorted(set(ended.values()))]


def _keep_lifetimes(backup: Store, current: Store, index: int) -> None:
    """Keep each person's -ttl, which `mesh user add` records in the descriptions of its intentions."""
    rules = (rule for rule in current.intentions.all() if rule.description.startswith(ADDED_MARK))
    marks = {rule.source: rule.description for rule in rules}
    for key, rule in backup.intentions.rows.items():
        if rule.source in marks and rule.description.startswith(ADDED_MARK):
            backup.intentions.rows[key] = replace(rule, description=marks[rule.source], modify_index=index)


def _jobs(store: Store) -> dict[str, str]:
    """Return the auth method of each CI job from `mesh user add`, by the job's user name."""
    rules = (rule for rule in _binding_rules(store) if rule.description == ADDED_MARK)
    return {user_name("user", rule.auth_method, rule.bind_name): fold(rule.auth_method) for rule in rules}


def _binding_rules(store: Store) -> list[AclBindingRule]:
    return [row for row in store.acl.select("binding-rule") if isinstance(row, AclBindingRule)]


def _tokens(store: Store) -> list[AclToken]:
    """Return the tokens that were created in this datacenter."""
    tokens = (row for row in store.acl.select("token") if isinstance(row, AclToken))
    return [token for token in tokens if ("token", token.accessor) not in store.acl.copies]
