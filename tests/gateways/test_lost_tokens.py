"""A gateway obtains a lost ACL token again, but never one with more permissions."""

import json

from tests.support.agents.processes import wait_until
from tests.support.gateways.gateway_agent import gateway_mesh

ROOT = "8f0f8bd8-4d0b-4f0c-9d0e-6b1c8d6f7a11"
SETTINGS = {
    "acl": {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT, "default": ROOT}},
    "bootstrap_secure": True,
    "encrypt": "MDEyMzQ1Njc4OWFiY2RlZg==",
}


def test_only_the_gateways_of_the_host_or_an_operator_get_another_token(tmp_path):
    with gateway_mesh(tmp_path, "-server", "-bootstrap-expect=1", settings=SETTINGS) as mesh:
        agent = mesh.agent

        def tokens_of(subject):
            tokens = json.loads(agent.get("/v1/acl/tokens"))
            return [token["AccessorID"] for token in tokens if token["Description"].startswith(f"{subject} on ")]

        def delete(subject):
            (accessor,) = tokens_of(subject)
            assert agent.request("DELETE", f"/v1/acl/token/{accessor}")[0] == 200

        def registrations():
            return "".join(
                path.read_text() for path in (agent.data_dir / "services").iterdir() if path.suffix != ".tmp"
            )

        wait_until((agent.data_dir / "host-token").exists)
        host = (agent.data_dir / "host-token").read_text().strip()
        team = json.loads(agent.put("/v1/acl/token", {"ServiceIdentities": [{"ServiceName": "team"}]}))["SecretID"]
        agent.put(f"/v1/agent/service/register?token={host}", {"Name": "web"})
        mesh.command("gateway", "relay", "-kind", "mesh-gateway", "-address", agent.address, token=host)
        mesh.command("gateway", "edge", token=ROOT)
        mesh.command("gateway", "team", token=team)
        assert host in registrations()
        delete("Gateway team")
        for _ in range(2):
            for subject in ("Root", "Gateway relay", "Gateway edge"):
                delete(subject)
            wait_until(lambda: tokens_of("Gateway relay") and tokens_of("Gateway edge"), why=agent.log.read_text)
            wait_until(lambda: mesh.check("relay")["Status"] == mesh.check("edge")["Status"] == "passing")
        assert host not in registrations()
        assert mesh.wait_output("ACL token was deleted", "team")["Status"] == "critical"
        assert not tokens_of("Gateway team")
        mesh.command("gateway", "team", token=team)
