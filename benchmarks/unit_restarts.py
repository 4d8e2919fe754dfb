"""The time and the CPU time of restarting many systemd units at once, beside the same units on a host without Mesh.

The time ends when each unit has responded to a call. The CPU time is that of all processes of a host, until it is quiet
again. The host with Mesh is also its server. Needs root, `.ci/install workloads_root` and the deb in $MESH_PACKAGES.
Run: `python -m benchmarks.unit_restarts [--rounds 5] [--counts 20 100]`.
"""

import argparse
import os
import sys
import time
from collections import Counter
from statistics import median

from benchmarks.cgroups import used_s
from tests.packages.machines import Machine
from tests.packages.restarting_units import RestartingUnits
from tests.packages.workload_hosts import workload_hosts

COUNTS = 20, 100
DELAY_S_MAX = 3.0  # at the first count
CPU_S_MAX = 0.15  # more for each unit, at the first count
GROWTH_MAX = 1.2  # of the CPU time for each unit, from the first count to the last
QUIET_CORES, QUIET_S, QUIET_S_MAX = 0.05, 2.0, 120.0
IDLE_S = 20.0
GROUPS = {
    "all": "",
    "agent and workers": "system.slice/mesh.service",
    "root's process": "system.slice/mesh-workloads.service",
    "systemd": "init.scope",
}


def _cpu_s(host: Machine) -> Counter[str]:
    groups = {name: host.path(f"/sys/fs/cgroup/{path}") for name, path in GROUPS.items()}
    return Counter({name: used_s(group) for name, group in groups.items() if group.exists()})


def _wait_until_quiet(host: Machine) -> Counter[str]:
    """Return the CPU times at the beginning of the first quiet period."""
    deadline = time.monotonic() + QUIET_S_MAX
    while True:
        before = _cpu_s(host)
        time.sleep(QUIET_S)
        if _cpu_s(host)["all"] - before["all"] < QUIET_CORES * QUIET_S or time.monotonic() > deadline:
            return before


def _measure(units: RestartingUnits) -> dict[str, float]:
    _wait_until_quiet(units.host)
    before = _cpu_s(units.host)
    took_s, failed = units.restart()
    return {"seconds": took_s, "failed calls": failed, **(_wait_until_quiet(units.host) - before)}


def _compare(sides: dict[str, RestartingUnits], count: int, rounds: int) -> tuple[float, float]:
    """Print the medians of both hosts. Return Mesh's delay, and its additional CPU time for each unit."""
    for units in sides.values():
        units.grow(count)
        units.allow_neighbours()
        _measure(units)  # this restart updates the drop-ins
    results = [{name: _measure(units) for name, units in sides.items()} for _ in range(rounds)]
    medians = {
        name: {key: median(result[name].get(key, 0) for result in results) for key in results[0][name]}
        for name in sides
    }
    for name, figures in medians.items():
        print(f"{count} units {name}: " + ", ".join(f"{key} {value:.2f}" for key, value in figures.items()))
    ours, plain = medians.values()
    delay_s, each_s = ours["seconds"] - plain["seconds"], (ours["all"] - plain["all"]) / count
    before = _cpu_s(host := sides["with Mesh"].host)
    time.sleep(IDLE_S)
    idle = ", ".join(f"{name} {used / IDLE_S:.2%}" for name, used in (_cpu_s(host) - before).items())
    print(f"{count} units: {delay_s:.2f} s later, {each_s:.3f} CPU seconds more for each; idle: {idle}", flush=True)
    return delay_s, each_s


def main(arguments=()) -> int:
    """Run the measurements. Return 0 if each meets its target."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--counts", type=int, nargs="+", default=COUNTS)
    given = parser.parse_args(list(arguments))
    if not os.environ.get("MESH_PACKAGES"):
        print("MESH_PACKAGES is not set, so this measures the sources, and not what users install", file=sys.stderr)
    with workload_hosts("host", without_mesh=["plain"]) as (host, plain):
        sides = {"with Mesh": RestartingUnits(host, has_mesh=True), "alone": RestartingUnits(plain, has_mesh=False)}
        results = [_compare(sides, count, given.rounds) for count in sorted(given.counts)]
    (delay_s, first_s), (_, last_s) = results[0], results[-1]
    print(
        f"{max(given.counts)} units cost {last_s / first_s * max(given.counts) / min(given.counts):.1f} times as much"
    )
    met = {"time": delay_s <= DELAY_S_MAX, "CPU time": first_s <= CPU_S_MAX, "growth": last_s <= first_s * GROWTH_MAX}
    missed = [name for name, is_met in met.items() if not is_met]
    print(f"NOT met: {', '.join(missed)}" if missed else "all met")
    return 1 if missed else 0


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
