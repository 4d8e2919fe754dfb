"""The count of one case on one installation: its agent renders the configuration, and its worker carries the calls."""

import json
import os
import subprocess
import tempfile
from pathlib import Path

import msgspec

from benchmarks.instructions.cases import CASES, Case, HttpApplication
from benchmarks.instructions.lockstep import START, Lockstep
from benchmarks.instructions.profiles import Profile
from benchmarks.peers import APPLICATION_PORT, MTLS_HOP, REPOSITORY, TWO_HOPS, InstalledAgent
from benchmarks.realistic.deployment import COLLECTOR_PORT, resources
from benchmarks.realistic.workloads import AUTHORITY, SERVICES
from tests.support.agents.processes import wait_until
from tests.support.host.loopback import loopback_address

CALLS = 500  # in one second of the worker's clock, so they include its periodic work exactly once
WARM_UP_CALLS = 2 * CALLS
FIRST_SIDECAR_PORT = 21000
_ISTIO_METRICS = {
    "apiVersion": "telemetry.istio.io/v1",
    "kind": "Telemetry",
    "metadata": {"name": "metrics"},
    "spec": {"metrics": [{"providers": [{"name": "prometheus"}]}]},
}
# The program `mesh`, which also saves each configuration that it sends to its workers.
_RECORDING_AGENT = """
import pathlib, msgspec, mesh_command
from agent.host.workers.supervisor import WorkerSupervisor

async def configure(self, config, configure=WorkerSupervisor.configure):
    pathlib.Path("config.new").write_bytes(msgspec.msgpack.encode(config))
    pathlib.Path("config.new").replace("config")
    return await configure(self, config)

WorkerSupervisor.configure = configure
mesh_command.main()
"""


def measure(case_name: str, build: str, *, istio_metrics: bool = False) -> Profile:
    """Return the cost of one call. `build` is the name of a virtual environment in `.tools`."""
    case, installation = CASES[case_name], REPOSITORY / ".tools" / build
    with tempfile.TemporaryDirectory() as name, Lockstep(Path(name)) as worker:
        collector, access_log = loopback_address(), Path(name, "access.log")
        environment = {"PATH": os.environ["PATH"]}
        if case.workload:
            environment |= {
                "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{collector}:{COLLECTOR_PORT}",
                "OTEL_TRACES_SAMPLER_ARG": "1e-9",  # see TRACED_EVERY
                "OTEL_METRICS_EXPORTER": "none",
            }
        agent = InstalledAgent("host", Path(name), environment=environment, settings={"proxy_workers": 1})
        agent.program = f"{name}/recording-agent"
        Path(agent.program).write_text(f"#!{installation}/bin/python{_RECORDING_AGENT}")
        Path(agent.program).chmod(0o700)
        with agent.serving():
            if istio_metrics:
                agent.put("/v1/resources", _ISTIO_METRICS)
            config = _render(agent, case, access_log)
        assert all(bool(sidecar.get("istio_metrics")) == istio_metrics for sidecar in config["sidecars"])
        worker.start(installation / "bin/python", environment)
        worker.listen((collector, COLLECTOR_PORT), HttpApplication)
        worker.listen((agent.address, APPLICATION_PORT), case.application)
        worker.configure(config)
        for done, _ in enumerate(case.client(worker, (agent.address, TWO_HOPS), WARM_UP_CALLS + CALLS), 1):
            worker.settle(advance_ms=1000 // CALLS)
            if done == WARM_UP_CALLS:
                worker.settle(START)
        assert _has_carried_calls(f"{agent.address}:{FIRST_SIDECAR_PORT}"), "the calls skipped the mTLS hop"
        assert access_log.read_bytes().count(b"\n") >= WARM_UP_CALLS, "the worker did not log the calls"
        return worker.profile(CALLS)


def _has_carried_calls(listener: str) -> bool:
    """Return whether a listener has a connection with data, or more closed ones than its health check leaves."""
    sockets = subprocess.check_output(["ss", "-Htia", f"src {listener} or dst {listener}"], text=True)
    return "bytes_received" in sockets or sockets.count("TIME-WAIT") > 10


def _render(agent: InstalledAgent, case: Case, access_log: Path) -> dict[str, object]:
    """Register the services and the rules, and return the configuration that the agent sends to its workers."""
    logs = {"Enabled": True, "Type": "file", "Path": str(access_log)}
    agent.put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "AccessLogs": logs, "Config": MTLS_HOP})
    agent.intend("web", "*", "allow")
    for resource in resources(case.workload) if case.workload else ():
        agent.put("/v1/resources", resource)
    services = SERVICES if case.workload else (AUTHORITY,)
    for port, service in enumerate(services, FIRST_SIDECAR_PORT):
        check = {"ttl": "24h", "status": "passing"}
        sidecar = {"port": port, "check": check, "proxy": {"local_service_address": agent.address}}
        definition = {"name": service, "port": APPLICATION_PORT, "meta": {"tier": "back"}}
        agent.put("/v1/agent/service/register", {**definition, "connect": {"sidecar_service": sidecar}})
    for service in services:
        wait_until(lambda path=f"/v1/health/connect/{service}?passing": json.loads(agent.get(path) or "[]"))
    agent.register("web", APPLICATION_PORT, sidecar_port=FIRST_SIDECAR_PORT - 1, upstreams={AUTHORITY: TWO_HOPS})
    agent.wait_for_proxies()
    path = agent.log.with_name("config")
    wait_until(lambda: path.exists() and len(msgspec.msgpack.decode(path.read_bytes())["sidecars"]) > len(services))
    config = msgspec.msgpack.decode(path.read_bytes())
    return {**config, "version": 1, "sidecars": sorted(config["sidecars"], key=lambda sidecar: sidecar["proxy_id"])}
