"""The steps of a logged restore, each from the level that introduced it."""

from mesh.model.command import RestoreEnd, RestoreReport
from mesh.model.formats import Level
from mesh.state.backups.agent_nodes import keep_agent_nodes
from mesh.state.backups.kept_credentials import keep_credentials
from mesh.state.backups.returning_access import limited, returning_access
from mesh.state.migrations.old_restores.withdrawn_access import keep_later_access, keep_withdrawals
from mesh.state.migrations.steps import migrate
from mesh.state.store import Store


def replay_restore(backup: Store, current: Store, command: RestoreEnd, index: int) -> RestoreReport:
    """Turn a backup into the state that followed the restore at `index`."""
    saved_at, backup.formats = backup.formats, current.formats
    saved_acls = set(backup.acl.rows)
    backup.agent_tls, backup.agent_keys = current.agent_tls, current.agent_keys
    backup.keep_replicas(current.replicas, index)
    if backup.formats >= Level.RESTORE_KEEPS_NODES:
        keep_agent_nodes(backup, current, index)
    if backup.formats >= Level.RESTORE_KEEPS_CREDENTIALS:
        keep_credentials(backup, current, index)
    if backup.formats >= Level.RESTORE_IDS:
        backup.restore_id = command.restore_id
        backup.acl.keep_copies(current.acl, index)
        if backup.cluster_id == current.cluster_id:
            backup.remotes.keep_removals(current.remotes, index)
    if backup.formats >= Level.ONE_SET_OF_DEFAULTS:
        migrate(backup, saved_at, backup.formats, index, set())
    keeps_withdrawals = backup.formats >= Level.RESTORE_KEEPS_WITHDRAWALS
    withheld = limited(keep_withdrawals(backup, current, index)) if keeps_withdrawals else ()
    backup.acl = current.acl.after_restore(backup.acl)
    kept: tuple[str, ...] = ()
    if backup.formats >= Level.ONE_SET_OF_DEFAULTS:
        kept, left_out = keep_later_access(backup, current, command, saved_acls, index)
        withheld += left_out
    if current.intention_default == "deny":
        backup.intention_default = "deny"
    returned = returning_access(current, backup) if command.with_report else ()
    return RestoreReport(returned=returned, withheld=withheld, kept=kept)
