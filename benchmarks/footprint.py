"""What a whole installation costs when nothing happens, and how fast agents start and stop.

The README's two hosts run under systemd: a server with a database container, and a client with a web container, an
ingress gateway and a gateway for users. Both have scheduled checks with a receiver and a ping. Run as root, after
`make packages` and `.ci/install compose_root`: `make bench ARGS="footprint [--earlier FOLDER]"`.
MESH_PACKAGES names the folder with the deb, instead of `dist`.
"""

import argparse
import os
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from benchmarks.cgroups import memory_mib, used_s
from benchmarks.page import print_heading, print_row
from benchmarks.sidecar_pairs import verdict
from tests.packages.machines import COMPOSE_ROOT, ROOT, Machine, machines
from tests.packages.workload_hosts import INSTALL, RECEIVER, write
from tests.support.agents.meshed_cluster import meshed
from tests.support.agents.processes import AgentProcess, wait_until

SETTLE_S = 60.0
RATIO_MAX = 1.1  # against the last release; runs vary by about a tenth
MEMORY_SAMPLES = 5  # their median leaves out a check that happens to run
HOSTS = {"host1": "Server", "host2": "Web host"}
MESH, OTHERS = "All of Mesh", "Scheduled checks and other units"
AGENT, WORKLOADS = "The agent and its workers", "`mesh-workloads`"
UNITS = {  # patterns of cgroups
    MESH: ("system.slice/*mesh*",),
    AGENT: ("system.slice/mesh.service",),
    WORKLOADS: ("system.slice/mesh-workloads.service",),
    OTHERS: (),
    "Docker and containerd": ("system.slice/docker.service", "system.slice/containerd.service"),
    "systemd and its journal": ("init.scope", "system.slice/systemd-journald.service"),
}

# The containers run the host's own MariaDB and PHP. A full image would be in memory, like all of Docker's files here.
_IMAGE = """install -dm 1777 image/{tmp,run} && cp /opt/sources/tests/packages/stacks/mariadb.sh image
echo '<?php new mysqli("db", "root", "change-me", "wordpress");' >image/tmp/index.php
tar -c --exclude=etc/mesh.d -C / bin sbin lib lib64 etc var/lib/mysql -C /root/image . | docker import - debian"""
_PROJECT = "{name: shop, services: {%s: {image: debian, volumes: ['/usr:/usr:ro'], runtime: mesh, %s}}}"
_DB = """command: /mariadb.sh, environment: {MARIADB_DATABASE: wordpress, MARIADB_ROOT_PASSWORD: change-me},
labels: {mesh.port: '3306', mesh.allow: shop-web}"""
_WEB = "command: 'php -S 0.0.0.0:80 -t /tmp', labels: {mesh.port: '80', mesh.upstreams: db=shop-db}"
_CERTIFICATE = (
    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -keyout shop.key -out shop.crt"
    " -subj /CN=shop.example -addext subjectAltName=DNS:shop.example"
)
IN_UNIT = "systemd-run --quiet --wait --pipe --collect --same-dir"  # so that a limit of the host applies
VISIT = "curl -fsS --cacert shop.crt --connect-to ::127.0.0.1: https://shop.example"

Costs = dict[str, tuple[float, float]]  # the percentage of a core and the MiB, for each of UNITS


def install(server: Machine, web: Machine) -> None:
    """Follow the README until the site has served a few requests, and both hosts have scheduled their checks."""
    for host in (server, web):
        host.require(f"systemctl stop '*.timer' && echo nameserver 127.0.0.1 >/etc/resolv.conf && {IN_UNIT} {INSTALL}")
        host.require(f"set -e; systemctl enable --now docker; {RECEIVER}; {_IMAGE}")
    web.require(re.findall(r"mesh join mesh1\.client\S+", server.require("mesh init"))[0])
    server.require(f"mesh service grant shop-web={web.name} && mesh snapshot key && mesh snapshot key -confirm")
    for host, service in ((server, ("db", _DB)), (web, ("web", _WEB))):
        write(host, "compose.yaml", _PROJECT % service)
        host.require("mesh compose add && docker compose up -d")
    web.require(f"{_CERTIFICATE} && mesh expose shop-web -host shop.example -cert shop.crt -key shop.key")
    invitation = server.require(f"mesh user add ann -calls shop-db -via {web.name}")
    web.require(re.findall(r"mesh gateway -users .*", invitation)[0])
    for _ in range(10):
        web.eventually(VISIT)
    for host in (server, web):
        receiver = f"http://{host.address}:7000"
        host.require(f"mesh check -schedule -notify-url {receiver}/notify -ping-url {receiver}/ping")
        host.require("for _ in 1 2 3; do systemctl start mesh-check; done")  # the first runs after a change cost more


def _groups(host: Machine, *patterns: str) -> list[Path]:
    return [group for pattern in patterns for group in host.path("/sys/fs/cgroup").glob(pattern)]


def _cpu_s(host: Machine) -> dict[str, float]:
    """Return the CPU time so far. A finished unit has no cgroup, so Mesh is charged all that no other unit has used."""
    foreign = [group for group in _groups(host, "system.slice/*/") if "mesh" not in group.name]
    used = {label: sum(map(used_s, _groups(host, *UNITS[label]))) for label in UNITS if label != MESH}
    used[MESH] = used_s(*_groups(host, "system.slice")) - sum(map(used_s, foreign))
    return used | {OTHERS: used[MESH] - used[AGENT] - used[WORKLOADS]}


def _memory_mib(host: Machine) -> dict[str, float]:
    groups = {label: _groups(host, *patterns) for label, patterns in UNITS.items()}
    groups[OTHERS] = [group for group in groups[MESH] if group not in groups[AGENT] + groups[WORKLOADS]]
    return {label: memory_mib(groups[label]) for label in UNITS}


def _pings(host: Machine) -> int:
    return host.path("/srv/received").read_text().count("/ping")


def idle(host: Machine, minutes: int) -> Costs:
    """Measure a host for whole minutes, so that each has one scheduled check."""
    began, before, pings, samples = time.monotonic(), _cpu_s(host), _pings(host), []
    for number in range(1, MEMORY_SAMPLES + 1):
        samples.append(_memory_mib(host))
        time.sleep(max(0.0, began + 60 * minutes * number / MEMORY_SAMPLES - time.monotonic()))
    after, seconds = _cpu_s(host), time.monotonic() - began
    print(f"{host.name} sent {_pings(host) - pings} pings in {seconds:.0f} s")
    return {
        label: (100 * (after[label] - before[label]) / seconds, statistics.median(sample[label] for sample in samples))
        for label in UNITS
    }


def measure(folders: Sequence[Path], minutes: int) -> list[list[Costs]]:
    """Return the costs of both hosts for each folder's deb. The clusters run concurrently."""
    with ExitStack() as stack, ThreadPoolExecutor(len(HOSTS) * len(folders)) as threads:
        clusters = [[*stack.enter_context(machines([*HOSTS], folder, COMPOSE_ROOT)).values()] for folder in folders]
        list(threads.map(lambda hosts: install(*hosts), clusters))
        time.sleep(SETTLE_S)
        running = [[threads.submit(idle, host, minutes) for host in hosts] for hosts in clusters]
        costs = [[future.result() for future in futures] for futures in running]
        for _, web in clusters:
            web.require(VISIT)
        return costs


def report(current: Sequence[Costs], earlier: Sequence[Costs] = ()) -> bool:
    """Print the table and the comparison. Return whether both hosts meet the bar."""
    print_heading("At rest", *(f"{title}: {what}" for title in HOSTS.values() for what in ("CPU", "memory")))
    for label in UNITS:
        print_row(label, *(f"{costs[label][0]:z.2f} % | {costs[label][1]:.0f} MiB" for costs in current))
    met = True
    for title, ours, theirs in zip(HOSTS.values(), current, earlier, strict=False):
        for label, (percent, mib) in theirs.items():
            print(f"{title}, {label}: earlier {percent:.2f} %, {mib:.0f} MiB; CPU ratio {ours[label][0] / percent:.2f}")
        met = met and all(own <= RATIO_MAX * other for own, other in zip(ours[MESH], theirs[MESH], strict=True))
    if earlier:
        verdict(f"at most {RATIO_MAX} times the earlier CPU time and memory", met=met)
    return met


def version_ms() -> float:
    started = time.monotonic()
    subprocess.run([Path(sys.executable).with_name("mesh"), "version"], check=True, capture_output=True)
    return (time.monotonic() - started) * 1000


def dev_s() -> float:
    """From start until a write succeeds."""
    with tempfile.TemporaryDirectory() as name:
        agent = AgentProcess("dev", Path(name), "-dev")
        started = time.monotonic()
        agent.start()
        try:
            wait_until(agent.writes)
            return time.monotonic() - started
        finally:
            agent.kill()


def stop_s(number: signal.Signals) -> tuple[float, float]:
    """Seconds that the leader and a client with traffic behind it need to end."""
    with tempfile.TemporaryDirectory() as name, meshed(Path(name)) as mesh:
        times = []
        for agent in (mesh.cluster.leader(), mesh.cluster.clients[1]):
            started = time.monotonic()
            assert agent.stop(number, timeout_s=30.0) == 0
            times.append(time.monotonic() - started)
        return times[0], times[1]


def main(arguments=()):
    """Prints the table; 0 when every bar is met."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--earlier", type=Path, help="a folder with an earlier release's deb, to compare with")
    parser.add_argument("--minutes", type=int, default=2)
    parser.add_argument("--idle-only", action="store_true", help="do not measure how fast agents start and stop")
    options = parser.parse_args(list(arguments))
    packages = Path(os.environ.get("MESH_PACKAGES", ROOT / "dist"))
    met = report(*measure([packages, *filter(None, [options.earlier])], options.minutes))
    if options.idle_only:
        return 0 if met else 1
    version, dev = statistics.median(version_ms() for _ in range(9)), statistics.median(dev_s() for _ in range(3))
    print(f"mesh version: {version:.0f} ms (bar 150); -dev until a write succeeds: {dev:.2f} s (bar 1)")
    met = met and version < 150 and dev < 1.0
    for number in (signal.SIGTERM, signal.SIGINT):
        leader, client = stop_s(number)
        print(f"{number.name}: the leader ends after {leader:.1f} s, a client after {client:.1f} s (bar 10)")
        met = met and max(leader, client) < 10
    print(f"bars: {'met' if met else 'NOT met'}")
    return 0 if met else 1


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
