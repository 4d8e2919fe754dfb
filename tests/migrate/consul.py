"""Real Consul agents, and Mesh agents beside them, each on a loopback address of its own."""

import http.client
import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.agents.processes import AgentProcess

ROOT = Path(__file__).parents[2]
CONSUL = ROOT / ".tools/consul/bin/consul"
CONSUL_TOKEN = "c0c0c0c0-0000-4000-8000-000000000001"  # the management tokens
MESH_TOKEN = "e5e5e5e5-0000-4000-8000-000000000002"

needs_consul = pytest.mark.skipif(not CONSUL.exists(), reason="needs Consul: run `.ci/install consul`")


class TokenAgent(AgentProcess):
    """A Mesh agent whose requests carry an ACL token."""

    token = MESH_TOKEN

    def request(self, method, path, body=None, *, timeout_s=20.0, token=None):
        connection = http.client.HTTPConnection(self.address, self.http, timeout=timeout_s)
        try:
            connection.request(method, path, body, {"X-Consul-Token": self.token if token is None else token})
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()

    def read(self, path: str):
        """Return the JSON of a 200, or else None."""
        return json.loads(self.get(path) or b"null")

    def write(self, path: str, value: object, method: str = "PUT"):
        """Send JSON, and return the JSON of the response, which must be a 200."""
        status, body = self.request(method, path, json.dumps(value).encode())
        assert status == 200, f"{method} {path}: {status} {body!r}"
        return json.loads(body or b"null")


class ConsulAgent(TokenAgent):
    token = CONSUL_TOKEN

    def command(self):
        command = [str(CONSUL), "agent", f"-node={self.name}", "-dns-port=-1", f"-data-dir={self.data_dir}"]
        return [*command, f"-bind={self.address}", f"-client={self.address}", "-hcl=disable_update_check = true"]

    def kill_workers(self):
        """Do nothing: Consul has no workers."""

    def save_snapshot(self, path: Path) -> Path:
        status, archive = self.request("GET", "/v1/snapshot")
        assert status == 200, archive
        path.write_bytes(archive)
        return path


def consul_server(folder: Path, settings: Mapping[str, object] | None = None) -> ConsulAgent:
    """Return a single Consul server with enforced ACLs and the service mesh, not yet started."""
    acl = {"enabled": True, "default_policy": "deny", "tokens": {"master": CONSUL_TOKEN, "agent": CONSUL_TOKEN}}
    defaults = {"acl": acl, "primary_datacenter": "dc1", "connect": {"enabled": True}}
    defaults["performance"] = {"raft_multiplier": 1}
    return ConsulAgent("consul-server", folder, "-server", "-bootstrap", settings={**defaults, **(settings or {})})


def mesh_server(folder: Path, *flags: str) -> TokenAgent:
    """Return a single Mesh server with enforced ACLs, not yet started."""
    acl = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": MESH_TOKEN}}
    flags = ("-server", "-bootstrap-expect=1", "-proxy-workers=1", *flags)
    return TokenAgent("mesh-server", folder, *flags, settings={"acl": acl})


@contextmanager
def running(*agents: AgentProcess) -> Iterator[None]:
    """Start the agents, wait until they accept writes, and kill them at the end."""
    try:
        for agent in agents:
            agent.start()
        for agent in agents:
            agent.wait_ready()
        yield
    finally:
        for agent in agents:
            agent.kill()
            agent.kill_workers()


def mesh_command(*arguments: object) -> list[str]:
    return [sys.executable, "-m", "agent", *map(str, arguments)]


def environment_for(agent: TokenAgent) -> dict[str, str]:
    """Return the environment in which `mesh` calls this agent with its token."""
    return {**os.environ, "MESH_HTTP_ADDR": agent.url, "CONSUL_HTTP_TOKEN": agent.token}


def run_mesh(agent: TokenAgent, *arguments: object) -> subprocess.CompletedProcess[str]:
    """Run a `mesh` command against the agent."""
    command, environment = mesh_command(*arguments), environment_for(agent)
    return subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=180)
