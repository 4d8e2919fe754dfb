"""The services whose containers joined before 0.7.0. Their rules may name the addresses that they saw then.

Their callers may also dial a port that the image exposes but does not use, so that still leads to the only port.

A deployment replaces containers, so the mark belongs to the service. Each mark is an empty file, as a full disk allows.
The other services have a mark of their own, because after a rollback their containers look like earlier ones.
"""

import logging
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

_LOG = logging.getLogger("mesh.workloads")

FOLDER: Final = Path("/var/lib/mesh-workloads/earlier-services")
_FIRST_START: Final = ".first-start"
_LATER: Final = ".later-"


class EarlierServices:
    """The marked services of this host."""

    def __init__(self, folder: Path = FOLDER) -> None:
        self._folder = folder
        self._marked = {path.name for path in folder.glob("*")}

    def adopt(self, running: Iterable[str], of_projects: Iterable[str]) -> None:
        """Mark the services that an earlier release has started, and at the first start those of its projects."""
        for name in (*running, *(() if _FIRST_START in self._marked else of_projects), _FIRST_START):
            self._mark(name)

    def classify(self, service: str, *, looks_earlier: bool) -> bool:
        """Return whether a container is earlier, and mark its service if it is not."""
        if not looks_earlier:
            self._mark(_LATER + service)
        return looks_earlier and (service in self._marked or _LATER + service not in self._marked)

    def includes(self, service: str, own_file: Path) -> bool:
        """Return whether a starting container's service is earlier. Mesh wrote `own_file` when it first saw it."""
        with suppress(OSError):
            if own_file.stat().st_mtime_ns < (self._folder / _FIRST_START).stat().st_mtime_ns:
                self._mark(service)  # it was stopped during the upgrade
        return self.classify(service, looks_earlier=service in self._marked)

    def _mark(self, name: str) -> None:
        if name not in self._marked:
            self._marked.add(name)
            try:
                self._folder.mkdir(parents=True, exist_ok=True)
                (self._folder / name).touch()
            except OSError as error:
                _LOG.error("cannot create %s, so callers' addresses may change: %s", self._folder / name, error)
