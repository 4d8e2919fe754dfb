"""What a pod's sidecar costs: its CPU time until the first call, and its memory after some calls.

`mesh k8s sidecar` runs as the first process of a PID namespace, as in its container. It joins one server, and calls a
service on that server's host. A small HTTPS server takes the controller's place, so no Kubernetes is needed.
Run as root: `make bench ARGS="pod_cost [--earlier TREE/bin/mesh]"`.
"""

import argparse
import json
import os
import re
import signal
import ssl
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import uuid
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import msgspec

from benchmarks.cgroups import pss_mib
from benchmarks.page import print_heading, print_row
from benchmarks.peers import InstalledAgent, add_earlier_option, find_mesh
from benchmarks.service import start_service
from benchmarks.sidecar_pairs import verdict
from mesh.kubernetes.settings import DeclaredUpstream
from mesh.kubernetes.workload import Admission, Assignment, Enrollment, Workload, WorkloadPort, WorkloadService
from tests.support.agents.processes import wait_until
from tests.support.host.namespaces import Host, hosts
from tests.support.peers.check_targets import self_signed
from tests.support.peers.socket_peers import Application, get

APP_PORT, UPSTREAM_PORT, CONTROLLER_PORT = 8080, 9191, 8443
CALLS = 20
SETTLE_S = 1.0
START_S_MAX = 60.0
MEMORY_MIB_MAX = 135


class Cost(msgspec.Struct, frozen=True, kw_only=True):
    """The figures of one pod. `private_mib` leaves out the program's files, which all pods of a node share."""

    cpu_s: float
    memory_mib: float
    private_mib: float


def assignment(name: str) -> Assignment:
    """Return the assignment of a pod that has one Service and one upstream."""
    port = WorkloadPort("http", 80, APP_PORT, "http")
    service = WorkloadService("web_shop", 20000, (port,), ("10.96.0.10",), is_ready=True)
    upstreams = (DeclaredUpstream("api", UPSTREAM_PORT),)
    return Assignment.of((Enrollment(Workload(str(uuid.uuid4()), "shop", name, "web", (service,), {}, upstreams)),))


@contextmanager
def controller(context: ssl.SSLContext, admission: Admission, assigned: Assignment) -> Iterator[None]:
    """Serve the controller's two calls for one pod."""
    has_ended = threading.Event()

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            self._respond(admission)

        def do_GET(self) -> None:
            if assigned.version in self.path:
                has_ended.wait()
                self.close_connection = True
            else:
                self._respond(assigned)

        def _respond(self, message: object) -> None:
            body = msgspec.json.encode(message)
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))

    with ThreadingHTTPServer(("127.0.0.1", CONTROLLER_PORT), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield
        finally:
            has_ended.set()
            server.shutdown()


def descendants(pid: int) -> list[int]:
    """Return the children of a process, and all of theirs."""
    found = []
    for path in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(FileNotFoundError):  # the thread has ended
            found += map(int, path.read_text().split())
    return [one for child in found for one in (child, *descendants(child))]


def cpu_s(pid: int) -> float:
    """Return the CPU time of a process and of its finished children."""
    children_ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[13:15]
    clock = ~pid << 3 | 2  # as clock_getcpuclockid(3) returns it; /proc would round each process's time
    return time.clock_gettime(clock) + sum(map(int, children_ticks)) / os.sysconf("SC_CLK_TCK")


def private_mib(pid: int) -> float:
    """Return a process's share of the memory that no file backs."""
    sizes = re.findall(r"^Pss_(?:Anon|Shmem): +(\d+) kB", Path(f"/proc/{pid}/smaps_rollup").read_text(), re.MULTILINE)
    return sum(map(int, sizes)) / 1024


def calls_upstream() -> bool:
    try:
        return get("127.0.0.1", UPSTREAM_PORT)[0] == 200
    except OSError, AssertionError:
        return False


class Build:
    """A build of Mesh with a server of its own, which also runs the service `api`."""

    def __init__(self, program: str, folder: Path, host: Host, pod: Host) -> None:
        folder.mkdir()
        self._program, self._folder, self._host, self._pod = program, folder, host, pod
        self._server = InstalledAgent("server", folder, "-proxy-workers=1")
        self._server.program, self._server.address = program, host.address

    @contextmanager
    def serving(self) -> Iterator[None]:
        """Run the server and the service."""
        with ExitStack() as stack:
            with self._host.entered():
                stack.callback(Application(self._host.address, APP_PORT).stop)
                stack.enter_context(self._server.serving())
                self._server.put("/v1/config", {"Kind": "service-defaults", "Name": "api", "Protocol": "http"})
                sources = [{"Name": "web_shop", "Action": "allow"}]
                self._server.put("/v1/config", {"Kind": "service-intentions", "Name": "api", "Sources": sources})
                self._server.register("api", APP_PORT, sidecar_port=21000)
                wait_until(lambda: json.loads(self._server.get("/v1/health/connect/api?passing") or b"[]"))
            yield

    def measure(self, name: str) -> Cost:
        """Start a pod, measure it, and stop it."""
        with self._running(name) as container:
            wait_until(calls_upstream, timeout_s=START_S_MAX, why=(self._folder / name / "log").read_text)
            used_s = sum(map(cpu_s, descendants(container)))
            assert all(calls_upstream() for _ in range(CALLS))
            time.sleep(SETTLE_S)
            pids = descendants(container)
            return Cost(cpu_s=used_s, memory_mib=pss_mib(pids), private_mib=sum(map(private_mib, pids)))

    def _admission(self, name: str) -> Admission:
        with self._host.entered():
            created = self._server.put("/v1/operator/join-tokens", {"Role": "client", "Node": name, "Internal": True})
        token = json.loads(created)["Token"]
        return Admission({"node_name": name, "join_token": token, "retry_join": [self._host.address]})

    @contextmanager
    def _running(self, name: str) -> Iterator[int]:
        """Run a pod, and yield the ID of its first process's parent. This thread is in the pod's network meanwhile."""
        folder, admission = self._folder / name, self._admission(name)
        folder.mkdir()
        (folder / "token").write_text("token")
        context = self_signed("localhost", folder)
        environment = {
            "PATH": os.environ["PATH"],
            "POD_IP": self._pod.address,
            "MESH_CONTROLLER_URL": f"https://localhost:{CONTROLLER_PORT}",
            "MESH_CONTROLLER_CA": (folder / "server.pem").read_text().partition("END PRIVATE KEY-----\n")[2],
        }
        command = ["unshare", "--pid", "--fork", "--mount-proc", "--kill-child", self._program, "k8s", "sidecar"]
        command += [f"-data-dir={folder / 'data'}", f"-token-file={folder / 'token'}"]
        with self._pod.entered(), controller(context, admission, assignment(name)), (folder / "log").open("wb") as log:
            options = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, "cwd": folder, "env": environment}
            container = start_service(command, **options)
            try:
                yield container.pid
                os.kill(descendants(container.pid)[0], signal.SIGTERM)
                assert container.wait(START_S_MAX) == 0, (folder / "log").read_text()
            finally:
                container.kill()
                container.wait()


def measure(programs: Sequence[str], rounds: int) -> list[list[Cost]]:
    """Return the costs of each program's pods. The programs take turns."""
    costs: list[list[Cost]] = [[] for _ in programs]
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        builds = [
            Build(program, folder / str(number), *stack.enter_context(hosts(2)))
            for number, program in enumerate(programs)
        ]
        for build in builds:
            stack.enter_context(build.serving())
        for number in range(rounds):
            for build, measured in zip(builds, costs, strict=True):
                measured.append(build.measure(f"web-{number}"))
    return costs


def _with_range(values: Sequence[float], digits: int) -> str:
    return f"{statistics.median(values):.{digits}f} ({min(values):.{digits}f} to {max(values):.{digits}f})"


def main(arguments: Sequence[str] = ()) -> int:
    """Print the medians with their ranges. Return 0 if the bars are met."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5)
    add_earlier_option(parser)
    given = parser.parse_args(list(arguments))
    programs = {"This build": find_mesh()} | ({"The earlier build": given.earlier} if given.earlier else {})
    costs = measure(list(programs.values()), given.rounds)
    print_heading("A pod's sidecar", "Memory, MiB", "Without shared files, MiB", "CPU seconds until the first call")
    for title, pods in zip(programs, costs, strict=True):
        memory = _with_range([pod.memory_mib for pod in pods], 0), _with_range([pod.private_mib for pod in pods], 0)
        print_row(title, *memory, _with_range([pod.cpu_s for pod in pods], 2))
    is_small = statistics.median(pod.memory_mib for pod in costs[0]) <= MEMORY_MIB_MAX
    if given.earlier:
        ratios = [ours.cpu_s / theirs.cpu_s for ours, theirs in zip(*costs, strict=True)]
        print(f"CPU time, as a share of the earlier build's: {_with_range(ratios, 2)}")
    return verdict(f"at most {MEMORY_MIB_MAX} MiB", met=is_small)


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
