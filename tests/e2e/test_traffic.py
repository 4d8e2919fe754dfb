"""Traffic through real sidecars while agents, servers, workers and applications die, and while policy changes."""

import json
import socket
import time
from contextlib import suppress

import pytest

from tests.support.agents.meshed_cluster import APP_PORT, TO_API, TO_ECHO, meshed
from tests.support.agents.processes import wait_until
from tests.support.agents.proxies import CALLER, WORKERS
from tests.support.agents.proxy_fixtures import ALL_SIDES, DEFAULT_SIDES, run_on
from tests.support.host.deadlines import DEADLINE_S
from tests.support.peers.socket_peers import Load, Peer, get
from tests.support.resources.field_table import manifest

WORKER_COUNT = 2  # of each agent, unless Envoy runs sidecars
# No default has these numbers. The default of 3 concurrent retries is too few for the connections of `load`.
RETRIES, CONCURRENT_RETRIES = 7, 99


@pytest.fixture(scope="module")
def shared_world(tmp_path_factory, proxies):
    """Every test leaves the cluster complete and healthy. At the end, all agents must stop without a traceback."""
    settings = {
        "connect": {"test_ca_leaf_root_change_spread": "1s"},
        "gossip_lan": {"leave_propagate_delay": "500ms"},
        **proxies.agent_settings(),
    }
    servers = 3 if proxies.name in (WORKERS, *DEFAULT_SIDES) else 1  # the tests of outages run only on these
    workers = f"-proxy-workers={WORKER_COUNT if proxies.name == WORKERS else 1}"
    with meshed(
        tmp_path_factory.mktemp("traffic"), workers, servers=servers, proxies=proxies, settings=settings
    ) as made:
        yield made
        made.cluster.stop()


@pytest.fixture
def world(shared_world):
    """The cluster, once it has recovered from the previous test."""
    world = shared_world
    for agent in world.cluster.agents:
        if not agent.alive:  # a test has failed during an outage
            agent.start()
    wait_voters(world, world.web)
    if world.proxies.name == WORKERS:
        wait_until(lambda: all(len(serving_workers(agent)) == WORKER_COUNT for agent in world.cluster.clients))
    world.wait_instances("c1", "c2")
    wait_new_stream(world)
    return world


@pytest.fixture
def load(world):
    with Load(world.web.address, TO_API) as running:
        running.wait(50)
        yield running


@pytest.fixture
def stream(world):
    """A TCP stream from web to echo that has carried bytes."""
    peer = Peer(socket.create_connection((world.web.address, TO_ECHO), DEADLINE_S))
    assert echoes(peer)
    yield peer
    peer.close()


@pytest.fixture
def retried_resets(world):
    """Add the retry policy without which Envoy does not resend a request that another sidecar has lost."""
    if not world.proxies.is_envoy(CALLER):
        yield
        return
    caller = world.proxies.envoys.running[world.web, "web"]
    policy = {
        "retries": {"attempts": RETRIES, "retryOn": "reset"},
        "connectionPool": {"http": {"maxRetries": CONCURRENT_RETRIES}},
    }
    rule = manifest("DestinationRule", {"host": "api", "trafficPolicy": policy})
    world.web.put("/v1/resources", rule)
    wait_until(lambda: caller.has_settings(f'"num_retries": {RETRIES}', f'"max_retries": {CONCURRENT_RETRIES}'))
    yield
    assert world.web.request("DELETE", "/v1/resources", json.dumps(rule).encode())[0] == 200
    wait_until(lambda: caller.has_settings() and not caller.has_settings(f'"num_retries": {RETRIES}'))


def echoes(peer):
    peer.send(b"ping")
    return peer.read(4) == b"ping"


def new_stream_works(world):
    with socket.create_connection((world.web.address, TO_ECHO), DEADLINE_S) as sock:
        return echoes(Peer(sock))


def wait_new_stream(world):
    def works():
        with suppress(OSError, AssertionError):
            return new_stream_works(world)

    wait_until(works)


def wait_voters(world, asked):
    """Wait until all servers vote. Autopilot removes a server that a slow machine takes long to restart."""

    def voters():
        servers = json.loads(asked.get("/v1/operator/raft/configuration") or b"{}").get("Servers", ())
        return sum(server["Voter"] for server in servers)

    wait_until(lambda: voters() == len(world.cluster.servers))


def serving_workers(agent):
    return {worker["Pid"] for worker in json.loads(agent.get("/v1/agent/proxy/workers")) if worker["Listeners"]}


def test_the_leaders_death_fails_no_request_and_writes_resume(world, load, stream):
    leader = world.cluster.leader()
    leader.kill()
    # A write that was on its way to the dead leader may be answered with an error: nobody knows what became of it.
    wait_until(world.web.writes)
    load.wait(100)
    leader.start()
    leader.wait_ready()
    load.wait(100)
    assert load.failures == []
    assert echoes(stream)


def test_a_ca_rotation_fails_no_request_even_if_agents_are_down(world, load, stream):
    """The caller's agent and one server are away when the root changes, and the leader dies right after it."""
    caller, other = world.cluster.clients
    leader = world.cluster.leader()
    away = next(server for server in world.cluster.servers if server is not leader)
    away.kill()
    caller.kill()
    changed = {"Provider": "consul", "Config": {"LeafCertTTL": "24h", "PrivateKeyType": "rsa", "PrivateKeyBits": 2048}}
    leader.put("/v1/connect/ca/configuration", changed)
    wait_until(lambda: world.proxies.has_intermediate(other, "echo"))
    assert new_stream_works(world)  # the caller's worker has heard of the old root only
    away.start()
    away.wait_ready()
    wait_voters(world, away)
    leader.kill()
    wait_until(away.writes)
    old, new = json.loads(away.get("/v1/connect/ca/roots"))["Roots"]
    assert (old["Active"], new["Active"], new["PrivateKeyType"]) == (False, True, "rsa")
    for agent in (leader, caller):
        agent.start()
    world.cluster.wait_ready()
    wait_until(lambda: all(world.proxies.has_intermediate(caller, service) for service in ("web", "api")))
    world.wait_instances("c1", "c2")
    load.wait(100)
    assert load.failures == []
    assert echoes(stream)
    assert new_stream_works(world)


@run_on(WORKERS, *ALL_SIDES)
def test_every_change_of_an_intention_takes_effect(world):
    for action, status in (("deny", 403), ("allow", 200)) * 4:
        world.cluster.servers[0].intend("web", "api", action)
        world.cluster.servers[0].wait_for_proxies()
        assert {world.ask()[0] for _ in range(10)} == {status}
    assert world.web.request("DELETE", "/v1/connect/intentions/exact?source=web&destination=api")[0] == 200


@run_on(WORKERS, *ALL_SIDES)
def test_routes_of_config_entries_take_effect_and_their_removal_restores(world, load):
    """A neutral route with an answer of its own, and a split to a subset that a filter selects."""
    agent = world.web
    teapot = {
        "matches": [{"path": {"kind": "segment", "value": "/teapot"}}],
        "action": {"type": "DirectResponse", "status": 418, "body": "short and stout"},
    }
    rest = {"action": {"type": "Forward", "targets": [{"target": "api"}]}}
    entry = {"Kind": "service-traffic", "Name": "api", "Traffic": {"routes": {"hosts": [{"rules": [teapot, rest]}]}}}
    agent.put("/v1/config", entry)
    wait_until(lambda: get(agent.address, TO_API, path="/teapot/x") == (418, b"short and stout"))
    assert agent.request("DELETE", "/v1/config/service-traffic/api")[0] == 200
    wait_until(lambda: get(agent.address, TO_API, path="/teapot/x")[0] == 200)

    subsets = {"only": {"Filter": 'Node.Node == "c2"'}}
    agent.put("/v1/config", {"Kind": "service-resolver", "Name": "api", "Subsets": subsets})
    splits = [{"Weight": 100, "ServiceSubset": "only"}]
    agent.put("/v1/config", {"Kind": "service-splitter", "Name": "api", "Splits": splits})
    world.wait_instances("c2")
    assert agent.request("DELETE", "/v1/config/service-splitter/api")[0] == 200
    assert agent.request("DELETE", "/v1/config/service-resolver/api")[0] == 200
    world.wait_instances("c1", "c2")
    assert load.failures == []


@run_on(WORKERS, *ALL_SIDES)
def test_a_rate_limit_is_shared_by_all_workers_of_a_host(world):
    agent = world.web
    limit = {"RequestsPerSecond": 2, "RequestsMaxBurst": 5}
    limited = {"Kind": "service-defaults", "Name": "api", "Protocol": "http", "RateLimits": {"InstanceLevel": limit}}
    agent.put("/v1/config", limited)
    wait_until(lambda: 429 in {world.ask()[0] for _ in range(40)})
    time.sleep(2.5)  # both buckets are full again
    began = time.monotonic()
    passed = sum(world.ask()[0] == 200 for _ in range(60))
    assert passed <= 2 * (5 + 1 + 2 * (time.monotonic() - began))
    agent.put("/v1/config", {"Kind": "service-defaults", "Name": "api", "Protocol": "http"})
    wait_until(lambda: {world.ask()[0] for _ in range(40)} == {200})


@run_on(WORKERS, *ALL_SIDES)
def test_checks_and_exposed_paths_go_through_the_sidecar(world):
    agent = world.api_on[0]
    url = f"http://{agent.address}:{APP_PORT}/health"
    agent.put("/v1/agent/check/register", {"Name": "page", "ServiceID": "api", "HTTP": url, "Interval": "1s"})
    defaults = {"Kind": "service-defaults", "Name": "api", "Protocol": "http"}
    paths = [{"Path": "/metrics", "ListenerPort": 21400}]

    def page() -> dict:
        return json.loads(agent.get("/v1/agent/checks"))["page"]

    world.web.put("/v1/config", {**defaults, "Expose": {"Checks": True, "Paths": paths}})
    wait_until(lambda: page()["Status"] == "passing" and f":{page()['ExposedPort']}/health: 200" in page()["Output"])
    assert get(agent.address, page()["ExposedPort"], path="/other")[0] == 404
    assert get(agent.address, 21400, path="/metrics") == (200, agent.name.encode())
    assert get(agent.address, 21400, path="/health")[0] == 404
    world.web.put("/v1/config", defaults)
    wait_until(lambda: page()["ExposedPort"] == 0 and f":{APP_PORT}/health: 200" in page()["Output"])
    assert agent.request("PUT", "/v1/agent/check/deregister/page")[0] == 200


@run_on(WORKERS, *ALL_SIDES)
def test_a_deny_closes_matching_streams_and_leaves_other_traffic_alone(world, load, stream):
    world.cluster.clients[1].intend("web", "echo", "deny")
    assert stream.at_end()
    world.cluster.clients[1].wait_for_proxies()  # the next connection may reach another worker
    with socket.create_connection((world.web.address, TO_ECHO), DEADLINE_S) as refused:
        assert Peer(refused).at_end()
    world.cluster.clients[1].intend("web", "echo", "allow")
    wait_new_stream(world)
    load.wait(50)
    assert load.failures == []


def test_every_agent_reports_the_service_graph_and_recent_changes(world, load):
    """Also one that was away when it happened."""

    def edge(agent):
        edges = json.loads(agent.get("/v1/mesh/traffic?window=600&service=api"))["Edges"]
        return next((one for one in edges if one["Requests"] > 100), None)

    load.wait(100)
    for agent in (world.web, *world.cluster.servers):
        wait_until(lambda asked=agent: edge(asked))
    found = edge(world.web)
    assert (found["Source"], found["P99Ms"] > 0) == ("web", True)
    assert found["Failed"] < found["Requests"]  # other tests here have calls fail
    leader = world.cluster.leader()
    server = next(one for one in world.cluster.servers if one is not leader)
    server.kill()
    world.web.put("/v1/config", {"Kind": "service-defaults", "Name": "elsewhere", "Protocol": "http"})
    server.start()
    server.wait_ready()

    def changes():
        return {change["Subject"] for change in json.loads(server.get("/v1/mesh/history"))["Changes"]}

    wait_until(lambda: "service-defaults elsewhere" in changes(), why=lambda: str(changes()))
    world.web.request("DELETE", "/v1/config/service-defaults/elsewhere")


@run_on(*ALL_SIDES)
def test_an_application_that_dies_fails_no_request(world, load):
    """The callee's sidecar marks its 503, and the caller's sidecar retries at the other instance."""
    world.apps["c2"].stop()
    load.wait(100)
    world.apps["c2"].start()
    world.wait_instances("c1", "c2")
    assert load.failures == []


@run_on(WORKERS)  # an agent does not start Envoy
def test_a_killed_worker_is_replaced_and_serves_what_the_last_one_did(world):
    before = world.web.worker_pid()
    world.cluster.clients[0].kill_workers()
    wait_until(lambda: world.ask()[0] == 200)
    assert world.web.worker_pid() not in (0, before)
    assert new_stream_works(world)


@run_on(WORKERS)  # the test without servers kills Envoy
def test_an_instance_whose_worker_dies_fails_no_request(world, load):
    other = world.cluster.clients[1]
    before = other.worker_pid()
    other.kill_workers(before)
    load.wait(200)
    wait_until(lambda: other.worker_pid() not in (0, before))
    assert load.failures == []
    world.wait_instances("c1", "c2")


@run_on(WORKERS)
def test_workers_are_replaced_through_the_api_without_a_failed_request(world, load, stream):
    for agent in (world.web, world.cluster.clients[1]):
        before = {worker["Pid"] for worker in json.loads(agent.get("/v1/agent/proxy/workers"))}
        assert json.loads(agent.put("/v1/agent/proxy/replace-workers", None)) == {"Replaced": len(before)}
        after = {worker["Pid"] for worker in json.loads(agent.get("/v1/agent/proxy/workers"))}
        assert len(after) == len(before)
        assert not after & before
    load.wait(100)
    assert load.failures == []
    assert echoes(stream)
    assert new_stream_works(world)


@run_on(WORKERS, *ALL_SIDES)
def test_an_instance_that_leaves_gracefully_fails_no_request(world, load):
    other = world.cluster.clients[1]
    for service in ("api", "echo"):
        other.put(f"/v1/agent/service/deregister/{service}", None)
    load.wait(100)
    world.wait_instances("c1")
    assert load.failures == []
    world.register()


def test_an_agent_that_leaves_costs_no_request_and_its_own_host_still_calls_others(world, load):
    other = world.cluster.clients[1]
    for agent in (other, world.web):
        assert agent.leave() == 0
        load.wait(100)
        assert world.ask()[0] == 200  # the worker of the host that left is on its own now, outbound last
        agent.start()
        agent.wait_ready()
        world.wait_instances("c1", "c2")
        load.wait(100)
        assert load.failures == []


def test_a_killed_agents_worker_serves_on_and_the_next_agent_takes_it_over(world, load, stream):
    agent, worker = world.web, world.proxies.pid(world.web, "web")
    agent.kill()
    load.wait(200)
    assert new_stream_works(world)
    agent.start()
    agent.wait_ready()
    load.wait(100)
    assert world.proxies.pid(agent, "web") == worker
    assert load.failures == []
    assert echoes(stream)
    # What changes from now on reaches the old worker: its endpoints, and its own intentions.
    world.cluster.clients[1].put("/v1/agent/service/deregister/api", None)
    world.wait_instances("c1")
    assert load.failures == []
    world.register()
    world.cluster.servers[0].intend("*", "api", "deny")
    world.cluster.servers[0].wait_for_proxies()
    assert {world.ask()[0] for _ in range(10)} == {403}
    assert world.web.request("DELETE", "/v1/connect/intentions/exact?source=*&destination=api")[0] == 200
    world.wait_instances("c1", "c2")
    assert world.proxies.pid(agent, "web") == worker


@pytest.mark.usefixtures("retried_resets")  # one instance's sidecars crash under load
def test_sidecars_serve_open_and_new_connections_with_all_servers_down(world, load, stream):
    for server in world.cluster.servers:
        server.kill()
    load.wait(300)
    assert {get(world.web.address, TO_API)[0] for _ in range(20)} == {200}
    assert new_stream_works(world)
    assert echoes(stream)
    # Nor does an agent that starts knowing nothing, with nobody to ask, take anything from its worker.
    worker = world.proxies.pid(world.web, "web")
    world.web.kill()
    world.web.start()
    wait_until(lambda: world.web.get("/v1/agent/services"))
    load.wait(600)  # longer than it would take the agent to act on what it does not know
    assert new_stream_works(world)
    assert world.proxies.pid(world.web, "web") == worker
    # An agent that does know gives a new worker what the last one had, without the servers.
    world.proxies.crash(world.cluster.clients[1])
    load.wait(200)
    world.wait_instances("c1", "c2")
    wait_new_stream(world)
    for server in world.cluster.servers:
        server.start()
    world.cluster.wait_ready()
    load.wait(100)
    assert load.failures == []
    world.cluster.servers[1].intend("web", "api", "deny")
    wait_until(lambda: world.ask()[0] == 403)
    assert world.web.request("DELETE", "/v1/connect/intentions/exact?source=web&destination=api")[0] == 200
    world.wait_instances("c1", "c2")


def test_all_processes_stop_in_time_and_log_no_traceback(tmp_path):
    with meshed(tmp_path, "-proxy-workers=1", servers=1, clients=1) as world:
        wait_new_stream(world)
        world.cluster.stop()
