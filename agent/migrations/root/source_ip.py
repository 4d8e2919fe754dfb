"""Gives the services whose containers joined before 0.7.0 the default `mesh.source-ip=local`.

Their callers have always appeared local, and a database's access rules may name those addresses. 0.7.0 to 0.9.0 mark
each such service with an empty file in `earlier-services`, and each other one with `.later-NAME`. They add a mark only
when they see the service, so the step first adds the missing ones.
"""

import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from agent.migrations.root.host_files import HostFiles
from agent.root import source_ip_defaults
from agent.root.engine import IMAGE_LABELS_FILE
from agent.system.files import sync_folder
from mesh.workloads.labels import SOURCE_IP

_LOG = logging.getLogger("mesh.migrations")

_FIRST_START: Final = ".first-start"  # its time is that of the first start of 0.7.0 or later
_LATER: Final = ".later-"


def convert_marks(files: HostFiles) -> None:
    marks = files.state / "earlier-services"
    services = {*_marked(files, marks), *_stopped_since_first_start(files, marks / _FIRST_START)}
    if services:
        _create(files.state / source_ip_defaults.FOLDER.name, sorted(services))
        _LOG.info("%s defaults to local for these services: %s", SOURCE_IP, ", ".join(sorted(services)))
    _create(marks, [_FIRST_START])  # so that a repetition marks no later container


def _marked(files: HostFiles, marks: Path) -> Iterator[str]:
    """Yield the marked services, and those that 0.9.0 would mark at its start."""
    names = {path.name for path in marks.glob("*")}
    yield from (name for name in names if not name.startswith("."))
    for _, record in files.container_records():
        service = record["labels"]["service"]
        if record.get("is_earlier_service", True) and _LATER + service not in names:
            yield service
    if _FIRST_START not in names:
        for _, project in files.project_records():
            yield from () if project.get("commanded_at") else project.get("services", ())


def _stopped_since_first_start(files: HostFiles, first_start: Path) -> Iterator[str]:
    """Yield the services of the containers that 0.6.0 has started. It was the first to store an image's labels."""
    running = {Path(record["hosts_file"]).parent.resolve() for _, record in files.container_records()}
    services = {container.folder: container.labels.service for container in files.docker_containers()}
    for folder in files.container_folders():
        if not _precedes(folder / IMAGE_LABELS_FILE, first_start):
            continue
        if folder in services:
            yield services[folder]
        elif folder not in running:  # Podman has the labels only in its database
            text = "the stopped container of %s may see its callers' addresses from now on; if it must not, set %s"
            _LOG.warning(text, folder, f"the label {SOURCE_IP}=local")


def _precedes(path: Path, first_start: Path) -> bool:
    try:
        written_ns = path.stat().st_mtime_ns
    except OSError:
        return False
    return not first_start.exists() or written_ns < first_start.stat().st_mtime_ns


def _create(folder: Path, names: list[str]) -> None:
    """Create the missing files. The others keep their times."""
    folder.mkdir(exist_ok=True)
    for name in names:
        if not (folder / name).exists():
            (folder / name).touch()
    sync_folder(folder)
    sync_folder(folder.parent)
