"""Real Envoys that take sidecars over from the workers of real agents."""

import http.client
import json
import os
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from mesh.envoy.bootstrap import AgentAddress, BootstrapArguments, bootstrap
from tests.support.loopback import free_ports
from tests.support.processes import AgentProcess, wait_until

GRPC_PORT = 8502
SETTINGS = {"ports": {"grpc": GRPC_PORT}}  # for agents without -dev
SIDES = ("caller", "both", "callee")  # that Envoy runs; in this order, each Envoy starts once
# Routes are the caller's matter, and their many tests take long. ENVOY_ALL_SIDES=1 repeats them on every side.
ROUTE_SIDES = SIDES if os.environ.get("ENVOY_ALL_SIDES") else ("both",)
READY_S = 60.0

Instance = tuple[AgentProcess, str]  # a service ID on an agent


class Envoy:
    """The Envoy of one service instance or gateway."""

    def __init__(self, agent: AgentProcess, instance: str, folder: Path) -> None:
        registered = json.loads(agent.get(f"/v1/agent/service/{instance}"))
        self.agent, self.proxy_id = agent, instance if registered.get("Kind") else f"{instance}-sidecar-proxy"
        self.log = folder / f"envoy-{agent.name}-{instance}.log"
        self._admin = agent.address, free_ports(1)[0]
        service = registered["Service"]
        self._assign("external")
        address = AgentAddress(host=agent.address, port=GRPC_PORT)
        arguments = BootstrapArguments(proxy_id=self.proxy_id, service=service, agent=address, admin=self._admin)
        path = self.log.with_suffix(".json")
        path.write_text(json.dumps(bootstrap(arguments, config={})))
        command = ["envoy", "-c", str(path), "--concurrency", "1", "--log-level", "warning", "--disable-hot-restart"]
        with self.log.open("ab") as log:
            self._process = subprocess.Popen([*command, "--drain-time-s", "1"], stdout=log, stderr=log)

    def _assign(self, owner: str) -> None:
        self.agent.put(f"/v1/agent/proxy/owner/{self.proxy_id}", {"Owner": owner})

    def admin(self, path: str) -> str:
        """Return a page of the admin interface, or "" if it is not served."""
        with suppress(OSError), closing(http.client.HTTPConnection(*self._admin, timeout=20)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.read().decode() if response.status == 200 else ""
        return ""

    def wait_ready(self) -> None:
        def is_ready() -> bool:
            assert self._process.poll() is None, self.log.read_text()
            return bool(self.admin("/ready"))

        wait_until(is_ready, timeout_s=READY_S, why=self.log.read_text)

    def rejections(self) -> list[str]:
        """Return the counters of NACKs that are not 0."""
        lines = self.admin("/stats?filter=update_rejected").splitlines()
        assert lines, self.log.read_text()
        return [line for line in lines if not line.endswith(": 0")]

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def give_back(self) -> None:
        self.kill()
        self._assign("worker")


class Envoys:
    """The running Envoys of a test module."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.running: dict[Instance, Envoy] = {}

    def run(self, instances: Iterable[Instance]) -> None:
        """Have Envoy run the sidecars of exactly these instances. The workers get the others back."""
        wanted = list(instances)
        for one in self.running.keys() - wanted:
            self.running.pop(one).give_back()
        for one in wanted:
            if one not in self.running:
                self.running[one] = Envoy(*one, self._folder)
        for envoy in self.running.values():
            envoy.wait_ready()

    def add(self, agent: AgentProcess, instance: str) -> None:
        """Have Envoy run this instance's proxy too."""
        self.run({*self.running, (agent, instance)})

    def run_side(self, side: str, callers: Iterable[Instance], callees: Iterable[Instance]) -> None:
        """Have Envoy run one of `SIDES`."""
        self.run([*(() if side == "callee" else callers), *(() if side == "caller" else callees)])

    def assert_no_nacks(self) -> None:
        for envoy in self.running.values():
            assert envoy.rejections() == [], envoy.log.read_text()


@contextmanager
def envoys(folder: Path) -> Iterator[Envoys]:
    """Yield an empty group of Envoys. They end with the block."""
    made = Envoys(folder)
    try:
        yield made
    finally:
        for envoy in made.running.values():
            envoy.kill()
