"""What agents and workers cost when nothing happens, and how fast they come and go.

A `mesh init` server and a joined host with three services and an ingress gateway serve a few requests, and are then
idle for `--seconds`. After that, agents start and stop. Run as root: `make bench ARGS="footprint [--seconds 60]"`.
"""

import argparse
import mmap
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.cluster import Machine, joined
from benchmarks.peers import APPLICATION_PORT, cpu_s, end, nginx_command, require
from benchmarks.service import start_service
from benchmarks.sidecar_pairs import verdict
from tests.support.agents.meshed_cluster import meshed
from tests.support.agents.processes import AgentProcess, wait_until

SETTLE_S = 20.0
HOST = "The whole host"
HOST_MIB_MAX, HOST_PERCENT_MAX = 140.0, 0.7
_PRESENT, _FRAME = 1 << 63, (1 << 55) - 1  # in an entry of /proc/PID/pagemap

_CERTIFICATE = (
    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -keyout shop.key -out shop.crt"
    " -subj /CN=shop.example -addext subjectAltName=DNS:shop.example"
)
_URLS = ("https://shop.example --cacert shop.crt --connect-to ::127.0.0.1:", "127.0.0.1:9001", "127.0.0.1:9002")


def pss_mib(pids: Iterable[int]) -> float:
    """Return the sum of the processes' PSS, as it would be if no other process mapped any of their pages.

    The kernel's figure is lower while another Mesh runs on the machine, so this counts distinct physical pages.
    """
    return len({frame for pid in pids for frame in _page_frames(pid)}) * mmap.PAGESIZE / 2**20


def _page_frames(pid: int) -> Iterator[int]:
    with open(f"/proc/{pid}/pagemap", "rb", buffering=0) as pagemap:
        for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
            first, last = (int(address, 16) // mmap.PAGESIZE for address in line.split()[0].split("-"))
            pagemap.seek(first * 8)
            entries = memoryview(pagemap.read((last - first) * 8)).cast("Q")
            frames = [entry & _FRAME for entry in entries if entry & _PRESENT]
            assert not frames or any(frames), "the kernel shows page frames only with CAP_SYS_ADMIN"
            yield from frames


@contextmanager
def idle_cluster() -> Iterator[tuple[Machine, Machine]]:
    """Yield the server and the host, once the gateway and the sidecars have carried requests."""
    require("nginx", "curl", "openssl")
    with tempfile.TemporaryDirectory() as name, joined(Path(name)) as (server, host):
        application = start_service(nginx_command(Path(name), "127.0.0.1"))
        try:
            for service in ("api", "db", "web -calls api:9001,db:9002 -yes"):
                host.require(f"mesh service add {service} -port {APPLICATION_PORT}")
            host.require(f"{_CERTIFICATE} && mesh expose web -host shop.example -cert shop.crt -key shop.key")
            for url in _URLS:
                host.require(f"for _ in $(seq 10); do curl -fsS --retry 5 --retry-all-errors {url}; done")
            time.sleep(SETTLE_S)
            yield server, host
        finally:
            end(application)


def idle(server: Machine, host: Machine, seconds: float) -> dict[str, tuple[float, float]]:
    """Return the percentage of one core and the MiB of each group of processes."""
    client = host.mesh()
    groups = {
        HOST: (*client.others, *client.carriers),
        "Its agent alone": client.others,
        f"Its {client.workers} workers alone": client.carriers,
        "The server": server.mesh().others,
    }
    before = {label: cpu_s(pids) for label, pids in groups.items()}
    time.sleep(seconds)
    assert host.mesh() == client, "a process of Mesh was replaced, so its CPU time is missing"
    percent = {label: (cpu_s(pids) - before[label]) / seconds * 100 for label, pids in groups.items()}
    return {label: (percent[label], pss_mib(pids)) for label, pids in groups.items()}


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
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument("--idle-only", action="store_true", help="do not measure how fast agents start and stop")
    options = parser.parse_args(list(arguments))
    with idle_cluster() as (server, host):
        rows = idle(server, host, options.seconds)
    print("| Idle | CPU | Memory | Target |\n|---|---|---|---|")
    for label, (percent, mib) in rows.items():
        target = f"{HOST_PERCENT_MAX} %, {HOST_MIB_MAX:.0f} MiB" if label == HOST else ""
        print(f"| {label} | {percent:.2f} % of a core | {mib:.0f} MiB | {target} |")
    met = rows[HOST][0] <= HOST_PERCENT_MAX and rows[HOST][1] <= HOST_MIB_MAX
    if options.idle_only:
        return verdict("the idle host", met=met)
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
