"""When a command returns, the next call sees its change. PROPAGATION_ROUNDS sets how often each test checks that."""

import json
import os
import socket
from contextlib import closing, suppress

import pytest

from tests.e2e.commands import run_mesh
from tests.support.agents.meshed_cluster import APP_PORT, TO_API, TO_ECHO, meshed
from tests.support.agents.processes import wait_until
from tests.support.agents.proxies import BOTH, WORKERS
from tests.support.agents.proxy_fixtures import run_on
from tests.support.envoy.envoys import DEFAULT_DRAIN_S
from tests.support.host.deadlines import DEADLINE_S
from tests.support.peers.socket_peers import Application, get

ROUNDS = range(int(os.environ.get("PROPAGATION_ROUNDS", "4")))
EDGE_PORT = 8800
STRICT = {"MESH_WAIT": f"{DEADLINE_S}s", "MESH_STRICT_WAIT": "true"}


@pytest.fixture(scope="module")
def world(tmp_path_factory, proxies):
    """`web` on c1 calls `api` on c1 and c2, and `echo` on c2. A follower, which has no stream, runs the gateway."""
    settings = {"gossip_lan": {"suspicion_mult": 64}, **proxies.agent_settings()}  # a frozen host stays alive
    if proxies.name != WORKERS:
        proxies.envoys.drain_s = DEFAULT_DRAIN_S  # each deny starts a drain, whose end resets pooled connections
    with meshed(tmp_path_factory.mktemp("propagation"), servers=2, proxies=proxies, settings=settings) as made:
        leader = made.cluster.leader()
        edge = made.edge = next(one for one in made.cluster.servers if one is not leader)
        edge.put("/v1/config", ingress("test"))
        config = {"owner": "external"} if proxies.name == BOTH else {}
        gateway = {"Kind": "ingress-gateway", "Name": "edge", "Address": edge.address, "Proxy": {"Config": config}}
        edge.put("/v1/agent/service/register", gateway | {"Port": EDGE_PORT + 2})
        if proxies.name == BOTH:
            proxies.envoys.run([(edge, "edge")])
        edge.wait_for_proxies()
        yield made


@pytest.fixture(autouse=True)
def _strict(monkeypatch):
    for name, value in STRICT.items():
        monkeypatch.setenv(name, value)


def ingress(*hosts):
    listeners = [
        {"Port": EDGE_PORT, "Protocol": "http", "Services": [{"Name": "api", "Hosts": hosts}]},
        {"Port": EDGE_PORT + 1, "Protocol": "tcp", "Services": [{"Name": "echo"}]},
    ]
    return {"Kind": "ingress-gateway", "Name": "edge", "Listeners": listeners}


def write(agent, entry):
    run_mesh(agent, "config", "write", "-", stdin=json.dumps(entry))


def is_served(service, address, port):
    if service == "api":
        return {200: True, 403: False}[get(address, port)[0]]
    with socket.create_connection((address, port), DEADLINE_S) as sock, suppress(ConnectionError):
        sock.sendall(b"!")
        return sock.recv(1) == b"!"
    return False


@pytest.mark.parametrize(
    ("source", "service", "port"),
    [("web", "api", TO_API), ("web", "echo", TO_ECHO), ("edge", "api", EDGE_PORT), ("edge", "echo", EDGE_PORT + 1)],
)
def test_the_next_call_sees_an_intention(world, source, service, port):
    agents = world.cluster.agents
    for number in ROUNDS:
        for action in ("-deny", "-allow"):
            run_mesh(agents[number % len(agents)], "intention", "create", "-replace", action, source, service)
            assert is_served(service, getattr(world, source).address, port) == (action == "-allow"), (number, action)


def test_the_next_call_sees_a_split_to_a_new_subset(world):
    for number in ROUNDS:
        node, subset = ("c1", "c2")[number % 2], f"s{number}"
        resolver = {
            "Kind": "service-resolver",
            "Name": "api",
            "Subsets": {subset: {"Filter": f'Node.Node == "{node}"'}},
        }
        splitter = {"Kind": "service-splitter", "Name": "api", "Splits": [{"Weight": 100, "ServiceSubset": subset}]}
        entries = "\n---\n".join(map(json.dumps, (resolver, splitter)))
        run_mesh(world.cluster.clients[1], "apply", "-f", "-", stdin=entries)
        assert [world.ask(), get(world.edge.address, EDGE_PORT)] == [(200, node.encode())] * 2, number
    run_mesh(world.web, "delete", "-f", "-", stdin=entries)


def test_the_next_call_sees_a_route_to_a_new_service(world, tmp_path):
    host, file = world.cluster.clients[1], tmp_path / "service.json"
    application = Application(host.address, APP_PORT + 9, name="new")
    for number in ROUNDS:
        name, sidecar = f"new{number}", {"port": 22000 + number, "proxy": {"local_service_address": host.address}}
        write(host, {"Kind": "service-defaults", "Name": name, "Protocol": "http"})
        file.write_text(
            json.dumps({"service": {"name": name, "port": APP_PORT + 9, "connect": {"sidecar_service": sidecar}}})
        )
        run_mesh(host, "services", "register", str(file))
        route = {"Match": {"HTTP": {"PathExact": f"/{name}"}}, "Destination": {"Service": name}}
        write(host, {"Kind": "service-router", "Name": "api", "Routes": [route]})
        for caller in ((world.web.address, TO_API), (world.edge.address, EDGE_PORT)):
            assert get(*caller, path=f"/{name}") == (200, b"new"), caller
        run_mesh(host, "services", "deregister", str(file))
        assert get(world.web.address, TO_API, path=f"/{name}")[0] == 503
    application.stop()


def test_the_next_call_sees_a_published_host(world):
    for number in ROUNDS:
        write(world.web, ingress("test", f"site{number + 1}.example"))
        statuses = [get(world.edge.address, EDGE_PORT, host=f"site{one}.example")[0] for one in (number + 1, number)]
        assert statuses == [200, 404]


def test_an_instance_in_maintenance_gets_no_further_call(world):
    for _ in ROUNDS:
        run_mesh(world.cluster.clients[1], "maint", "-enable", "-service=api")
        assert {world.ask() for _ in range(6)} == {(200, b"c1")}
        run_mesh(world.cluster.clients[1], "maint", "-disable", "-service=api")


@run_on(WORKERS)
def test_a_frozen_host_is_named_and_fails_only_a_strict_wait(world, monkeypatch):
    frozen, command = world.cluster.clients[1], ("intention", "create", "-replace")
    frozen.freeze()
    try:
        assert run_mesh(world.web, *command, "-wait=0", "other", "echo").stderr.count("in effect") == 0
        monkeypatch.delenv("MESH_STRICT_WAIT")
        wait_until(
            lambda: "not yet in effect on c2." in run_mesh(world.web, *command, "-wait=1s", "other", "echo").stderr
        )
        run_mesh(world.web, *command, "-wait=100ms", "-strict-wait", "other", "echo", status=3)
    finally:
        frozen.thaw()
    run_mesh(world.web, "intention", "delete", "-strict-wait", "other", "echo")


@run_on(WORKERS)
def test_a_host_that_cannot_apply_the_change_is_named_with_its_proxy(world):
    entry = ingress("test")
    with closing(socket.create_server((world.edge.address, EDGE_PORT + 5))):
        entry["Listeners"][1]["Port"] = EDGE_PORT + 5
        result = run_mesh(world.web, "config", "write", "-", stdin=json.dumps(entry), status=3)
    assert f"edge on {world.edge.name}: it cannot listen on one of its ports" in result.stderr
    write(world.web, ingress("test"))


@run_on(WORKERS)
def test_a_deregistered_gateway_has_closed_its_ports(world):
    entry = ingress("test") | {"Name": "brief"}
    write(world.web, entry)
    gateway = {"Kind": "ingress-gateway", "Name": "brief", "Address": world.web.address, "Port": EDGE_PORT + 2}
    world.web.put("/v1/agent/service/register", gateway)
    world.web.wait_for_proxies()
    assert is_served("api", world.web.address, EDGE_PORT)
    run_mesh(world.web, "services", "deregister", "-id=brief")
    with pytest.raises(ConnectionRefusedError):
        get(world.web.address, EDGE_PORT)
