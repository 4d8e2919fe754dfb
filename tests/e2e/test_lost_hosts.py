"""A host vanishes from the network, and the clients that wait for it notice, unless they have nowhere else to go."""

import json
from contextlib import ExitStack, suppress

import dns.message
import dns.query
import pytest
from click.testing import CliRunner

from agent.cli.main import cli
from mesh.http2.frames import GOAWAY, HEADERS
from tests.support.agents.processes import AgentProcess, wait_until
from tests.support.host.deadlines import DEADLINE_S
from tests.support.host.namespaces import hosts, needs_namespaces
from tests.support.peers import http2_peers
from tests.support.peers.socket_peers import Application, Peer

pytestmark = [pytest.mark.extended, needs_namespaces]

APPLICATION_USER = 1000  # not root, who runs the agents
DNS_PORT, QUEUE_UPSTREAM_PORT, GATEWAY_PORT = 8600, 9000, 9001
PORTS = {"db": 5432, "api": 8081, "store": 3306, "sole": 6379, "queue": 5672}
WATCH = b"/shop.Cart/Watch"


class Node:
    """An agent on its host. The applications listen on loopback, so every call to them passes through sidecars."""

    def __init__(self, name, folder, host, stack, *flags):
        self.host, self._stack = host, stack
        settings = {"connect": {"auto_sidecars": [f"{service}=root" for service in PORTS]}}
        flags = "-proxy-workers=1", "-retry-interval=1s", f"-dns-port={DNS_PORT}", *flags
        self.agent = AgentProcess(name, folder, *flags, settings=settings)
        self.agent.address = host.address
        stack.callback(self.agent.kill_workers)
        stack.callback(self.agent.kill)
        with host.entered():
            self.agent.start()

    def register(self, service, *tags):
        self.agent.put("/v1/agent/service/register", {"Name": service, "Port": PORTS[service], "Tags": tags})

    def serve_tcp(self, service, *tags):
        with self.host.entered():
            self._stack.callback(Application("127.0.0.1", PORTS[service], kind="tcp").stop)
        self.register(service, *tags)

    def serve_grpc(self, service, *tags):
        def respond(request):
            trailers = None if request[b":path"] == WATCH else http2_peers.GOOD
            return [*http2_peers.OK, http2_peers.GRPC], [request["body"]], trailers

        listener = self._stack.enter_context(self.host.listen("127.0.0.1", PORTS[service]))
        listener.settimeout(None)
        http2_peers.App(listener, respond)
        self.register(service, *tags)

    def expose_primary(self, service):
        subsets = {"primary": {"Filter": '"primary" in Service.Tags'}}
        resolver = {"Kind": "service-resolver", "Name": service, "Subsets": subsets, "DefaultSubset": "primary"}
        listener = {"Port": GATEWAY_PORT, "Protocol": "tcp", "Services": [{"Name": service}]}
        for entry in (resolver, {"Kind": "ingress-gateway", "Name": "edge", "Listeners": [listener]}):
            self.agent.put("/v1/config", entry)
        gateway = {"Kind": "ingress-gateway", "Name": "edge", "Address": self.host.address, "Port": GATEWAY_PORT + 1}
        self.agent.put("/v1/agent/service/register", gateway)

    def passing(self, service):
        return json.loads(self.agent.get(f"/v1/health/connect/{service}?passing") or b"[]")

    def resolve(self, name):
        def addresses():
            response = dns.query.udp(dns.message.make_query(name, "A"), self.host.address, DEADLINE_S, DNS_PORT)
            return [record.address for records in response.answer for record in records]

        return wait_until(addresses, timeout_s=DEADLINE_S, interval_s=0.2)[0]

    def open(self, start, address, port):
        """Return the result of `start` for the first connection on which it succeeds."""

        def attempt():
            with suppress(OSError, AssertionError):
                return start(self._stack.enter_context(self.host.connect(address, port, user_id=APPLICATION_USER)))
            return None

        return wait_until(attempt, timeout_s=DEADLINE_S, interval_s=0.2, why=self.agent.log.read_text)


def session(sock):
    peer = Peer(sock)
    peer.send(b"x")
    assert peer.read(1) == b"x"
    return peer


def idle_client(sock):
    client = http2_peers.Client(sock)
    assert client.answer(client.call()).grpc_status == b"0"
    return client


def stream(sock):
    client = idle_client(sock)
    response = client.answers[client.call(WATCH)]
    while not response.body:
        assert not client.closed
        assert not response.ended
        client.events()
    return client


def accept_session(listener):
    """Return the first connection with data. A check sends nothing."""
    while not (sock := listener.accept()[0]).recv(1):
        sock.close()
    return sock


def wait_for_frames(client, *kinds):
    """Read until frames of all these types have arrived. The h2 library rejects any frame after a GOAWAY."""
    peer, missing = Peer(client.sock), set(kinds)
    peer.sock.settimeout(DEADLINE_S)
    while missing:
        header = peer.read(9)
        peer.read(int.from_bytes(header[:3]))
        missing.discard(header[3])


def test_connections_to_a_lost_host_close_unless_it_had_the_only_instance(tmp_path):
    with hosts(3) as made, made[0].entered(), ExitStack() as stack:
        caller = Node("caller", tmp_path, made[0], stack, "-server", "-bootstrap-expect=1")
        join = f"-retry-join={caller.host.address}"
        lost, other = Node("lost", tmp_path, made[1], stack, join), Node("other", tmp_path, made[2], stack, join)
        for node in (caller, lost, other):
            node.agent.wait_ready()
        caller.agent.store_defaults()
        caller.agent.put("/v1/config", {"Kind": "service-defaults", "Name": "api", "Protocol": "grpc"})
        caller.agent.register("web", 8080, sidecar_port=21000, proxy={"mode": "transparent"})
        lost.agent.register("web", 8080, sidecar_port=21100, upstreams={"queue": QUEUE_UPSTREAM_PORT})
        lost.serve_tcp("db", "primary")
        lost.serve_tcp("store", "primary")
        lost.serve_tcp("sole")
        lost.serve_grpc("api", "primary")
        queue = stack.enter_context(other.host.listen("127.0.0.1", PORTS["queue"]))
        queue.settimeout(DEADLINE_S)
        other.register("queue")
        other.expose_primary("store")
        redirect = ["redirect-traffic", f"-http-addr={caller.agent.url}", "-service=web"]
        wait_until(lambda: CliRunner().invoke(cli, redirect).exit_code == 0, timeout_s=DEADLINE_S, interval_s=0.2)

        def open_all(start, service):
            """Connect by name, by tag and at the dialed address."""
            names = f"{service}.virtual.consul", f"primary.{service}.virtual.consul"
            addresses = (*map(caller.resolve, names), lost.host.address)
            return [caller.open(start, address, PORTS[service]) for address in addresses]

        sessions = open_all(session, "db")
        caller.agent.put("/v1/agent/proxy/replace-workers", None)  # those stay with the replaced worker
        sessions += open_all(session, "db")
        sessions.append(caller.open(session, other.host.address, GATEWAY_PORT))
        by_name, by_tag, dialed = open_all(stream, "api")
        idle = caller.open(idle_client, lost.host.address, PORTS["api"])
        sole = [
            caller.open(session, one, PORTS["sole"])
            for one in (caller.resolve("sole.virtual.consul"), lost.host.address)
        ]
        wait_until(lambda: lost.passing("queue"), timeout_s=DEADLINE_S)
        caller.agent.wait_for_proxies()
        stack.enter_context(lost.host.connect(lost.host.address, QUEUE_UPSTREAM_PORT)).sendall(b"x")
        consumer = Peer(stack.enter_context(accept_session(queue)))
        other.serve_tcp("db", "replica")
        other.serve_tcp("store", "replica")
        other.serve_grpc("api", "replica")
        replicated = "db", "store", "api", "web"
        wait_until(lambda: all(len(caller.passing(name)) == 2 for name in replicated), timeout_s=DEADLINE_S)
        caller.agent.wait_for_proxies()

        lost.host.set_link(is_connected=False)
        for peer in (*sessions[3:], *sole):  # the others are idle
            peer.send(b"y")
        for peer in (*sessions, consumer):
            peer.sock.settimeout(DEADLINE_S)
            assert peer.was_reset()
        wait_for_frames(by_name, HEADERS)  # the trailers, which the application never sends
        wait_for_frames(by_tag, HEADERS)
        wait_for_frames(dialed, HEADERS, GOAWAY)
        wait_for_frames(idle, GOAWAY)

        lost.host.set_link(is_connected=True)
        for peer in sole:
            peer.sock.settimeout(DEADLINE_S)
            assert peer.read(1) == b"y"
