"""A CPU quota for a whole host of `machines`, which lasts through its reboots."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from agent.system.cgroups import GROUPS, OWN_GROUPS, own_groups
from tests.packages.machines import Machine

_PERIOD_US = 100_000


def _pids(group: Path) -> set[str]:
    pids = set()
    for path in group.rglob("cgroup.procs"):
        with suppress(OSError):  # a unit has stopped
            pids.update(path.read_text().split())
    return pids


def _move(pids: set[str], group: Path) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            (group / "cgroup.procs").write_text(pid)


@contextmanager
def host_group(host: Machine, controller: str) -> Iterator[Path]:
    """Yield a cgroup with all that the host's systemd starts. A command of `Machine.run` needs `systemd-run`."""
    path = Path(Path(f"/proc/{host.init_pid}/cgroup").read_text().rpartition("0::/")[2].strip())
    top = next(folder for folder in path.parents if folder.name.startswith("mesh-host-"))
    if (GROUPS / top / f"{controller}.max").exists():
        yield GROUPS / top
        return
    parent = next(own_groups(controller, GROUPS, OWN_GROUPS))
    if not (parent / "tasks").exists():  # only in version 1
        pytest.skip(f"needs the cgroup controller `{controller}` for the children of this cgroup")
    (group := parent / top.name).mkdir()
    try:
        while outside := _pids(GROUPS / "unified" / top) - _pids(group):
            _move(outside, group)
        yield group
    finally:
        while inside := _pids(group):
            _move(inside, parent)
        group.rmdir()


@contextmanager
def cpu_quota(host: Machine, cores: float) -> Iterator[None]:
    with host_group(host, "cpu") as group:
        name, unlimited = ("cpu.max", "max") if (group / "cpu.max").exists() else ("cpu.cfs_quota_us", "-1")
        (group / name).write_text(str(round(cores * _PERIOD_US)))
        try:
            yield
        finally:
            (group / name).write_text(unlimited)
