"""The ready-made roles, `mesh metrics`, and the API behind a reverse proxy."""

import json
import socket

import httpx
import pytest
import yaml

from tests.e2e.commands import run_mesh
from tests.support.agents.processes import cluster_of, wait_until

pytestmark = pytest.mark.extended

ROOT = "0b6e1c1e-52c7-4f0a-8f43-6d2a9c7e5b10"
SETTINGS = {
    "acl": {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT, "default": ROOT}},
    "http_config": {"allowed_hosts": ["Mesh.Example.com"]},
}


@pytest.fixture(scope="module")
def agents(tmp_path_factory):
    with cluster_of(tmp_path_factory.mktemp("m"), servers=1, clients=1, settings=SETTINGS) as cluster:
        yield cluster.agents


def token_of(agent, role):
    return json.loads(run_mesh(agent, "acl", "token", "create", "-role-name", role, "-format=json").stdout)["SecretID"]


@pytest.mark.parametrize(
    ("command", "roles"),
    [
        ("operator raft list-peers", {"reader", "deployer"}),
        ("intention check web api", {"reader", "deployer", "prometheus"}),
        ("intention create -replace web api", {"deployer"}),
        ("defaults -update", {"deployer"}),
        ("kv put key value", set()),
        ("acl token list", set()),
        ("keyring -list", set()),
    ],
)
def test_a_ready_made_role_has_only_its_permissions(agents, command, roles):
    for role in ("reader", "prometheus", "prometheus-scrape", "deployer"):
        result = run_mesh(agents[0], *command.split(), token=token_of(agents[0], role), status=None)
        assert ("Permission denied" not in result.output) == (role in roles), (role, result.output)


def status_of(agent, port, token=""):
    try:
        headers = {"X-Consul-Token": token}
        return httpx.get(f"http://{agent.address}:{port}/metrics", headers=headers, trust_env=False).status_code
    except httpx.TransportError:
        return None


def test_one_command_opens_the_metrics_port_of_every_agent(agents):
    server, client = agents
    printed = run_mesh(server, "metrics", "enable").stdout
    token = yaml.safe_load(printed)["scrape_configs"][0]["authorization"]["credentials"]
    wait_until(lambda: status_of(client, 8506, token) == 200)
    assert status_of(client, 8506) == 403
    run_mesh(server, "defaults", "-update")
    assert json.loads(server.get("/v1/config/cluster-defaults/global"))["MetricsPort"] == 8506
    assert run_mesh(server, "metrics", "enable").stdout == printed

    with socket.create_server((client.address, 8507)):
        run_mesh(server, "metrics", "enable", "-port=8507")
        wait_until(lambda: "no metrics are served" in client.log.read_text())
    assert (client.alive, status_of(client, 8506)) == (True, None)

    run_mesh(server, "metrics", "disable")
    wait_until(lambda: status_of(server, 8507) is None)


def test_only_an_allowed_public_name_reaches_the_web_ui(agents):
    def get(host, path="/ui/"):
        return httpx.get(f"{agents[0].url}{path}", headers={"Host": host}, trust_env=False)

    assert get("mesh.example.com:443").status_code == 200
    assert [get(host, "/v1/agent/self").status_code for host in ("localhost", "mesh.example.com")] == [200, 403]
    assert "http_config.allowed_hosts" in get("other.example.com").text
