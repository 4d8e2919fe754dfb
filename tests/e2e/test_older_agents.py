"""Real agents of earlier releases beside current servers: restrictions, dry runs, the cluster's defaults, traffic."""

import json
import threading
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.e2e.commands import run_mesh
from tests.support.agents.processes import _ROOT, AgentProcess, wait_until
from tests.support.host.needs import needs_history
from tests.support.resources.restrictions import RESTRICTIONS
from tests.tools.record_release import checkout

pytestmark = [pytest.mark.extended, needs_history]

LIMIT = RESTRICTIONS["proxy-defaults:Config.max_request_body_bytes"]
NEW_CLUSTER = '-hcl=connect { initial_protocol = "auto" }'


@pytest.fixture
def start(tmp_path):
    with ExitStack() as stack:

        def started(name, *flags, release=""):
            sources = checkout(release) if release else _ROOT
            agent = AgentProcess(name, tmp_path, "-retry-interval=250ms", *flags, checkout=sources)
            agent.start()
            stack.callback(agent.kill_workers)
            stack.callback(agent.kill)
            agent.wait_ready()
            return agent

        yield started


def upgrade(agent):
    agent.kill()
    agent.run_from(_ROOT)
    agent.start()
    agent.wait_ready()


def rejection(agent, manifest, query=""):
    status, body = agent.request("PUT", f"/v1/resources{query}", json.dumps(manifest).encode())
    return "" if status == 200 else f"{status} {body.decode()}"


def protocol(agent):
    return json.loads(agent.get("/v1/discovery-chain/api"))["Chain"]["Protocol"]


def test_each_restriction_is_rejected_by_name_beside_0_3_0_and_a_dry_run_predicts_it(start):
    server = start("s1", "-server", "-bootstrap")
    old = start("old", f"-retry-join={server.gossip_address}", release="17cc1e85")
    wait_until(lambda: len(server.members()) == 2)
    server.put("/v1/config", {"Kind": "service-defaults", "Name": "api", "Protocol": "http"})
    for name, manifest in RESTRICTIONS.items():
        predicted = rejection(server, manifest, "?dry-run")
        assert name.partition(":")[2] in predicted
        assert "upgrade old " in predicted
        assert rejection(server, manifest) == predicted
    assert b"upgrade old " in old.request("PUT", "/v1/config", json.dumps(LIMIT).encode())[1]
    upgrade(old)
    wait_until(lambda: not rejection(old, LIMIT, "?dry-run"))
    assert rejection(old, LIMIT) == ""


def test_the_primary_rejects_what_an_agent_of_a_secondary_would_ignore(start):
    primary = start("s1", "-server", "-bootstrap")
    joins = f"-retry-join-wan={primary.address}", "-retry-interval-wan=250ms", '-hcl=primary_datacenter = "dc1"'
    secondary = start("s2", "-server", "-bootstrap", "-datacenter=dc2", *joins, release="2151a103")
    client = start("c2", "-datacenter=dc2", f"-retry-join={secondary.gossip_address}", release="17cc1e85")
    wait_until(lambda: "the servers of the datacenter dc2" in rejection(primary, LIMIT, "?dry-run"))
    upgrade(secondary)
    wait_until(lambda: "the agents of the datacenter dc2" in rejection(primary, LIMIT, "?dry-run"))
    assert rejection(primary, LIMIT) == rejection(primary, LIMIT, "?dry-run")
    assert "upgrade c2 " in rejection(primary, LIMIT, "?dry-run&dc=dc2")
    upgrade(client)
    wait_until(lambda: not rejection(primary, LIMIT))
    wait_until(lambda: b"max_request_body_bytes" in secondary.get("/v1/config/proxy-defaults/global"))


def test_the_primarys_defaults_neither_stop_an_older_secondary_nor_change_one_with_its_own(start):
    primary = start("s1", "-server", "-bootstrap", NEW_CLUSTER)
    joins = f"-retry-join-wan={primary.address}", "-retry-interval-wan=250ms", '-hcl=primary_datacenter = "dc1"'
    secondary = start("s2", "-server", "-bootstrap", "-datacenter=dc2", *joins, release="2151a103")

    def replicate(name):
        primary.put("/v1/config", {"Kind": "service-defaults", "Name": name})
        wait_until(lambda: secondary.get(f"/v1/config/service-defaults/{name}"), why=secondary.log.read_text)

    replicate("before")
    secondary.put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"bind_port": 0}})
    upgrade(secondary)
    wait_until(lambda: not rejection(primary, LIMIT, "?dry-run"))
    replicate("after")
    assert protocol(secondary) == "tcp"
    assert secondary.request("DELETE", "/v1/config/proxy-defaults/global")[0] == 200
    wait_until(lambda: secondary.get("/v1/config/cluster-defaults/global"))
    secondary.put("/v1/config", LIMIT)
    assert protocol(secondary) == "auto"


def test_a_cluster_of_0_4_0_keeps_its_defaults_once_its_servers_are_upgraded(start):
    server = start("s1", "-server", "-bootstrap", NEW_CLUSTER, release="2151a103")
    client = start("c1", f"-retry-join={server.gossip_address}", release="2151a103")
    wait_until(lambda: protocol(server) == "auto")
    upgrade(server)
    wait_until(lambda: server.get("/v1/config/cluster-defaults/global"))
    wait_until(lambda: "upgrade c1 " in run_mesh(server, "defaults").output)
    assert "after:  Config.avoid_unhealthy_instances True" in run_mesh(server, "defaults").output
    assert "upgrade c1 " in run_mesh(server, "defaults", "-update", status=1).output
    client.register("api", 8080, sidecar_port=21000)

    def older_sidecars_config():
        return json.loads(client.get("/v1/agent/service/api-sidecar-proxy"))["Proxy"].get("Config")

    defaults = {"protocol": "auto", "hide_error_details": True}
    assert rejection(server, LIMIT) == ""  # 0.4.0 enforces it
    wait_until(lambda: older_sidecars_config() == defaults | LIMIT["Config"], why=older_sidecars_config)
    assert server.request("DELETE", "/v1/config/proxy-defaults/global")[0] == 200
    wait_until(lambda: older_sidecars_config() == defaults, why=older_sidecars_config)
    assert protocol(server) == "auto"


class RespondsFirst(BaseHTTPRequestHandler):
    """An application that responds with the request's path before it reads the body."""

    protocol_version = "HTTP/1.1"

    def do_POST(self):
        self.wfile.write(f"HTTP/1.1 202 Accepted\r\nContent-Length: {len(self.path)}\r\n\r\n{self.path}".encode())
        self.rfile.read(int(self.headers["Content-Length"]))


def test_an_early_response_passes_between_current_sidecars_and_those_of_0_4_0(start):
    server = start("s1", "-server", "-bootstrap", NEW_CLUSTER)
    old = start("old", f"-retry-join={server.gossip_address}", release="2151a103")
    wait_until(lambda: protocol(server) == "auto")

    def post(agent, path, size):
        with closing(HTTPConnection(agent.address, 9191, timeout=10)) as client, suppress(OSError, HTTPException):
            client.request("POST", path, headers={"Content-Length": str(size)})
            response = client.getresponse()
            return response.status, response.read().decode()

    with ExitStack() as stack:
        for agent, name, other in ((server, "new", "old"), (old, "old", "new")):
            app = stack.enter_context(ThreadingHTTPServer((agent.address, 8080), RespondsFirst))
            threading.Thread(target=app.serve_forever, daemon=True).start()
            stack.callback(app.shutdown)
            server.intend(name, other, "allow")
            agent.register(name, 8080, sidecar_port=21000, upstreams={other: 9191})
        for agent in (server, old):
            wait_until(lambda agent=agent: post(agent, "/", 0) == (202, "/"))
            for size in (4, 0, 1_000_000, 0):
                assert post(agent, f"/{size}", size) == (202, f"/{size}")


def test_a_new_cluster_keeps_its_defaults_and_another_adopts_them_after_a_preview(start):
    new, other = start("new", "-server", "-bootstrap", NEW_CLUSTER), start("other", "-server", "-bootstrap")
    wait_until(lambda: protocol(new) == "auto")
    for server in (new, other):
        server.put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"hide_error_details": False}})
    assert protocol(new) == "auto"
    assert new.request("DELETE", "/v1/config/proxy-defaults/global")[0] == 200
    assert protocol(new) == "auto"

    preview = run_mesh(other, "defaults").output
    assert "after:  Config.protocol auto" in preview
    assert "Config.hide_error_details" not in preview  # the cluster's own setting stays
    assert protocol(other) == "tcp"
    run_mesh(other, "defaults", "-update")
    assert protocol(other) == "auto"
