"""No call reaches an instance that its checks or its tags exclude, whichever agent is down."""

import json
import socket
from collections import Counter
from contextlib import ExitStack, closing

import pytest

from tests.e2e.echo_services import Shown
from tests.support.agents.processes import cluster_of, wait_until
from tests.support.peers import http2_peers
from tests.support.peers.socket_peers import TIMEOUT_S, Application, Load, get

pytestmark = pytest.mark.extended

PORTS = {"http": 8080, "grpc": 8081, "tcp": 8082}  # each service is named after its protocol
ROLE_PORT, UPSTREAM_OFFSET, SIDECAR_OFFSET = 8090, 1000, 13000
FAILED = ""
CALLS = 8  # of each protocol


class Instance:
    """The three applications of a host, and the endpoint that reports their role."""

    def __init__(self, agent, stack, *, is_primary):
        self.agent, self.name, address = agent, agent.name, agent.address
        self.role = Shown(address, ROLE_PORT, agent.name)
        self.set_role(is_primary=is_primary)
        stack.callback(self.role.server_close)
        stack.callback(self.role.shutdown)
        stack.callback(Application(address, PORTS["http"], name=agent.name).stop)
        stack.callback(Application(address, PORTS["tcp"], name=agent.name, kind="greeter").stop)
        listener = stack.enter_context(socket.create_server((address, PORTS["grpc"])))
        headers = [*http2_peers.OK, http2_peers.GRPC]
        http2_peers.App(listener, lambda _request: (headers, [agent.name.encode()], http2_peers.GOOD))

    def set_role(self, *, is_primary):
        self.role.status = 200 if is_primary else 503

    def register(self, **fields):
        check = {"HTTP": f"http://{self.agent.address}:{ROLE_PORT}/primary", "Interval": "1s"}
        for name, port in PORTS.items():
            sidecar = {"Port": port + SIDECAR_OFFSET, "Proxy": {"LocalServiceAddress": self.agent.address}}
            body = {"Name": name, "Port": port, "Check": check, "Connect": {"SidecarService": sidecar}}
            self.agent.put("/v1/agent/service/register", body | fields)


class Caller:
    def __init__(self, agent):
        self.agent = agent
        for name in PORTS:
            agent.put("/v1/config", {"Kind": "service-defaults", "Name": name, "Protocol": name})
        upstreams = {name: port + UPSTREAM_OFFSET for name, port in PORTS.items()}
        agent.register("web", 8000, sidecar_port=21000, upstreams=upstreams)

    def select_by_tag(self):
        for name in PORTS:
            subsets = {"primary": {"Filter": '"primary" in Service.Tags'}}
            entry = {"Kind": "service-resolver", "Name": name, "Subsets": subsets, "DefaultSubset": "primary"}
            self.agent.put("/v1/config", entry)

    def call(self, protocol):
        """Return the name of the instance that has responded."""
        address = self.agent.address, PORTS[protocol] + UPSTREAM_OFFSET
        try:
            if protocol == "http":
                status, body = get(*address)
                return body.decode() if status == 200 else FAILED
            if protocol == "grpc":
                with closing(http2_peers.connect(*address)) as client:
                    return bytes(client.answer(client.call()).body).decode()
            with socket.create_connection(address, TIMEOUT_S) as sock:
                return sock.recv(100).decode()
        except OSError:
            return FAILED

    def responders(self):
        return Counter((protocol, self.call(protocol)) for protocol in PORTS for _ in range(CALLS))

    def wait_for(self, name):
        """Wait until all calls reach this instance, and verify that the next ones do too."""
        wanted = {(protocol, name): CALLS for protocol in PORTS}
        wait_until(lambda: self.responders() == wanted, interval_s=0.3, why=lambda: repr(self.responders()))
        assert self.responders() == wanted


@pytest.fixture
def stack():
    with ExitStack() as made:
        yield made


def start_cluster(stack, folder, clients):
    settings = {"leave_on_terminate": False}
    cluster = stack.enter_context(cluster_of(folder, "-proxy-workers=1", servers=1, clients=clients, settings=settings))
    cluster.servers[0].store_defaults()
    return *cluster.servers, *cluster.clients


def wait_until_failed(observer, agent):
    path = f"/v1/health/node/{agent.name}"
    wait_until(lambda: any(check["Status"] == "critical" for check in serf_checks(observer.get(path))))


def serf_checks(body):
    return [check for check in json.loads(body) if check["CheckID"] == "serfHealth"]


@pytest.mark.parametrize("stop", ["kill", "freeze"])
def test_calls_follow_a_check_that_moves_while_an_agent_is_down(stack, tmp_path, stop):
    server, client = start_cluster(stack, tmp_path, clients=1)
    first, second = Instance(client, stack, is_primary=True), Instance(server, stack, is_primary=False)
    caller = Caller(server)
    for instance in (first, second):
        instance.register()
    caller.wait_for(first.name)

    getattr(client, stop)()
    wait_until_failed(server, client)
    caller.wait_for(first.name)
    first.set_role(is_primary=False)
    caller.wait_for(FAILED)
    second.set_role(is_primary=True)
    caller.wait_for(second.name)
    second.set_role(is_primary=False)
    caller.wait_for(FAILED)
    first.set_role(is_primary=True)
    caller.wait_for(first.name)

    client.start() if stop == "kill" else client.thaw()
    wait_until(lambda: json.loads(server.get("/v1/health/connect/tcp?passing")))
    caller.wait_for(first.name)


def test_an_instance_with_a_ttl_check_gets_no_calls_once_its_agent_has_failed(stack, tmp_path):
    server, client = start_cluster(stack, tmp_path, clients=1)
    instance, caller = Instance(client, stack, is_primary=True), Caller(server)
    instance.register(Check={"TTL": "1h", "Status": "passing"})
    caller.wait_for(instance.name)

    client.kill()
    caller.wait_for(FAILED)
    server.kill()  # the caller now tries every instance that can decide
    caller.wait_for(FAILED)


def test_calls_follow_a_check_that_moves_without_a_server(stack, tmp_path):
    server, own, other = start_cluster(stack, tmp_path, clients=2)
    first, second = Instance(own, stack, is_primary=True), Instance(other, stack, is_primary=False)
    caller = Caller(own)
    for instance in (first, second):
        instance.register()
    caller.wait_for(first.name)
    own.wait_for_proxies()

    server.stop()
    first.set_role(is_primary=False)
    second.set_role(is_primary=True)
    caller.wait_for(second.name)
    second.set_role(is_primary=False)
    caller.wait_for(FAILED)
    second.set_role(is_primary=True)
    caller.wait_for(second.name)
    other.put("/v1/agent/maintenance?enable=true", None)
    caller.wait_for(FAILED)


def test_a_caller_without_its_agent_does_not_reach_the_former_holder_of_a_tag(stack, tmp_path):
    server, client = start_cluster(stack, tmp_path, clients=1)
    instance, caller = Instance(server, stack, is_primary=True), Caller(client)
    caller.select_by_tag()
    instance.register(Tags=["primary"])
    caller.wait_for(instance.name)

    client.kill()
    caller.wait_for(instance.name)
    instance.register(Tags=["replica"])
    caller.wait_for(FAILED)
    instance.register(Tags=["primary"])
    caller.wait_for(instance.name)


def with_roles(stack, folder):
    """Return a server, a caller by the tag, the primary and its replica. Their checks always pass."""
    server, *hosts, client = start_cluster(stack, folder, clients=3)
    caller, instances = Caller(client), [Instance(host, stack, is_primary=True) for host in hosts]
    caller.select_by_tag()
    for instance, tag in zip(instances, ("primary", "replica"), strict=True):
        instance.register(Tags=[tag])
        instance.agent.wait_for_proxies()
    caller.wait_for(instances[0].name)
    return server, caller, *instances


def test_calls_follow_a_tag_that_moves_without_a_server(stack, tmp_path):
    server, caller, old, new = with_roles(stack, tmp_path)
    server.kill()
    old.register(Tags=["replica"])
    new.register(Tags=["primary"])
    caller.wait_for(new.name)


def test_a_connection_leaves_a_primary_whose_agent_has_failed_once_another_has_the_tag(stack, tmp_path):
    _server, caller, old, new = with_roles(stack, tmp_path)
    session = stack.enter_context(socket.create_connection((caller.agent.address, PORTS["tcp"] + UPSTREAM_OFFSET), 60))
    assert session.recv(100).decode() == old.name
    old.agent.kill()
    new.register(Tags=["primary"])
    with pytest.raises(ConnectionResetError):
        session.recv(100)
    caller.wait_for(new.name)


@pytest.mark.parametrize("replaces_workers", [False, True], ids=["restart", "upgrade"])
def test_a_restart_of_the_only_server_fails_no_call_to_its_sole_instance(
    stack, tmp_path, monkeypatch, replaces_workers
):
    server, client = start_cluster(stack, tmp_path, clients=1)
    instance, caller = Instance(server, stack, is_primary=True), Caller(client)
    instance.register()
    caller.wait_for(instance.name)
    client.wait_for_proxies()

    with Load(client.address, PORTS["http"] + UPSTREAM_OFFSET, requests_per_s=100, backs_off=True) as load:
        server.stop()
        client.kill()  # so that every call has a condition, also once the server is back
        load.wait(100)
        if replaces_workers:
            monkeypatch.setenv("OTEL_SERVICE_NAME", "another build")
        server.start()
        server.wait_ready()
        wait_until(lambda: json.loads(server.get("/v1/health/connect/http?passing")))
        load.wait(400)
        assert caller.responders() == {(protocol, instance.name): CALLS for protocol in PORTS}
    assert load.failures == []
    assert ("will be replaced" in server.log.read_text()) == replaces_workers
