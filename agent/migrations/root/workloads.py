"""The steps of mesh-workloads.service, in their order. They run at its start, before any record is read.

A container outlives any number of upgrades, so the records in /run can be as old as those in /var/lib.
"""

from functools import partial
from pathlib import Path
from typing import Final

from agent.migrations.root import containers, projects, redirections, source_ip, units
from agent.migrations.root.host_files import HostFiles
from agent.migrations.runner import Step, migrate_folder

_ROOT: Final = Path("/")


def migrate_workloads() -> None:
    """Migrate this host. Raises ConfigError or OSError."""
    files = HostFiles(_ROOT)
    files.state.mkdir(parents=True, exist_ok=True)
    steps = [
        Step(1, partial(source_ip.convert_marks, files)),  # first, because the others change the data that it dates
        Step(1, partial(containers.convert_open_udp, files)),
        Step(1, partial(containers.convert_missing_images, files)),
        Step(1, partial(containers.mark_unstopped, files)),
        Step(1, partial(containers.list_published_sites, files)),
        Step(1, partial(projects.complete_records, files)),
        Step(1, partial(units.rewrite_drop_ins, files)),
        Step(1, redirections.record_installed),
    ]
    migrate_folder(files.state, steps)
