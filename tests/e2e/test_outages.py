"""Traffic while the control plane is down: without agents, on hosts that start without servers, and beside a copy."""

import json
import shutil
import socket

import pytest

from tests.support.agents.meshed_cluster import API_SIDECAR_PORT, ECHO_SIDECAR_PORT, TO_API, TO_ECHO, meshed
from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.gateways.gateway_agent import GatewayMesh, listens
from tests.support.host.deadlines import DEADLINE_S
from tests.support.peers.socket_peers import TIMEOUT_S, Load, Peer

pytestmark = pytest.mark.extended


@pytest.fixture
def world(tmp_path):
    """One server. The client `world.web` calls the other client, which alone runs `echo`."""
    with meshed(tmp_path, "-proxy-workers=1", servers=1, settings={"leave_on_terminate": False}) as made:
        yield made


def echoes(stream):
    stream.send(b"ping")
    return stream.read(4) == b"ping"


def connect(world):
    return Peer(socket.create_connection((world.web.address, TO_ECHO), TIMEOUT_S))


def test_stopping_every_agent_fails_no_call(world):
    (server,), (web, callee) = world.cluster.servers, world.cluster.clients
    web.put("/v1/agent/service/maintenance/api?enable=true", None)
    world.wait_instances(callee.name)
    stream = connect(world)
    assert echoes(stream)
    with Load(web.address, TO_API, backs_off=True) as load:
        callee.stop()
        wait_until(lambda: not json.loads(web.get("/v1/health/connect/api?passing")))
        for agent in (server, web):
            load.wait(200)
            agent.stop()
        load.wait(200)
        for agent in (web, server, callee):
            agent.start()
        wait_until(lambda: callee.writes() and json.loads(web.get("/v1/health/connect/api?passing") or "[]"))
        load.wait(200)
    assert load.failures == []
    assert echoes(stream)
    stream.close()


def power_off(agent):
    agent.kill()
    agent.kill_workers()


def test_hosts_serve_their_last_rules_after_a_reboot_or_a_workers_death_without_servers(world):
    (server,), (web, callee) = world.cluster.servers, world.cluster.clients
    edge = GatewayMesh(web)
    edge.gateway("edge", kind="ingress-gateway")
    listener = {"Port": 8000, "Protocol": "http", "Services": [{"Name": "api", "Hosts": ["api.test"]}]}
    edge.apply({"Kind": "ingress-gateway", "Name": "edge", "Listeners": [listener]})
    edge.wait(8000, host="api.test")
    web.intend("web", "api", "deny")
    wait_until(lambda: {world.ask()[0] for _ in range(10)} == {403})
    web.wait_for_proxies()
    power_off(server)
    callee.put("/v1/agent/service/deregister/echo", None)
    for agent in (web, callee):
        agent.stop()
    callee.kill_workers()  # a reboot; the other host adopts its workers, which then die
    for agent in (web, callee):
        agent.start()
    wait_until(lambda: web.log.read_text().count("adopted the running proxy worker") == 2)
    web.kill_workers()

    wait_until(lambda: listens(callee.address, API_SIDECAR_PORT), why=callee.log.read_text)
    wait_until(lambda: {world.ask()[0] for _ in range(10)} == {403}, why=web.log.read_text)
    edge.wait(8000, host="api.test")
    assert not listens(callee.address, ECHO_SIDECAR_PORT)

    server.start()
    wait_until(web.writes)
    web.intend("web", "api", "allow")
    world.wait_instances(web.name, callee.name)


def test_a_copy_of_a_host_starts_only_once_the_original_is_gone(world, tmp_path):
    web, original = world.cluster.clients
    (tmp_path / "copy").mkdir()
    copy = AgentProcess(original.name, tmp_path / "copy", *original.flags)
    shutil.copytree(original.data_dir, copy.data_dir, ignore=shutil.ignore_patterns("workers"))

    def catalog():
        return [(row["Node"]["Address"], row["Node"]["ModifyIndex"]) for row in json.loads(web.get(path))]

    path = "/v1/health/connect/echo?passing"
    before = catalog()
    try:
        for starts in (1, 2):
            copy.start()
            assert copy.running.wait(DEADLINE_S) == 1
            assert copy.log.read_text().count("mesh agent: this host is a copy of c2, which runs at") == starts
        assert catalog() == before

        power_off(original)
        copy.start()
        wait_until(lambda: json.loads(web.get("/v1/catalog/node/c2"))["Node"]["Address"] == copy.address)
        wait_until(copy.writes)
        copy.put("/v1/agent/service/register", {"Name": "moved"})
        wait_until(lambda: json.loads(web.get("/v1/catalog/service/moved")), why=copy.log.read_text)
    finally:
        power_off(copy)
