"""A container calls the primary of two units, which register themselves in the order that Patroni does."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest

from tests.e2e.workload_world import World
from tests.support.agents.processes import wait_until
from tests.support.host.namespaces import hosts, needs_namespaces
from tests.support.peers.socket_peers import Application

pytestmark = needs_namespaces

PRIMARY, REPLICA = "primary.api.virtual.consul", "replica.api.virtual.consul"


class Member:
    """A unit of the service `api` on the server. It greets each client with its name."""

    def __init__(self, world, name, port, stack):
        self.root, self.host, self.name, self.port = world.server, world.server_host, name, port
        self.listen()
        stack.callback(self.stop)
        self.root.enroll(name, "api", Ports=[port], Process="1")

    def listen(self):
        with self.host.entered():
            self.application = Application("127.0.0.1", self.port, name=self.name, kind="greeter")

    def stop(self):
        with suppress(OSError):
            self.application.stop()

    def register(self, tag):
        service = {"ID": f"api-{self.name}", "Name": "api", "Port": self.port, "Tags": [tag]}
        self.root.call("PUT", "/v1/agent/service/register", service)
        self.root.call("GET", "/v1/mesh/propagation")

    def deregister(self):
        self.root.call("PUT", f"/v1/agent/service/deregister/api-{self.name}")
        self.root.call("GET", "/v1/mesh/propagation")


def is_served(world):
    with suppress(OSError):
        return PRIMARY in world.client.send("GET", "/v1/agent/workloads")[1]
    return False


def test_connections_follow_the_primary(tmp_path):
    with hosts(4) as made, made[-1].entered(), ExitStack() as stack, ThreadPoolExecutor() as pool:
        world = World(tmp_path, made[:-1], stack)
        one, two = Member(world, "one", 7001, stack), Member(world, "two", 7002, stack)
        one.register("primary")
        two.register("replica")
        wait_until(lambda: is_served(world), why=lambda: str(world.server.call("GET", "/v1/health/connect/api")))
        names = world.client.workloads()["shop-web-1"]["Hosts"]

        def connect(name):
            sock = stack.enter_context(world.web.connect(names[name], 5432))
            sock.settimeout(30)
            return sock

        def reached(name):
            return connect(name).recv(100)[:3]

        assert (reached(PRIMARY), reached(REPLICA)) == (b"one", b"two")

        one.stop()  # a switchover
        waiting = [pool.submit(reached, PRIMARY)]
        one.deregister()
        one.listen()  # as a replica that has not registered yet
        waiting.append(pool.submit(reached, PRIMARY))
        with pytest.raises(TimeoutError):
            waiting[-1].result(timeout=0.5)
        assert not world.client.workloads()["shop-web-1"]["Unavailable"].count([names[PRIMARY], 0])
        two.register("primary")
        assert [call.result() for call in waiting] == [b"two"] * 2
        one.register("replica")

        session = connect(PRIMARY)
        assert session.recv(100).startswith(b"two")
        world.server.call("PUT", "/v1/agent/workload/two/drain")  # a restart of the primary's unit
        assert "holding new calls" not in world.server.agent.log.read_text()
        one.register("primary")
        two.register("replica")
        with pytest.raises(ConnectionResetError):
            session.recv(100)
        assert reached(PRIMARY) == b"one"

        world.server.agent.kill()
        world.client.agent.kill()
        with world.client_host.entered():
            world.client.agent.start()
        wait_until(lambda: is_served(world))
        assert world.client.workloads()["shop-web-1"]["Hosts"][PRIMARY] == names[PRIMARY]
