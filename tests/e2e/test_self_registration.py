"""Applications that register themselves, on a real client and server that enforce ACLs."""

import json
import os
import socket
import time
from contextlib import suppress

import pytest
from click.testing import CliRunner

from agent.cli.main import cli
from agent.host.sidecars.departures import OUTBOUND_S
from tests.e2e.route_samples import ROOT, SETTINGS
from tests.support.agents.processes import AgentProcess, wait_until

pytestmark = pytest.mark.extended


@pytest.fixture
def agents(tmp_path):
    settings = SETTINGS | {"default_intention_policy": "allow"}
    server = AgentProcess("server", tmp_path, "-server", "-bootstrap-expect=1", settings=settings)
    client = AgentProcess("client", tmp_path, f"-retry-join={server.gossip_address}", "-retry-interval=1s")
    try:
        server.start()
        client.start("-proxy-workers=1")
        wait_until(lambda: client.get(f"/v1/acl/token/self?token={ROOT}"), why=client.log.read_text)
        yield server, client
    finally:
        for agent in (server, client):
            agent.kill()
            agent.kill_workers()


def register(agent, name, port, callee=""):
    upstream = {"destination_name": callee, "local_bind_address": agent.address, "local_bind_port": 19191}
    proxy = {"local_service_address": agent.address, "upstreams": [upstream] if callee else []}
    body = {"name": name, "port": port, "connect": {"sidecar_service": {"proxy": proxy}}}
    return agent.request("PUT", f"/v1/agent/service/register?token={ROOT}", json.dumps(body).encode())[0]


def test_a_sidecar_fails_until_it_has_its_upstream_port_and_returns_after_a_reboot_without_a_server(agents):
    server, client = agents

    def conflicts():
        checks = json.loads(client.get(f"/v1/health/state/critical?token={ROOT}"))
        return [check["ServiceID"] for check in checks if "already in use" in check["Output"]]

    def reaches_api():
        with suppress(OSError), socket.create_connection((client.address, 19191), timeout=1) as caller:
            caller.sendall(b"hello")
            api.accept()[0].close()
            return True
        return False

    with socket.create_server((client.address, 0)) as api:
        api.settimeout(1)
        services = ("api", api.getsockname()[1]), ("cart", 19001, "api")
        with socket.create_server((client.address, 19191)):
            assert [register(client, *service) for service in services] == [200, 200]
            wait_until(lambda: conflicts() == ["cart-sidecar-proxy"], why=client.log.read_text)
        wait_until(lambda: not conflicts(), why=client.log.read_text)
        for name in ("api", "cart"):
            client.put(f"/v1/agent/service/deregister/{name}?token={ROOT}", None)
        time.sleep(OUTBOUND_S + 2)  # nothing shows that the agent has not released their rules
        server.kill()
        client.kill()
        client.kill_workers()
        client.start("-proxy-workers=1")
        wait_until(lambda: _accepts(client), why=client.log.read_text)
        assert [register(client, *service) for service in (*services, ("new", 19002))] == [200, 200, 500]
        wait_until(reaches_api, why=client.log.read_text)
        assert not client.get(f"/v1/agent/connect/ca/leaf/cart?token={ROOT}")


def _accepts(agent):
    with socket.socket() as probe:
        return not probe.connect_ex((agent.address, agent.http))


def test_only_inbound_traffic_can_be_redirected_to_a_sidecar_that_leaves_with_its_application(tmp_path):
    settings = {"connect": {"auto_sidecars": ["cart"]}}
    agent = AgentProcess("server", tmp_path, "-server", "-bootstrap-expect=1", "-proxy-workers=1", settings=settings)
    try:
        agent.start()
        agent.wait_ready()
        agent.put("/v1/agent/service/register", {"name": "cart", "port": 19001})
        command = f"redirect-traffic -dry-run -service=cart -proxy-uid={os.getuid()} -http-addr={agent.address}:8500"
        assert "only while its application is registered" in CliRunner().invoke(cli, command).stderr
        assert "redirect to" in CliRunner().invoke(cli, f"{command} -proxy-outbound-port=0").stdout
        proxy = {"mode": "transparent", "upstreams": [{"destination_name": "db", "local_bind_port": 19192}]}
        agent.put("/v1/agent/service/register", {"name": "cart", "connect": {"sidecar_service": {"proxy": proxy}}})
        script = CliRunner().invoke(cli, f"{command} -only-uid=nobody").stdout
        assert "upstream_ports { typeof tcp dport; elements = { 19192 } }" in script
    finally:
        agent.kill()
        agent.kill_workers()
