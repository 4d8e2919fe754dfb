"""Real agents as processes, each on a loopback address of its own, as if on hosts: for tests and benchmarks.

An address per agent lets all of them use the standard ports, and no port is ever guessed to be free.
"""

import http.client
import json
import os
import signal
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

import trio

from agent.host.workers.process import WorkerDirectory, stored_groups
from mesh.state.migrations.defaults import STORED_DEFAULTS
from tests.support import crashes
from tests.support.agents.workers import cpu_seconds
from tests.support.crashes.logs import WORKER_DOWN
from tests.support.crashes.processes import WatchedProcess
from tests.support.host.deadlines import DEADLINE_S
from tests.support.host.loopback import loopback_address
from tests.support.host.seeds import seeded_process
from tests.support.sidecars.cluster_defaults import defaults_entry

__all__ = ["AgentProcess", "Cluster", "cluster_of", "cpu_seconds", "wait_until"]


_ROOT = Path(__file__).parents[3]
READY_S = 180.0  # a loaded machine, on which starting Python takes its time; a healthy agent needs well under one
HTTP_PORT, SERF_PORT, RPC_PORT = 8500, 8301, 8300
_CREDENTIALS = struct.Struct("3i")  # pid, uid, gid


def wait_until[T](
    condition: Callable[[], T], *, timeout_s: float = READY_S, interval_s: float = 0.02, why: Callable[[], str] = str
) -> T:
    """Poll until the condition returns a true value, and return that. `why` gives the message of a timeout."""
    deadline = time.monotonic() + timeout_s
    while not (result := condition()):
        assert time.monotonic() < deadline, why()
        time.sleep(interval_s)
    return result


def rss_mib(pid: int) -> float:
    """Resident memory of a process."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("VmRSS:"):
            return int(line.split()[1]) / 1024
    raise AssertionError(f"process {pid} has no memory: it has ended")


def is_alive(pid: int) -> bool:
    """Whether the process runs; one that has ended may wait to be buried."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


async def gone(pid: int) -> None:
    """Waits until the process has ended."""
    with trio.fail_after(DEADLINE_S):
        while is_alive(pid):
            await trio.sleep(0.02)


class AgentProcess:
    """One agent with an address and a data directory of its own; it can be killed and started again."""

    def __init__(
        self,
        name: str,
        folder: Path,
        *flags: str,
        environment: Mapping[str, str] | None = None,
        settings: Mapping[str, object] | None = None,
        is_durable: bool = False,
        checkout: Path = _ROOT,
    ) -> None:
        """`settings` go into a configuration file: the keys that have no flag. `is_durable`: with -dev, too. `checkout`
        has the sources that run.
        """
        self.name = name
        self.address = loopback_address()
        self.data_dir = folder / name
        self.log = folder / f"{name}.log"
        self.http, self.serf, self.rpc = HTTP_PORT, SERF_PORT, RPC_PORT
        self.flags = flags
        self._is_durable = is_durable or "-dev" not in flags
        self._environment = dict(environment or {})
        self.run_from(checkout)
        self._process: subprocess.Popen[bytes] | None = None
        if settings:
            path = folder / f"{name}.json"
            path.write_text(json.dumps(settings))
            self.flags = (*flags, f"-config-file={path}")

    def run_from(self, checkout: Path) -> None:
        """From the next start on, by the sources there; for our own: in the form that runs here (compiled or not)."""
        self._checkout = checkout
        self._environment.pop("PYTHONPATH", None)
        if checkout != _ROOT:
            self._environment["PYTHONPATH"] = str(checkout)

    @property
    def gossip_address(self) -> str:
        return f"{self.address}:{self.serf}"

    @property
    def rpc_address(self) -> str:
        return f"{self.address}:{self.rpc}"

    @property
    def url(self) -> str:
        return f"http://{self.address}:{self.http}"

    # -- life

    def command(self) -> list[str]:
        """What runs it, without `flags`."""
        command = [sys.executable, "-m", "agent", "agent", f"-node={self.name}", "-dns-port=-1"]
        command += [f"-bind={self.address}", f"-client={self.address}"]
        if self._is_durable:
            command.append(f"-data-dir={self.data_dir}")
        if not any(flag.startswith("-proxy-workers") for flag in self.flags):
            command.append("-proxy-workers=2")  # whatever machine this is
        return command

    def start(self, *more: str) -> None:
        self._process = WatchedProcess(
            log=self.log,
            other_logs=[self.data_dir / "worker.log"],
            stdin=subprocess.DEVNULL,
            cwd=self._checkout,
            **seeded_process([*self.command(), *self.flags, *more], os.environ | self._environment),
        )

    @property
    def running(self) -> subprocess.Popen[bytes]:
        assert self._process is not None
        return self._process

    @property
    def alive(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def kill(self) -> None:
        """SIGKILL to the agent, and wait for its end; its worker serves on."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def leave(self) -> int:
        """Make a client leave and end its workers, as Ctrl-C does. Return the exit status."""
        return self.stop(signal.SIGINT)

    def freeze(self) -> None:
        """Stops it as a host does that is suspended: its connections stay open, and nothing answers."""
        self.running.send_signal(signal.SIGSTOP)

    def thaw(self) -> None:
        """It goes on where it was."""
        self.running.send_signal(signal.SIGCONT)

    def worker_pids(self) -> list[int]:
        """The processes that carry this agent's traffic, those that still drain too, the newest first."""
        found = []
        groups = ("", *stored_groups(self.data_dir)) if self.data_dir.exists() else ()
        for path in (path for group in groups for path in WorkerDirectory(self.data_dir, group).sockets()):
            with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as sock:
                try:
                    sock.connect(str(path))
                except OSError:
                    continue
                option = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
                found.append(int(_CREDENTIALS.unpack(option)[0]))
        return found

    def worker_pid(self) -> int:
        """The newest of them; 0 when there is none."""
        return next(iter(self.worker_pids()), 0)

    def kill_workers(self, *pids: int) -> None:
        """Kill these workers, or else all. The agent's report of their loss does not count as a crash."""
        for pid in pids or self.worker_pids():
            crashes.allow(WORKER_DOWN, source=str(self.log), count_max=1)
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def stop(self, number: signal.Signals = signal.SIGTERM, *, timeout_s: float = DEADLINE_S) -> int:
        """Send a signal and return the exit status."""
        self.running.send_signal(number)
        return self.running.wait(timeout_s)

    # -- its API

    def request(
        self, method: str, path: str, body: bytes | None = None, *, timeout_s: float = DEADLINE_S
    ) -> tuple[int, bytes]:
        """Status and body. Raises OSError or HTTPException when the agent does not answer."""
        connection = http.client.HTTPConnection(self.address, self.http, timeout=timeout_s)
        try:
            connection.request(method, path, body)
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()

    def get(self, path: str) -> bytes:
        """The body of a 200, else empty."""
        try:
            status, body = self.request("GET", path)
        except OSError, http.client.HTTPException:
            return b""
        return body if status == 200 else b""

    def put(self, path: str, value: object) -> bytes:
        """The body of the answer to a PUT of JSON, which must be a 200."""
        status, body = self.request("PUT", path, json.dumps(value).encode())
        assert status == 200, f"PUT {path}: {status} {body!r}"
        return body

    def writes(self) -> bool:
        """Whether a write through this agent succeeds now."""
        try:
            return self.request("PUT", f"/v1/kv/ready/{self.name}", b"x")[0] == 200
        except OSError, http.client.HTTPException:
            return False

    def leader(self) -> str:
        """The leader's address as this agent sees it; empty when there is none or the agent does not answer."""
        return self.get("/v1/status/leader").decode().strip().strip('"')

    def members(self) -> list[dict[str, object]]:
        """The LAN members that this agent knows; empty if it does not respond."""
        return json.loads(self.get("/v1/agent/members") or b"[]")

    def gossip_key(self) -> str:
        """Wait until the cluster has closed, and return its key."""
        wait_until(lambda: json.loads(self.get("/v1/operator/tls") or b"{}").get("GossipEncrypted"))
        pools = json.loads(wait_until(lambda: self.get("/v1/operator/keyring?local-only=true")))
        return next(iter(pools[0]["PrimaryKeys"]))

    def wait_ready(self) -> None:
        """Until a write through this agent succeeds."""

        def ready() -> bool:
            assert self.alive, self.log.read_text()
            return self.writes()

        wait_until(ready, why=self.log.read_text)

    def wait_for_proxies(self, *, strict: bool = True) -> None:
        """Wait until all proxies enforce the writes so far, as commands do.

        Unless it is `strict`, a host may also reject them.
        """
        status, body = self.request("GET", f"/v1/mesh/propagation?timeout={DEADLINE_S}s", timeout_s=2 * DEADLINE_S)
        assert status == 200, body
        result = json.loads(body)
        assert result["Complete"] if strict else all(node["State"] != "lagging" for node in result["Nodes"]), body

    def store_defaults(self) -> None:
        """Store the settings that the test's `opposite_setting` chooses. `-dev` gets a production cluster's too."""
        entry = defaults_entry()
        if entry.body["Config"] != STORED_DEFAULTS or "-dev" in self.flags:
            self.put("/v1/config", {"Kind": entry.kind, "Name": entry.name, **entry.body})

    # -- its services

    def register(
        self,
        name: str,
        port: int,
        *,
        sidecar_port: int,
        upstreams: Mapping[str, int] | None = None,
        proxy: Mapping[str, object] | None = None,
        version: str = "",
    ) -> None:
        """Register a service with a sidecar on this agent's address. `upstreams` has the local port of each."""
        declared = [
            {"destination_name": upstream, "local_bind_address": self.address, "local_bind_port": local_port}
            for upstream, local_port in (upstreams or {}).items()
        ]
        given = {"local_service_address": self.address, "upstreams": declared, **(proxy or {})}
        sidecar = {"port": sidecar_port, "proxy": given}
        body = {"name": name, "port": port, "connect": {"sidecar_service": sidecar}}
        if version:
            body |= {"id": f"{name}-{version}", "meta": {"version": version}}
        self.put("/v1/agent/service/register", body)

    def intend(self, source: str, destination: str, action: str) -> None:
        """Writes an intention here."""
        path = f"/v1/connect/intentions/exact?source={source}&destination={destination}"
        self.put(path, {"SourceType": "consul", "Action": action})


class AgentWithHosts(AgentProcess):
    """An agent that resolves only the host names in `addresses`. Needs root."""

    addresses: Mapping[str, str] = {}

    def command(self) -> list[str]:
        folder = self.log.parent
        (folder / "hosts").write_text("".join(f"{address} {name}\n" for name, address in self.addresses.items()))
        (folder / "nsswitch.conf").write_text("passwd: files\nhosts: files\n")
        mounts = " && ".join(f"mount --bind {folder}/{name} /etc/{name}" for name in ("hosts", "nsswitch.conf"))
        return ["unshare", "--mount", "sh", "-c", f'{mounts} && exec "$@"', "sh", *super().command()]


class Cluster:
    """Servers s1.. and clients c1.., who find each other."""

    def __init__(self, servers: list[AgentProcess], clients: list[AgentProcess]) -> None:
        self.servers = servers
        self.clients = clients

    @property
    def agents(self) -> list[AgentProcess]:
        return [*self.servers, *self.clients]

    def leader(self) -> AgentProcess:
        """Waits until the living agents agree on a living one."""
        found: list[AgentProcess] = []

        def agreed() -> bool:
            addresses = {agent.leader() for agent in self.agents if agent.alive}
            found[:] = [one for one in self.servers if one.alive and {one.rpc_address} == addresses]
            return bool(found)

        wait_until(agreed)
        return found[0]

    def wait_ready(self) -> None:
        for agent in self.agents:
            agent.wait_ready()

    def stop(self) -> None:
        """Interrupt all agents, so that the clients leave first, and assert that each exits cleanly."""
        for group in (self.clients, self.servers):
            for agent in group:
                agent.running.send_signal(signal.SIGINT)
            for agent in group:
                status = agent.running.wait(DEADLINE_S)
                assert status == 0, f"{agent.name} ended with status {status}"

    def close(self) -> None:
        """Ends every process, workers too."""
        for agent in self.agents:
            agent.kill()
            agent.kill_workers()


@contextmanager
def cluster_of(
    folder: Path, *flags: str, servers: int = 3, clients: int = 2, server_flags: tuple[str, ...] = (), **options: object
) -> Iterator[Cluster]:
    """A ready cluster; `flags` and `options` are every agent's."""
    made = Cluster(
        [
            AgentProcess(
                f"s{number}", folder, "-server", f"-bootstrap-expect={servers}", *server_flags, *flags, **options
            )
            for number in range(1, servers + 1)
        ],
        [AgentProcess(f"c{number}", folder, *flags, **options) for number in range(1, clients + 1)],
    )
    joins = [f"-retry-join={server.gossip_address}" for server in made.servers]
    try:
        for agent in made.agents:
            agent.flags = (*agent.flags, *joins, "-retry-interval=250ms")
            agent.start()
        made.wait_ready()
        wait_until(lambda: all(len(agent.members()) >= len(made.agents) for agent in made.agents))
        yield made
    finally:
        made.close()
