"""The agent's part in containers and units: a client with its host's token, and a server on another host."""

import json
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager, suppress
from functools import partial

import grpc
import pytest
from click.testing import CliRunner

from agent.cli.main import cli
from agent.host.workloads.enrollments import CAPTURE_S
from agent.system.net.nft import run_nft
from mesh.workloads.container_rules import Reachability, container_rules
from mesh.workloads.labels import CONTAINER_TABLE, Labels
from tests.e2e.workload_world import MANAGEMENT, PORT, World
from tests.support.agents.processes import wait_until
from tests.support.agents.workloads import Root
from tests.support.host.namespaces import hosts, needs_namespaces
from tests.support.peers.socket_peers import Application, Peer, get

pytestmark = needs_namespaces

GRPC_CLIENT = """
import grpc, sys
call = grpc.insecure_channel(sys.argv[1], [("grpc.enable_http_proxy", 0)]).unary_unary("/Test/Name")
for _ in sys.stdin:
    print(*sorted({call(b"", timeout=30).decode() for _ in range(40)}))
"""


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with hosts(6) as made, made[-1].entered(), ExitStack() as stack:
        yield World(tmp_path_factory.mktemp("workloads"), made[:-1], stack)


def accept_call(listener):
    while not (connection := listener.accept()[0]).recv(1, socket.MSG_PEEK):  # a probe sends nothing
        connection.close()
    return connection


@contextmanager
def steady_calls(world):
    results, ended = [], threading.Event()

    def call():
        while not ended.wait(0.005):
            results.append(world.call("api"))

    thread = threading.Thread(target=call)
    thread.start()
    try:
        wait_until(lambda: len(results) > 20)
        yield results
        count = len(results)
        wait_until(lambda: len(results) > count + 40)
    finally:
        ended.set()
        thread.join()


def test_a_container_calls_a_unit_on_another_host_by_name(world):
    assert {"api", "db"} <= world.names.keys()
    assert world.call("db", 5432) == (200, b"db")
    assert world.server.workloads()["postgresql"]["OutboundPort"] not in (0, 15001)


def test_an_instance_gets_calls_only_while_it_listens_and_is_healthy(world):
    with world.api(0, ClosedPorts=[PORT]) as status:
        assert (status["Serving"], status["Ready"]) == (True, False)
        assert not world.client.call("GET", "/v1/health/connect/api?passing")
        report = partial(world.client.enroll, "api0", "api", "api0.1", Ports=[PORT], Address=world.spare[0].address)
        assert report()["Ready"]
        assert {check["Type"] for check in world.client.call("GET", "/v1/agent/checks").values()} == {"ttl", "alias"}
        with world.serving(0):
            assert not report(Health="critical")["Ready"]
            wait_until(lambda: world.call("api")[0] != 200)
            assert report(Health="passing")["Ready"]
            wait_until(lambda: world.call("api")[0] == 200)
    assert "api0" not in world.client.workloads()


def test_the_only_instance_gets_calls_while_it_is_unhealthy_or_drained_but_not_in_maintenance(world):
    fields = {"Ports": [PORT], "Address": world.spare[0].address, "Process": "1", "Meta": {"hold-calls": "false"}}

    def is_called():
        world.client.call("GET", "/v1/mesh/propagation")
        return world.call("api")[0] == 200

    with world.api(0), world.serving(0):
        world.client.enroll("api0", "api", "api0.1", Health="unhealthy", **fields)
        for is_on in (False, True):
            defaults = {"Kind": "proxy-defaults", "Name": "global", "Config": {"call_unhealthy_containers": is_on}}
            world.server.call("PUT", "/v1/config", defaults)
            wait_until(lambda is_on=is_on: is_called() == is_on)
        assert "Its HEALTHCHECK fails" in world.run("check").output
        world.client.call("PUT", "/v1/agent/workload/api0/drain")
        assert is_called()
        assert not world.client.call("PUT", "/v1/agent/workload/api0/successor")
        world.client.call("PUT", "/v1/agent/service/maintenance/api0?enable=true")
        assert not is_called()
        world.client.call("PUT", "/v1/agent/service/maintenance/api0?enable=false")


def test_maintenance_outlives_the_restart_of_a_unit(world):
    with ExitStack() as stack:
        stack.callback(world.client.remove, "job")
        world.client.enroll("job", "web", Run="1")
        world.client.call("PUT", "/v1/agent/service/maintenance/job?enable=true")
        world.client.enroll("job", "web", Run="2")
        assert "_service_maintenance:job" in world.client.call("GET", "/v1/agent/checks")


def test_a_restarted_container_is_served_in_its_new_namespace(world):
    with world.api(0):
        with world.serving(0):
            world.client.call("PUT", "/v1/agent/workload/api0/drain")
        world.broker.remove("api0.1")
        with world.api(0, run="2"), world.serving(0):
            assert world.client.workloads()["api0"]["Ready"]


def test_calls_wait_for_a_successor_in_another_container_but_a_starting_caller_is_refused(world):
    client = world.client

    def is_refused(caller):
        return [world.names["api"], 0] in client.workloads()[caller]["Unavailable"]

    with ThreadPoolExecutor() as pool, ExitStack() as stack:
        with world.api(0, Process="old"), world.serving(0):
            assert not is_refused("shop-web-1")
            client.call("PUT", "/v1/agent/workload/api0/drain")
            responses = [pool.submit(world.call, "api")]
        assert "api0" not in client.workloads()
        assert client.call("PUT", "/v1/agent/workload/api0/successor")
        assert stack.enter_context(world.api(1, Process="new", ClosedPorts=[PORT]))["Restarting"]
        responses.append(pool.submit(world.call, "api"))
        stack.callback(client.remove, "waiter")
        client.enroll("waiter", "web")
        assert (is_refused("waiter"), is_refused("shop-web-1")) == (True, False)
        client.enroll("waiter", "web", Ports=[PORT])
        assert not is_refused("waiter")  # once it listens
        with world.spare[1].entered():
            stack.callback(Application(world.spare[1].address, PORT, name="new").stop)
        report = partial(client.enroll, "api1", "api", "api1.1", Ports=[PORT], Address=world.spare[1].address)
        assert report(Process="new", Health="starting")["Restarting"]
        assert not any(response.done() for response in responses)
        report(Process="new")
        assert [response.result() for response in responses] == [(200, b"new")] * 2
        wait_until(lambda: not is_refused("waiter"))


def test_a_held_call_moves_to_an_instance_that_started_before_the_stop(world):
    with ThreadPoolExecutor() as pool, world.api(1, Process="new", ClosedPorts=[PORT]):
        with world.api(0, Process="old"), world.serving(0):
            world.client.call("PUT", "/v1/agent/workload/api0/drain")
            response = pool.submit(world.call, "api")
        with pytest.raises(TimeoutError):
            response.result(timeout=4)
        world.client.enroll("api1", "api", "api1.1", Ports=[PORT], Address=world.spare[1].address, Process="new")
        with world.serving(1):
            assert response.result() == (200, b"api1")


@pytest.mark.parametrize("subset", ["", "v1"])
def test_another_version_gets_the_held_calls_unless_their_route_names_the_old_one(world, subset):
    resolver = {"Subsets": {"v1": {"Filter": "Service.Meta.version == v1"}}, "DefaultSubset": subset}
    with ThreadPoolExecutor() as pool, ExitStack() as stack:
        world.server.call("PUT", "/v1/config", {"Kind": "service-resolver", "Name": "api", **resolver})
        stack.callback(world.server.call, "DELETE", "/v1/config/service-resolver/api")
        with world.api(0, Name="api", Process="old", Meta={"version": "v1"}), world.serving(0):
            world.client.call("PUT", "/v1/agent/workload/api0/drain")
            response = pool.submit(world.call, "api")
        with world.spare[1].entered():
            stack.callback(Application(world.spare[1].address, PORT, name="v2").stop)
        with world.api(1, Name="api", Process="new", Meta={"version": "v2"}):
            assert response.result()[0] == (503 if subset else 200)


def test_maintenance_outlives_the_replacement_of_a_container(world):
    with world.api(0, Name="api"):
        world.client.call("PUT", "/v1/agent/service/maintenance/api0?enable=true&reason=repair")
    with world.api(0, Name="another"), world.api(1, Name="api"):
        checks = world.client.call("GET", "/v1/agent/checks")
        world.client.call("PUT", "/v1/agent/service/maintenance/api1?enable=false")
    assert [check["ServiceID"] for check in checks.values() if check["Notes"] == "repair"] == ["api1"]


def test_a_sidecar_that_awaits_a_successor_keeps_no_change_from_being_in_effect(world):
    client = world.client
    with world.api(0, "gone", Process="old"), world.serving(0):
        client.call("PUT", "/v1/agent/workload/api0/drain")
    await_successor = partial(client.call, "PUT", "/v1/agent/workload/api0/successor")
    wait_until(lambda: await_successor() and "api0.gone: the broker has no" in client.agent.log.read_text())
    flags = "-strict-wait", f"-http-addr={client.agent.url}", f"-token={MANAGEMENT}"
    result = CliRunner().invoke(cli, ["intention", "create", *flags, "other", "api"])
    assert result.exit_code == 0, result.output
    wait_until(lambda: not client.call("GET", "/v1/health/connect/api"))


def test_a_held_call_fails_after_a_plain_stop(world):
    with world.api(0, Process="old"), world.serving(0):
        world.client.call("PUT", "/v1/agent/workload/api0/drain")
    assert world.call("api")[0] == 503
    assert "no successor has started" in world.client.agent.log.read_text()
    wait_until(lambda: not world.client.call("GET", "/v1/health/connect/api"))


def test_draining_and_crashing_fail_no_later_call(world):
    with world.api(0), world.serving(0), world.api(1):
        with world.serving(1) as application, steady_calls(world) as results:
            world.client.call("PUT", "/v1/agent/workload/api1/drain")
            application.stop()
        assert set(results) == {(200, b"api0"), (200, b"api1")}
        with world.api(1, run="2"), world.serving(1) as application:
            application.stop()
            world.broker.remove("api1.2")  # and nothing reports that it is critical
            assert {world.call("api") for _ in range(10)} == {(200, b"api0")}


def test_a_drain_waits_for_a_request_in_flight(world):
    container = world.spare[0]
    with world.api(0), container.listen(container.address, PORT) as listener, ThreadPoolExecutor() as pool:
        listener.settimeout(30)
        wait_until(lambda: world.client.call("GET", "/v1/health/connect/api?passing"))
        response = pool.submit(lambda: wait_until(lambda: world.call("api") == (200, b"late")))
        with accept_call(listener) as connection, world.alternative():

            def drain():
                with world.client_host.entered():
                    world.client.call("PUT", "/v1/agent/workload/api0/drain")

            drained = pool.submit(drain)
            with pytest.raises(TimeoutError):
                drained.result(timeout=2)
            Peer(connection).read_message()
            connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nlate")
            drained.result()
            response.result()


def test_a_drain_waits_for_a_query_on_a_pooled_tcp_connection_but_not_for_an_idle_one(world):
    container = world.spare[0]

    def drain():
        with world.client_host.entered():
            world.client.call("PUT", "/v1/agent/workload/api0/drain")

    def busy():
        workers = world.client.call("GET", "/v1/agent/proxy/config?service=api")["Workers"]
        return sum(one["BusyConnections"] for worker in workers for one in worker["Listeners"])

    with world.api(0), container.listen(container.address, PORT) as listener, ThreadPoolExecutor() as pool:
        listener.settimeout(30)
        wait_until(lambda: world.usable("api"))
        with world.web.connect(world.names["api"], PORT) as client:
            client.settimeout(30)
            client.sendall(b"\0first")
            with accept_call(listener) as server, world.alternative():
                assert server.recv(99) == b"\0first"
                server.sendall(b"1")
                assert client.recv(9) == b"1"
                wait_until(lambda: busy() == 0)
                client.sendall(b"\0slow")
                assert server.recv(99) == b"\0slow"
                drained = pool.submit(drain)
                with pytest.raises(TimeoutError):
                    drained.result(timeout=2)
                server.sendall(b"2")
                assert client.recv(9) == b"2"
                drained.result()
                wait_until(lambda: busy() == 0)


def test_a_grpc_channel_moves_to_the_other_instance_during_a_drain(world):
    servers = []
    with world.api(0), world.api(1), ThreadPoolExecutor() as pool, ExitStack() as stack:
        for number, container in enumerate(world.spare[:2]):
            handlers = {"Name": grpc.unary_unary_rpc_method_handler(lambda *_, name=b"%d" % number: name)}
            servers.append(grpc.server(pool, [grpc.method_handlers_generic_handler("Test", handlers)]))
            with container.entered():
                servers[-1].add_insecure_port(f"{container.address}:{PORT}")
            servers[-1].start()
            stack.callback(servers[-1].stop, 0)
        wait_until(lambda: world.usable("api") == 2)
        # gRPC connects from threads of its own, so the client is a process.
        with world.web.entered():
            command = [sys.executable, "-uc", GRPC_CLIENT, f"{world.names['api']}:{PORT}"]
            client = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))

        def names():
            client.stdin.write(b"\n")
            client.stdin.flush()
            return client.stdout.readline().strip()

        assert names() == b"0 1"
        world.client.call("PUT", "/v1/agent/workload/api1/drain")
        servers[1].stop(0).wait()
        assert names() == b"0"


def test_a_label_on_a_server_needs_a_grant_for_the_name_of_another_host(world):
    root = Root(world.server.agent, (world.server.agent.data_dir / "host-token").read_text().strip())
    spec = {"Service": "web", "Kind": "container", "NetworkNamespace": "none"}
    status, text = root.send("PUT", "/v1/agent/workload/label", spec)
    assert (status, "it belongs to client" in text, "mesh service grant web=server" in text) == (403, True, True)
    assert "label" not in root.workloads()
    root.enroll("unit", "web")  # root's own command may use any name
    root.remove("unit")


def test_check_explains_a_stopped_unit_and_a_wrong_port(world):
    world.client.enroll("stopped", "api", Ports=[8101], Health="critical")
    world.client.enroll("wrong", "web", Ports=[8102], ClosedPorts=[8102])

    def is_explained():
        output = world.run("check").output
        return "It is not running" in output and "not listen on port 8102" in output

    wait_until(is_explained, why=lambda: world.run("check").output)
    assert "the broker has no namespace" not in world.run("check").output  # of the containers that have left
    world.client.remove("stopped")
    world.client.remove("wrong")


def test_a_new_intention_ends_a_blocking_query_with_the_name(world):
    listed = world.client.call("GET", "/v1/agent/workloads")
    world.server.allow("web", "cache")
    while "cache" not in next(one for one in listed["Workloads"] if one["Service"] == "web")["Hosts"]:
        former, listed = listed, world.client.call("GET", f"/v1/agent/workloads?hash={listed['Hash']}&wait=30s")
        assert listed["Hash"] != former["Hash"]


@pytest.mark.parametrize(
    ("fields", "status", "text"),
    [
        ({"Service": "db"}, 403, "mesh service grant db=client"),
        ({"Service": "consul"}, 400, "reserved or invalid"),
        ({"Service": "Web!"}, 400, "reserved or invalid"),
        ({"Ports": [70000]}, 400, "Ports"),
        ({"Port": 80}, 400, "unknown field"),
        ({"CheckPath": "/health"}, 400, "needs a port"),
        ({"ListeningPorts": [80]}, 400, "with Interfaces and without Ports"),
        ({"Kind": "container"}, 400, "network namespace"),
    ],
)
def test_an_invalid_workload_is_rejected_by_name(world, fields, status, text):
    result = world.client.send("PUT", "/v1/agent/workload/bad", {"Service": "api", "Kind": "unit"} | fields)
    assert (result[0], text in result[1]) == (status, True), result
    assert "bad" not in world.client.workloads()


def test_the_token_of_a_service_can_neither_forge_a_workload_nor_enter_a_container(world):
    made = world.server.call("PUT", "/v1/acl/token", {"ServiceIdentities": [{"ServiceName": "mail"}]})
    mail = Root(world.client.agent, made["SecretID"])
    assert mail.send("PUT", "/v1/agent/workload/mail", {"Service": "mail", "Kind": "unit"})[0] == 403

    def register(**config):
        sidecar = {"SidecarService": {"Proxy": {"Config": config}}}
        body = {"Name": "mail", "Port": 25, "Meta": {"mesh-workload": "unit"}, "Connect": sidecar}
        return mail.send("PUT", "/v1/agent/service/register", body)

    assert "is a container of" in register(network_namespace="web.1")[1]
    assert register(host_workload=True)[0] == 200
    assert "mail" not in world.client.workloads()
    mail.call("PUT", "/v1/agent/service/deregister/mail")


def test_explain_knows_that_a_containers_sidecar_closes_a_denied_connection_unless_it_is_http(world):
    def explained(*permissions, flag="-path=/keys"):
        source = {"Name": "web", "Permissions": permissions} if permissions else {"Name": "web", "Action": "deny"}
        world.server.call("PUT", "/v1/config", {"Kind": "service-intentions", "Name": "safe", "Sources": [source]})
        return world.run("explain", "-from=web", "-to=safe", flag).output

    with ExitStack() as stack:
        stack.callback(world.server.call, "DELETE", "/v1/config/service-intentions/safe")
        stack.callback(world.server.remove, "safe")
        world.server.enroll("safe", "safe", Ports=[7011])
        assert "Denied (connection closed)" in explained(flag="-sni=safe")
        assert "Denied (403)" in explained()
        assert "Denied (403)" in explained({"Action": "allow", "HTTP": {"PathPrefix": "/public"}})


def test_status_and_check_explain_a_container_that_is_not_enrolled(world):
    failure = {"Kind": "container", "Name": "shop-mail-1", "Service": "mail", "Reason": "it lacks `runtime: mesh`"}
    world.client.enroll("4f2a", "api")
    world.client.call("PUT", "/v1/agent/workload/4f2a/failure", failure)
    rows = {line.split()[0]: line for line in world.run("status").output.splitlines() if line}
    assert "container shop-web-1" in rows["web"]
    assert "db" in rows["web"]
    assert "not enrolled" in rows["mail"]
    findings = json.loads(world.run("check", "-format=json").output)["Findings"]
    assert [one["Result"] for one in findings if "runtime: mesh" in one["Text"]] == ["failure"]
    assert not [one for one in findings if "redirect" in one["Text"]]
    world.client.remove("4f2a")
    assert "4f2a" not in world.client.workloads()


def test_workloads_and_their_names_outlive_the_agent(world):
    before = world.client.workloads()["shop-web-1"]
    world.client.agent.kill()
    assert world.call("db", 5432) == (200, b"db")
    with world.client_host.entered():
        world.client.agent.start()

    def is_restored():
        with suppress(OSError, AssertionError):
            return world.client.workloads()["shop-web-1"] == before

    wait_until(is_restored, why=world.client.agent.log.read_text)


def test_a_stopped_service_starts_on_its_port_after_the_host_has_restarted_without_the_server(world):
    client = world.client

    def sidecar_port(workload_id):
        return client.call("GET", f"/v1/agent/service/{workload_id}-sidecar-proxy")["Port"]

    with world.api(0), world.serving(0):
        port = sidecar_port("api0")
        wait_until(lambda: client.call("GET", "/v1/health/connect/api?passing"))
    client.call("GET", "/v1/mesh/propagation")
    world.server.agent.kill()
    try:
        client.agent.leave()
        client.agent.kill_workers()
        with world.client_host.entered():
            client.agent.start()
        wait_until(lambda: world.call("db", 5432) == (200, b"db"), why=client.agent.log.read_text)
        assert client.call("PUT", "/v1/agent/workloads/egress", {"Service": "api", "Kind": "unit"}) is False
        with world.api(1), world.api(0, run="2"):
            assert sidecar_port("api1") == port != sidecar_port("api0")
            with world.serving(1):
                client.call("PUT", "/v1/agent/workload/api1/drain")
            client.remove("api1")
            wait_until(lambda: sidecar_port("api0") == port)
            with world.serving(0):
                assert client.workloads()["api0"]["Problems"] == []
    finally:
        with world.server_host.entered():
            world.server.agent.start()
        wait_until(lambda: client.send("GET", "/v1/catalog/nodes")[0] == 200)


def test_a_service_is_unavailable_until_an_instance_listens_even_if_that_is_still_starting(world):
    def is_refused():
        return [world.names["api"], 0] in world.client.workloads()["shop-web-1"]["Unavailable"]

    address = world.spare[0].address
    report = partial(world.client.enroll, "api0", "api", "api0.1", Ports=[PORT], Address=address)
    with world.api(0):
        report(Health="starting", ClosedPorts=[PORT])
        wait_until(is_refused)
        report(Health="starting")
        with world.serving(0):
            wait_until(lambda: not is_refused())
            with world.api(1), world.serving(1):
                assert {world.call("api") for _ in range(10)} == {(200, b"api1")}
            report(Health="critical")
            wait_until(is_refused)


def test_only_root_can_make_a_sidecar_a_neighbour(world):
    token = world.server.call("PUT", "/v1/acl/token", {"ServiceIdentities": [{"ServiceName": "rogue"}]})["SecretID"]
    rogue, config = Root(world.client.agent, token), {"container_interfaces": ["172.30.0.9/24"]}
    service = {"Name": "rogue", "Port": 9, "Connect": {"SidecarService": {"Proxy": {"Config": config}}}}
    rogue.call("PUT", "/v1/agent/service/register", service)
    with world.api(0), world.api(1):
        for at in (0, 1):
            world.client.enroll(
                f"api{at}", "api", f"api{at}.1", Interfaces=[f"172.30.0.{at + 2}/24"], AdmitsNeighbours=True
            )
        wait_until(lambda: "172.30.0.3" in world.client.workloads()["api0"]["Admitted"])
        assert world.client.workloads()["api0"]["Neighbours"] == {"172.30.0.3": "api1"}
    rogue.call("PUT", "/v1/agent/service/deregister/rogue")


@pytest.fixture
def neighbours(world):
    """Two instances of `api` with the real rules, in one network."""
    with world.api(0), world.api(1), ExitStack() as stack:
        for at, (own, other) in enumerate((world.spare, reversed(world.spare))):
            reach = Reachability(neighbours={other.address: (PORT, PORT + 1)}, interfaces=(f"{own.address}/24",))
            fields = {"Address": own.address, "Interfaces": reach.interfaces, "OutboundPort": 49151, "Ports": [PORT]}
            world.client.enroll(
                f"api{at}", "api", f"api{at}.1", Run="2", AdmitsNeighbours=True, OptionalPorts=True, **fields
            )
            stack.callback(load_rules, own, f"delete table inet {CONTAINER_TABLE}")
            load_rules(own, container_rules(Labels(service="api"), reach=reach, outbound_port=49151))
        wait_until(lambda: all(world.client.workloads()[one]["Admitted"] for one in ("api0", "api1")))
        yield world.spare


def load_rules(container, script):
    with container.entered():
        run_nft("-f", "-", script=script)


def test_an_application_sees_a_neighbours_address_and_the_bridges_for_other_callers(world, neighbours):
    caller, callee = neighbours
    with caller.listen("0.0.0.0", PORT), callee.listen("0.0.0.0", PORT):  # or the polls would eject an instance
        wait_until(lambda: world.usable("api") == 2)
        world.client.call("PUT", "/v1/agent/workload/api0/drain")
        wait_until(lambda: world.usable("api") == 1)
    for source, address, port, seen in (
        (caller, callee.address, PORT, caller.address),
        (caller, callee.address, PORT + 1, caller.address),
        (world.web, world.names["api"], PORT, "10.78.0.1"),
    ):
        with callee.listen("0.0.0.0", port) as listener:
            for first in (b"GET / HTTP/1.1\r\nHost: api\r\n\r\n", b"\0binary"):
                with source.connect(address, port) as client:
                    client.sendall(first)
                    with accept_call(listener) as accepted:
                        assert accepted.getpeername()[0] == seen
                        accepted.recv(4096)
                        accepted.sendall(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
                        assert client.recv(12) == b"HTTP/1.1 204"


def test_a_grpc_server_sees_its_neighbours_address(neighbours):
    caller, callee = neighbours
    handlers = {"Name": grpc.unary_unary_rpc_method_handler(lambda _, call: call.peer().split(":")[1].encode())}
    with ThreadPoolExecutor() as pool, ExitStack() as stack:
        server = grpc.server(pool, [grpc.method_handlers_generic_handler("Test", handlers)])
        with callee.entered():
            server.add_insecure_port(target := f"{callee.address}:{PORT + 1}")
        server.start()
        stack.callback(lambda: server.stop(0).wait())
        with caller.entered():
            output = subprocess.check_output([sys.executable, "-c", GRPC_CLIENT, target], input="\n", text=True)
    assert output.strip() == caller.address


def test_a_call_to_another_port_of_a_container_fails_also_while_its_successor_starts(world):
    for run, fields in (("1", {"OtherPorts": "9000"}), ("2", {"IsOpeningPorts": True})):
        with world.api(0, run, **fields), world.serving(0):
            assert [world.call("api", port)[0] == 200 for port in (80, PORT, 9000)] == [True, True, False]
    with world.api(0, "3"), world.serving(0):
        wait_until(lambda: world.call("api", 9000)[0] == 200)


def test_a_container_that_declares_no_port_is_expected_at_its_last_ones_until_it_listens(world):
    def report(run, *ports):
        fields = {"Interfaces": ["172.30.0.2/24"], "OptionalPorts": True, "ListeningPorts": ports}
        world.client.enroll("api0", "api", f"api0.{run}", **fields)
        meta = world.client.call("GET", "/v1/agent/services")["api0-sidecar-proxy"]["Meta"]
        return meta.get("mesh-listening-ports"), meta.get("mesh-closed-ports")

    with ExitStack() as stack:
        for run in (1, 2):
            world.broker.add(f"api0.{run}", world.spare[0].namespace)
            stack.callback(world.broker.remove, f"api0.{run}")
        stack.callback(world.client.remove, "api0")
        assert report(1, 8083, 9090) == ("8083,9090", None)
        assert report(1, 8083) == ("8083", None)
        assert report(1) == ("8083", "8083")
        world.client.remove("api0")
        assert report(2) == ("8083", "8083")
        assert report(2, 8084) == ("8084", None)


@pytest.mark.parametrize(("own_id", "registers_first"), [("till", True), ("till", False), ("till-7", False)])
def test_a_unit_that_registers_itself_is_one_instance(world, own_id, registers_first):
    root, check = world.server, {"TTL": "1h", "Status": "passing"}
    body = {"ID": own_id, "Name": "till", "Port": 7007, "Tags": ["v2"], "Meta": {"zone": "a"}, "Check": check}
    register = partial(root.call, "PUT", "/v1/agent/service/register?replace-existing-checks", body)

    def listed(path):
        root.call("GET", "/v1/mesh/propagation")
        return [row["Service"] for row in root.call("GET", f"/v1/health/{path}")]

    if registers_first:
        register()
    root.enroll("till", "till", Ports=[7007])
    register()
    assert [service["ID"] for service in listed("service/till")] == [own_id]
    (sidecar,) = listed("connect/till?passing")
    assert (sidecar["Tags"], sidecar["Meta"]["zone"], sidecar["Proxy"]["DestinationServiceID"]) == (["v2"], "a", own_id)
    root.call("PUT", f"/v1/agent/check/fail/service:{own_id}")
    assert listed("connect/till?passing") == []
    root.call("PUT", f"/v1/agent/service/deregister/{own_id}")
    assert listed("service/till") == listed("connect/till?passing") == []
    register()
    assert root.enroll("till", "till", Ports=[7007], Run="2")["Ready"]
    root.remove("till")
    assert [name for name in root.call("GET", "/v1/agent/services") if "till" in name] == [own_id]
    root.call("PUT", f"/v1/agent/service/deregister/{own_id}")


def test_a_unit_that_registers_a_new_id_at_each_start_is_one_instance_that_fails_once_it_is_stopped(world):
    root, fields = world.server, {"Ports": [7011], "PortAccess": "closed"}
    stopped = {"Health": "critical", "ClosedPorts": [7011], **fields}

    def register(service_id):
        check = {"TTL": "1h", "Status": "passing"}
        root.call("PUT", "/v1/agent/service/register", {"ID": service_id, "Name": "mill", "Port": 7011, "Check": check})

    def listed(query=""):
        root.call("GET", "/v1/mesh/propagation")
        return [row["Service"]["ID"] for row in root.call("GET", f"/v1/health/service/mill{query}")]

    for run in "123":
        root.enroll("mill", "mill", Run=run, Process=run, **fields)
        register(f"mill-{run}")
        assert listed() == listed("?passing") == [f"mill-{run}"]
    checked = CliRunner().invoke(cli, ["check", f"-http-addr={root.agent.url}", f"-token={MANAGEMENT}"]).output
    assert " OK" in checked
    assert "not in the catalog" not in checked
    register("mill-3b")
    assert listed() == ["mill-3", "mill-3b"]  # both belong to the same run
    root.call("PUT", "/v1/agent/service/deregister/mill-3b")
    root.call("PUT", "/v1/agent/check/pass/service:mill-1")
    root.call("PUT", "/v1/agent/service/deregister/mill-1")
    root.call("PUT", "/v1/agent/workload/mill/drain")
    root.enroll("mill", "mill", Run="3", **stopped)
    assert listed("?passing") == ["mill-3"]  # its calls are held
    wait_until(lambda: listed("?passing") == [])
    assert listed() == ["mill-3"]
    register("mill-2")
    assert listed() == ["mill-2"]
    root.remove("mill")
    assert listed("?passing") == ["mill-2"]
    for service_id in ("mill-2", "mill-3"):
        root.call("PUT", f"/v1/agent/service/deregister/{service_id}")


def test_check_names_the_crash_of_a_unit_and_its_crash_loop(world):
    enroll = partial(world.client.enroll, "api.service", "api", Ports=[8103])
    killed = {"Result": "signal", "ExitStatus": 9}
    enroll(Run="0", Process="0")
    assert enroll(Run="0", Health="critical", ClosedPorts=[8103], **killed)["Crashed"]
    world.client.call("PUT", "/v1/agent/workload/api.service/drain")
    wait_until(lambda: "api.service was killed by signal 9" in world.run("check").output)
    assert "stopping or restarting" not in world.run("check").output
    for restarts in (1, 2, 3):
        status = enroll(Run=str(restarts), Process=str(restarts), Restarts=restarts, **killed)
        assert (status["Ready"], status["Crashed"], bool(status["Problems"])) == (True, False, restarts == 3)
    assert "it keeps crashing and restarting" in world.run("check").output
    assert enroll(Run="4", Process="4")["Problems"] == []
    world.client.remove("api.service")


@pytest.mark.extended
def test_a_registration_waits_for_its_random_port_while_other_units_start(world):
    root, fields = world.server, {"RegistersPort": True, "PortAccess": "closed"}
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        with world.server_host.entered():
            stack.callback(Application("0.0.0.0", 7010, name="kiln").stop)
        stack.callback(root.call, "PUT", "/v1/agent/service/deregister/kiln-7010")
        for name in ("kiln", "other"):
            root.enroll(name, "kiln", **fields)
            stack.callback(root.remove, name)
        body = {"ID": "kiln-7010", "Name": "kiln", "Port": 7010}
        registration = pool.submit(root.call, "PUT", "/v1/agent/service/register", body)
        for _ in range(round(4 * (CAPTURE_S + 1))):
            root.enroll("other", "kiln", **fields)
            assert not wait([registration], timeout=0.25).done
        root.enroll("kiln", "kiln", Ports=[7010], **fields)
        registration.result()
        assert root.call("GET", "/v1/agent/service/kiln-sidecar-proxy")["Meta"]["consul-discovered"] == "7010"


def test_an_open_port_is_captured_and_outdated_rules_cause_no_plaintext_call(world):
    root, address = world.server, (world.server_host.address, 7008)
    rule = "add table ip old; add chain ip old out { type nat hook output priority -102; };"
    rule += "add rule ip old out tcp dport 7008 meta mark 0 redirect to :15001"

    def captured():
        root.call("GET", "/v1/mesh/propagation")
        return list(map(tuple, world.client.workloads()["shop-web-1"]["Captured"]))

    def is_closed():
        with world.web.connect(*address) as sock:
            return sock.recv(1) == b""

    with world.web.entered():
        subprocess.run(["nft", rule], check=True)
    with ExitStack() as stack:
        with world.server_host.entered():
            stack.callback(Application("0.0.0.0", 7008, name="desk").stop)
        root.enroll("desk", "desk", Ports=[7008], PortAccess="open")
        try:
            wait_until(lambda: captured() == [address])
            assert is_closed()
            root.allow("web", "desk")
            root.call("GET", "/v1/mesh/propagation")
            with world.web.connect(*address) as sock:
                assert get(*address, peer=Peer(sock)) == (200, b"desk")
        finally:
            root.remove("desk")
        wait_until(lambda: captured() == [])
        assert is_closed()
        folder = world.client.agent.log.parent
        wait_until(lambda: any("or has left the mesh" in log.read_text() for log in folder.rglob("*.log")))
        agent = world.client.agent
        agent.leave()
        agent.kill_workers()
        with world.client_host.entered():
            agent.start()
        wait_until(lambda: world.call("db", 5432) == (200, b"db"), why=agent.log.read_text)
        assert is_closed()  # by a worker and an agent that have never seen the address
        root.call("DELETE", "/v1/connect/intentions/exact?source=web&destination=desk")


def test_a_unit_is_not_ready_while_the_registration_at_its_port_fails(world):
    root, body = world.server, {"ID": "stale", "Name": "kiosk", "Port": 7009, "Check": {"TTL": "1h"}}
    root.call("PUT", "/v1/agent/service/register", body)
    assert not root.enroll("kiosk", "kiosk", Ports=[7009])["Ready"]
    root.remove("kiosk")
    root.call("PUT", "/v1/agent/service/deregister/stale")
