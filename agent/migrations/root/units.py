"""Rewrites the drop-ins of units. They call `mesh-runtime call start-unit` in every release."""

import logging
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from agent.migrations.root.host_files import HostFiles
from agent.root.systemd import call_systemd
from agent.system.files import replace_file, sync_folder
from mesh.errors import MeshError
from mesh.workloads.hosts import mesh_names
from mesh.workloads.units import definition_in, drop_in, hosts_file

_LOG = logging.getLogger("mesh.migrations")

_OF_0_5: Final = "-c 'mesh-runtime call"  # those drop-ins mount the hosts file of every unit


def rewrite_drop_ins(files: HostFiles) -> None:
    """Give a unit from before 0.7.0 `-source-ip=local`, and remove a mount of 0.5.0 that has no names.

    Each unit also gets an explicit exception for its other ports, which have been open up to 0.9.0.
    A drop-in that cannot be rewritten still works, so that must not keep the other workloads from starting.
    """
    has_changed = False
    for path in files.root.glob("etc/systemd/system/*.service.d/mesh.conf"):
        try:
            has_changed |= _rewrite(files, path)
        except (MeshError, OSError) as error:
            _LOG.warning("cannot migrate %s: %s", path, error)
    if has_changed and (files.root / "run/systemd/system").is_dir():
        try:
            call_systemd("Reload")
        except (MeshError, OSError) as error:
            _LOG.warning("systemd has not read the migrated drop-ins: %s; run `systemctl daemon-reload`", error)


def _rewrite(files: HostFiles, path: Path) -> bool:
    unit, text = path.parent.name.removesuffix(".d"), path.read_text(errors="replace")
    if (stored := definition_in(text)) is None:
        return False
    definition = replace(stored, source_ip="local") if stored.has_port and not stored.source_ip else stored
    mounts = "\nBindReadOnlyPaths=" in text
    if _OF_0_5 in text:
        hosts = files.root / hosts_file(stored.service, unit).lstrip("/")
        mounts &= hosts.is_file() and bool(mesh_names(hosts.read_text(errors="replace")))
    elif definition == stored and '"closes_other_ports":' in text:
        return False
    has_start_pre = "\nExecStartPre=" in text
    replace_file(path, drop_in(unit, definition, mounts=mounts, has_start_pre=has_start_pre).encode(), mode=0o644)
    sync_folder(path.parent)
    return True
