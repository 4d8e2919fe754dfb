"""The steps of the replicated state, in order."""

from collections.abc import Callable
from typing import Final

from mesh.model.config.config_entry import RESOURCE, ConfigEntry
from mesh.model.formats import Level
from mesh.state.migrations.causes import migrate_causes
from mesh.state.migrations.defaults import migrate_defaults, migrate_key_case
from mesh.state.migrations.resources import plain_entry, with_full_spec
from mesh.state.migrations.tables import Tables
from mesh.state.watch import WatchKey


def _attribute_intentions(store: Tables, index: int, changed: set[WatchKey]) -> None:
    store.intentions.attribute_to_folders(index, changed)


def _yield_to_primary(store: Tables, index: int, changed: set[WatchKey]) -> None:
    keys = store.replicas.rows.keys() - store.replicas.pending
    store.replicas.merge(keys, store.config, store.intentions, index, changed, yields=True)


def _remove_stand_ins(store: Tables, index: int, changed: set[WatchKey]) -> None:
    _rewrite_resources(store, lambda row: with_full_spec(plain_entry(row)), index, changed)


def _remove_second_specs(store: Tables, index: int, changed: set[WatchKey]) -> None:
    _rewrite_resources(store, plain_entry, index, changed)


def _rewrite_resources(
    store: Tables, convert: Callable[[ConfigEntry], ConfigEntry], index: int, changed: set[WatchKey]
) -> None:
    """Convert the local resources. A secondary's replicas follow the primary."""
    local = [row for row in store.config.of_kind(RESOURCE) if not row.is_replicated]
    store.config.expect_changes(len(local))
    for row in local:
        if (migrated := convert(row)).body != row.body:
            store.config.rewrite(migrated, index, changed)


def _address_tags(store: Tables, index: int, changed: set[WatchKey]) -> None:
    store.catalog.settle_tags(sorted(store.catalog.virtual_ips.rows), index, changed)


def _note_unrecorded_deletions(store: Tables, _index: int, _changed: set[WatchKey]) -> None:
    if store.cluster_id:  # a new cluster has deleted nothing
        store.deletions.gaps += 1


# Each step with the level that needs it.
_STEPS: Final[tuple[tuple[int, Callable[[Tables, int, set[WatchKey]], None]], ...]] = (
    (Level.LABEL_CALLERS, _attribute_intentions),
    (Level.AUTOMATIC_INTENTIONS_YIELD, _yield_to_primary),
    (Level.ONE_SET_OF_DEFAULTS, migrate_key_case),  # first, because the next step looks for a protocol
    (Level.ONE_SET_OF_DEFAULTS, migrate_defaults),
    (Level.ONE_SET_OF_DEFAULTS, _remove_stand_ins),
    (Level.ONE_SET_OF_DEFAULTS, _address_tags),
    (Level.NO_OLD_FORMS, migrate_causes),
    (Level.NO_OLD_FORMS, _remove_second_specs),
    (Level.EXACT_RESTORES, _note_unrecorded_deletions),
)


def migrate(store: Tables, written_at: int, level: int, index: int, changed: set[WatchKey]) -> None:
    """Bring rows that were written at the format level `written_at` to `level`."""
    for step_level, step in _STEPS:
        if written_at < step_level <= level:
            step(store, index, changed)
