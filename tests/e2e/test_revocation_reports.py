"""Commands in a secured cluster: after a token or a node is revoked, and with a read-only token."""

import json
import time

import pytest

from mesh.ca.leaf import pem_to_der
from mesh.ca.svid import verify_chain
from mesh.errors import InvalidIdentity
from tests.e2e.commands import run_mesh
from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.resources.security_resources import DENY_ALL, manifest

pytestmark = pytest.mark.extended

ROOT_TOKEN = "5f0c6a52-8a4e-4b0c-9d57-1c2e3f4a5b6c"
QUICK_LEAVE = {"leave_on_terminate": True, "gossip_lan": {"leave_propagate_delay": "0s"}}


def mesh(agent: AgentProcess, *args: str, token: str = ROOT_TOKEN, stdin: str = "") -> str:
    return run_mesh(agent, *args, token=token, stdin=stdin, status=None).output


def new_token(server: AgentProcess, *grants: str) -> dict:
    return json.loads(mesh(server, "acl", "token", "create", "-format=json", *grants))


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    acl = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT_TOKEN}}
    agent = AgentProcess("s1", tmp_path_factory.mktemp("server"), "-server", "-bootstrap", settings={"acl": acl})
    agent.start()
    try:
        wait_until(lambda: "certified" in mesh(agent, "tls", "status"))
        assert "Error" not in mesh(agent, "tls", "require")
        yield agent
    finally:
        agent.stop()


def join(server: AgentProcess, client: AgentProcess) -> None:
    client.start(f"-join-token={mesh(server, 'join-token', 'create').split()[0]}")
    wait_until(lambda: f"\n{client.name} " in mesh(client, "catalog", "nodes"), why=client.log.read_text)


def test_check_reports_a_service_that_cannot_return_to_the_catalog(server, tmp_path):
    client = AgentProcess("c1", tmp_path, settings=QUICK_LEAVE)
    problem = "shop: registered on this agent but not in the catalog"
    try:
        join(server, client)
        token = new_token(server, "-service-identity=shop")
        mesh(client, "services", "register", "-name=shop", token=token["SecretID"])
        mesh(server, "acl", "token", "delete", "-accessor-id", token["AccessorID"])
        assert "shop" in mesh(server, "catalog", "services")
        assert problem not in mesh(client, "check")
        client.stop()
        wait_until(lambda: "shop" not in mesh(server, "catalog", "services"))
        client.start()
        wait_until(lambda: problem in mesh(client, "check"))
        mesh(client, "services", "register", "-name=shop")
        wait_until(lambda: problem not in mesh(client, "check"))
    finally:
        client.stop()


def test_check_reports_a_revoked_node_until_it_rejoins(server, tmp_path):
    client = AgentProcess("c2", tmp_path, settings=QUICK_LEAVE)
    problem = "revoked nodes: c2: still running"
    try:
        join(server, client)
        mesh(server, "tls", "revoke", "c2")
        assert problem in mesh(server, "check")
        client.stop()
        (client.data_dir / "agent-identity.json").unlink()
        join(server, client)
        assert problem not in mesh(server, "check")
        assert "Revoked" not in mesh(server, "tls", "status")
    finally:
        client.stop()


def test_one_command_ends_the_calls_to_and_from_a_compromised_host(server, tmp_path):
    client = AgentProcess("c3", tmp_path, settings=QUICK_LEAVE)
    try:
        join(server, client)
        mesh(client, "services", "register", "-name=stolen")
        mesh(client, "gateway", "stolen-edge")
        assert "Gateway stolen-edge" in mesh(server, "acl", "token", "list")
        leaf = json.loads(client.get(f"/v1/agent/connect/ca/leaf/stolen?token={ROOT_TOKEN}"))["CertPEM"]
        assert "no longer trusted" in mesh(server, "tls", "revoke", "-compromised", "c3")
        assert "stolen" not in mesh(server, "catalog", "services") + mesh(server, "acl", "token", "list")
        assert "c3" not in mesh(server, "catalog", "nodes").split()
        roots = pem_to_der(server.get("/v1/connect/ca/roots?pem=true").decode())
        with pytest.raises(InvalidIdentity, match="no trusted root"):
            verify_chain(pem_to_der(leaf), roots, now_s=time.time())
    finally:
        client.stop()
        client.kill_workers()


def test_diff_needs_only_mesh_read(server):
    mesh(server, "acl", "policy", "create", "-name=reader", '-rules=mesh = "read"')
    secret, text = new_token(server, "-policy-name=reader")["SecretID"], manifest("AuthorizationPolicy", DENY_ALL)
    output = mesh(server, "diff", "-f", "-", token=secret, stdin=text)
    assert "+++ AuthorizationPolicy default/one" in output
    assert "the token lacks permission to apply these files" in output
    assert "Permission denied" in mesh(server, "diff", "-f", "-", token="", stdin=text)
