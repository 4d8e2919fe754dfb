"""A cluster of real agents, made by `mesh init` and `mesh join`. Each host has its own network, disk and wall clock.

The run takes the place of systemd, so that it can kill, pause and upgrade the agents, and sees their exit status.
"""

import http.client
import json
import os
import re
import struct
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from tests.chaos.disk import Disk
from tests.support.agents.processes import READY_S, AgentProcess, Cluster, is_alive, wait_until
from tests.support.host.namespaces import Host, hosts

SERVERS, CLIENTS = 5, 3
LOOPBACK, DNS_PORT = "127.0.0.1", 8600
ANONYMOUS = "00000000-0000-0000-0000-000000000002"
# The only settings that the commands do not write.
SETTINGS = {
    "proxy_workers": 1,
    "raft_snapshot_threshold": 500,
    "raft_trailing_logs": 100,  # a server that was away for some seconds needs a snapshot
    "telemetry": {"prometheus_retention_time": "1m", "disable_hostname": True},
}
_LIBRARY = Path("/run/clock_shift.so")
# The arguments are the host's name and folder, and then the command.
_ON_HOST = """hostname "$1"
mount --bind "$2/etc" /etc/mesh.d
mount --bind "$2/data" /var/lib/mesh
mount --bind "$2/systemd" /run/systemd/system
shift 2
exec "$@"
"""
# `Agent.set_up` executes the request, and then deletes it.
_SYSTEMCTL = """#!/bin/sh
case $1 in restart | stop) request=/run/systemd/system/$1 ;; *) exit 0 ;; esac
touch "$request"
while [ -e "$request" ]; do sleep 0.1; done
"""


def concurrently(actions: Iterable[Callable[[], object]]) -> None:
    with ThreadPoolExecutor(SERVERS) as pool:
        for future in [pool.submit(action) for action in actions]:
            future.result()


class Agent(AgentProcess):
    """An agent on a host of its own, whose API is called with the management token."""

    def __init__(self, name: str, host: Host, cluster: SecuredCluster, sources: Path) -> None:
        self._folder = Path("/run/hosts", name)
        for part in ("etc", "systemd"):
            (self._folder / part).mkdir(parents=True)
        self.config_dir, self._clock = self._folder / "etc", self._folder / "clock"
        (self.config_dir / "chaos.json").write_text(json.dumps(SETTINGS))
        self._clock.write_bytes(bytes(8))
        environment = {"LD_PRELOAD": str(_LIBRARY), "CLOCK_SHIFT_FILE": str(self._clock)}
        environment["PATH"] = f"/run/bin:{os.environ['PATH']}"
        super().__init__(name, cluster.folder, environment=environment, checkout=sources)
        self.host, self.address, self.data_dir, self._cluster = host, host.address, self._folder / "data", cluster
        self.disk = Disk(self.data_dir)

    def __repr__(self) -> str:
        return self.name

    def _on_host(self, *arguments: str) -> list[str]:
        """Return the command line of `mesh` on this host."""
        enter = ["nsenter", f"--net=/run/netns/{self.host.namespace}", "unshare", "--mount", "--uts", "sh", "-ec"]
        # Linux may share the CPU by session. In one session, a busy machine would starve all hosts together.
        return [
            "setsid",
            *enter,
            _ON_HOST,
            "sh",
            self.name,
            str(self._folder),
            sys.executable,
            "-m",
            "agent",
            *arguments,
        ]

    def command(self) -> list[str]:
        return self._on_host("agent", "-config-dir", "/etc/mesh.d")

    def mesh(self, *arguments: str, token: str | None = None) -> subprocess.CompletedProcess[str]:
        """Run a command of the agent's own version on its host, by default with the management token."""
        environment = {"CONSUL_HTTP_TOKEN": self._cluster.token if token is None else token}
        return subprocess.run(
            self._on_host(*arguments),
            cwd=self._checkout,
            env=os.environ | self._environment | environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=2 * READY_S,
        )

    def insist_on(self, *arguments: str) -> str:
        """Repeat a command until it succeeds, and return its output."""
        runs = []
        wait_until(lambda: runs.append(self.mesh(*arguments)) or runs[-1].returncode == 0, why=lambda: runs[-1].stderr)
        return runs[-1].stdout.strip()

    def set_up(self, *arguments: str) -> str:
        """Run a command with the host's own credential, and serve its calls of systemctl. It must succeed."""
        with ThreadPoolExecutor(1) as pool:
            command = pool.submit(self.mesh, *arguments, token="")

            def has_ended() -> bool:
                for request in (self._folder / "systemd").iterdir():
                    try:
                        if self.alive:
                            assert self.stop() == 0, f"{self} did not stop cleanly"
                        if request.name == "restart":
                            self.start()
                            self.wait_listening()
                    finally:
                        request.unlink()
                return command.done()

            wait_until(has_ended, timeout_s=3 * READY_S, why=lambda: f"`mesh {arguments[0]}` hangs on {self}")
        result = command.result()
        assert result.returncode == 0, f"`mesh {arguments[0]}` has failed on {self}: {result.stderr}"
        return result.stdout

    def join(self, printed: str, role: str = "client") -> None:
        """Run the `mesh join` command for this role that another command has printed."""
        self.set_up(*re.search(rf"join mesh1\.{role}\..*", printed)[0].split())

    def wait_listening(self) -> None:
        def listens() -> bytes:
            assert self.alive, f"{self} has exited: {self.log.read_text()[-2000:]}"
            return self.call("GET", "/v1/agent/version", timeout_s=5)[0]

        wait_until(listens, why=lambda: f"the API of {self} does not respond")

    def power_off(self) -> None:
        """Kill the agent and its workers."""
        self.kill()
        workers = self.worker_pids()
        self.kill_workers()
        wait_until(lambda: not any(map(is_alive, workers)), why=lambda: f"a worker of {self} has survived")

    def shift_clock(self, seconds: int) -> None:
        with self._clock.open("r+b") as file:
            file.write(struct.pack("q", seconds))

    def drop(self, sources: list[Agent], destinations: list[Agent]) -> None:
        """Replace the host's firewall with one that drops the packets from and to these hosts."""
        rules = ["table ip chaos", "delete table ip chaos", "table ip chaos {"]
        for hook, field, peers in (("input", "saddr", sources), ("output", "daddr", destinations)):
            drops = "".join(f"ip {field} {one.address} drop; " for one in peers if one is not self)
            rules.append(f"chain {hook} {{ type filter hook {hook} priority 0; {drops}}}")
        with self.host.entered():
            subprocess.run(["nft", "-f", "-"], input="\n".join([*rules, "}\n"]), text=True, check=True)

    def call(
        self, method: str, path: str, body: object = None, *, timeout_s: float = 10, token: str = ""
    ) -> tuple[int, bytes, int]:
        """Return the status, the body and the index of a response. The status is 0 if there was none."""
        connection = http.client.HTTPConnection(LOOPBACK, self.http, timeout=timeout_s)
        data = body if body is None or isinstance(body, bytes) else json.dumps(body)
        try:
            with self.host.entered():
                connection.connect()
            connection.request(method, path, data, {"X-Consul-Token": token or self._cluster.token})
            response = connection.getresponse()
            return response.status, response.read(), int(response.getheader("X-Consul-Index", "0"))
        except (OSError, http.client.HTTPException) as error:
            return 0, repr(error).encode(), 0
        finally:
            connection.close()

    def request(self, method: str, path: str, body: bytes | None = None, *, timeout_s: float = 10) -> tuple[int, bytes]:
        return self.call(method, path, body, timeout_s=timeout_s)[:2]

    def read(self, path: str):
        """Return the JSON of a response, or an empty list if the request fails."""
        return json.loads(self.get(path) or b"[]")

    def insist(self, method: str, path: str, body: object = None, *, token: str = "") -> bytes:
        """Repeat a request until it succeeds, and return the response's body."""
        responses = []

        def succeeds() -> bool:
            responses[:] = [self.call(method, path, body, timeout_s=30, token=token)]
            # An earlier attempt to delete may have been applied.
            return responses[0][0] in ((200, 404) if method == "DELETE" else (200,))

        wait_until(succeeds, why=lambda: f"{self}: {method} {path} fails: {responses}")
        return responses[0][1]


class SecuredCluster(Cluster):
    """The servers s1 to s5, the clients c1 to c3, and a spare host for agents that join."""

    def __init__(self, folder: Path, sources: Path, links: list[Host]) -> None:
        self.folder, self.sources, self.token = folder, sources, ""
        self.spare, *links = links
        super().__init__(
            [Agent(f"s{n}", host, self, sources) for n, host in enumerate(links[:SERVERS], 1)],
            [Agent(f"c{n}", host, self, sources) for n, host in enumerate(links[SERVERS:], 1)],
        )

    def leader(self, candidates: list[Agent] | None = None) -> Agent:
        """Wait until one of these servers, by default all, leads."""
        found: list[Agent] = []

        def leads(server: Agent) -> bool:
            return server.rpc_address.encode() in server.call("GET", "/v1/status/leader", timeout_s=3)[1]

        def has_leader() -> bool:
            found[:] = filter(leads, candidates or self.servers)
            return len(found) == 1

        wait_until(has_leader, why=lambda: f"no single leader: {found}")
        return found[0]

    def create(self) -> None:
        """Start the first server, and join the other hosts. Everyone may read the catalog, for DNS."""
        first, *others = self.servers
        # With a shared credential, any host may add any service.
        printed = first.set_up("init", "-shared-credential")
        self.token = (first.config_dir / "operator/token").read_text().strip()
        further = first.set_up("join-token", "create", "-command", "-role", "server", "-uses", str(len(others)))
        # The servers come first, so that the rest of the setup fills the ten seconds until they vote.
        concurrently(partial(server.join, further, "server") for server in others)
        concurrently(partial(client.join, printed) for client in self.clients)
        first.insist("PUT", f"/v1/acl/token/{ANONYMOUS}", {"TemplatedPolicies": [{"TemplateName": "builtin/dns"}]})

    def wait_for_voters(self) -> None:
        """Wait until the cluster tolerates two failures. Autopilot removes a failed server until it returns."""

        def voters() -> int:
            raft = self.servers[0].read("/v1/operator/raft/configuration")
            return sum(server["Voter"] for server in raft["Servers"]) if raft else 0

        wait_until(lambda: voters() == SERVERS, why=lambda: f"only {voters()} servers vote")


def _prepare_machine() -> None:
    """Create the files that all hosts share. The run has its own mounts and /run, so the machine does not change."""
    for folder, mount_point in (("/etc", "mesh.d"), ("/var/lib", "mesh")):
        upper, work = (Path("/run/layers", mount_point, name) for name in ("upper", "work"))
        (upper / mount_point).mkdir(parents=True)
        work.mkdir()
        options = f"lowerdir={folder},upperdir={upper},workdir={work}"
        subprocess.run(["mount", "-t", "overlay", "-o", options, "overlay", folder], check=True)
    for folder in ("/run/bin", "/run/systemd/system"):
        os.makedirs(folder)
    Path("/run/bin/systemctl").write_text(_SYSTEMCTL)
    Path("/run/bin/systemctl").chmod(0o755)
    source = Path(__file__).with_name("clock_shift.c")
    subprocess.run(["gcc", "-shared", "-fPIC", "-O1", "-o", _LIBRARY, source, "-ldl"], check=True)


@contextmanager
def secured_cluster(folder: Path, sources: Path) -> Iterator[SecuredCluster]:
    """Start the cluster from these sources. This thread and those that it starts are on a host of their own."""
    _prepare_machine()
    with ExitStack() as stack:
        observer, *links = stack.enter_context(hosts(2 + SERVERS + CLIENTS))
        stack.enter_context(observer.entered())
        cluster = SecuredCluster(folder, sources, links)
        stack.callback(cluster.close)
        cluster.create()
        yield cluster
