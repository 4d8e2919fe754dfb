"""Applies and undoes the effects of labels in the background, because they need a server."""

import logging
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

import trio

from agent.integrations.workloads.container import Container
from agent.integrations.workloads.container_lives import TEXT_CHARACTERS_MAX
from agent.integrations.workloads.engine import Engine
from agent.integrations.workloads.label_effects import LabelEffects, has_new_callers
from agent.integrations.workloads.projects import REMOVED_PROJECTS, added_projects
from agent.system.backoff import Backoff
from mesh.errors import MeshError
from mesh.workloads.labels import (
    ALLOW,
    EXPOSE,
    Labels,
)

_LOG = logging.getLogger("mesh.workloads")

_EFFECTS_WAIT_S: Final = 2.0  # a start does not depend on the servers
_UNDO_INTERVAL_S: Final = 5.0
_EFFECTS_RETRY_S: Final = 2.0, 60.0


class LabelKeeper:
    """The caller of `effects`. `present` returns the containers that run or start."""

    def __init__(self, effects: LabelEffects, docker: Engine, present: Callable[[], Iterable[Container]]) -> None:
        self._effects, self._docker, self._present = effects, docker, present

    async def prepare(self, labels: Labels) -> None:
        """Wait briefly for the intentions of new callers, which may start next."""
        if not labels.is_one_off and has_new_callers(labels):
            with trio.move_on_after(_EFFECTS_WAIT_S), suppress(MeshError):  # `apply` repeats it
                await self._effects.allow(labels.service, labels.callers)

    async def apply(self, container: Container, running: Mapping[str, Container]) -> None:
        record, labels, backoff = container.record, container.record.labels, Backoff(*_EFFECTS_RETRY_S)
        while record.has_pending_labels and not labels.is_one_off:
            replicas = [other.record.labels for other in running.values() if other.service == labels.service]
            try:
                await self._effects.apply(record.labels, replicas)
                record.has_pending_labels, container.effect_warnings = False, ()
            except (MeshError, OSError) as error:
                if keys := " and ".join([ALLOW] * bool(labels.callers) + [EXPOSE] * bool(labels.sites)):
                    container.effect_warnings = (f"cannot apply {keys}: {str(error)[:TEXT_CHARACTERS_MAX]}",)
                    container.changed.set()
                await backoff.sleep()

    async def undo_removed_projects(self) -> NoReturn:
        """Finish each `mesh compose remove`. Its record stays while an old container could start in the mesh."""
        logged: dict[Path, str] = {}
        while True:
            await trio.sleep(_UNDO_INTERVAL_S)
            for path, project in added_projects(REMOVED_PROJECTS).items():
                try:
                    listed = await self._docker.containers()
                    may_return = any(
                        project.includes(other.labels or {}) and other.created < project.written_at for other in listed
                    )
                    if (
                        all([await self._effects.undo(name, self._runs) for name in project.services])
                        and not may_return
                    ):
                        path.unlink(missing_ok=True)
                except (MeshError, OSError) as error:
                    if logged.get(path) != str(error):
                        _LOG.warning(
                            "cannot remove the intentions and sites of the project %s: %s", project.name, error
                        )
                    logged[path] = str(error)

    def _runs(self, service: str) -> bool:
        return any(other.service == service for other in self._present())
