"""One agent without privileges serves sidecars in other network namespaces, which stand for pods."""

import contextlib
import json
import os
import signal
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from agent.cli.main import cli
from mesh.kubernetes.cni.rules import node_rules, sidecar_rules
from mesh.kubernetes.settings import Exclusions
from mesh.kubernetes.workload import INBOUND_PORT, OUTBOUND_PORT, Workload, WorkloadPort, WorkloadService
from tests.support.agents.brokers import BrokerProcess, UnprivilegedAgent
from tests.support.agents.processes import wait_until
from tests.support.host.namespaces import Host, hosts, needs_namespaces
from tests.support.peers.socket_peers import Application, Peer, get

pytestmark = needs_namespaces

PORT, PROXY_PORT, UPSTREAM_PORT = 8080, 20000, 9191  # the same in every pod
WAIT_S = 60.0
FIRST_RULES = Path(__file__).with_name("first_rules.nft")


class Node:
    """An agent and its broker, like one pod of the DaemonSet."""

    def __init__(self, name: str, folder: Path, host: Host, *flags: str) -> None:
        self.host = host
        self.broker = BrokerProcess(folder / f"{name}.sock", folder / "brokers")
        self.agent = UnprivilegedAgent(name, folder, *flags, settings={"netns_broker": str(self.broker.path)})
        self.agent.address = host.address

    def start(self) -> None:
        with self.host.entered():
            self.agent.start()
            self.broker.start()
        self.agent.wait_ready()

    def kill(self) -> None:
        self.agent.kill()
        self.agent.kill_workers()
        self.broker.kill()

    def register(self, name: str, pod: Host, *, address: str = "") -> None:
        proxy = {
            "mode": "transparent",
            "local_service_address": address or pod.address,
            "upstreams": [{"destination_name": "api", "local_bind_port": UPSTREAM_PORT}],
            "config": {"network_namespace": name},
        }
        check = {"http": f"http://{address or pod.address}:{PORT}/", "interval": "1m", "status": "passing"}
        connect = {"sidecar_service": {"port": PROXY_PORT, "proxy": proxy}}
        body = {"name": name, "address": pod.address, "port": PORT, "check": check, "connect": connect}
        self.agent.put("/v1/agent/service/register", body)

    def listeners(self, name: str) -> list[dict[str, object]]:
        """Return the listeners of a sidecar that have a socket, once for each worker."""
        found = json.loads(self.agent.get(f"/v1/agent/proxy/config?service={name}") or "{}")
        return [
            one for worker in found.get("Workers", ()) for one in worker["Listeners"] if one["Direction"] != "virtual"
        ]

    def wait(self, condition) -> None:
        wait_until(condition, timeout_s=WAIT_S, why=self.agent.log.read_text)


class World:
    """The pods `web` and `api`, a host outside the mesh, and two nodes of which the first runs."""

    def __init__(self, folder: Path, made: list[Host]) -> None:
        first, second, self.web, self.api, self.outside = made
        self.node = Node("old", folder, first, "-server", "-bootstrap-expect=1")
        self.successor = Node("new", folder, second, f"-retry-join={first.address}")
        self.pods = {"web": self.web, "api": self.api}
        self.applications: list[Application] = []

    def start(self) -> None:
        self.node.start()
        self.node.agent.put("/v1/config", {"Kind": "service-defaults", "Name": "api", "Protocol": "http"})
        self.serve(self.outside, self.outside.address, "outside")
        for name, pod in self.pods.items():
            self.serve(pod, pod.address, name)
            redirect(pod, FIRST_RULES.read_text())  # as after an upgrade
            self.node.broker.add(name, pod.namespace)
            self.node.register(name, pod)
        self.node.wait(self.is_served)
        assert "ERROR" not in self.node.agent.log.read_text()

    def serve(self, host: Host, address: str, name: str) -> None:
        with host.entered():
            self.applications.append(Application(address, PORT, name=name))

    def close(self) -> None:
        self.node.kill()
        self.successor.kill()
        for application in self.applications:
            application.stop()

    def is_served(self) -> bool:
        return ask(self.web, "127.0.0.1", UPSTREAM_PORT) == (200, b"api")


def redirect(pod: Host, script: str = "") -> None:
    service = WorkloadService("any", PROXY_PORT, ports=(WorkloadPort("", PORT, PORT),))
    script = script or node_rules(Workload("uid", "default", "pod", "default", services=(service,)))
    with pod.entered():
        subprocess.run(["nft", "-f", "-"], input=script, text=True, check=True, timeout=10)


def ask(caller: Host, address: str, port: int) -> tuple[int, bytes]:
    """Return the status and body of a request on a new connection. The status is 0 if there is no response."""
    try:
        with caller.connect(address, port) as sock:
            return get(address, port, peer=Peer(sock))
    except (OSError, AssertionError) as error:
        return 0, repr(error).encode()


def is_listening(pod: Host) -> bool:
    try:
        pod.connect("127.0.0.1", OUTBOUND_PORT).close()
    except ConnectionRefusedError:
        return False
    except ConnectionResetError:
        pass  # the connection was established, and ended before `connect` returned
    return True


def open_sockets(pod: Host) -> int:
    """Return the number of sockets that processes have open in a pod, even those that are not bound."""
    with pod.entered():
        lines = Path("/proc/thread-self/net/sockstat").read_text().split()
    return int(lines[lines.index("used") + 1])


@contextlib.contextmanager
def steady_calls(world: World) -> Iterator[list[tuple[int, bytes]]]:
    """Call `api` from `web` on new connections during the block, and collect the results."""
    results: list[tuple[int, bytes]] = []
    ended = threading.Event()

    def call() -> None:
        while not ended.wait(0.01):
            results.append(ask(world.web, "127.0.0.1", UPSTREAM_PORT))

    thread = threading.Thread(target=call)
    thread.start()
    try:
        yield results
        count = len(results)
        wait_until(lambda: len(results) >= count + 20)
    finally:
        ended.set()
        thread.join()


@contextlib.contextmanager
def running_world(folder: Path) -> Iterator[World]:
    with hosts(5) as made, made[-1].entered():
        built = World(folder, made)
        try:
            built.start()
            yield built
        finally:
            built.close()


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    with running_world(tmp_path_factory.mktemp("netns")) as built:
        yield built


@pytest.fixture
def own_world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    """A world for a test that ends the agent or the broker."""
    with running_world(tmp_path_factory.mktemp("netns")) as built:
        yield built


def test_pods_use_the_same_ports_and_call_each_other_with_mtls(world: World) -> None:
    logged = len(world.node.agent.log.read_text())
    (instance,) = json.loads(world.node.agent.get("/v1/health/connect/api"))
    virtual = instance["Service"]["TaggedAddresses"]["consul-virtual"]["Address"]
    world.node.wait(lambda: ask(world.web, virtual, 80) == (200, b"api"))
    assert ask(world.outside, world.api.address, PORT)[0] == 0
    shown = CliRunner().invoke(cli, ["proxy-config", "listeners", f"-http-addr={world.node.agent.url}"])
    assert f"127.0.0.1:{OUTBOUND_PORT} (netns api)" in shown.output
    assert "ERROR" not in world.node.agent.log.read_text()[logged:]


def test_connections_leave_the_mesh_from_the_address_of_the_pod(world: World) -> None:
    for address, source in (
        (world.outside.address, world.web.address),
        (world.outside.address_v6, world.web.address_v6),
    ):
        with world.outside.listen(address, 7000) as listener, world.web.connect(address, 7000):
            accepted, peer = listener.accept()
            accepted.close()
        assert peer[0] == source


def test_one_port_receives_the_redirected_connections_of_all_services_of_a_pod(world: World) -> None:
    agent, ports = world.node.agent, {"front": 8001, "admin": 8002, "strict": 8003, "private": 8004}
    agent.put("/v1/config", {"Kind": "mesh", "AllowEnablingPermissiveMutualTLS": True})
    with hosts(2) as (pod, caller):
        world.node.broker.add("shop", pod.namespace)
        with pod.entered():
            world.applications += [Application("127.0.0.1", port, name=name) for name, port in ports.items()]
            world.applications.append(Application(pod.address, ports["private"], name="private"))
            script = sidecar_rules(Exclusions())
            subprocess.run(["nft", "-f", "-"], input=script, text=True, check=True, timeout=10)
        for number, name in enumerate(("front", "admin", "strict")):
            mode = "strict" if name == "strict" else "permissive"
            agent.put("/v1/config", {"Kind": "service-defaults", "Name": name, "MutualTLSMode": mode})
            config = {"network_namespace": "shop", **({} if number else {"inbound_redirect_port": INBOUND_PORT})}
            connect = {"sidecar_service": {"port": PROXY_PORT + number, "proxy": {"config": config}}}
            body = {"name": name, "address": pod.address, "port": ports[name], "connect": connect}
            agent.put("/v1/agent/service/register", body)
        world.node.wait(lambda: world.node.listeners("strict"))
        for name in ("front", "admin"):
            world.node.wait(lambda name=name: ask(caller, pod.address, ports[name]) == (200, name.encode()))
        assert [ask(caller, pod.address, port)[0] for port in (8003, 8004, INBOUND_PORT)] == [0, 0, 0]
        agent.put("/v1/agent/service/deregister/admin", None)
        world.node.wait(lambda: ask(caller, pod.address, ports["admin"])[0] == 0)
        assert ask(caller, pod.address, ports["front"]) == (200, b"front")
        for name in ("front", "strict"):
            agent.put(f"/v1/agent/service/deregister/{name}", None)
        world.node.broker.remove("shop")


def test_checks_run_inside_the_pod(world: World) -> None:
    def outputs() -> list[str]:
        checks = json.loads(world.node.agent.get("/v1/agent/checks"))
        return [checks[name]["Output"] for name in ("service:api", "service:api-sidecar-proxy:1")]

    world.node.wait(lambda: outputs()[0])
    assert "200 OK" in outputs()[0]  # from anywhere else, plaintext is rejected
    world.node.wait(lambda: "Success" in outputs()[1])  # its first run may precede the listener


def test_a_burst_larger_than_the_stock_of_sockets_is_served(world: World) -> None:
    workers = world.node.agent.worker_pids()
    with contextlib.ExitStack() as stack:
        with stopped(*workers):
            socks = [stack.enter_context(world.web.connect(world.outside.address, PORT)) for _ in range(200)]
        assert {get("", 0, peer=Peer(sock)) for sock in socks} == {(200, b"outside")}


@contextlib.contextmanager
def stopped(*pids: int) -> Iterator[None]:
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def test_a_sidecar_waits_for_its_namespace_and_releases_it(world: World) -> None:
    node = world.node
    with hosts(2) as (first, second):  # on a link of their own
        node.register("job", first, address="127.0.0.1")
        node.wait(lambda: "in the network namespace job: the broker has no" in node.agent.log.read_text())
        assert node.listeners("job") == []
        unused = {pod: open_sockets(pod) for pod in (first, second)}
        node.broker.add("job", first.namespace)
        node.wait(lambda: is_listening(first))
        with second.listen(second.address, 7000) as listener, contextlib.ExitStack() as stack:
            redirect(first)
            relayed = Peer(stack.enter_context(first.connect(second.address, 7000)))
            stack.enter_context(listener.accept()[0])
            node.broker.add("job", second.namespace)  # a new sandbox of the same pod
            assert relayed.at_end()
        node.wait(lambda: open_sockets(first) <= unused[first])
        node.wait(lambda: is_listening(second))
        node.broker.remove("job")
        node.wait(lambda: open_sockets(second) <= unused[second])
    node.agent.put("/v1/agent/service/deregister/job", None)
    assert world.is_served()


@contextlib.contextmanager
def broker_down(world: World) -> Iterator[None]:
    """Kill the broker, and start another one after the block."""
    former = world.node.broker
    broker = world.node.broker = BrokerProcess(former.path, former.handover)
    with world.node.host.entered():
        broker.load()
    former.kill()
    yield
    for name, pod in world.pods.items():
        broker.add(name, pod.namespace)


def test_connections_wait_for_a_broker_that_restarts(own_world: World) -> None:
    world = own_world
    with steady_calls(world) as results, contextlib.ExitStack() as stack:
        with broker_down(world):
            socks = [stack.enter_context(world.web.connect(world.outside.address, PORT)) for _ in range(200)]
        assert {get("", 0, peer=Peer(sock)) for sock in socks} == {(200, b"outside")}
    assert set(results) == {(200, b"api")}


def test_connections_wait_in_the_backlog_while_the_agent_and_its_workers_restart(own_world: World) -> None:
    """The listening sockets are those that the agent has passed to the restarted broker."""
    world, agent = own_world, own_world.node.agent
    world.node.wait(lambda: all(len(world.node.listeners(name)) == 8 for name in world.pods))
    with broker_down(world):
        pass
    world.node.wait(lambda: held_sockets(world.node.broker) >= 16)  # two pods, four listeners, two workers
    agent.kill()
    agent.kill_workers()
    wait_until(lambda: not agent.worker_pids())
    with world.web.connect(world.outside.address, PORT) as sock:
        with world.node.host.entered():
            agent.start()
        peer = Peer(sock)
        sock.settimeout(WAIT_S)
        assert get("", 0, peer=peer) == (200, b"outside")
    world.node.wait(lambda: len(world.node.listeners("api")) == 8 and world.is_served())


def held_sockets(broker: BrokerProcess) -> int:
    """Return the number of TCP sockets that a broker has open."""
    assert broker.process is not None
    count = 0
    for path in Path(f"/proc/{broker.process.pid}/fd").iterdir():
        with contextlib.suppress(OSError):
            count += os.getxattr(path, "system.sockprotoname").startswith(b"TCP")
    return count


def test_a_new_node_takes_over_without_a_failed_request(own_world: World) -> None:
    world, old, new = own_world, own_world.node, own_world.successor
    with steady_calls(world) as results:
        new.start()
        assert new.broker.names() == ["api", "web"]
        for name, pod in world.pods.items():
            new.register(name, pod)
        new.wait(lambda: all(len(new.listeners(name)) == 8 for name in world.pods))
        # The same as the old broker's. The count also has the sockets that are on their way to a worker's stock.
        new.wait(lambda: held_sockets(new.broker) == 16)
        old.agent.kill()
        for pid in old.agent.worker_pids():
            os.kill(pid, signal.SIGTERM)
        old.wait(lambda: not old.agent.worker_pids())
        old.broker.kill()
    assert set(results) == {(200, b"api")}
    new.broker.remove("web")
    new.wait(lambda: held_sockets(new.broker) == 8)
    new.wait(lambda: not is_listening(world.web))
