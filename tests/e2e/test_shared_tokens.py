"""Two closed datacenters of one real server each, and a client of the second: the tokens of the first count in both."""

import json

import pytest

from tests.e2e.commands import run_mesh
from tests.support.agents.processes import AgentProcess, wait_until

pytestmark = pytest.mark.extended

ADMIN = "b1a7f2c0-5d5e-4f0c-9a51-3d1f8f0f7a01"
FILE = """
primary_datacenter = "dc1"
acl {
  enabled = true
  default_policy = "deny"
  enable_token_replication = true
  tokens { initial_management = "%s" }
}
"""


@pytest.fixture(scope="module")
def agents(tmp_path_factory):
    """The server of dc1, that of dc2, and a client there."""
    folder = tmp_path_factory.mktemp("tokens")
    file = folder / "acl.hcl"
    file.write_text(FILE % ADMIN)
    server = ("-server", "-bootstrap-expect=1", f"-config-file={file}", "-proxy-workers=1")
    here = AgentProcess("here", folder, *server)
    federating = ("-datacenter=dc2", f"-retry-join-wan={here.address}", "-retry-interval-wan=1s")
    there = AgentProcess("there", folder, *server, *federating)
    joining = (f"-retry-join={there.gossip_address}", "-retry-interval=1s", "-proxy-workers=1")
    client = AgentProcess("client", folder, "-datacenter=dc2", *joining)
    made = (here, there, client)
    try:
        for agent in made:
            agent.start()
        for agent in made:
            wait_until(lambda agent=agent: knows(agent, ADMIN), why=agent.log.read_text)
        yield made
    finally:
        for agent in made:
            agent.kill()
            agent.kill_workers()


def mesh(agent: AgentProcess, *arguments: str) -> str:
    return run_mesh(agent, *arguments, token=ADMIN).stdout


def knows(agent: AgentProcess, token: str) -> bool:
    return b"Accessor" in agent.get(f"/v1/acl/token/self?token={token}")


def status(agent: AgentProcess, path: str, token: str, method: str = "GET") -> int:
    return asked(agent, path, token, method)[0]


def asked(agent: AgentProcess, path: str, token: str, method: str = "GET") -> tuple[int, bytes]:
    separator = "&" if "?" in path else "?"
    return agent.request(method, f"{path}{separator}token={token}", b"x" if method == "PUT" else b"")


def replication(agent: AgentProcess) -> dict[str, object]:
    return json.loads(agent.request("GET", "/v1/acl/replication")[1])


def test_a_token_of_the_primary_is_valid_in_both_datacenters_until_it_is_deleted(agents, tmp_path):
    here, _, client = agents
    rules = tmp_path / "rules.hcl"
    rules.write_text('key_prefix "app/" { policy = "write" }')
    mesh(client, "acl", "policy", "create", "-name=app", f"-rules=@{rules}")
    made = json.loads(mesh(client, "acl", "token", "create", "-policy-name=app", "-format=json"))
    for agent in agents:
        for datacenter in ("dc1", "dc2"):
            assert status(agent, f"/v1/kv/app/a?dc={datacenter}", made["SecretID"], "PUT") == 200
    shown = json.loads(mesh(client, "acl", "token", "read", f"-accessor-id={made['AccessorID']}", "-format=json"))
    assert shown["SecretID"] == made["SecretID"]
    mesh(client, "acl", "token", "update", f"-accessor-id={made['AccessorID']}", "-description=new")
    assert status(client, "/v1/kv/app/a", made["SecretID"]) == 200
    mesh(here, "acl", "token", "delete", f"-accessor-id={made['AccessorID']}")
    wait_until(lambda: {status(agent, "/v1/kv/app/a", made["SecretID"]) for agent in agents} == {403})


def test_the_secondary_reports_its_replication_source(agents):
    here, there, client = agents
    assert replication(here)["Enabled"] is False
    wait_until(lambda: replication(there)["Running"] and replication(there)["ReplicatedTokenIndex"])
    for agent in (there, client):
        found = replication(agent)
        assert (found["Enabled"], found["Running"], found["SourceDatacenter"]) == (True, True, "dc1")
        assert found["ReplicatedTokenIndex"] > 0
    code, text = client.request("PUT", "/v1/acl/bootstrap")
    assert code == 401
    assert text.startswith(b"ACL support disabled")


def test_tokens_work_while_the_primary_is_down(agents):
    here, there, client = agents
    local = json.loads(mesh(client, "acl", "token", "create", "-local", "-service-identity=web", "-format=json"))
    rejection = b'Permission denied: This is a local token in datacenter "dc2"'
    assert status(client, "/v1/catalog/services?dc=dc1", local["SecretID"]) == 200
    code, text = asked(client, "/v1/kv/a?dc=dc1", local["SecretID"], "PUT")
    assert (code, text.startswith(rejection)) == (403, True)
    here.kill()
    for agent in (there, client):
        assert status(agent, "/v1/kv/a", ADMIN, "PUT") == 200
        assert status(agent, "/v1/catalog/services", local["SecretID"]) == 200
        assert status(agent, "/v1/kv/a", "b1a7f2c0-5d5e-4f0c-9a51-3d1f8f0f7a99") == 403
    wait_until(lambda: "Remote DC has no server" in replication(client)["LastErrorMessage"])
    here.start()
    wait_until(lambda: status(client, "/v1/acl/tokens?dc=dc1", ADMIN) == 200, why=there.log.read_text)
    wait_until(lambda: status(here, "/v1/catalog/services?dc=dc2", ADMIN) == 200, why=here.log.read_text)
