"""When an agent leaves its cluster, what it reports, and how it returns."""

import json
import os
import signal
from pathlib import Path

import pytest

from tests.e2e.commands import run_mesh
from tests.support.agents.processes import AgentProcess, cluster_of, is_alive, wait_until
from tests.support.host.deadlines import DEADLINE_S
from tests.support.host.needs import needs

pytestmark = pytest.mark.slow

ALIVE, LEFT = 1, 3
QUICK = {"gossip_lan": {"leave_propagate_delay": "200ms"}, "autopilot": {"server_stabilization_time": "1s"}}


class InContainer(AgentProcess):
    def command(self):
        return ["unshare", "--pid", "--fork", "--mount-proc", "--kill-child", *super().command()]


def status_of(client, server):
    return next((member["Status"] for member in server.members() if member["Name"] == client.name), None)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with cluster_of(tmp_path_factory.mktemp("server"), servers=1, clients=0) as cluster:
        yield cluster.servers[0]


@pytest.fixture
def join(server, tmp_path):
    """Start a client whose later starts have no seed address."""
    clients = []

    def start(name, kind=AgentProcess, **settings):
        clients.append(client := kind(name, tmp_path, "-proxy-workers=1", settings=QUICK | settings))
        client.start(f"-retry-join={server.gossip_address}")
        client.wait_ready()
        return client

    yield start
    for client in clients:
        client.kill()
        client.kill_workers()


def test_sigterm_keeps_a_clients_services_and_workers_until_it_leaves(server, join):
    client = join("restarted")
    client.register("api", 9001, sidecar_port=21000)
    client.wait_for_proxies()
    worker = wait_until(client.worker_pid)
    assert client.stop() == 0
    assert json.loads(server.get("/v1/catalog/service/api"))
    client.start()
    client.wait_ready()
    assert is_alive(worker)
    assert run_mesh(client, "leave").output == "Graceful leave complete\n"
    assert client.running.wait(DEADLINE_S) == 0
    wait_until(lambda: json.loads(server.get("/v1/catalog/service/api")) == [])


def test_a_client_that_has_left_returns_only_with_rejoin(server, join):
    client = join("returning", leave_on_terminate=True)
    assert client.stop() == 0
    wait_until(lambda: status_of(client, server) == LEFT)
    assert (client.data_dir / "serf/local.snapshot").read_text().endswith("leave\n")
    client.start("-rejoin")
    wait_until(lambda: status_of(client, server) == ALIVE, why=client.log.read_text)


@needs("unshare", as_root=True)
def test_a_containers_agent_leaves_on_sigterm_and_returns_by_itself(server, join):
    client = join("contained", InContainer)
    outer = client.running.pid
    os.kill(int(Path(f"/proc/{outer}/task/{outer}/children").read_text()), signal.SIGTERM)
    assert client.running.wait(DEADLINE_S) == 0
    wait_until(lambda: status_of(client, server) == LEFT)
    client.start()
    wait_until(lambda: status_of(client, server) == ALIVE, why=client.log.read_text)


def test_the_only_server_does_not_leave_its_clients(server, join):
    join("dependent")
    assert "reports: this is the only voter" in run_mesh(server, "leave", status=1).stderr
    server.wait_ready()


def test_a_leave_that_ends_the_quorum_needs_force_and_fails_and_check_names_the_recovery(tmp_path):
    with cluster_of(tmp_path, clients=0, settings=QUICK) as cluster:
        staying, leaving, dead = cluster.servers
        wait_until(lambda: all(len(json.loads(one.get("/v1/status/peers") or "[]")) == 3 for one in cluster.servers))
        dead.kill()
        assert "`mesh leave -force`" in run_mesh(leaving, "leave", status=1).stderr  # before gossip knows
        leaving.wait_ready()
        assert "is still a Raft voter" in run_mesh(leaving, "leave", "-force", status=1).stderr
        assert leaving.running.wait(DEADLINE_S) == 0

        def report():
            return " ".join(run_mesh(staying, "check", status=None).output.split())

        wait_until(lambda: "stop s1, list only it in raft/peers.json" in report(), why=report)
        leaving.start()
        dead.start()
        staying.wait_ready()
