"""Every family that py-consul, a client made for Consul, supports: against three real servers and a client agent."""

import threading
from uuid import uuid4

import consul
import pytest
from consul import Check
from consul.exceptions import ACLDisabled, BadRequest, ConsulException, NotFound

from tests.support.agents.processes import READY_S, Cluster, cluster_of, wait_until


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    settings = {"telemetry": {"prometheus_retention_time": "60s", "disable_hostname": True}}
    with cluster_of(tmp_path_factory.mktemp("consul"), "-proxy-workers=1", clients=1, settings=settings) as made:
        server = made.servers[0]
        wait_until(lambda: server.get("/v1/health/state/passing").count(b"serfHealth") == len(made.agents))
        wait_until(lambda: b"RootCert" in server.get("/v1/connect/ca/roots"))
        yield made
        made.stop()


@pytest.fixture(params=["server", "client"])
def client(request, cluster: Cluster) -> consul.Consul:
    """A client of a server, then of an agent that forwards."""
    agent = cluster.servers[0] if request.param == "server" else cluster.clients[0]
    return consul.Consul(host=agent.address, port=agent.http)


@pytest.fixture
def local(cluster: Cluster) -> consul.Consul:
    """A client of the one agent whose services and checks are tried."""
    return consul.Consul(host=cluster.clients[0].address, port=cluster.clients[0].http)


def test_the_kv_client_works(client):
    assert client.kv.get("foo")[1] is None
    assert client.kv.put("foo", "bar", flags=50) is True
    index, row = client.kv.get("foo")
    assert (int(index), row["Value"], row["Flags"]) == (row["ModifyIndex"], b"bar", 50)
    assert client.kv.put("foo", "other", cas=1) is False
    assert client.kv.put("foo", "more", cas=int(index)) is True
    client.kv.put("dir/a", "1")
    client.kv.put("dir/b", "2")
    assert [row["Key"] for row in client.kv.get("dir/", recurse=True)[1]] == ["dir/a", "dir/b"]
    assert client.kv.get("", keys=True, separator="/")[1][:2] == ["dir/", "foo"]
    wait_until(lambda: (client.kv.get("foo", consistency="stale")[1] or {}).get("Value") == b"more")
    assert client.kv.delete("dir/", recurse=True) is True
    assert client.kv.get("dir/", recurse=True)[1] is None
    assert client.kv.delete("foo") is True
    with pytest.raises(BadRequest, match="Conflicting flags"):
        client.kv.put("k", "v", acquire="4ca8e74b-6350-7587-addf-a18084928f3c", cas=1)


def test_a_blocking_read_returns_when_another_client_writes(client, local):
    index, _ = client.kv.get("watched")
    seen: list[object] = []
    watcher = threading.Thread(target=lambda: seen.append(client.kv.get("watched", index=index, wait="5m")[1]["Value"]))
    watcher.start()
    local.kv.put("watched", "now")
    watcher.join(READY_S)
    assert seen == [b"now"]
    local.kv.delete("watched")


def test_sessions_and_locks_work(client):
    key = f"lock/{uuid4()}"  # a lock that its session loses cannot be had anew at once
    first = client.session.create(name="first", ttl=600, lock_delay=0)
    second = client.session.create(node="s1", behavior="delete", checks=[])
    assert {row["ID"] for row in client.session.list()[1]} == {first, second}
    assert second in {row["ID"] for row in client.session.node("s1")[1]}
    assert client.session.info(first)[1]["NodeChecks"] == ["serfHealth"]
    assert client.session.info(second)[1]["NodeChecks"] == []
    assert client.kv.put(key, "a", acquire=first) is True
    assert client.kv.put(key, "b", acquire=second) is False
    assert client.kv.get(key)[1]["Session"] == first
    assert client.session.renew(first)["TTL"] == "600s"
    assert client.kv.put(key, "a", release=second) is False
    assert client.session.destroy(first) is True
    assert client.kv.put(key, "b", acquire=second) is True
    assert client.kv.get(key)[1]["LockIndex"] == 2
    assert client.session.destroy(second) is True
    assert client.kv.get(key)[1] is None
    with pytest.raises(NotFound, match=f"Session id '{first}' not found"):
        client.session.renew(first)
    with pytest.raises(ConsulException, match="invalid session"):
        client.kv.put(key, "a", acquire=first)


def test_transactions_work(client):
    put = {"KV": {"Verb": "set", "Key": "a", "Value": "dmFsdWU=", "Flags": 7}}
    get = {"KV": {"Verb": "get", "Key": "a"}}
    response = client.txn.put([put, get])
    assert response["Errors"] is None
    assert [row["KV"]["Value"] for row in response["Results"]] == [None, "dmFsdWU="]
    with pytest.raises(ConsulException, match="index is stale"):
        client.txn.put([{"KV": {"Verb": "delete", "Key": "a"}}, {"KV": {"Verb": "cas", "Key": "b", "Index": 3}}])
    assert client.kv.get("a")[1]["Value"] == b"value"
    assert client.kv.delete("a") is True


def test_catalog_and_health_queries_work(client):
    service = {"Service": "app", "ID": "app#1", "Port": 3000, "Tags": ["a"]}
    check = {"Name": "up", "Status": "passing", "ServiceID": "app#1"}
    assert client.catalog.register("n1", "10.1.1.1", service=service, check=check) is True
    assert [row["Node"] for row in client.catalog.nodes(filter_expr="Node == n1", near="_agent")[1]] == ["n1"]
    assert client.catalog.nodes(node_meta={"kind": "none"})[1] == []
    assert client.catalog.services()[1] == {"app": ["a"], "consul": []}
    assert client.catalog.service("app", tag="a")[1][0]["ServiceID"] == "app#1"
    assert client.catalog.connect("app")[1] == []
    assert client.catalog.gateway_services("none") == []
    assert client.catalog.node("n1")[1]["Services"]["app#1"]["Port"] == 3000
    assert client.catalog.node("nope")[1] is None
    assert client.catalog.datacenters() == ["dc1"]
    assert [row["Service"]["ID"] for row in client.health.service("app", passing=True)[1]] == ["app#1"]
    assert client.health.service("app", tag="b")[1] == []
    assert client.health.connect("app")[1] == []
    assert client.health.ingress("app")[1] == []
    assert [row["CheckID"] for row in client.health.checks("app")[1]] == ["up"]
    assert [row["CheckID"] for row in client.health.state("any", filter_expr="Node == n1")[1]] == ["up"]
    assert [row["CheckID"] for row in client.health.node("n1")[1]] == ["up"]
    assert client.catalog.deregister("n1", service_id="app#1") is True
    assert client.health.service("app")[1] == []
    assert client.catalog.deregister("n1") is True


def test_agent_queries_work(local, cluster):
    assert local.agent.self()["Config"]["NodeName"] == "c1"
    assert {member["Name"] for member in local.agent.members()} == {"s1", "s2", "s3", "c1"}
    assert local.agent.join(cluster.servers[1].gossip_address) is True
    assert local.agent.maintenance(enable=True, reason="new disk") is True
    assert local.agent.checks()["_node_maintenance"]["Notes"] == "new disk"
    assert local.agent.maintenance(enable=False) is True
    assert local.agent.checks() == {}
    assert local.agent.reload() is True
    assert "Gauges" in local.agent.metrics()
    assert "_http_connections" in local.agent.metrics(format_prometheus=True)
    with pytest.raises(ConsulException, match="No node found"):
        local.agent.force_leave("nobody")


def test_services_and_checks_can_be_registered(local):
    service = local.agent.service
    assert service.register("web", service_id="web-1", port=80, tags=["a"], check=Check.ttl("1h"), meta={"v": "1"})
    assert list(local.agent.services(filter_expr="Service == web")) == ["web-1"]
    assert local.agent.service_definition("web-1")["Meta"] == {"v": "1"}
    assert local.agent.check.ttl_pass("service:web-1", notes="fine") is True
    wait_until(lambda: local.health.service("web", passing=True)[1])
    assert local.agent.check.ttl_warn("service:web-1") is True
    assert local.agent.checks()["service:web-1"]["Status"] == "warning"
    assert local.agent.check.ttl_fail("service:web-1") is True
    assert local.agent.check.register("more", check=Check.ttl("1h"), service_id="web-1") is True
    assert set(local.agent.checks()) == {"more", "service:web-1"}
    assert local.agent.check.deregister("more") is True
    assert service.maintenance("web-1", "true", "moved") is True
    assert local.agent.checks(filter_expr="Status == critical")["_service_maintenance:web-1"]["Notes"] == "moved"
    assert service.maintenance("web-1", "false") is True
    assert service.deregister("web-1") is True
    wait_until(lambda: not local.health.service("web")[1])


def test_config_entries_and_discovery_chains_work(client):
    assert client.config.set("service-defaults", "shop", {"Protocol": "http"}) is True
    assert client.config.get("service-defaults", "shop")["Protocol"] == "http"
    assert [entry["Name"] for entry in client.config.list("service-defaults")] == ["shop"]
    chain = client.discovery_chain.get("shop")["Chain"]
    assert (chain["Protocol"], chain["Default"]) == ("http", True)
    assert client.discovery_chain.get("shop", override_protocol="tcp")["Chain"]["Protocol"] == "tcp"
    assert client.config.set("service-defaults", "shop", {"Protocol": "grpc"}, cas=3) is False
    assert client.config.delete("service-defaults", "shop") is True
    assert client.config.get("service-defaults", "shop") is None


def test_intentions_and_the_ca_work(client, local, cluster):
    rules = client.connect.intentions
    assert rules.upsert("web", "db", action="deny", description="no") is True
    assert rules.read("web", "db")["Action"] == "deny"
    assert rules.check("web", "db") is False
    assert rules.check("api", "db") is True
    assert [rule["SourceName"] for rule in rules.match("destination", "db")["db"]] == ["web"]
    assert [rule["DestinationName"] for rule in rules.list(filter_expr="Action == deny")] == ["db"]
    roots = client.connect.ca.roots()
    leaf = local.agent.connect.ca.leaf("web")
    assert roots["TrustDomain"] in leaf["ServiceURI"]
    assert rules.delete("web", "db") is True
    configuration = client.connect.ca.configuration()
    with pytest.raises(consul.ACLPermissionDenied, match="needs the API of a server"):
        local.connect.ca.update_configuration("consul", configuration["Config"])
    server = consul.Consul(host=cluster.servers[0].address, port=cluster.servers[0].http)
    assert server.connect.ca.update_configuration("consul", configuration["Config"]) is True


def test_prepared_queries_work(client):
    name = f"find-{uuid4()}"
    assert client.catalog.register("shops", "10.9.0.1", service={"Service": "shop", "Port": 80, "Tags": ["v1"]})
    made = client.query.create("shop", name=name, tags=["v1"], onlypassing=True, nearestn=2, ttl="10s")["ID"]
    assert client.query.explain(name)["Query"]["Service"]["Failover"]["NearestN"] == 2
    found = client.query.execute(name, limit=1)
    assert [(row["Node"]["Node"], row["Service"]["Port"]) for row in found["Nodes"]] == [("shops", 80)]
    assert client.query.update(made, service="shop", name=name, tags=["v2"]) is True
    assert client.query.execute(name)["Nodes"] == []
    assert client.query.get(made)[0]["Service"]["Tags"] == ["v2"]
    assert made in [row["ID"] for row in client.query.list()]
    assert client.query.delete(made) is True
    assert client.query.execute(name) is None
    assert client.catalog.deregister("shops") is True


def failure_tolerance(client: consul.Consul) -> int:
    try:
        return client.operator.autopilot_health()["FailureTolerance"]
    except ConsulException:  # status 429, while a server lags behind
        return 0


def test_status_and_operator_queries_work(client, cluster):
    servers = {server.rpc_address for server in cluster.servers}
    assert client.status.leader() in servers
    assert set(client.status.peers()) == servers
    assert {row["Address"] for row in client.operator.raft_config()["Servers"]} == servers
    assert client.operator.autopilot_configuration()["LastContactThreshold"] == "200ms"
    assert client.operator.update_autopilot_configuration(cleanup_dead_servers=True, max_trailing_logs=300) is True
    wait_until(lambda: failure_tolerance(client) == 1)
    assert client.operator.usage()["Usage"]["dc1"]["Nodes"] == 4
    with pytest.raises(ConsulException):
        client.operator.raft_remove_peer(address="127.0.0.9:8300")


def test_acl_endpoints_report_that_acls_are_disabled(client):
    for call in (client.acl.token.list, client.acl.policy.list, client.acl.bootstrap):
        with pytest.raises(ACLDisabled, match="ACL support disabled"):
            call()
    with pytest.raises(ACLDisabled):
        client.agent.token.set_default("secret")


def test_a_snapshot_restores_the_earlier_state(cluster):
    client = consul.Consul(host=cluster.servers[0].address, port=cluster.servers[0].http)
    client.kv.put("kept", "1")
    saved = client.snapshot.save()
    client.kv.put("kept", "2")
    assert client.snapshot.restore(saved) is True
    assert client.kv.get("kept")[1]["Value"] == b"1"


def test_leadership_is_transferred_on_request(cluster):
    before = cluster.leader()
    client = consul.Consul(host=before.address, port=before.http)
    assert client.operator.raft_transfer_leader() is True
    wait_until(lambda: client.status.leader() not in ("", before.rpc_address))
    assert cluster.leader() is not before


def test_events_are_fired_and_listed(client):
    event = client.event.fire("deploy", body="7")
    assert event["Name"] == "deploy"
    wait_until(lambda: event["ID"] in {seen["ID"] for seen in client.event.list("deploy")[1]})


def test_coordinates_are_listed(client, cluster):
    vector = {"Vec": [0.1] * 8, "Error": 1.5, "Adjustment": 0.0, "Height": 0.0001}
    assert client.coordinate.update("s1", vector) is True
    wait_until(lambda: "s1" in {row["Node"] for row in client.coordinate.nodes()[1]})
    assert [row["Node"] for row in client.coordinate.node("s1")[1]] == ["s1"]
    server = consul.Consul(host=cluster.servers[0].address, port=cluster.servers[0].http)
    assert "dc1" in {row["Datacenter"] for row in server.coordinate.datacenters()}
