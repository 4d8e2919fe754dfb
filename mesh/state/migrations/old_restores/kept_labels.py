"""The effects of labels that a restore into a running cluster keeps, because it does not change the containers."""

from collections.abc import Iterator
from contextlib import suppress

from msgspec.structs import replace

from mesh.errors import Refused
from mesh.model.command import EntriesApply, IntentionDelete, IntentionUpsert
from mesh.model.config.config_entry import RESOURCE
from mesh.model.config.sites import SITE, referenced_name, resource_names, spec_of
from mesh.model.intentions.intention_authors import is_automatic, is_only_from_labels, label_intention
from mesh.state.label_callers import is_published, known_names
from mesh.state.store import Store


def keep_labels(backup: Store, current: Store, index: int) -> Iterator[str]:
    """Give a backup the current lists, with their callers and withdrawals. Yield a line for each part left out."""
    saved, running = backup.intentions, current.intentions
    for service in sorted(saved.label_callers.keys() | running.label_callers.keys()):
        listed, unpublished = known_names(running, service), set()
        for name in sorted(listed | known_names(saved, service)):
            with suppress(Refused):  # the backup's version has an owner, or is replicated
                if not name.startswith(SITE):
                    yield from _keep_caller(backup, current, name, service, index, is_listed=name in listed)
                elif not is_published(current.config, name, service):
                    yield from _delete_site(backup, current, name, service, index)
                elif not is_published(backup.config, name, service):
                    unpublished.add(name)  # unlisted, so that the label publishes it again
        lists = running.label_callers.get(service, {})
        saved.set_label_callers(service, {host: set(lists[host]) - unpublished for host in lists}, index, set())


def _keep_caller(
    backup: Store, current: Store, caller: str, service: str, index: int, *, is_listed: bool
) -> Iterator[str]:
    saved, running = (store.intentions.get(caller, service) for store in (backup, current))
    if running and running.action == "allow":
        if is_listed and not saved:
            backup.apply(index, IntentionUpsert(label_intention(caller, service, running.created_at_s)), set())
        return
    returns = saved is not None and (saved.action == "allow" if is_listed else is_only_from_labels(saved))
    if running and not running.is_replicated and (returns or not saved):  # an operator has restricted the caller
        backup.apply(index, IntentionUpsert(replace(running.asking(None), intention_id="")), set())
    elif returns:
        backup.apply(index, IntentionDelete(caller, service), set())
    if returns:
        yield f"intention {caller} => {service}"


def _delete_site(backup: Store, current: Store, site: str, service: str, index: int) -> Iterator[str]:
    """Repeat the deletions of `mesh expose -remove`."""
    if not is_published(backup.config, site, service):
        return
    names = resource_names(site.removeprefix(SITE))
    gateway = referenced_name(backup.config.get(RESOURCE, names[1]), "parentRef")
    backup.apply(index, EntriesApply(deleted=tuple((RESOURCE, name) for name in names)), set())
    yield f"site {site}"
    routes = (spec_of(entry) for entry in backup.config.of_kind(RESOURCE) if "Route/" in entry.name)
    is_needed = current.intentions.get(gateway, service) or any(repr(service) in repr(spec) for spec in routes)
    if not is_needed and (rule := backup.intentions.get(gateway, service)) and is_automatic(rule):
        backup.apply(index, IntentionDelete(gateway, service), set())
