"""A cluster of the previous release is upgraded and hardened while its services call each other and clients write."""

import json
import os
import threading
import time
from pathlib import Path

import pytest

from tests.e2e.plain_hosts import tls_status, wait_until_closed
from tests.e2e.releases import each_upgrade
from tests.support.agents.meshed_cluster import TO_API, meshed
from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.host.needs import needs_history
from tests.support.peers.socket_peers import Load, back_off
from tests.tools.record_release import ROOT, checkout

pytestmark = [pytest.mark.extended, needs_history]

WRITES_PER_S = 200
CLIENTS = int(os.environ.get("MESH_CLOSING_CLIENTS", "2"))
# How a write ends whose leader is gone, while it may be in the log: callers repeat it, as this one does.
UNKNOWN = (
    b"leadership was lost before the write was committed",
    b"the server stopped before it could answer",
    b"broke before it answered",
    b"another server became the leader",
)


class Writer:
    """Writes numbered keys through an agent, one after the other, each until it is acknowledged."""

    def __init__(self, agent: AgentProcess) -> None:
        self.agent = agent
        self.count = 0
        self.failures: list[tuple[int, int, bytes]] = []
        self._between = threading.Lock()
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def _run(self) -> None:
        while not self._ended.wait(1 / WRITES_PER_S):
            started = time.monotonic()
            with self._between:
                status, said = self.agent.request("PUT", f"/v1/kv/n/{self.count}", b"%d" % self.count)
                if status == 200 and said.strip() == b"true":
                    self.count += 1
                else:
                    self.failures.append((self.count, status, said))
            back_off(time.monotonic() - started)

    def use(self, agent: AgentProcess) -> None:
        """From now on another one; returns when nothing is under way at the last."""
        with self._between:
            self.agent = agent

    def __enter__(self) -> Writer:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._thread.join(60)


def upgrade(agent: AgentProcess, to: Path = ROOT) -> None:
    agent.stop()
    agent.run_from(to)
    agent.start()
    agent.wait_ready()


def speaking(agent: AgentProcess) -> dict[str, str]:
    rows = json.loads(agent.get("/v1/operator/tls") or '{"Members": []}')["Members"]
    return {row["Node"]: row["Speaks"] for row in rows}


@each_upgrade
def test_a_running_cluster_is_hardened_and_no_request_fails(release: str, tmp_path: Path):
    settings = {"leave_on_terminate": False, "autopilot": {"server_stabilization_time": "1s"}}
    old = checkout(release)
    with meshed(tmp_path, servers=3, clients=CLIENTS, settings=settings, checkout=old) as world:
        cluster, (web, *rest, other) = world.cluster, world.cluster.clients
        session = json.loads(web.put("/v1/session/create", {"Checks": [], "TTL": "1h"}))["ID"]
        assert web.put(f"/v1/kv/lock?acquire={session}", "held").strip() == b"true"
        with Load(world.web.address, TO_API, backs_off=True) as load, Writer(other) as writer:
            load.wait(50)
            for number, server in enumerate(cluster.servers, start=1):
                upgrade(server)
                if number == 1:  # not before the last server is new does anything stand in the way back
                    upgrade(server, to=old)
                    upgrade(server)
            for client in (web, *rest):
                upgrade(client)
            status, said = web.request("PUT", "/v1/operator/tls", b'{"Required": true}')
            assert status == 200, said
            writer.use(web)
            upgrade(other)
            writer.use(other)
            wait_until(lambda: set(speaking(web).values()) == {"certified"}, why=lambda: str(speaking(web)))
            for required in (b"true", b"false", b"true"):
                assert cluster.leader().request("PUT", "/v1/operator/tls", b'{"Required": %s}' % required)[0] == 200
                load.wait(100)

            # Whoever leads loses power with the writes that it was about to answer, at once and after the next step.
            for path in ("/v1/operator/tls/rotate", "/v1/operator/tls/rotate?services"):
                lost = cluster.leader()
                assert lost.request("PUT", path, b"")[0] == 200
                lost.kill()
                lost.start()
                lost.wait_ready()
                load.wait(100)
            written = writer.count
            wait_until(lambda: writer.count > written + 10, why=lambda: str(writer.failures[-5:]))
        assert load.failures == []
        assert all(any(text in said for text in UNKNOWN) for *_, said in writer.failures), writer.failures
        found = json.loads(web.get("/v1/kv/n/?keys&consistent"))
        assert len(found) == writer.count
        assert json.loads(web.get("/v1/kv/lock"))[0]["Session"] == session


@each_upgrade
def test_a_cluster_with_a_client_of_the_previous_release_closes_and_no_request_fails(release: str, tmp_path: Path):
    settings = {"leave_on_terminate": False, "open_admission": True}
    with meshed(tmp_path, servers=1, clients=CLIENTS, settings=settings, checkout=checkout(release)) as world:
        (server,), (*upgraded, _) = world.cluster.servers, world.cluster.clients
        with Load(world.web.address, TO_API, backs_off=True) as load:
            load.wait(50)
            for agent in (server, *upgraded):
                upgrade(agent)
            assert not tls_status(server)["Required"]
            path = tmp_path / f"{server.name}.json"
            path.write_text(json.dumps(json.loads(path.read_text()) | {"open_admission": False}))
            upgrade(server)
            wait_until_closed(server)
            load.wait(100)
        assert load.failures == []
        (pool,) = json.loads(server.get("/v1/operator/keyring"))
        assert list(pool["PrimaryKeys"].values()) == [len(world.cluster.agents)]
