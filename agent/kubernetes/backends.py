"""The Services that routes lead to, which the task for custom resources passes to the catalog sync."""

from agent.kubernetes.informer import Pending
from mesh.kubernetes.kinds import Key


class Backends:
    """The latest set of backends. `changed` has the Services that were added or removed."""

    def __init__(self) -> None:
        self.keys: frozenset[Key] = frozenset()
        self.changed = Pending[Key]()

    def replace(self, keys: frozenset[Key]) -> None:
        """Replace the set."""
        for key in self.keys ^ keys:
            self.changed.add(key)
        self.keys = keys
