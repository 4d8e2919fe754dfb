"""Default deny belongs to the cluster: real agents inherit it, and cannot lift it."""

import json
from contextlib import closing

import httpx
import pytest
from click.testing import CliRunner

from agent.cli.main import cli
from tests.support.agents.meshed_cluster import API_SIDECAR_PORT, APP_PORT, TO_API, WEB_SIDECAR_PORT, Meshed
from tests.support.agents.processes import AgentProcess, cluster_of, wait_until

pytestmark = pytest.mark.extended

DENY, ALLOW = '-hcl=default_intention_policy = "deny"', '-hcl=default_intention_policy = "allow"'
PAIR = "source=web&destination=api"


def allows(agent: AgentProcess) -> bool | None:
    return json.loads(agent.get(f"/v1/connect/intentions/check?{PAIR}") or "{}").get("Allowed")


def header(agent: AgentProcess) -> str:
    return httpx.get(f"{agent.url}/ui/", trust_env=False).headers["X-Consul-Default-ACL-Policy"]


def checked(agent: AgentProcess) -> str:
    return CliRunner().invoke(cli, ["check", f"-http-addr={agent.address}:{agent.http}"]).output


def test_a_host_without_a_setting_inherits_the_deny_of_the_servers(tmp_path, proxies):
    options = {"server_flags": (DENY,), "settings": proxies.agent_settings()}
    with cluster_of(tmp_path, "-proxy-workers=1", servers=1, clients=1, **options) as cluster:
        (server,), (client,) = cluster.servers, cluster.clients
        with closing(Meshed(cluster, [client])) as mesh:
            client.put("/v1/config", {"Kind": "service-defaults", "Name": "api", "Protocol": "http"})
            client.register("api", APP_PORT, sidecar_port=API_SIDECAR_PORT)
            client.register("web", APP_PORT, sidecar_port=WEB_SIDECAR_PORT, upstreams={"api": TO_API})
            proxies.start([(client, "web")], [(client, "api")])
            statuses = set()
            wait_until(lambda: statuses.add(mesh.ask()[0]) or statuses & {200, 403})
            assert 200 not in statuses

            domain = json.loads(client.get("/v1/connect/ca/roots"))["TrustDomain"]
            caller = {"Target": "api", "ClientCertURI": f"spiffe://{domain}/ns/default/dc/dc1/svc/web"}
            _, body = client.request("POST", "/v1/agent/connect/authorize", json.dumps(caller).encode())
            assert json.loads(body)["Authorized"] is False
            assert allows(client) is False
            topology = json.loads(client.get("/v1/internal/ui/service-topology/web?kind="))
            assert [one["Intention"]["DefaultAllow"] for one in topology["Upstreams"]] == [False]
            explain = ["explain", f"-http-addr={client.address}:{client.http}", "-from=web", "-to=api"]
            assert "403" in CliRunner().invoke(cli, explain).output
            assert b"&quot;intentions&quot;:&quot;deny&quot;" in client.get("/ui/")
            assert "default policy" not in checked(server)

            server.kill()
            client.kill()
            client.start()
            wait_until(lambda: client.get("/ui/"))
            assert (mesh.ask()[0], header(client)) == (403, "deny")

            server.flags = tuple(flag for flag in server.flags if flag != DENY)  # the state keeps the policy
            client.kill()
            server.start()
            client.start(ALLOW)
            server.wait_ready()
            wait_until(lambda: allows(client) is not None)
            # An Envoy reconnects to its restarted agent only after a backoff.
            wait_until(lambda: json.loads(client.get("/v1/mesh/propagation") or "{}").get("Complete"))
            assert (mesh.ask()[0], allows(server), allows(client)) == (403, False, False)
            client.put(f"/v1/connect/intentions/exact?{PAIR}", {"Action": "allow"})
            wait_until(lambda: mesh.ask()[0] == 200)

            server.put("/v1/acl/mode", {"Mode": "deny"})
            wait_until(lambda: header(client) == "deny")
            assert mesh.ask()[0] == 200  # enforcing ACLs cuts no traffic
