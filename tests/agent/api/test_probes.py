"""What the probes' port says of a client agent, from its lonely start to its end."""

import http.client
import json
import signal

import pytest

from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.host.deadlines import DEADLINE_S

pytestmark = [pytest.mark.e2e, pytest.mark.extended]

PROBE_PORT = 8505


class Probed(AgentProcess):
    """An agent with a service `web`, whose check is to be told that it passes."""

    def __init__(self, folder, *flags: str, name: str = "c1") -> None:
        web = {"name": "web", "port": 8080, "check": {"ttl": "1h"}, "connect": {"sidecar_service": {"port": 21000}}}
        super().__init__(
            name, folder, f"-probe-port={PROBE_PORT}", "-enable-drain-probe", *flags, settings={"service": web}
        )

    def probe(self, path: str) -> tuple[int, str]:
        connection = http.client.HTTPConnection(self.address, PROBE_PORT, timeout=DEADLINE_S)
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode().removesuffix("\n")
        except OSError as error:
            return 0, str(error)
        finally:
            connection.close()

    def expect(self, path: str, *said: str, status: int = 503) -> None:
        """Waits until the answer has that status and these words."""

        def holds() -> bool:
            found, text = self.probe(path)
            return found == status and all(words in text for words in said) and "\n" not in text

        wait_until(holds, timeout_s=60, why=lambda: f"{path}: {self.probe(path)}\n{self.log.read_text()}")


@pytest.fixture
def agents(tmp_path):
    server = AgentProcess("s1", tmp_path, "-server", "-bootstrap-expect=1")
    made = server, Probed(tmp_path, f"-retry-join={server.gossip_address}", "-retry-interval=1s")
    yield made
    for agent in made:
        agent.kill()
        agent.kill_workers()


def test_a_server_is_ready_when_it_votes_and_the_next_one_may_be_replaced(tmp_path):
    servers = [Probed(tmp_path, "-server", "-bootstrap-expect=1", name="s1")]
    servers.append(Probed(tmp_path, "-server", f"-retry-join={servers[0].gossip_address}", name="s2"))
    try:
        servers[0].start()
        for path in ("/joined", "/leader"):
            servers[0].expect(path, "ok", status=200)
        servers[1].start()
        servers[1].expect("/ready", "this server is not a voter yet")  # for ten seconds
        servers[1].expect("/leader", "ok", status=200)
        for server in servers:
            server.put("/v1/agent/check/pass/service:web", None)
            server.expect("/ready", "ok", status=200)
        servers[0].kill()
        servers[1].expect("/ready", "the cluster has no leader")
        assert servers[1].probe("/live") == (200, "ok")
    finally:
        for server in servers:
            server.kill()
            server.kill_workers()


def test_each_probe_reports_its_own_condition(agents):
    server, client = agents
    client.start()
    client.expect("/live", "ok", status=200)
    for path, said in (
        ("/joined", "no other agent"),
        ("/leader", "server"),
        ("/sidecars/web", "web-sidecar-proxy: "),
        ("/ready", "no other agent"),
    ):
        client.expect(path, said)
    assert client.probe("/healthz")[0] == 404

    server.start()
    for path in ("/joined", "/leader", "/sidecars", "/sidecars/web"):
        client.expect(path, "ok", status=200)
    client.expect("/ready", "web: critical")
    client.put("/v1/agent/check/pass/service:web", None)
    client.expect("/ready", "ok", status=200)
    client.expect("/ready/web", "ok", status=200)
    client.expect("/ready/db", "no service db")
    client.expect("/sidecars/db", "no sidecar")
    client.put("/v1/agent/service/maintenance/web?enable=true&reason=deploy", None)
    client.expect("/ready/web", "web: maintenance", "deploy")
    client.put("/v1/agent/service/maintenance/web?enable=false", None)
    client.expect("/ready/web", "ok", status=200)

    assert client.probe("/drain") == (200, "ok")
    assert json.loads(server.get("/v1/health/service/web?passing")) == []
    client.expect("/ready", "Draining", "about to stop")
    client.expect("/sidecars", "ok", status=200)  # the application may still call others
    client.kill()
    client.start()
    client.expect("/ready", "web: critical")
    client.put("/v1/agent/check/pass/service:web", None)
    client.expect("/ready", "ok", status=200)

    server.kill()
    client.expect("/leader")
    for path in ("/live", "/joined", "/sidecars", "/ready"):
        assert client.probe(path) == (200, "ok")  # traffic goes on without servers

    client.kill()
    client.start()
    client.expect("/sidecars", "ok", status=200)  # by the worker that outlived its agent
    assert json.loads(client.get("/v1/agent/members"))  # it runs
    client.running.send_signal(signal.SIGINT)  # the leave takes seconds
    client.expect("/ready", "stopping")
    client.expect("/live", "ok", status=200)
    assert client.running.wait(DEADLINE_S) == 0
