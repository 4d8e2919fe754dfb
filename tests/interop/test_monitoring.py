"""examples/monitoring with the real programs: Prometheus finds the agents and has what the dashboard and alerts ask."""

import json
import shutil
import socket
import subprocess
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.e2e.commands import run_mesh
from tests.support.agents.meshed_cluster import ECHO_PORT, TO_API, TO_ECHO, Meshed, meshed
from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.host.loopback import free_ports, loopback_address
from tests.support.host.needs import needs
from tests.support.peers.socket_peers import Application, Load

pytestmark = pytest.mark.extended

_HERE = Path(__file__).parent
_MONITORING = _HERE.parents[1] / "examples" / "monitoring"
_PROMETHEUS = _HERE.parents[1] / ".tools/prometheus/bin/prometheus"  # Debian's lacks Consul service discovery
_ROOT_TOKEN = "0b6e1c1e-52c7-4f0a-8f43-6d2a9c7e5b10"
_QUIET = ("mesh_target_unserved_total", "== 0")  # what is empty, or 0, while all is well


@needs("promtool")
def test_alerts_fire_as_expected() -> None:
    for command in (("check", "rules", _MONITORING / "alerts.yml"), ("test", "rules", _HERE / "alerts_test.yml")):
        result = subprocess.run(["promtool", *map(str, command)], capture_output=True, text=True, timeout=60)
        assert result.returncode == 0, result.stdout + result.stderr


def test_the_dashboard_is_valid_for_grafana() -> None:
    from grafana_foundation_sdk.cog.encoder import JSONEncoder
    from grafana_foundation_sdk.models.dashboard import Dashboard

    written = json.loads((_MONITORING / "dashboard.json").read_text())
    read = json.loads(JSONEncoder().encode(Dashboard.from_json(written)))
    assert _without(written, read) == []


def _without(written: object, read: object, place: str = "") -> list[str]:
    """What was written and not read."""
    if isinstance(written, dict) and isinstance(read, dict):
        return [
            missing
            for key, value in written.items()
            for missing in (_without(value, read[key], f"{place}.{key}") if key in read else [f"{place}.{key}"])
        ]
    if isinstance(written, list) and isinstance(read, list) and len(written) == len(read):
        pairs = enumerate(zip(written, read, strict=True))
        return [missing for at, (one, other) in pairs for missing in _without(one, other, f"{place}[{at}]")]
    return [] if written == read else [place]


class Prometheus:
    """One that runs, asked by its API."""

    def __init__(self, port: int) -> None:
        self._url = f"http://127.0.0.1:{port}/api/v1"

    def ask(self, path: str, **params: str) -> object:
        url = f"{self._url}/{path}?{urllib.parse.urlencode(params)}"
        try:
            with urllib.request.urlopen(url, timeout=10) as response:
                return json.load(response)["data"]
        except urllib.error.HTTPError as error:
            if error.code == 503:  # it has only just begun
                raise
            raise AssertionError(f"{params}: {error.read().decode()}") from error

    def targets(self) -> dict[str, str]:
        """How each node's agent answers."""
        try:
            found = self.ask("targets")["activeTargets"]
        except OSError:
            return {}
        return {target["labels"]["node"]: target["health"] for target in found}


@contextmanager
def prometheus(folder: Path, agent: AgentProcess) -> Iterator[Prometheus]:
    """Run Prometheus with the example's configuration for a cluster with ACLs, at shorter intervals."""
    folder.mkdir()
    shutil.copy(_MONITORING / "alerts.yml", folder)
    text = (_MONITORING / "prometheus.yml").read_text() + run_mesh(agent, "metrics", "enable", token=_ROOT_TOKEN).stdout
    (folder / "prometheus.yml").write_text(text.replace("127.0.0.1", agent.address).replace(": 15s", ": 1s"))
    (port,) = free_ports(1)
    flags = (
        f"--config.file={folder / 'prometheus.yml'}",
        f"--storage.tsdb.path={folder / 'data'}",
        f"--web.listen-address=127.0.0.1:{port}",
        "--enable-feature=exemplar-storage",
    )
    with (folder / "log").open("wb") as log, subprocess.Popen([_PROMETHEUS, *flags], stdout=log, stderr=log) as process:
        try:
            yield Prometheus(port)
        finally:
            process.kill()


def _expressions() -> list[str]:
    panels = json.loads((_MONITORING / "dashboard.json").read_text())["panels"]
    found = [target["expr"] for panel in panels for target in panel.get("targets", ())]
    return [one.replace("$service", ".*").replace("$__rate_interval", "30s") for one in found]


@pytest.mark.skipif(not _PROMETHEUS.exists(), reason="needs `.ci/install prometheus`")
def test_prometheus_finds_every_agent_and_the_dashboard_has_what_it_shows(tmp_path: Path) -> None:
    tokens = {"initial_management": _ROOT_TOKEN, "default": _ROOT_TOKEN}  # the default is for the test's own requests
    acl = {"enabled": True, "default_policy": "deny", "tokens": tokens}
    settings = {"acl": acl, "default_intention_policy": "allow"}
    with socket.create_server(("127.0.0.1", 0)) as collector:  # it takes spans, and says nothing
        environment = {"OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{collector.getsockname()[1]}"}
        with (
            meshed(tmp_path, settings=settings, environment=environment) as world,
            prometheus(tmp_path / "prometheus", world.web) as server,
            Load(world.web.address, TO_API, requests_per_s=50) as load,
        ):
            load.wait(20)
            external = {"Node": "external", "Address": loopback_address(), "Service": {"Service": "api", "Port": 80}}
            world.web.put("/v1/catalog/register", external)
            every = {agent.name: "up" for agent in world.cluster.agents}
            wait_until(lambda: server.targets() == every, why=lambda: str(server.targets()))
            wait_until(lambda: "external" in str(server.ask("targets")["droppedTargets"]))
            assert server.targets().keys() == every.keys()
            for expression in _expressions():
                if not any(word in expression for word in _QUIET):
                    wait_until(lambda asked=expression: server.ask("query", query=asked)["result"])
            bucket = 'envoy_cluster_upstream_rq_time_bucket{consul_destination_service="api"}'
            times = {"start": "0", "end": "9999999999"}
            wait_until(lambda: server.ask("query_exemplars", query=bucket, **times))
            (series, *_) = server.ask("query_exemplars", query=bucket, **times)
            assert len(series["exemplars"][0]["labels"]["trace_id"]) == 32
            assert all(rule["health"] == "ok" for group in server.ask("rules")["groups"] for rule in group["rules"])
            _faults_raise_alerts(world, server)


def _faults_raise_alerts(world: Meshed, server: Prometheus) -> None:
    def alerts() -> set[str]:
        return {one["labels"]["alertname"] for one in server.ask("alerts")["alerts"]}

    def connection_fails() -> bool:
        with socket.create_connection((world.web.address, TO_ECHO), timeout=10) as connection, suppress(OSError):
            connection.recv(1)
        return "ServiceConnectionsFail" in alerts()

    assert not alerts() & {"NoTargets", "ServiceConnectionsFail", "WorkerRestarts", "CertificateExpires", "AgentStale"}
    world.echo.stop()
    wait_until(connection_fails, why=lambda: str(server.ask("query", query="mesh_target_tcp_failures_total")))
    world.echo = Application(world.api_on[-1].address, ECHO_PORT, kind="tcp")
    world.web.kill_workers()
    wait_until(lambda: "WorkerRestarts" in alerts())
