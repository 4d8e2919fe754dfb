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
def cpu_quota(host: Machine, cores: float) -> Iterator[None]:
    """Limit everything that the host's systemd starts. A command of `Machine.run` needs `systemd-run` for that."""
    path = Path(Path(f"/proc/{host.init_pid}/cgroup").read_text().rpartition("0::/")[2].strip())
    top = next(folder for folder in path.parents if folder.name.startswith("mesh-host-"))
    quota_us = round(cores * _PERIOD_US)
    if (limit := GROUPS / top / "cpu.max").exists():
        limit.write_text(f"{quota_us} {_PERIOD_US}")
        try:
            yield
        finally:
            limit.write_text("max")
        return
    parent = next(own_groups("cpu", GROUPS, OWN_GROUPS))
    if not (parent / "cpu.cfs_quota_us").exists():
        pytest.skip("needs the cgroup controller `cpu` for the children of this cgroup")
    (group := parent / top.name).mkdir()
    try:
        while outside := _pids(GROUPS / "unified" / top) - _pids(group):
            _move(outside, group)
        (group / "cpu.cfs_quota_us").write_text(str(quota_us))
        yield
    finally:
        while inside := _pids(group):
            _move(inside, parent)
        group.rmdir()
