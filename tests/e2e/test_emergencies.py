"""Maintenance, a deny, a revocation and a leave work on real agents without disk space or file descriptors."""

import http.client
import json
import os
import re
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from tests.support.agents.processes import AgentProcess, Cluster, is_alive, wait_until
from tests.support.host.deadlines import DEADLINE_S
from tests.support.host.descriptors import exhaust_descriptors
from tests.support.host.needs import needs

pytestmark = [pytest.mark.extended, needs("unshare", "mount", as_root=True)]

ROOT = "7f6b7a4e-0000-4000-8000-000000000001"
SETTINGS = {
    "acl": {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT, "default": ROOT}},
    "raft_snapshot_interval": "5s",
}
PASSING = {"ttl": "1h", "status": "passing"}  # other checks need a descriptor
LEFT = 3


class SmallDiskAgent(AgentProcess):
    """An agent whose data directory is a small file system in its own mount namespace."""

    def command(self) -> list[str]:
        self.data_dir.mkdir()
        script = 'mount -t tmpfs -o size=48m,mode=700 tmpfs "$0" && exec "$@"'
        return ["unshare", "--mount", "sh", "-c", script, str(self.data_dir), *super().command()]

    def worker_pids(self) -> list[int]:
        return list(filter(is_alive, map(int, re.findall(r"started worker (\d+)", self.log.read_text()))))


def fill_disk(agent: AgentProcess) -> None:
    filler = Path(f"/proc/{agent.running.pid}/root{agent.data_dir}/filler")
    with filler.open("ab", buffering=0) as file, suppress(OSError):
        while True:
            file.write(bytes(1 << 20))
    assert os.statvfs(filler).f_bavail < 4


def use_up_descriptors(agent: AgentProcess) -> None:
    for pid in (agent.running.pid, *agent.worker_pids()):
        exhaust_descriptors(pid)


@pytest.fixture
def cluster(tmp_path, fault) -> Iterator[Cluster]:
    snapshots = {"raft_snapshot_threshold": 8} if fault is use_up_descriptors else {}  # one needs disk space
    flags = "-server", "-bootstrap-expect=1", "-proxy-workers=1"
    server = SmallDiskAgent("s1", tmp_path, *flags, settings=SETTINGS | snapshots)
    joining = f"-retry-join={server.gossip_address}", "-retry-interval=250ms", "-proxy-workers=1"
    made = Cluster([server], [SmallDiskAgent("c1", tmp_path, *joining, settings={"acl": SETTINGS["acl"]})])
    try:
        for agent in made.agents:
            agent.start()
        made.wait_ready()
        yield made
    finally:
        made.close()


def connect_services(agent: AgentProcess, application: AgentProcess) -> http.client.HTTPConnection:
    """Let `web` call `api` on `agent`, and return a connection that works. Another agent's API is the application."""
    agent.put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})
    agent.intend("web", "api", "allow")
    upstream = {"destination_name": "api", "local_bind_address": agent.address, "local_bind_port": 9191}
    proxies = {"api": {"local_service_address": application.address}, "web": {"upstreams": [upstream]}}
    for (name, proxy), port in zip(proxies.items(), (application.http, 8081), strict=True):
        connect = {"sidecar_service": {"check": PASSING, "proxy": proxy}}
        agent.put("/v1/agent/service/register", {"name": name, "port": port, "connect": connect})
    connection = http.client.HTTPConnection(agent.address, 9191, timeout=DEADLINE_S)
    wait_until(lambda: status_of(connection) == 200, why=agent.log.read_text)
    return connection


def status_of(connection: http.client.HTTPConnection) -> int:
    try:
        connection.request("GET", "/v1/status/leader")
        response = connection.getresponse()
        response.read()
    except OSError, http.client.HTTPException:
        connection.close()
        return 0
    return response.status


@pytest.mark.parametrize("fault", [fill_disk, use_up_descriptors])
def test_emergency_actions_take_effect(cluster: Cluster, fault: Callable[[AgentProcess], None]):
    server, client = cluster.agents

    def expect(condition: Callable[[], object]) -> None:
        wait_until(condition, why=lambda: server.log.read_text() + client.log.read_text())
        for agent in cluster.agents:
            if agent.alive:
                fault(agent)

    token = json.loads(server.put("/v1/acl/token", {"Policies": [{"Name": "global-management"}]}))
    read = f"/v1/kv/ready/c1?token={token['SecretID']}"
    with closing(connect_services(client, server)) as connection:
        expect(lambda: client.get(read))

        client.intend("web", "api", "deny")
        expect(lambda: status_of(connection) == 403)

    assert client.request("DELETE", f"/v1/acl/token/{token['AccessorID']}")[0] == 200
    expect(lambda: client.request("GET", read)[0] == 403)

    assert client.request("PUT", "/v1/agent/maintenance?enable=true")[0] == 200
    expect(lambda: b"_node_maintenance" in server.get("/v1/health/state/critical"))

    if fault is use_up_descriptors:
        snapshots = server.log.read_text().count("saved a Raft snapshot")
        expect(lambda: server.writes() and server.log.read_text().count("saved a Raft snapshot") > snapshots)
    else:
        assert "is full; free up space now" in server.log.read_text()

    assert client.request("PUT", "/v1/agent/leave")[0] == 200
    assert client.running.wait(DEADLINE_S) == 0
    expect(lambda: any(one["Name"] == "c1" and one["Status"] == LEFT for one in server.members()))
    assert server.stop() == 0
