"""Real Envoys that take sidecars over from the workers of real agents."""

import http.client
import json
import os
import subprocess
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from types import ModuleType

import pytest

from mesh.envoy.bootstrap import AgentAddress, BootstrapArguments, bootstrap
from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.agents.proxies import Instance, Proxies
from tests.support.host.loopback import free_ports

GRPC_PORT = 8502
SETTINGS = {"ports": {"grpc": GRPC_PORT}}  # for agents without -dev
SIDES = ("caller", "both", "callee")  # that Envoy runs; in this order, each Envoy starts once
# For the trials that would take too long on every side. ENVOY_ALL_SIDES=1 runs them on every side too.
SOME_SIDES = SIDES if os.environ.get("ENVOY_ALL_SIDES") else ("both",)
READY_S = 60.0


class Envoy:
    """The Envoy of one service instance or gateway."""

    def __init__(self, agent: AgentProcess, instance: str, folder: Path, token: str = "") -> None:
        self._query = f"?token={token}" if token else ""
        registered = json.loads(agent.get(f"/v1/agent/service/{instance}{self._query}"))
        self.agent, self.proxy_id = agent, instance if registered.get("Kind") else f"{instance}-sidecar-proxy"
        self.log = folder / f"envoy-{agent.name}-{instance}.log"
        self._admin = agent.address, free_ports(1)[0]
        service = registered["Service"]
        self._assign("external")
        address = AgentAddress(host=agent.address, port=GRPC_PORT)
        arguments = BootstrapArguments(
            proxy_id=self.proxy_id, service=service, agent=address, admin=self._admin, token=token
        )
        self._bootstrap = self.log.with_suffix(".json")
        self._bootstrap.write_text(json.dumps(bootstrap(arguments, config={})))
        self.start()

    def start(self) -> None:
        flags = ["--concurrency", "1", "--log-level", "warning", "--disable-hot-restart", "--drain-time-s", "1"]
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(["envoy", "-c", str(self._bootstrap), *flags], stdout=log, stderr=log)

    @property
    def pid(self) -> int:
        """The ID of its process, or 0 if that has ended."""
        return self._process.pid if self._process.poll() is None else 0

    def _assign(self, owner: str) -> None:
        self.agent.put(f"/v1/agent/proxy/owner/{self.proxy_id}{self._query}", {"Owner": owner})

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

    def has_settings(self, *settings: str) -> bool:
        """Return whether its configuration contains these pieces of JSON, and nothing is still warming."""
        dump = self.admin("/config_dump")
        is_warming = "dynamic_warming_clusters" in dump or '"warming_state"' in dump
        return not is_warming and all(one in dump for one in settings)

    def is_draining(self) -> bool:
        lines = self.admin("/stats?filter=listener_manager.total_.*_draining").splitlines()
        return any(not line.endswith(": 0") for line in lines)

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

    def run(self, instances: Iterable[Instance], token: str = "") -> None:
        """Have Envoy run the sidecars of exactly these instances. The workers get the others back."""
        wanted = list(instances)
        for one in self.running.keys() - wanted:
            self.running.pop(one).give_back()
        for one in wanted:
            if one not in self.running:
                self.running[one] = Envoy(*one, self._folder, token)
        for envoy in self.running.values():
            envoy.wait_ready()

    def add(self, agent: AgentProcess, instance: str) -> None:
        """Have Envoy run this instance's proxy too."""
        self.run({*self.running, (agent, instance)})

    def run_side(self, side: str, callers: Iterable[Instance], callees: Iterable[Instance]) -> None:
        """Have Envoy run one of `SIDES`."""
        self.run(_on_side(side, callers, callees))

    def assert_no_nacks(self) -> None:
        for envoy in self.running.values():
            assert envoy.rejections() == [], envoy.log.read_text()


class EnvoyProxies(Proxies):
    """Envoy on one of `SIDES`, and the built-in proxy on the other."""

    def __init__(self, group: Envoys, side: str) -> None:
        self.envoys, self.side = group, side

    def agent_settings(self) -> Mapping[str, object]:
        return SETTINGS

    def registration(self, role: str) -> Mapping[str, object]:
        return {"config": {"owner": "external"}} if self.side in (role, "both") else {}

    def start(self, callers: Iterable[Instance] = (), callees: Iterable[Instance] = (), *, token: str = "") -> None:
        self.envoys.run([*self.envoys.running, *_on_side(self.side, callers, callees)], token)

    def pid(self, agent: AgentProcess, instance: str) -> int:
        envoy = self.envoys.running.get((agent, instance))
        return envoy.pid if envoy else super().pid(agent, instance)

    def crash(self, agent: AgentProcess) -> None:
        """Also start each Envoy again, as its supervisor would."""
        self.envoys.assert_no_nacks()  # the counters end with the process
        super().crash(agent)
        for envoy in self.envoys.running.values():
            if envoy.agent is agent:
                envoy.kill()
                envoy.start()
        self.start()

    def has_intermediate(self, agent: AgentProcess, service: str) -> bool:
        envoy = self.envoys.running.get((agent, service))
        if envoy is None:
            return super().has_intermediate(agent, service)
        secrets = json.loads(envoy.admin("/config_dump?resource=dynamic_active_secrets"))["configs"]
        [leaf] = [one["secret"]["tls_certificate"] for one in secrets if "tls_certificate" in one["secret"]]
        return leaf["certificate_chain"]["inline_string"].count("BEGIN CERTIFICATE") > 1

    def has_audited_once(self, agent: AgentProcess, source: str, service: str) -> bool:
        """Envoy counts the call, and the agent's log names the caller."""
        envoy = self.envoys.running.get((agent, service))
        if envoy is None:
            return super().has_audited_once(agent, source, service)
        count = sum(int(line.split()[-1]) for line in envoy.admin("/stats?filter=shadow_denied").splitlines())
        return count == 1 and f"from {source} to {service} would have been denied" in agent.log.read_text()


def _on_side(side: str, callers: Iterable[Instance], callees: Iterable[Instance]) -> list[Instance]:
    return [*(() if side == "callee" else callers), *(() if side == "caller" else callees)]


def all_tests(module: ModuleType, *, without: Mapping[str, str]) -> dict[str, object]:
    """Return a module's tests in their order, for a trial's `globals()`. `without` has the reason for each omission."""
    found = {name: test for name, test in vars(module).items() if name.startswith("test_")}
    assert without.keys() <= found.keys()
    return {name: test for name, test in found.items() if name not in without}


@contextmanager
def envoys(folder: Path) -> Iterator[Envoys]:
    """Yield an empty group of Envoys. They end with the block."""
    made = Envoys(folder)
    try:
        yield made
    finally:
        for envoy in made.running.values():
            envoy.kill()


def on_sides(sides: Iterable[str]) -> list[pytest.MarkDecorator]:
    """Return the `pytestmark` of a trial whose tests use the fixture `proxies`."""
    return [pytest.mark.parametrize("proxies", sides, indirect=True), pytest.mark.usefixtures("checked_proxies")]
