"""`mesh peering` and its HTTP API on real agents: a client agent of a cluster with ACLs, and a development agent."""

import json
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
from click.testing import CliRunner

from agent.cli.main import cli
from tests.support.agents.processes import READY_S, AgentProcess, cluster_of, wait_until

ROOT = "7f6b7a4e-0000-4000-8000-000000000001"
ACL = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT, "default": ROOT}}


@pytest.fixture
def agents(tmp_path):
    west = AgentProcess("west", tmp_path, "-dev", "-datacenter=west", "-proxy-workers=1")
    west.start()
    try:
        with cluster_of(tmp_path, "-proxy-workers=1", servers=1, clients=1, settings={"acl": ACL}) as east:
            west.wait_ready()
            yield east.clients[0], west
    finally:
        west.kill()


def mesh(agent, *arguments, status=0):
    result = CliRunner().invoke(cli, [*arguments, f"-http-addr={agent.url}"], catch_exceptions=False)
    assert result.exit_code == status, result.output
    return result.output


def read(agent, name):
    return json.loads(agent.get(f"/v1/peering/{name}") or "{}")


def get(agent, path, **params):
    return httpx.get(agent.url + path, params=params, timeout=READY_S, trust_env=False)


def discover_from_client(east, west):
    """Read a service of west on east's client agent, whose servers enforce ACLs."""

    def send(agent, method, path, body):
        response = httpx.request(method, agent.url + path, json=body, timeout=READY_S, trust_env=False)
        assert response.status_code == 200, response.text

    def health(**params):
        return get(east, "/v1/health/service/db", peer="west", **params)

    send(west, "PUT", "/v1/catalog/register", {"Node": "n1", "Address": "10.9.0.1", "Service": {"Service": "db"}})
    mesh(west, "services", "export", "-name=db", "-consumer-peers=east")
    wait_until(lambda: health().json())
    assert mesh(east, "catalog", "services", "-peer=west") == "db\n"
    assert mesh(east, "catalog", "services", "-peer=west", "-node=n1") == "db\n"
    assert mesh(east, "catalog", "nodes", "-peer=west").splitlines()[1].split() == ["n1", "10.9.0.1", "west"]
    assert mesh(east, "services", "imported-services").splitlines()[1].split() == ["db", "west"]
    assert east.get("/v1/imported-services?token=anonymous").strip() == b"[]"
    assert health(cached="").json() == health().json()
    assert health(token="anonymous").json() == health(token="anonymous", cached="").json() == []

    service = {"Service": "db", "Failover": {"Targets": [{"Peer": "west"}]}}
    send(east, "POST", "/v1/query", {"Name": "db", "Token": ROOT, "Service": service})
    assert json.loads(east.get("/v1/query/db/execute?token=anonymous"))["PeerName"] == "west"

    with ThreadPoolExecutor() as pool:
        changed = pool.submit(health, index=health().headers["x-consul-index"], wait="2m")
        send(west, "PUT", "/v1/catalog/deregister", {"Node": "n1"})
        assert changed.result().json() == []


def test_two_clusters_peer_through_the_command_line(agents):
    east, west = agents
    generate = ("peering", "generate-token", "-name=west", "-meta=team=a")
    assert "no peering connections" in mesh(east, "peering", "list")
    assert "peering:write" in mesh(east, *generate, "-token=anonymous", status=1)
    assert "peering:read" in mesh(east, "peering", "list", "-token=anonymous", status=1)
    assert "not a valid peer name" in mesh(east, "peering", "generate-token", "-name=West", status=1)
    token = mesh(east, *generate).strip()
    pending = read(east, "west")
    assert (pending["State"], pending["Meta"]) == ("PENDING", {"team": "a"})

    establish = ("peering", "establish", "-name=east")
    assert "truncated" in mesh(west, *establish, f"-peering-token={token[:-9]}", status=1)
    with ThreadPoolExecutor() as pool:
        changed = pool.submit(get, east, "/v1/peering/west", index=pending["ModifyIndex"], wait="2m")
        assert "Successfully established" in mesh(west, *establish, f"-peering-token={token}")
        assert changed.result().json()["Remote"]["Datacenter"] == "west"
    assert "already used" in mesh(west, *establish, f"-peering-token={token}", status=1)

    mesh(east, "services", "export", "-name=api", "-consumer-peers=west")
    wait_until(lambda: read(west, "east")["StreamStatus"]["ImportedServices"] == ["api"])
    wait_until(lambda: read(west, "east")["State"] == read(east, "west")["State"] == "ACTIVE")
    assert mesh(east, "peering", "exported-services", "-name=west") == "api\n"
    assert json.loads(east.get("/v1/internal/ui/exported-services?peer=west")) == [{"Name": "api"}]
    assert json.loads(east.get("/v1/internal/ui/exported-services?peer=west&token=anonymous")) == []
    assert mesh(east, "peering", "list").splitlines()[1].split() == ["west", "ACTIVE", "0", "1", "team=a"]
    wait_until(lambda: "Last Heartbeat:" in mesh(west, "peering", "read", "-name=east"))

    discover_from_client(east, west)

    mesh(east, "peering", "delete", "-name=west")
    wait_until(lambda: east.request("GET", "/v1/peering/west")[0] == 404)
    wait_until(lambda: read(west, "east")["State"] == "TERMINATED")
    assert "No peering with name west" in mesh(east, "peering", "read", "-name=west", status=1)
