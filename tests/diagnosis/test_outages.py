"""Break a real cluster in each common way. The first finding of `mesh check` names the cause, and its fix works.

`.ci/run diagnosis` runs these tests. The faults follow what
users of Consul and Istio report, such as hashicorp/consul 4406 (unknown token), 6783 (no leader), 8129 (gossip key) and
10379 (no healthy upstream), and guides to Istio's 503 responses.
"""

import base64
import json
import os
import re
import shutil
import signal
import socket
import time
from contextlib import ExitStack, suppress

import pytest

from tests.diagnosis.lab import (
    API_SIDECAR_PORT,
    APP_PORT,
    UPSTREAM_PORT,
    Lab,
    blocked,
    configure,
    first_finding,
    has_private_network,
    mesh,
    passes,
    register_web,
    run_suggested,
    start,
)
from tests.support.agents.processes import RPC_PORT, cluster_of, wait_until
from tests.support.peers.socket_peers import get

# Tests with the same mark run in one process and share its cluster.
on_keyed_server = pytest.mark.xdist_group("keyed")
on_three_servers = pytest.mark.xdist_group("three")
on_acl_server = pytest.mark.xdist_group("acl")

KEY, OLD_KEY = (base64.b64encode(bytes([byte]) * 32).decode() for byte in (1, 2))
ROOT_TOKEN = "6f1c2d0e-1111-4222-8333-444455556666"


@pytest.fixture(scope="module", autouse=True)
def _private_network():
    """Skip outside a network namespace, because the tests add firewall rules."""
    if not (os.geteuid() == 0 and shutil.which("nft") and shutil.which("ip") and has_private_network()):
        pytest.skip("needs root, nftables and a private network namespace: run `.ci/run diagnosis`")


@pytest.fixture
def lab(tmp_path):
    with Lab(tmp_path) as made:
        yield made


@pytest.fixture(scope="module")
def keyed(tmp_path_factory):
    with Lab(tmp_path_factory.mktemp("keyed")) as made:
        yield made.server(encrypt=KEY)


@pytest.fixture(scope="module")
def three(tmp_path_factory):
    with cluster_of(tmp_path_factory.mktemp("three"), "-proxy-workers=1", clients=1) as cluster:
        passes(cluster.clients[0], without="failure tolerance")
        yield cluster


@pytest.fixture(scope="module")
def with_acls(tmp_path_factory):
    with Lab(tmp_path_factory.mktemp("acl")) as made:
        acl = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT_TOKEN}}
        server = made.server(acl=acl)
        passes(server, f"-token={ROOT_TOKEN}")
        yield server


@pytest.fixture
def host(lab):
    """Start a server whose services speak HTTP. Each test needs its own, because metrics outlast a fault."""
    server = lab.server()
    server.wait_ready()
    configure(server, "proxy-defaults", "global", Config={"protocol": "http"})
    passes(server)  # the fault must then end its quick scheduled runs
    return server


@pytest.fixture
def api(lab, host):
    app = lab.application(host.address)
    host.register("api", APP_PORT, sidecar_port=API_SIDECAR_PORT)
    return app


# Servers


@on_three_servers
def test_the_server_port_is_blocked_for_a_client(three):
    (client,) = three.clients
    leader = three.leader()
    followers = [one for one in three.servers if one is not leader]
    with ExitStack() as firewall:
        for server in (*followers, leader):
            firewall.enter_context(blocked(server.address, RPC_PORT))
        assert "open port 8300" in first_finding(client, "reaches s1, s2, s3 on port 8301, but not on port 8300")
        assert "open port 8300" in first_finding(followers[0], "on port 8301, but not on port 8300")
    passes(client, without="subscriptions")
    findings = json.loads(mesh(client, "check", "-format=json").output)["Findings"]
    assert "subscriptions" in [one["Name"] for one in findings]


@on_three_servers
def test_a_majority_of_the_servers_is_down(three):
    first, *others = three.servers
    for server in others:
        server.kill()
    assert mesh(first, "check").output.startswith("failure: cluster: leader")  # also if it is lost during the check
    assert "start the agent on s2, s3" in first_finding(first, "quorum is lost, because 2 of 3 voters are down")
    for server in others:
        start(server)
    passes(first, without="failure tolerance")


@on_three_servers
def test_one_of_three_servers_is_down(three):
    dead = next(one for one in three.servers if one is not three.leader())
    dead.kill()
    fix = first_finding(three.clients[0], f"{dead.name}: down; the failure tolerance is now zero")
    assert f"start the agent on {dead.name}" in fix
    start(dead)
    passes(three.clients[0], without="failure tolerance")


def test_all_servers_are_down(lab):
    server, client = lab.server(), lab.agent("c1")
    start(client, f"-retry-join={server.gossip_address}")
    passes(client)
    server.kill()
    assert "start the agent on s1" in first_finding(client, "all servers are down")
    start(server)
    passes(client)


def test_fewer_servers_run_than_bootstrap_expect(lab):
    first, second = (lab.agent(name, "-server", "-bootstrap-expect=2") for name in ("s1", "s2"))
    start(first)
    assert "start the other servers" in first_finding(first, "bootstrap_expect is 2, but only 1 joined: s1")
    start(second, f"-retry-join={first.gossip_address}")
    passes(first)


def test_bootstrap_expect_differs_between_servers(lab):
    first = lab.agent("s1", "-server", "-bootstrap-expect=2")
    second = lab.agent("s2", "-server", f"-retry-join={first.gossip_address}")
    start(first)
    start(second, "-bootstrap-expect=3")
    assert "the same bootstrap_expect" in first_finding(first, "bootstrap_expect differs: 2 on s1, 3 on s2")
    start(second, "-bootstrap-expect=2")
    passes(first)


def test_no_server_has_bootstrap_expect(lab):
    server = lab.agent("s1", "-server")
    start(server)
    assert "-bootstrap-expect=NUMBER_OF_SERVERS" in first_finding(server, "no server sets bootstrap_expect")
    start(server, "-bootstrap-expect=1")
    passes(server)


# Joining


def test_a_client_has_failed(lab):
    server, client = lab.server(encrypt=KEY), lab.agent("lost", f"-encrypt={KEY}")  # `keyed` has other failed clients
    start(client, f"-retry-join={server.gossip_address}")
    passes(client)
    client.kill()
    run_suggested(server, first_finding(server, "1 failed: lost", status=0))
    passes(server, without="lost")


def test_the_host_of_several_services_is_gone(lab):
    server, client = lab.server(), lab.agent("lost")
    start(client, f"-retry-join={server.gossip_address}")
    passes(client)
    for name in ("api", "db"):
        client.put("/v1/agent/service/register", {"name": name, "port": APP_PORT})
    wait_until(lambda: {"api", "db"} <= set(mesh(server, "catalog", "services").output.split()))
    client.kill()
    assert "start the host lost" in first_finding(server, "1 failed: lost; .* no healthy instance: api, db")
    start(client, f"-retry-join={server.gossip_address}")
    passes(server, without="lost")


@on_keyed_server
def test_the_gossip_key_is_outdated(lab, keyed):
    agent = lab.agent("rekeyed", f"-retry-join={keyed.gossip_address}")
    start(agent, f"-encrypt={OLD_KEY}")
    fix = first_finding(agent, "its gossip key differs from the cluster's")
    assert KEY in run_suggested(keyed, fix)
    assert "serf/*.keyring" in fix
    for path in agent.data_dir.glob("serf/*.keyring"):
        path.unlink()
    start(agent, f"-encrypt={KEY}")
    passes(agent)


@on_keyed_server
def test_the_datacenter_is_wrong(lab, keyed):
    agent = lab.agent("moved", f"-encrypt={KEY}", f"-retry-join={keyed.gossip_address}")
    start(agent, "-datacenter=dc2")
    assert "set `datacenter`" in first_finding(agent, "configured for another datacenter")
    start(agent, "-datacenter=dc1")
    passes(agent)


@on_keyed_server
def test_the_join_address_is_wrong(lab, keyed):
    agent = lab.agent("misled", f"-encrypt={KEY}")
    start(agent, f"-retry-join={keyed.address}:8311")
    assert "correct retry_join" in first_finding(agent, "no agent responds at its join addresses .*:8311")
    start(agent, f"-retry-join={keyed.gossip_address}")
    passes(agent)


@on_keyed_server
def test_a_client_has_no_join_address(lab, keyed):
    agent = lab.agent("alone", f"-encrypt={KEY}")
    start(agent)
    assert "set retry_join" in first_finding(agent, "has not joined a cluster")
    start(agent, f"-retry-join={keyed.gossip_address}")
    passes(agent)


@on_keyed_server
def test_the_node_name_is_taken(lab, keyed):
    flags = f"-encrypt={KEY}", f"-retry-join={keyed.gossip_address}"
    owner, twin = lab.agent("owner", *flags), lab.agent("twin", *flags)
    start(owner)
    passes(owner)
    start(twin, "-node=owner")
    assert "unique node_name" in first_finding(twin, "another node has its name")
    start(twin)
    passes(twin)


def test_a_disk_was_cloned_with_its_node_id(lab):
    server = lab.server()
    original, clone = (lab.agent(name, f"-retry-join={server.gossip_address}") for name in ("c1", "c2"))
    start(original)
    clone.data_dir.mkdir()
    (clone.data_dir / "node-id").write_bytes((original.data_dir / "node-id").read_bytes())
    start(clone)
    assert "delete node-id" in first_finding(server, "c1, c2 have the same node ID")
    (clone.data_dir / "node-id").unlink()
    start(clone)
    passes(server)


# The agent's API


def test_the_agent_is_not_running(lab):
    agent = lab.agent("dev")
    assert "mesh agent -dev" in first_finding(agent, "cannot connect to the agent", status=2)
    start(agent, "-dev")
    passes(agent)


@on_keyed_server
def test_the_address_is_that_of_another_program(lab, keyed):
    lab.application(keyed.address).status = 404
    wrong = f"-http-addr={keyed.address}:{APP_PORT}"
    assert "8500" in first_finding(keyed, "is not the HTTP API of a Mesh agent", wrong, status=2)
    passes(keyed, f"-http-addr={keyed.address}:8500")


def test_a_client_has_used_up_its_api_connections(lab, tmp_path):
    server = lab.server(limits={"http_max_conns_per_client": 5})
    for _ in range(8):
        lab.enter_context(socket.create_connection((server.address, server.http)))
    assert "-1 is unlimited" in first_finding(server, "limits.http_max_conns_per_client")
    (tmp_path / "s1.json").write_text(json.dumps({"limits": {"http_max_conns_per_client": -1}}))
    server.running.send_signal(signal.SIGHUP)
    passes(server)
    for _ in range(250):  # more than the default limit
        lab.enter_context(socket.create_connection((server.address, server.http)))
    assert mesh(server, "check").exit_code == 0


@on_acl_server
@pytest.mark.parametrize(
    ("flags", "cause"),
    [
        (("-token=0a0a0a0a-1111-4222-8333-444455556666",), "token is unknown"),
        ((), "could not check .* lacks agent:read"),
    ],
    ids=["deleted", "missing"],
)
def test_the_token_is_rejected(with_acls, flags, cause):
    assert "agent:read, node:read, operator:read and service:read" in first_finding(with_acls, cause, *flags)
    rules = 'operator = "read"\n' + "".join(
        f'{one}_prefix "" {{ policy = "read" }}\n' for one in ("agent", "node", "service")
    )
    name = f"check-{len(flags)}"
    with_acls.put(f"/v1/acl/policy?token={ROOT_TOKEN}", {"Name": name, "Rules": rules})
    token = json.loads(with_acls.put(f"/v1/acl/token?token={ROOT_TOKEN}", {"Policies": [{"Name": name}]}))
    passes(with_acls, f"-token={token['SecretID']}")


@on_acl_server
def test_no_server_can_verify_the_token(lab, with_acls):
    recovery = "7e7e7e7e-1111-4222-8333-444455556666"
    client = lab.agent("c1", acl={"enabled": True, "tokens": {"agent_recovery": recovery}})
    join = f"-retry-join={with_acls.gossip_address}"
    start(client, join)
    passes(client, f"-token={ROOT_TOKEN}")
    with_acls.kill()
    start(client, join)
    assert "recovery token" in first_finding(client, "no server could verify the ACL token", f"-token={ROOT_TOKEN}")
    first_finding(client, "all servers are down or unreachable", f"-token={recovery}")
    start(with_acls)
    passes(client, f"-token={ROOT_TOKEN}")


# Services


def test_a_health_check_fails(lab, host):
    check = {"name": "ready", "http": f"http://{host.address}:{APP_PORT}/", "interval": "1s"}
    app = lab.application(host.address)
    app.status = 503
    host.put("/v1/agent/service/register", {"name": "api", "port": APP_PORT, "check": check})
    assert "failing check" in first_finding(host, "api: 1 of 1 instances critical: check 'ready' on s1: .*503")
    app.status = 200
    passes(host)


def test_maintenance_mode_was_left_on(host, api):
    assert mesh(host, "maint", "-enable", "-service=api").exit_code == 0
    run_suggested(host, first_finding(host, "api: .*Maintenance Mode").partition(";")[0])
    passes(host)


def test_a_service_without_a_healthy_instance_is_one_finding_and_the_suspect(lab, host, api):
    succeeds = lab.traffic(host)
    succeeds()
    assert mesh(host, "maint", "-enable", "-service=api").exit_code == 0
    fix = first_finding(host, "api: .*Maintenance Mode.*likely root cause: it has no healthy instance")
    run_suggested(host, fix.partition(";")[0])
    succeeds()


def test_the_port_of_an_upstream_is_in_use(lab, host, api):
    with socket.create_server((host.address, UPSTREAM_PORT)):
        register_web(host, "api")
        assert "stop the program" in first_finding(host, f"web-sidecar-proxy: .*{UPSTREAM_PORT}.* in use")
    lab.traffic(host)()
    passes(host, without="in use")


def test_the_application_listens_on_another_port(lab, host):
    lab.application(host.address)
    host.register("api", APP_PORT + 1, sidecar_port=API_SIDECAR_PORT)
    succeeds = lab.traffic(host)
    assert "register the port" in first_finding(host, f"failure: .*api: nothing listens at .*:{APP_PORT + 1}")
    host.register("api", APP_PORT, sidecar_port=API_SIDECAR_PORT)
    succeeds()
    passes(host)


def test_an_upstream_is_misspelled(lab, host, api):
    succeeds = lab.traffic(host, "apu")
    assert "registration of web" in first_finding(host, r"no service named apu is registered \(did you mean api\?\)")
    register_web(host, "api")
    succeeds()
    passes(host)


def test_the_destination_has_no_sidecar(lab, host):
    lab.application(host.address)
    host.put("/v1/agent/service/register", {"name": "api", "port": APP_PORT})
    succeeds = lab.traffic(host)
    assert "sidecar_service" in first_finding(host, "api has no sidecar")
    host.register("api", APP_PORT, sidecar_port=API_SIDECAR_PORT)
    succeeds()
    passes(host)


def test_the_application_fails_every_request(lab, host, api):
    api.status = 500
    succeeds = lab.traffic(host)
    assert " 500 " in run_suggested(host, first_finding(host, "api: .* it responds with 500"), "-max=1")
    api.status = 200
    succeeds()
    passes(host)


def test_an_intention_denies_the_caller(lab, host, api):
    host.intend("web", "api", "deny")
    succeeds = lab.traffic(host)
    fix = first_finding(host, "api: .* calls from web were denied", status=0)
    assert "the intention web -> api denies it" in run_suggested(host, fix)
    host.intend("web", "api", "allow")
    succeeds()


def test_a_route_leads_to_an_empty_subset(lab, host, api):
    subsets = {"v2": {"Filter": "Service.Meta.version == v2"}}
    configure(host, "service-resolver", "api", DefaultSubset="v2", Subsets=subsets)
    succeeds = lab.traffic(host)
    assert "the subset selects" in first_finding(host, "calls failed .*the subset .* has no instances")
    sidecar = {"port": API_SIDECAR_PORT, "proxy": {"local_service_address": host.address}}
    service = {"name": "api", "port": APP_PORT, "meta": {"version": "v2"}, "connect": {"sidecar_service": sidecar}}
    host.put("/v1/agent/service/register", service)
    succeeds()
    passes(host)


@pytest.mark.parametrize("has_left", [False, True], ids=["critical", "deregistered"])
def test_a_version_has_crashed_and_the_other_has_no_weight(lab, host, has_left):
    """`shop` fails its calls and its health check without `api`."""
    subsets = {version: {"Filter": f"Service.Meta.version == {version}"} for version in ("v1", "v2")}
    configure(host, "service-resolver", "api", Subsets=subsets)
    splits = [{"Weight": 100, "ServiceSubset": "v1"}, {"Weight": 0, "ServiceSubset": "v2"}]
    configure(host, "service-splitter", "api", Splits=splits)

    def register(name, port, *upstream, version=""):
        declared = {"local_bind_address": host.address, "local_bind_port": port + 1000}
        upstreams = [{"destination_name": other, **declared} for other in upstream]
        sidecar = {"port": port + 13000, "proxy": {"local_service_address": host.address, "upstreams": upstreams}}
        service = {"id": name + version, "name": name, "port": port, "meta": {"version": version}}
        check = {"http": f"http://{host.address}:{port}/", "interval": "1s"}
        host.put("/v1/agent/service/register", service | {"check": check, "connect": {"sidecar_service": sidecar}})
        return lab.application(host.address, port)

    old = register("api", 8081, version="v1")
    register("api", 8082, version="v2")
    register("shop", 8083, "api").upstream = host.address, 9083
    succeeds = lab.traffic(host, "shop")
    for _ in range(15):  # otherwise the failures of the first minute would be the normal
        succeeds()
    old.status = 503
    if has_left:
        host.put("/v1/agent/service/deregister/apiv1", None)
    first_finding(host, "^failure: services: api: .*likely root cause")
    assert not re.search("shop: .*(likely root cause|also a suspect)", mesh(host, "check").output)


def test_the_timeout_is_too_short(lab, host, api):
    api.delay_s = 0.2
    configure(host, "service-resolver", "api", RequestTimeout="50ms")
    succeeds = lab.traffic(host)
    assert "timeout 0.05s" in run_suggested(host, first_finding(host, "api: .* they time out"))
    configure(host, "service-resolver", "api", RequestTimeout="5s")
    succeeds()
    passes(host)


def test_a_firewall_blocks_the_sidecar_port(lab, host):
    lab.application(host.address)
    sidecar = {"port": API_SIDECAR_PORT, "proxy": {"local_service_address": host.address}}
    sidecar["proxy"]["config"] = {"in_process_calls": False}  # as if the caller were on another host
    sidecar["checks"] = [{"name": "local", "ttl": "1h", "status": "passing"}]  # a host can always reach itself
    host.put("/v1/agent/service/register", {"name": "api", "port": APP_PORT, "connect": {"sidecar_service": sidecar}})
    with blocked(host.address, API_SIDECAR_PORT):
        succeeds = lab.traffic(host)
        fix = first_finding(host, f"but not on port {API_SIDECAR_PORT}")
        assert f"open port {API_SIDECAR_PORT} in the firewall" in fix
    succeeds()
    passes(host)


def test_the_protocol_is_wrong(lab, host, api):
    configure(host, "service-defaults", "api", Protocol="http2")
    succeeds = lab.traffic(host)
    assert "Protocol in the service-defaults of api" in first_finding(host, "api: .* the application (does not|closes)")
    configure(host, "service-defaults", "api", Protocol="http")
    succeeds()
    passes(host)


def connect_upstream(lab, host):
    """Register `web` with the upstream `api`, and return a function that opens a connection to that upstream."""
    # Calls that fail while a sidecar starts would outnumber the test's, and hide their cause.
    wait_until(lambda: json.loads(host.get("/v1/health/connect/api?passing")))
    register_web(host, "api")

    def is_ready():
        time.sleep(0.5)
        with suppress(OSError, AssertionError):
            return get(host.address, UPSTREAM_PORT)[0] == 200
        return False

    def is_counted():
        # The agent may take a worker's first counters as its baseline, which would hide a single burst.
        time.sleep(2.5)
        return is_ready() and json.loads(host.get("/v1/mesh/traffic"))["Edges"]

    wait_until(is_ready)
    wait_until(is_counted)
    return lambda: lab.enter_context(socket.create_connection((host.address, UPSTREAM_PORT), 5))


def test_a_database_is_declared_as_http(lab, host, api):
    connect = connect_upstream(lab, host)

    def response_to_postgres():
        connection = connect()
        connection.sendall(bytes.fromhex("0000000804d2162f") + b"\n")  # SSLRequest; the application reads a line
        return connection.recv(1000)

    responses = [response_to_postgres() for _ in range(100)]
    assert all(one.startswith(b"HTTP/1.1") and b"BaseHTTP" not in one for one in responses)
    assert 'Protocol = "tcp" in the service-defaults of api' in first_finding(host, "api: .* send something else")
    assert "not HTTP" in mesh(host, "stat").output
    configure(host, "service-defaults", "api", Protocol="tcp")
    wait_until(lambda: b"Server: BaseHTTP" in response_to_postgres())  # the application's own error page


def test_a_burst_of_connections_reaches_the_circuit_breaker(lab, host, api):
    configure(host, "service-defaults", "api", Protocol="tcp")
    configure(host, "service-defaults", "web", UpstreamConfig={"Defaults": {"Limits": {"MaxConnections": 2}}})
    connect = connect_upstream(lab, host)
    for _ in range(40):
        connect()
    fix = first_finding(host, "api: .* its circuit breaker is open")
    assert "Limits.MaxConnections" in fix
    assert "api" in run_suggested(host, fix)
    configure(host, "service-defaults", "web", UpstreamConfig={"Defaults": {"Limits": {"MaxConnections": 100}}})
    lab.traffic(host)()


def test_an_intention_denies_a_tcp_caller(lab, host, api):
    configure(host, "service-defaults", "api", Protocol="tcp")
    host.intend("web", "api", "deny")
    succeeds = lab.traffic(host)
    first_finding(host, "api: .* calls from web were denied", status=0)
    host.intend("web", "api", "allow")
    succeeds()
