"""Three servers and two clients as real processes: forwarding, the leader's death, and power loss of all servers."""

import http.client
import json
import os
import threading
import time
from contextlib import ExitStack, closing
from random import Random

import pytest

from tests.support.agents.processes import READY_S, AgentProcess, cluster_of, wait_until
from tests.support.faults.histories import Clients, linearizable
from tests.tools.faults import OFTEN_COMPACTED, Faults

POWER_LOSSES = int(os.environ.get("MESH_POWER_LOSSES", "2"))  # the project's bar is twenty; a few prove it daily


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with cluster_of(tmp_path_factory.mktemp("cluster"), settings=OFTEN_COMPACTED) as made:
        yield made


@pytest.fixture
def cluster(shared):
    """Servers s1 to s3 and clients c1 and c2, once they have recovered from the previous test."""
    shared.wait_ready()
    wait_until(lambda: b'"FailureTolerance":1' in shared.servers[0].get("/v1/operator/autopilot/health"))
    for agent in shared.agents:
        wait_until(lambda agent=agent: [one["Status"] for one in json.loads(agent.get("/v1/agent/members"))] == [1] * 5)
    return shared


class Writer(threading.Thread):
    """Writes numbered keys one after the other, through one agent, and keeps those that were acknowledged."""

    def __init__(self, agent: AgentProcess, prefix: str) -> None:
        super().__init__(daemon=True)
        self._agent = agent
        self._prefix = prefix
        self._ended = threading.Event()
        self.acknowledged: list[str] = []

    def run(self) -> None:
        number = 0
        while not self._ended.is_set():
            key = f"{self._prefix}/{number}"
            number += 1
            try:
                status, body = self._agent.request("PUT", f"/v1/kv/{key}", key.encode())
            except Exception:
                time.sleep(0.02)
                continue
            if (status, body.strip()) == (200, b"true"):
                self.acknowledged.append(key)

    def stop(self) -> None:
        self._ended.set()
        self.join(READY_S)


@pytest.mark.extended
def test_every_agent_sees_every_node_and_one_leader(cluster):
    def nodes(agent: AgentProcess) -> set[str]:
        return {row["Node"] for row in json.loads(agent.get("/v1/catalog/nodes") or b"[]")}

    def checks() -> list[tuple[str, str]]:
        rows = json.loads(cluster.clients[1].get("/v1/health/node/c1") or b"[]")
        return [(check["CheckID"], check["Status"]) for check in rows]

    assert cluster.leader() in cluster.servers
    wait_until(lambda: all(nodes(agent) == {"s1", "s2", "s3", "c1", "c2"} for agent in cluster.agents))
    wait_until(lambda: checks() == [("serfHealth", "passing")], why=lambda: str(checks()))


def test_the_next_write_after_the_leaders_death_succeeds(cluster):
    clients = cluster.clients
    with linearizable(cluster.agents, Clients("death")):
        leader = cluster.leader()
        leader.kill()
        status, body = clients[0].request("PUT", "/v1/kv/after", b"x")
        assert (status, body.strip()) == (200, b"true")
        assert clients[1].get("/v1/kv/after?raw") == b"x"
        leader.start()
        leader.wait_ready()
        wait_until(lambda: leader.get("/v1/kv/after?raw&stale") == b"x")


@pytest.mark.extended
def test_a_frozen_leader_is_replaced_and_serves_nothing_stale_when_it_resumes(cluster):
    assert cluster.clients[0].request("PUT", "/v1/kv/frozen", b"old")[0] == 200
    with linearizable(cluster.agents, Clients("freeze")), ExitStack() as stack:
        leader = cluster.leader()
        others = [agent for agent in cluster.agents if agent is not leader]
        follower = next(server for server in cluster.servers if server is not leader)
        readers = []
        leader.freeze()
        try:
            wait_until(lambda: follower.request("PUT", "/v1/kv/frozen", b"new", timeout_s=READY_S)[0] == 200)
            for agent in others:
                assert agent.get("/v1/kv/frozen?raw") == b"new"
            for path in ("/v1/kv/frozen?raw", "/v1/kv/frozen?raw&consistent"):
                reader = http.client.HTTPConnection(leader.address, leader.http, timeout=READY_S)
                readers.append(stack.enter_context(closing(reader)))
                reader.request("GET", path)  # it waits in the frozen process's socket
        finally:
            leader.thaw()
        assert [reader.getresponse().read() for reader in readers] == [b"new", b"new"]


@pytest.mark.extended
def test_a_server_with_a_damaged_byte_reports_it_or_recovers(cluster):
    faults = Faults(cluster, Random(3))
    faults.damage()
    faults.check_kept()


@pytest.mark.extended
def test_no_acknowledged_write_is_lost_when_all_servers_lose_power(cluster):
    servers = cluster.servers
    acknowledged: list[str] = []
    for turn in range(POWER_LOSSES):
        writers = [Writer(agent, f"r{turn}/{agent.name}") for agent in cluster.agents]
        for writer in writers:
            writer.start()
        wait_until(lambda writers=writers: all(writer.acknowledged for writer in writers))
        time.sleep(0.5 + turn * 0.13)  # so that the power fails at different points of a write
        for server in servers:
            server.running.kill()
        for server in servers:
            server.running.wait()
        for server in servers:
            server.start()
        for server in servers:
            server.wait_ready()
        for writer in writers:
            writer.stop()
        new = [key for writer in writers for key in writer.acknowledged]
        assert new
        acknowledged += new
        rows = json.loads(servers[turn % 3].get("/v1/kv/r?keys&consistent"))
        assert not set(acknowledged) - set(rows)
