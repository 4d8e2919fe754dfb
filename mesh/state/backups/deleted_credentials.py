"""The deletions that a restore repeats in a backup, from the records in `mesh.state.tables.deletions`."""

from collections.abc import Mapping

from mesh.model.command import AclDelete, PeeringDelete
from mesh.model.intentions.intention import Intention
from mesh.model.remote.peering import Peering
from mesh.model.security.acl import AclBindingRule, AclRow, AclToken
from mesh.names import fold
from mesh.state.backups.returning_access import acl_name, intention_name
from mesh.state.store import Store
from mesh.state.tables.deletions import acl_key, grant_key, peering_key

Credentials = Mapping[str, AclRow | Peering | Intention]


def credentials(store: Store) -> Credentials:
    """Return a state's tokens, CI jobs, peerings and users' intentions, by their keys in the table of deletions."""
    grants = (rule for rule in store.intentions.rows.values() if rule.source.startswith("user:"))
    return {
        **{key: row for row in store.acl.rows.values() if (key := acl_key(row))},
        **{peering_key(peering): peering for peering in store.peerings.rows.values() if not peering.has_ended},
        **{grant_key(rule.source, rule.destination): rule for rule in grants if not rule.is_replicated},
    }


def delete_again(backup: Store, current: Store, running: Credentials, index: int, *, has_gap: bool) -> list[str]:
    """Delete the backup's credentials that were deleted since, and return a line for each.

    `has_gap` is true if the records since the backup are incomplete.
    """
    users = {fold(one.source) for one in running.values() if isinstance(one, Intention) and one.action != "deny"}
    lines = []
    for key, one in sorted(credentials(backup).items()):
        is_rule = isinstance(one, Intention) and (one.action == "deny" or fold(one.source) in users)
        if key in running or not current.deletions.rows.get(key, has_gap and not is_rule):
            continue
        match one:
            case Intention():
                backup.intentions.delete(one.source, one.destination, index, set())
                lines.append(intention_name(one))
            case Peering():
                backup.peerings.apply(PeeringDelete(one.name, one.modify_index), backup.remotes, index, set())
                lines.append(f"peering {one.name}")
            case AclToken():
                backup.acl.apply(AclDelete("token", (one.accessor,)), index, set())
                lines.append(acl_name(one))
            case AclBindingRule():
                backup.acl.apply(AclDelete("auth-method", (one.auth_method,)), index, set())
                lines.append(f"CI job {key}")
    return [*filter(None, lines)]


def record_removals(backup: Store, current: Store, running: Credentials) -> None:
    """Give a restored state the records of both states, and those of the credentials that the restore removes."""
    table, restored = backup.deletions, credentials(backup).keys()
    removed = running.keys() - restored
    deleted = {key for key in removed if is_deleted_later(key, backup, current)}
    table.rows |= current.deletions.rows
    for key in restored - running.keys():
        table.rows.pop(key, None)
    table.record(sorted(removed - deleted), is_deleted=False)


def is_deleted_later(key: str, backup: Store, current: Store) -> bool:
    """Return whether a backup has seen the deletion of a current credential, which an earlier restore brought back."""
    return backup.deletions.rows.get(key, False) and key not in current.deletions.rows
