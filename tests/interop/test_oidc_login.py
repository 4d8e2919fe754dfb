"""`mesh login -type=oidc` with a real provider, through a client agent of three servers."""

import json
import os
import subprocess
import sys

import httpx
import pytest

from tests.e2e.commands import run_mesh
from tests.support.agents.processes import cluster_of, wait_until
from tests.support.credentials.oidc_provider import client, create_auth_method, needs_oidc_provider, oidc_provider
from tests.support.host.deadlines import DEADLINE_S
from tests.support.host.loopback import free_ports

pytestmark = [pytest.mark.extended, needs_oidc_provider]

# A code is valid only once, so the login fails if a busy machine causes another election while the leader redeems it.
SETTINGS = {"performance": {"raft_multiplier": 4}}


def test_an_operator_logs_in_although_the_leader_changes(tmp_path):
    address, sink = f"127.0.0.1:{free_ports(1)[0]}", tmp_path / "token"
    callback = f"http://{address}/oidc/callback"
    with (
        oidc_provider(tmp_path, client(callback), tls=True, claims_in_userinfo=True) as provider,
        cluster_of(tmp_path, clients=1, settings=SETTINGS) as cluster,
        httpx.Client(base_url=cluster.clients[0].url, trust_env=False, timeout=DEADLINE_S) as api,
    ):
        (agent,) = cluster.clients
        wait_until(lambda: json.loads(agent.get("/v1/operator/autopilot/health") or "{}").get("FailureTolerance") == 1)
        wait_until(lambda: run_mesh(agent, "tls", "status").stdout.count(" certified ") == len(cluster.agents))
        api.headers["X-Consul-Token"] = run_mesh(cluster.servers[0], "secure", "-enforce").stdout.strip()
        wait_until(lambda: api.get("/v1/acl/token/self").is_success)
        create_auth_method(api, provider)
        flags = ["-type=oidc", "-method=sso", f"-token-sink-file={sink}", f"-oidc-callback-listen-addr={address}"]
        environment = os.environ | {"MESH_HTTP_ADDR": agent.url, "BROWSER": "true", "CONSUL_HTTP_TOKEN": "expired"}
        command = [sys.executable, "-m", "agent", "login", *flags]
        with subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True) as login:
            try:
                url = next(line.strip() for line in login.stderr if provider.issuer in line)
                cluster.leader().kill()
                cluster.leader()
                assert api.get(f"{callback}?state=other&code=a").status_code == 400
                assert api.get(provider.log_in(url)).status_code == 200
                assert login.wait(DEADLINE_S) == 0, login.stderr.read()
            finally:
                login.kill()
        assert provider.count("GET /me") == 1
        assert "OIDC login as ann@shop.test" in run_mesh(agent, "acl", "token", "list", token=sink.read_text()).stdout
