"""A client of the last release, with Nomad's sidecars and a gRPC port, is upgraded and rolled back."""

import contextlib
import json
from pathlib import Path

from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.envoy.envoys import GRPC_PORT, Envoy
from tests.support.host.needs import needs, needs_history
from tests.support.peers.socket_peers import Application, get
from tests.tools.record_release import RELEASES, checkout

pytestmark = [needs_history, needs("envoy")]

NOMAD = {"external-source": "nomad"}
API_PORT = 8080
CALLERS = {  # the metadata and the proxy's Config of each
    "job": (NOMAD, {}),
    "pinned-job": (NOMAD, {"owner": "worker"}),
    "labelled": ({}, {"owner": "payments"}),
    "taken": ({}, {}),
}
UPSTREAM_PORTS = {name: 9000 + number for number, name in enumerate(CALLERS)}


def register(agent: AgentProcess) -> None:
    agent.put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"owner": "platform"}})
    for name, (meta, config) in CALLERS.items():
        port = UPSTREAM_PORTS[name]
        upstream = {"destination_name": "api", "local_bind_address": agent.address, "local_bind_port": port}
        sidecar = {"port": 12000 + port, "proxy": {"upstreams": [upstream], "config": config}}
        agent.put("/v1/agent/service/register", {"name": name, "meta": meta, "connect": {"sidecar_service": sidecar}})


def served(agent: AgentProcess) -> set[str]:
    """Return the callers that reach `api` through a built-in sidecar."""
    found = set()
    for name, port in UPSTREAM_PORTS.items():
        with contextlib.suppress(OSError, AssertionError):
            if get(agent.address, port)[0] == 200:
                found.add(name)
    return found


def test_each_proxy_keeps_its_owner_through_an_upgrade_and_a_rollback(tmp_path: Path) -> None:
    released = checkout(RELEASES[-1])
    server = AgentProcess("server", tmp_path, "-dev", checkout=released)
    flags = (
        f"-retry-join={server.gossip_address}",
        "-retry-interval=1s",
        f"-grpc-port={GRPC_PORT}",
        "-proxy-workers=1",
    )
    client = AgentProcess("client", tmp_path, *flags, checkout=released)

    def restart_from(sources: Path) -> None:
        client.kill()  # its workers keep running until the next agent replaces them
        client.run_from(sources)
        client.start()
        client.wait_ready()

    def wait_for(*callers: str) -> None:
        wait_until(lambda: served(client) == set(callers), why=client.log.read_text)

    with contextlib.ExitStack() as stack:
        for agent in (server, client):
            agent.start()
            stack.callback(agent.kill_workers)
            stack.callback(agent.kill)
        stack.callback(Application(client.address, API_PORT, name="api").stop)
        client.wait_ready()
        client.register("api", API_PORT, sidecar_port=21100)
        register(client)
        wait_for("pinned-job", "labelled", "taken")
        client.put("/v1/agent/proxy/owner/taken-sidecar-proxy", {"Owner": "external"})
        wait_for("pinned-job", "labelled")
        stack.callback(Envoy(client, "taken", tmp_path).kill)
        wait_for("pinned-job", "labelled", "taken")

        for sources in (Path(__file__).parents[2], released):
            restart_from(sources)
            wait_until(lambda: b"no Envoy is connected" not in client.get("/v1/agent/proxy/config?service=taken"))
            wait_for("pinned-job", "labelled", "taken")
            assert b"no Envoy is connected" in client.get("/v1/agent/proxy/config?service=job")
            (row,) = json.loads(server.get("/v1/catalog/connect/pinned-job"))
            assert row["ServiceProxy"]["Config"] == {"owner": "worker"}
