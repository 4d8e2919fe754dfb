"""A secured cluster of real agents. Each has a network namespace, a small disk and a wall clock of its own."""

import base64
import http.client
import json
import os
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.support.agents.processes import READY_S, AgentProcess, Cluster, is_alive, wait_until
from tests.support.host.namespaces import Host, hosts

SERVERS, CLIENTS = 5, 3
DNS_PORT = 8600
ANONYMOUS = "00000000-0000-0000-0000-000000000002"
SETTINGS = {
    "retry_interval": "1s",
    "leave_on_terminate": False,
    "raft_snapshot_threshold": 500,
    "raft_trailing_logs": 100,  # a server that was away for some seconds needs a snapshot
    "telemetry": {"prometheus_retention_time": "1m", "disable_hostname": True},
}


class Agent(AgentProcess):
    """An agent on a host of its own, whose API is called with the management token."""

    def __init__(self, name: str, host: Host, cluster: "SecuredCluster", *flags: str, **settings: object) -> None:
        self._clock = cluster.folder / f"{name}.clock"
        self._clock.write_bytes(bytes(8))
        super().__init__(
            name,
            cluster.folder,
            *flags,
            "-proxy-workers=1",
            f"-dns-port={DNS_PORT}",
            environment={"LD_PRELOAD": str(cluster.clock_library), "CLOCK_SHIFT_FILE": str(self._clock)},
            settings=SETTINGS | {"retry_join": cluster.seeds} | settings,
            checkout=cluster.sources,
        )
        self.host, self.address, self._cluster = host, host.address, cluster
        self.data_dir.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=256m,mode=700", "tmpfs", self.data_dir], check=True)

    def __repr__(self) -> str:
        return self.name

    def start(self, *more: str) -> None:
        with self.host.entered():
            super().start(*more)

    def wait_listening(self) -> None:
        def listens() -> bytes:
            assert self.alive, f"{self} has exited: {self.log.read_text()[-2000:]}"
            return self.call("GET", "/v1/agent/version", timeout_s=5)[0]

        wait_until(listens)

    def power_off(self) -> None:
        self.kill()
        workers = self.worker_pids()
        self.kill_workers()
        wait_until(lambda: not any(map(is_alive, workers)))

    def shift_clock(self, seconds: int) -> None:
        with self._clock.open("r+b") as file:
            file.write(struct.pack("q", seconds))

    def drop(self, sources: list["Agent"], destinations: list["Agent"]) -> None:
        """Replace the host's firewall with one that drops the packets from and to these hosts."""
        rules = ["table ip chaos", "delete table ip chaos", "table ip chaos {"]
        for hook, field, peers in (("input", "saddr", sources), ("output", "daddr", destinations)):
            drops = "".join(f"ip {field} {one.address} drop; " for one in peers if one is not self)
            rules.append(f"chain {hook} {{ type filter hook {hook} priority 0; {drops}}}")
        with self.host.entered():
            subprocess.run(["nft", "-f", "-"], input="\n".join([*rules, "}\n"]), text=True, check=True)

    def call(self, method: str, path: str, body: object = None, *, timeout_s: float = 10) -> tuple[int, bytes, int]:
        """Return the status, the body and the index of a response. The status is 0 if there was none."""
        connection = http.client.HTTPConnection(self.address, self.http, timeout=timeout_s)
        data = body if body is None or isinstance(body, bytes) else json.dumps(body)
        try:
            connection.request(method, path, data, {"X-Consul-Token": self._cluster.token})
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

    def insist(self, method: str, path: str, body: object = None) -> bytes:
        """Repeat a request until it succeeds, and return the response's body."""
        responses = []

        def succeeds() -> bool:
            responses[:] = [self.call(method, path, body, timeout_s=30)]
            return responses[0][0] == 200

        wait_until(succeeds, why=lambda: f"{self}: {method} {path} fails: {responses}")
        return responses[0][1]

    def mesh(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a command of the agent's own version against it."""
        environment = {"CONSUL_HTTP_ADDR": self.url, "CONSUL_HTTP_TOKEN": self._cluster.token}
        return subprocess.run(
            [sys.executable, "-m", "agent", *arguments],
            cwd=self._checkout,
            env=os.environ | self._environment | environment,
            capture_output=True,
            text=True,
            timeout=READY_S,
        )


class SecuredCluster(Cluster):
    """The servers s1 to s5, the clients c1 to c3, and a spare host for agents that join."""

    def __init__(self, folder: Path, sources: Path, links: list[Host]) -> None:
        self.folder, self.sources, self.token = folder, sources, ""
        self.spare, *links = links
        self.seeds = [host.address for host in links[:SERVERS]]
        self.clock_library = folder / "clock_shift.so"
        source = Path(__file__).with_name("clock_shift.c")
        subprocess.run(["gcc", "-shared", "-fPIC", "-O1", "-o", self.clock_library, source, "-ldl"], check=True)
        key = base64.b64encode(os.urandom(32)).decode()
        server = {"server": True, "bootstrap_expect": SERVERS, "default_intention_policy": "deny"}
        super().__init__(
            [Agent(f"s{n}", host, self, encrypt=key, **server) for n, host in enumerate(links[:SERVERS], 1)],
            [Agent(f"c{n}", host, self, encrypt=key) for n, host in enumerate(links[SERVERS:], 1)],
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

    def secure(self) -> None:
        """Require certificates and ACL tokens. Everyone may read the catalog, for DNS."""
        server, runs = self.servers[0], []

        def is_secured() -> bool:
            runs.append(server.mesh("secure", "-enforce"))
            self.token = self.token or runs[-1].stdout.strip()
            return runs[-1].returncode == 0

        wait_until(is_secured, why=lambda: runs[-1].stderr)
        server.insist("PUT", f"/v1/acl/token/{ANONYMOUS}", {"TemplatedPolicies": [{"TemplateName": "builtin/dns"}]})


@contextmanager
def secured_cluster(folder: Path, sources: Path) -> Iterator[SecuredCluster]:
    """Start the cluster from these sources. This thread and those that it starts are on a host of their own."""
    with ExitStack() as stack:
        observer, *links = stack.enter_context(hosts(2 + SERVERS + CLIENTS))
        stack.enter_context(observer.entered())
        cluster = SecuredCluster(folder, sources, links)
        stack.callback(cluster.close)
        for agent in cluster.agents:
            agent.start()
        cluster.wait_ready()
        cluster.secure()
        yield cluster
