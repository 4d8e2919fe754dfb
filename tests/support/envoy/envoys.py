"""Real Envoys that take sidecars over from the workers of real agents."""

import http.client
import json
import subprocess
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from mesh.envoy.bootstrap import AgentAddress, BootstrapArguments, bootstrap
from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.agents.proxies import BOTH, CALLEE, CALLER, GATEWAY, Instance, Proxies
from tests.support.host.deadlines import DEADLINE_S
from tests.support.host.loopback import free_ports

GRPC_PORT = 8502
SETTINGS = {"ports": {"grpc": GRPC_PORT}}  # for agents without -dev

DEFAULT_DRAIN_S = 600  # Envoy's own, which outlasts the tests of a module


class Envoy:
    """The Envoy of one service instance or gateway."""

    def __init__(self, agent: AgentProcess, instance: str, folder: Path, token: str = "", drain_s: int = 1) -> None:
        self._drain_s = drain_s
        query = f"?token={token}" if token else ""
        registered = json.loads(agent.get(f"/v1/agent/service/{instance}{query}"))
        self.agent, self.proxy_id = agent, instance if registered.get("Kind") else f"{instance}-sidecar-proxy"
        self.log = folder / f"envoy-{agent.name}-{instance}.log"
        self._admin = agent.address, free_ports(1)[0]
        service = registered["Service"]
        agent.put(f"/v1/agent/proxy/owner/{self.proxy_id}{query}", {"Owner": "external"})
        address = AgentAddress(host=agent.address, port=GRPC_PORT)
        arguments = BootstrapArguments(
            proxy_id=self.proxy_id, service=service, agent=address, admin=self._admin, token=token
        )
        self._bootstrap = self.log.with_suffix(".json")
        self._bootstrap.write_text(json.dumps(bootstrap(arguments, config={})))
        self.start()

    def start(self) -> None:
        flags = ["--concurrency", "1", "--log-level", "warning", "--disable-hot-restart"]
        flags += ["--drain-time-s", str(self._drain_s)]
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(["envoy", "-c", str(self._bootstrap), *flags], stdout=log, stderr=log)

    @property
    def pid(self) -> int:
        """The ID of its process, or 0 if that has ended."""
        return self._process.pid if self._process.poll() is None else 0

    def admin(self, path: str) -> str:
        """Return a page of the admin interface, or "" if it is not served."""
        with suppress(OSError), closing(http.client.HTTPConnection(*self._admin, timeout=DEADLINE_S)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.read().decode() if response.status == 200 else ""
        return ""

    def wait_ready(self) -> None:
        def is_ready() -> bool:
            assert self._process.poll() is None, self.log.read_text()
            return bool(self.admin("/ready"))

        wait_until(is_ready, why=self.log.read_text)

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


class Envoys:
    """The running Envoys of a test module."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.running: dict[Instance, Envoy] = {}
        self.drain_s = 1  # so short that Envoy closes connections without asking their callers to leave

    def start(self, instances: Iterable[Instance], token: str = "") -> None:
        """Start an Envoy for each of these instances that has none."""
        for one in instances:
            if one not in self.running:
                self.running[one] = Envoy(*one, self._folder, token, self.drain_s)

    def wait_ready(self) -> None:
        for envoy in self.running.values():
            envoy.wait_ready()

    def run(self, instances: Iterable[Instance]) -> None:
        """Start Envoys, and wait until all are ready."""
        self.start(instances)
        self.wait_ready()

    def assert_no_nacks(self) -> None:
        for envoy in self.running.values():
            assert envoy.rejections() == [], envoy.log.read_text()


class EnvoyProxies(Proxies):
    """Envoy in one role or on both sides of a call, and the built-in proxy everywhere else."""

    def __init__(self, group: Envoys, name: str) -> None:
        self.envoys, self.name = group, name

    def is_envoy(self, role: str) -> bool:
        return self.name == role or (self.name == BOTH and role != GATEWAY)

    def agent_settings(self) -> Mapping[str, object]:
        return SETTINGS

    def start(self, callers: Iterable[Instance] = (), callees: Iterable[Instance] = (), *, token: str = "") -> None:
        for role, instances in ((CALLER, callers), (CALLEE, callees)):
            if self.is_envoy(role):
                self.envoys.start(instances, token)
        self.envoys.wait_ready()

    def start_gateway(self, agent: AgentProcess, name: str) -> None:
        if self.is_envoy(GATEWAY):
            self.envoys.run([(agent, name)])

    def check(self) -> None:
        """Check for NACKs. Let drains end first, so that they close no connection of the next test."""
        running = self.envoys.running.values()
        assert running
        wait_until(lambda: self.envoys.drain_s == DEFAULT_DRAIN_S or not any(envoy.is_draining() for envoy in running))
        self.envoys.assert_no_nacks()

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
        self.envoys.wait_ready()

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


@contextmanager
def envoys(folder: Path) -> Iterator[Envoys]:
    """Yield an empty group of Envoys. They end with the block."""
    made = Envoys(folder)
    try:
        yield made
    finally:
        for envoy in made.running.values():
            envoy.kill()
