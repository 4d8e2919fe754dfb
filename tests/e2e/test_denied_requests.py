"""After a service's token is deleted, the other hosts and the web UI name that service."""

import json
import time
from contextlib import ExitStack
from uuid import uuid4

from click.testing import CliRunner

from agent.cli.main import cli
from mesh.acl.denied_services import LASTING_S
from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.agents.token_requests import LOOKUP, MANAGEMENT, call, denied, token_of, wait_for_acls


def findings(agent):
    variables = {"MESH_HTTP_ADDR": agent.url, "MESH_HTTP_TOKEN": MANAGEMENT}
    return json.loads(CliRunner().invoke(cli, ("check", "-format=json"), env=variables).stdout)["Findings"]


def start_cluster(stack, folder):
    acl = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": MANAGEMENT, "agent": MANAGEMENT}}
    server = AgentProcess("s1", folder, "-server", "-bootstrap-expect=1", settings={"acl": acl})
    client = AgentProcess("c1", folder, f"-retry-join={server.address}", settings={"acl": acl})
    for agent in (server, client):
        stack.callback(agent.kill_workers)
        stack.callback(agent.kill)
        agent.start()
    for agent in (server, client):
        wait_for_acls(agent)
    return server, client


def test_a_deleted_token_is_the_first_finding_on_another_host_also_after_a_restart_of_its_agent(tmp_path):
    with ExitStack() as stack:
        server, client = start_cluster(stack, tmp_path)
        web, other, invented = token_of(server, "web"), token_of(server, "other")["SecretID"], str(uuid4())
        assert call(client, LOOKUP, web["SecretID"]).is_success
        wait_until(lambda: any(tmp_path.glob("**/token-owners")), why=client.log.read_text)
        assert call(server, f"/v1/acl/token/{web['AccessorID']}", method="DELETE").is_success
        client.kill()
        client.start()
        wait_for_acls(client)

        def send_requests():
            assert call(client, LOOKUP, web["SecretID"]).status_code == 403
            for token in ("", "anonymous", invented, other):  # none of these can speak for `db`
                response = call(client, "/v1/agent/service/register", token, "PUT", {"Name": "db"})
                assert response.status_code == 403
            time.sleep(0.5)
            return denied(server)

        expected = [("web", "failure"), ("other", "warning")]
        wait_until(lambda: send_requests() == expected, timeout_s=4 * LASTING_S, why=client.log.read_text)
        for agent in (server, client):
            first = min(findings(agent), key=lambda finding: finding["Rank"])
            assert (first["Code"], first["Name"], first["Result"]) == ("api-requests-denied", "web", "failure")
            assert "on c1, create a token with `mesh service token web`" in first["Fix"]
        log = client.log.read_text()
        assert log.count(f"its ACL token {web['AccessorID']} was deleted") == 1
        assert web["SecretID"] not in log
        assert call(server, "/v1/mesh/traffic", "").json()["DeniedRequests"] == []

        assert call(client, LOOKUP, token_of(server, "web")["SecretID"]).is_success
        wait_until(lambda: ("web", "failure") not in denied(server), timeout_s=LASTING_S)
