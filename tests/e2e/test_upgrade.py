"""Servers of the previous release and of this one in one cluster, upgraded one by one."""

import json
import shutil
from pathlib import Path

from mesh.model.formats import LEVEL
from tests.e2e.releases import each_upgrade
from tests.support.agents.processes import READY_S, AgentProcess, Cluster, wait_until
from tests.support.host.needs import needs_history
from tests.tools.faults import OFTEN_COMPACTED
from tests.tools.record_release import ROOT, checkout

pytestmark = needs_history

ROUTE = json.dumps(
    {
        "apiVersion": "networking.istio.io/v1",
        "kind": "VirtualService",
        "metadata": {"name": "api"},
        "spec": {"hosts": ["api"], "http": [{"directResponse": {"status": 204}}]},
    }
).encode()


def start_as(agent: AgentProcess, sources: Path) -> None:
    """Starts that version, on the same data."""
    agent.run_from(sources)
    agent.start()


def assert_one_state(cluster: Cluster, step: str) -> None:
    """A write through each agent is read at every other."""
    cluster.wait_ready()
    for agent in cluster.agents:
        assert agent.request("PUT", f"/v1/kv/{step}/{agent.name}", step.encode())[0] == 200
    for agent in cluster.agents:
        for other in cluster.agents:
            wait_until(lambda one=agent, name=other.name: one.get(f"/v1/kv/{step}/{name}?raw&stale") == step.encode())


def lead(cluster: Cluster, agent: AgentProcess) -> None:
    """Has that server lead."""

    def leads() -> bool:
        cluster.leader().request("POST", f"/v1/operator/raft/transfer-leader?id={node_id(agent)}")
        return cluster.leader() is agent

    wait_until(leads)


def node_id(agent: AgentProcess) -> str:
    return (agent.data_dir / "node-id").read_text().strip()


def votes(agent: AgentProcess, cluster: Cluster) -> bool:
    rows = json.loads(cluster.leader().get("/v1/operator/raft/configuration") or '{"Servers": []}')["Servers"]
    return node_id(agent) in [row["ID"] for row in rows if row["Voter"]]


@each_upgrade
def test_a_cluster_is_upgraded_server_by_server(release: str, tmp_path: Path):
    released, current = checkout(release), ROOT
    settings = {**OFTEN_COMPACTED, "retry_interval": "1s", "autopilot": {"server_stabilization_time": "1s"}}
    servers = [AgentProcess(f"s{n}", tmp_path, "-server", "-bootstrap-expect=3", settings=settings) for n in (1, 2, 3)]
    cluster = Cluster(servers, [AgentProcess("c1", tmp_path, settings=settings)])
    try:
        for agent in cluster.agents:
            agent.flags = (*agent.flags, *(f"-retry-join={server.gossip_address}" for server in servers))
            start_as(agent, released)
        assert_one_state(cluster, "before")

        first, second, third = servers
        third.stop()
        start_as(third, current)
        assert_one_state(cluster, "one")
        status, said = third.request("PUT", "/v1/resources", ROUTE)
        assert status == 200, said
        backup = third.request("GET", "/v1/snapshot")[1]
        for method, path in (("PUT", "/v1/snapshot"), ("POST", "/v1/snapshot/dry-run")):  # the others would merge rules
            status, said = third.request(method, path, backup)
            assert (status, b"older version of Mesh" in said) == (500, True), said

        # The new version leads, and a server of the old one that has lost its disk learns everything from it.
        lead(cluster, third)
        first.stop()
        shutil.rmtree(first.data_dir)
        first.start()
        wait_until(lambda: votes(first, cluster), why=lambda: third.log.read_text())
        assert_one_state(cluster, "learnt")
        assert first.get("/v1/kv/before/c1?raw&stale") == b"before"

        for agent in (first, second, *cluster.clients):
            agent.stop()
            start_as(agent, current)
            assert_one_state(cluster, f"upgraded-{agent.name}")

        origins = [server.data_dir / "raft/origin.json" for server in servers]
        wait_until(lambda: {json.loads(one.read_bytes())["format"] for one in origins} == {1 + LEVEL})
        assert third.request("PUT", "/v1/snapshot", backup)[0] == 200
        assert third.request("GET", "/v1/kv/learnt/c1")[0] == 404

        first.stop()
        start_as(first, released)
        assert first.running.wait(READY_S) != 0
        assert "run the newer version" in first.log.read_text()
    finally:
        cluster.close()
