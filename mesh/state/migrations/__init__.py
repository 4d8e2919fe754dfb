"""The migrations of the replicated state. Its version is the format level (`mesh.model.formats`).

The steps run at the log entry `FormatsBegin`, and when a backup is restored. They never run while a server loads its
snapshot: servers would then differ, and a follower of the previous release could receive rows that it misreads. The log
itself is never rewritten, so each entry replays under its own level.

A released step must keep its results, because old logs replay it. It therefore has its own copy of every value that it
writes. Old shapes of rows are declared only in this package.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from mesh.model.formats import Level
from mesh.state.migrations.defaults import migrate_defaults
from mesh.state.migrations.resources import migrate_resources
from mesh.state.watch import WatchKey

if TYPE_CHECKING:
    from mesh.state.store import Store


def _attribute_intentions(store: "Store", index: int, changed: set[WatchKey]) -> None:
    store.intentions.attribute_to_folders(index, changed)


def _yield_to_primary(store: "Store", index: int, changed: set[WatchKey]) -> None:
    keys = store.replicas.rows.keys() - store.replicas.pending
    store.replicas.merge(keys, store.config, store.intentions, index, changed, yields=True)


# Each step in order, with the level that needs it.
_STEPS: Final[tuple[tuple[int, Callable[["Store", int, set[WatchKey]], None]], ...]] = (
    (Level.LABEL_CALLERS, _attribute_intentions),
    (Level.AUTOMATIC_INTENTIONS_YIELD, _yield_to_primary),
    (Level.ONE_SET_OF_DEFAULTS, migrate_defaults),
    (Level.ONE_SET_OF_DEFAULTS, migrate_resources),
)


def migrate(store: "Store", written_at: int, level: int, index: int, changed: set[WatchKey]) -> None:
    """Bring rows that were written at the format level `written_at` to `level`."""
    for step_level, step in _STEPS:
        if written_at < step_level <= level:
            step(store, index, changed)
