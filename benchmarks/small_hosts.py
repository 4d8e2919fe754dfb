"""The least memory in which the hosts of `footprint` work. It has the same requirements.

Under falling limits, both hosts reinstall Mesh, restart their container, run `mesh check` and serve requests. A limit
covers all processes and the cached files of Mesh, Docker and the applications, but not the kernel's own memory.
"""

import os
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.footprint import HOSTS, IN_UNIT, VISIT, install
from benchmarks.page import print_heading, print_row
from tests.packages.cpu_quota import host_group
from tests.packages.machines import COMPOSE_ROOT, ROOT, Machine, machines
from tests.packages.workload_hosts import INSTALL

LIMITS_MIB = 576, 512, 448, 384
_STEPS = INSTALL, "docker compose restart -t 2", "sh -c 'mesh check; [ $? -le 2 ]'"
_STEP_S_MAX = 120


@contextmanager
def charged(host: Machine) -> Iterator[Path]:
    """Yield a host's memory cgroup. The host gets its own copies of the large programs, so that they count."""
    with host_group(host, "memory") as group:
        programs = "$(which dockerd docker containerd containerd-shim-runc-v2 runc mariadbd php)"
        host.require(f"{IN_UNIT} touch {programs}")
        yield group


def _counter(group: Path, name: str) -> int:
    paths = (group / f"memory.{file}" for file in ("stat", "events", "oom_control"))
    return int(re.findall(rf"(?m)^{name} (\d+)", "".join(path.read_text() for path in paths if path.exists()))[0])


def _problem(host: Machine, group: Path, limit_mib: int) -> str:
    """Apply a limit, and return what has failed under it."""
    disk_bytes = shutil.disk_usage(host.path("/var/lib/docker")).used  # which is in memory here
    limit = next(group.glob("memory.limit_in_bytes"), group / "memory.max")
    try:
        limit.write_text(str(limit_mib * 2**20 + disk_bytes))
    except OSError:
        return "the idle processes do not fit"
    failed = next((step for step in _STEPS if host.run(f"timeout {_STEP_S_MAX} {IN_UNIT} {step}")[0]), "")
    return "a process was killed" if _counter(group, "oom_kill") else failed and f"`{failed}` has failed"


def shrink(groups: dict[Machine, Path]) -> None:
    """Print a row for each limit and host, until one fails. The web host is the last."""
    *_, web = groups
    print_heading("Limit", "Host", "Result", "Major page faults")
    for limit_mib in LIMITS_MIB:
        for host, group in groups.items():
            faults, problem = _counter(group, "pgmajfault"), _problem(host, group, limit_mib)
            if not problem and web.run(f"{VISIT}/?[1-20] --fail-early -m 20 --retry 6 --retry-all-errors")[0]:
                problem = "the site is down"
            print_row(f"{limit_mib} MiB", HOSTS[host.name], problem or "works", _counter(group, "pgmajfault") - faults)
            if problem:
                return


def main() -> None:
    with machines([*HOSTS], Path(os.environ.get("MESH_PACKAGES", ROOT / "dist")), COMPOSE_ROOT) as hosts:
        server, web = hosts.values()
        with charged(server) as server_group, charged(web) as web_group:
            install(server, web)
            shrink({server: server_group, web: web_group})


if __name__ == "__main__":
    main()
