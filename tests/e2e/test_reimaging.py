"""Every host of a cluster loses its disk in turn, after the first hour, and returns with its usual command."""

import http.client
import itertools
import json
import re
import shutil
import threading
from collections import Counter
from contextlib import ExitStack, closing, contextmanager

import pytest

from tests.e2e.echo_services import Shown
from tests.e2e.plain_hosts import NO_FIRST_HOUR, network, tls_status, wait_until_closed
from tests.support.agents.processes import wait_until
from tests.support.host.deadlines import DEADLINE_S
from tests.support.host.namespaces import needs_namespaces

pytestmark = [pytest.mark.extended, needs_namespaces]

NETWORK = "10.78.0.0/24"
APP_PORT, UPSTREAM_PORT = 18000, 19000
PAUSE_S = 0.2  # between the rounds of calls
WAITS = "waits for an approval"
SERVICES = {
    "services": [
        {"name": "api", "port": APP_PORT, "connect": {"sidecar_service": {}}},
        {
            "name": "web",
            "connect": {
                "sidecar_service": {
                    "proxy": {"upstreams": [{"destination_name": "api", "local_bind_port": UPSTREAM_PORT}]}
                }
            },
        },
    ]
}


def call_api(agent):
    """Call `api` through the host's sidecar. Return the name of the host that responds, or else the failure."""
    with agent.host.entered(), closing(http.client.HTTPConnection("127.0.0.1", UPSTREAM_PORT, DEADLINE_S)) as client:
        try:
            client.request("GET", "/")
            response = client.getresponse()
            body = response.read()
        except (OSError, http.client.HTTPException) as error:
            return repr(error)
    return response.getheader("X-App") if response.status == 200 else f"{response.status} {body!r}"


class Traffic(threading.Thread):
    """Calls between the hosts, and writes to the KV store, from every host that is in service."""

    def __init__(self, agents):
        super().__init__(daemon=True)
        self.callers, self.written, self.failures, self.calls = list(agents), set(), [], Counter()
        self.between_calls = threading.Lock()  # a call that is in flight when its host stops also fails without Mesh
        self._names, self._is_over = {agent.name for agent in agents}, threading.Event()

    def run(self):
        for number in itertools.count():
            if self._is_over.wait(PAUSE_S):
                return
            with self.between_calls:
                for agent in self.callers:
                    self.calls[agent.name, result := call_api(agent)] += 1
                    self.failures += [] if result in self._names else [f"{agent.name} -> api: {result}"]
                self._write(self.callers[number % len(self.callers)], f"data/{number}")

    def _write(self, agent, key):
        try:
            response = agent.request("PUT", f"/v1/kv/{key}", b"x")
        except (OSError, http.client.HTTPException) as error:
            response = error
        if isinstance(response, tuple) and response[0] == 200:
            self.written.add(key)
        else:
            self.failures.append(f"{agent.name} writes {key}: {response!r}")

    @contextmanager
    def running(self):
        self.start()
        try:
            yield self
        finally:
            self._is_over.set()
            self.join()


def entries(server):
    """Return the description of each entry in `mesh admission list` by its ID, apart from the founders' approvals."""
    rows = (line.split(maxsplit=3) for line in server.mesh("mesh admission list").splitlines()[1:])
    return {entry_id: admits for entry_id, _role, _expires, admits in rows if not entry_id.startswith("approval:")}


def node_id(agent):
    return (agent.data_dir / "node-id").read_text().strip()


def is_healthy(servers):
    state = json.loads(servers[0].get("/v1/operator/autopilot/state") or b"{}")
    return state.get("FailureTolerance") == 1 and set(state["Voters"]) == set(map(node_id, servers))


def erase(agent):
    agent.kill()
    agent.kill_workers()
    shutil.rmtree(agent.data_dir)


def reimage(agent, traffic, servers):
    with traffic.between_calls:
        traffic.callers.remove(agent)
    if agent in servers:
        agent.stop()
    with traffic.between_calls:
        erase(agent)
    agent.start()
    agent.wait_ready()
    wait_until(lambda: is_healthy(servers), interval_s=PAUSE_S, why=agent.log.read_text)
    wait_until(lambda: call_api(agent) in {"s1", "s2", "s3", "c1"}, interval_s=PAUSE_S, why=agent.log.read_text)
    with traffic.between_calls:
        traffic.calls.clear()
        traffic.callers.append(agent)
    others = {caller.name for caller in traffic.callers} - {agent.name}
    wait_until(lambda: any(traffic.calls[name, agent.name] for name in others), why=lambda: str(traffic.calls))


def audited_returns(folder, servers):
    lines = (line for server in servers for line in (folder / f"{server.name}.audit").read_text().splitlines())
    payloads = [event["payload"] for event in map(json.loads, lines) if event["event_type"] == "admission"]
    return {(payload["node"], payload["remote_addr"]) for payload in payloads}


def start_cluster(net, folder):
    """Start three servers and a client, each with both services. Only an operator's entry admits that client."""
    (services := folder / "services.json").write_text(json.dumps(SERVICES))
    common = (*map(net.seed, range(3)), f"-config-file={services}")
    servers = []
    for number, name in enumerate(("s1", "s2", "s3")):
        audit = {"enabled": True, "sink": {"file": {"path": str(folder / f"{name}.audit")}}}
        settings = {"audit": audit, "autopilot": {"server_stabilization_time": "1s"}}
        (path := folder / f"{name}.json").write_text(json.dumps(settings))
        flags = ("-server", "-bootstrap-expect=3", NO_FIRST_HOUR, f"-config-file={path}")
        servers.append(net.start(name, number, *flags, *common))
    first = servers[0]
    wait_until_closed(first)
    assert f"network:{NETWORK} admits any host in {NETWORK}" in first.mesh(f"mesh admission add -network={NETWORK}")
    client = net.start("c1", 3, *common)
    client.wait_ready()
    assert entries(first)[f"network:{NETWORK}"] == f"any host in {NETWORK}; used by c1"
    assert "admits no more hosts" in first.mesh(f"mesh admission end network:{NETWORK}")
    expected = {"key:client", "network:machine", *(f"host:{agent.name}" for agent in net.agents)}
    wait_until(lambda: entries(first).keys() == expected, interval_s=PAUSE_S, why=lambda: str(entries(first)))
    assert entries(first)["host:c1"] == f"c1 at {client.host.address}"
    wait_until(lambda: is_healthy(servers), interval_s=PAUSE_S)
    for agent in net.agents:
        wait_until(lambda agent=agent: call_api(agent) in {"s1", "s2", "s3", "c1"}, why=agent.log.read_text)
    return servers, client


def leave_and_return(client, server):
    client.mesh("mesh leave")
    client.running.wait(DEADLINE_S)
    assert "host:c1" not in entries(server)
    erase(client)
    client.start()
    client.wait_for_log(WAITS)
    assert [host["Node"] for host in tls_status(server)["Waiting"]] == ["c1"]
    assert "c1" not in server.living()
    server.mesh(f"mesh admission add -network={NETWORK}")
    client.wait_ready()


def revoke_and_replace(net, server):
    stolen = net.start("stolen", 4, net.seed(0))
    stolen.wait_ready()
    wait_until(lambda: "host:stolen" in entries(server), interval_s=PAUSE_S)
    before, shared = entries(server).keys(), f"network:{NETWORK} (client): any host in {NETWORK}; used by c1\n"

    output = server.mesh("mesh tls revoke stolen")
    assert "stolen could still join under another name" in output
    assert shared in output
    assert "key:client (client): any host with the gossip key" in output
    assert before - entries(server).keys() == {"host:stolen"}

    erase(stolen)
    output = server.mesh("mesh tls revoke -compromised stolen")
    assert output.index(shared) < output.index("are revoked")
    assert before - entries(server).keys() == {"host:stolen", f"network:{NETWORK}", "key:client"}
    (token,) = re.findall(rf"In place of network:{NETWORK}, give new hosts this join token until .*\n +(\S+)", output)

    renamed = net.start("renamed", 4, net.seed(0))
    renamed.wait_for_log(WAITS)
    assert "renamed" not in server.living()
    renamed.kill()
    renamed.start(f"-join-token={token}")
    renamed.wait_ready()


def test_three_servers_and_a_client_are_reimaged_in_turn_under_traffic(tmp_path):
    with network(tmp_path, 5) as net, ExitStack() as apps:
        for name, host in zip(("s1", "s2", "s3", "c1"), net.hosts, strict=False):
            with host.entered():
                apps.callback(apps.enter_context(Shown("127.0.0.1", APP_PORT, name)).shutdown)
        servers, client = start_cluster(net, tmp_path)
        client.intend("outsider", "api", "deny")
        unchanging = ("/v1/connect/intentions", "/v1/connect/ca/roots?pem=true")
        before = [client.get(path) for path in unchanging]
        assert all(before)

        with Traffic(net.agents).running() as traffic:
            wait_until(lambda: traffic.written)
            for agent in (*servers, client):
                reimage(agent, traffic, servers)
        assert traffic.failures == []
        for agent in net.agents:
            assert set(json.loads(agent.get("/v1/kv/data/?keys&consistent"))) == traffic.written
            assert [agent.get(path) for path in unchanging] == before
            assert WAITS not in agent.log.read_text()
        for server in servers:
            line = f"the server {server.name} at {server.host.address} has lost its data, and is admitted again"
            assert any(line in other.log.read_text() for other in servers if other is not server)
        assert audited_returns(tmp_path, servers) == {(server.name, server.host.address) for server in servers}

        leave_and_return(client, servers[0])
        revoke_and_replace(net, servers[0])
