"""The state that a restore keeps. All other state, including every rule and every key, comes from the backup.

1. Credentials. Deleted tokens, users and peerings stay deleted, and later tokens stay, with the policies and roles that
   the backup lacks. `reverts_access` rewinds these too. The caller always keeps its access.
2. What running hosts hold: their admission, their registrations with the callers of their labels, the names that they
   own, their own and their gateways' tokens, the CAs, and the virtual IPs. A secondary keeps what it has replicated.
3. The ACL mode, a default deny, and stopped learning. Deleted intentions are still not suggested again.

Virtual IPs are the only values that the state allocates in order. Raft indexes and the epochs of revocations grow too:
every restored row gets the restore's index, and the revocations are part of the CA.
"""

from contextlib import suppress

from msgspec.structs import replace

from mesh.errors import Refused
from mesh.model.command import LabelCallersSet, RestoreEnd, RestoreReport, VirtualIpsBegin
from mesh.model.config.config_entry import CLUSTER_DEFAULTS, ConfigEntry
from mesh.model.config.ownership import unedited_mark
from mesh.model.config.sites import SITE
from mesh.model.intentions.learning import KEY_PREFIX
from mesh.state.backups.agent_nodes import keep_agent_nodes
from mesh.state.backups.deleted_credentials import credentials, delete_again, record_removals
from mesh.state.backups.kept_credentials import keep_credentials
from mesh.state.backups.later_credentials import keep_later_tokens, keep_operator, keep_renewed_peerings
from mesh.state.backups.returning_access import limited, returning_access
from mesh.state.label_callers import is_published
from mesh.state.migrations.steps import migrate
from mesh.state.store import Store


def carry_over(backup: Store, current: Store, command: RestoreEnd, index: int) -> RestoreReport:
    """Turn a backup into the state that follows the restore at `index`. `current` is only read."""
    saved_at, backup.formats, backup.restore_id = backup.formats, current.formats, command.restore_id
    saved_gaps = backup.deletions.gaps
    keep_credentials(backup, current, index)
    is_own = backup.roots is current.roots  # otherwise this is a new cluster, which takes the place of the backup's
    _keep_hosts(backup, current, index, is_own=is_own)
    migrate(backup, saved_at, backup.formats, index, set())
    if is_own:
        _keep_addresses(backup, current, index)
        _keep_label_callers(backup, current, index)

    withheld = keep_learning(backup, current, index)
    backup.pairs.withdraw(current.pairs.withdrawn())
    backup.acl = current.acl.after_restore(backup.acl)
    if current.intention_default == "deny":
        backup.intention_default = "deny"

    running, kept = credentials(current), list[str]()
    has_acls = backup.acl is not current.acl  # a backup without ACLs replaces none
    if not command.reverts_access:
        has_gap = is_own and saved_gaps < current.deletions.gaps
        kept += keep_renewed_peerings(backup, current, index) if is_own else ()
        withheld += delete_again(backup, current, running, index, has_gap=has_gap)
        kept += keep_later_tokens(backup, current, index) if is_own and has_acls else ()
    if has_acls:
        kept += keep_operator(backup.acl, current.acl, command.operator, index)
    backup.deletions.gaps = max(saved_gaps, current.deletions.gaps) if is_own else saved_gaps
    record_removals(backup, current, running)
    return RestoreReport(returned=returning_access(current, backup), withheld=limited(withheld), kept=limited(kept))


def _keep_hosts(backup: Store, current: Store, index: int, *, is_own: bool) -> None:
    backup.agent_tls, backup.agent_keys = current.agent_tls, current.agent_keys
    backup.admission_table = current.admission_table
    if not is_own:
        backup.catalog.virtual_ips.skip_unknown()
    backup.keep_replicas(current.replicas, index)
    backup.acl.keep_copies(current.acl, index)
    keep_agent_nodes(backup, current, index)
    if backup.cluster_id == current.cluster_id:
        backup.remotes.keep_removals(current.remotes, index)


def _keep_addresses(backup: Store, current: Store, index: int) -> None:
    catalog, running = backup.catalog, current.catalog.virtual_ips
    if not running.network:
        return
    if not catalog.virtual_ips.network:
        backup.apply(index, VirtualIpsBegin(running.network), set())
    if moved := catalog.virtual_ips.continue_from(running, index):
        catalog.begin_virtual_ips(running.network, index, set())  # each instance has a copy of its address
        catalog.settle_tags(moved, index, set())


def _keep_label_callers(backup: Store, current: Store, index: int) -> None:
    """Apply each host's labels now. The host would repeat them, but its callers would be denied until then."""
    saved, running = backup.intentions.label_callers, current.intentions.label_callers
    lists = {(service, node) for table in (saved, running) for service in table for node in table[service] if node}
    for service, node in sorted(lists):
        names = running.get(service, {}).get(node, ())
        rules = {name: current.intentions.get(name, service) for name in names if not name.startswith(SITE)}
        sites = tuple(name for name in names if name not in rules)
        unpublished = (site for site in sites if not is_published(current.config, site, service))
        command = LabelCallersSet(
            node=node,
            service=service,
            callers=tuple(rules),
            keeps_intentions=not names and node not in current.catalog.nodes,
            at_s=max((rule.created_at_s for rule in rules.values() if rule), default=0.0),
            sites=sites,
            withdrawn=(*unpublished, *(name for name, rule in rules.items() if not rule or rule.action != "allow")),
        )
        with suppress(Refused):  # the backup's intentions for the service have an owner
            backup.apply(index, command, set())


def keep_learning(backup: Store, current: Store, index: int) -> list[str]:
    """Give a backup the current periods of learning. Return a line for each of its own that has stopped."""
    empty = ConfigEntry(*CLUSTER_DEFAULTS, {"Config": {}})
    saved, running = (store.config.get(*CLUSTER_DEFAULTS) or empty for store in (backup, current))
    meta = {key: value for key, value in saved.meta.items() if not key.startswith(KEY_PREFIX)}
    meta |= {key: value for key, value in running.meta.items() if key.startswith(KEY_PREFIX)}
    if meta != saved.meta:
        backup.config.put(replace(saved, meta=meta | unedited_mark(saved)), None, index, set())
    return [f"learning for {key.removeprefix(KEY_PREFIX)}" for key in sorted(saved.meta.keys() - meta.keys())]
