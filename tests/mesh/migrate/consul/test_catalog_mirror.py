"""The catalog mirror's plans, and the progress that `mesh migrate status` derives from two catalogs."""

import json

import pytest

from mesh.errors import ProtocolError
from mesh.migrate.consul.catalog_mirror import copies_of, decode_catalog, plan_copies
from mesh.migrate.consul.progress import Count, hosts_of, services_of, stale_copies

API = {"ID": "api", "Service": "api", "Port": 80, "Tags": None, "Proxy": {"Expose": {}}, "Connect": {}}
SIDECAR = {
    "ID": "api-proxy",
    "Service": "api-proxy",
    "Kind": "connect-proxy",
    "Port": 21000,
    "TaggedAddresses": {"consul-virtual": {"Address": "240.0.0.1", "Port": 21000}},
    "Proxy": {"DestinationServiceName": "api", "Mode": "transparent", "Upstreams": [{"DestinationName": "db"}]},
}
ALIVE = {"CheckID": "serfHealth", "Name": "Serf", "Status": "passing"}


def host(name="a", services=(API, SIDECAR), checks=(ALIVE,), **more):
    return {"Node": name, "Address": "10.0.0.1", "Services": services, "Checks": checks, **more}


def catalog(*nodes):
    return decode_catalog(json.dumps(nodes).encode())


def copies(source, side="consul", with_sidecars=True):
    return copies_of(source, side, with_sidecars=with_sidecars)


def writes(source, target):
    plan = plan_copies(copies(source), target, "consul")
    return [
        (one.verb, one.node, one.body.get("ServiceID") or getattr(one.body.get("Service"), "id", ""))
        for one in plan.writes
    ]


def mirrored(source):
    return list(copies(source).values())


def test_a_copy_has_what_callers_need_and_nothing_that_belongs_to_its_cluster():
    meta = {"rack": "7", "consul-version": "1.22", "external-probe": "true"}
    copy = copies(catalog(host(Meta=meta)))["a"]
    assert (copy.node, copy.meta) == ("a-in-consul", {"rack": "7", "mesh-mirror-source": "consul"})
    assert [check.check_id for check in copy.checks] == ["mirror:api", "mirror:api-proxy"]
    api, sidecar = copy.services
    assert (api.proxy, sidecar.proxy.destination_service_name, sidecar.tagged_addresses) == (None, "api", None)


@pytest.mark.parametrize(
    ("check", "statuses"),
    [
        ({"CheckID": "x", "Status": "warning", "ServiceID": "api"}, ["warning", "passing"]),
        ({"CheckID": "x", "Status": "critical", "ServiceID": "api-proxy"}, ["passing", "critical"]),
        ({"CheckID": "_node_maintenance", "Status": "critical"}, ["critical", "critical"]),
        ({"CheckID": "x", "Status": "unknown"}, ["critical", "critical"]),
    ],
)
def test_each_instance_has_one_check_with_its_worst_status(check, statuses):
    assert [one.status for one in copies(catalog(host(checks=(ALIVE, check))))["a"].checks] == statuses


@pytest.mark.parametrize(
    "node",
    [
        host(Meta={"mesh-mirror-source": "mesh"}),
        host(checks=()),
        host(PeerName="east"),
        host(services=({"ID": "consul", "Service": "consul"}, {"ID": "g", "Service": "g", "Kind": "mesh-gateway"})),
    ],
    ids=["copy", "external", "peer", "server-and-gateway"],
)
def test_only_the_services_of_a_clusters_own_hosts_are_copied(node):
    assert copies(catalog(node)) == {}


def test_the_nodes_of_the_kubernetes_sync_are_copied():
    assert list(copies(catalog(host(checks=(), Meta={"kubernetes-sync": "prod"})), "mesh")) == ["a"]


def test_without_a_shared_root_no_mtls_endpoint_is_copied():
    native = {"ID": "n", "Service": "n", "Connect": {"Native": True}}
    copy = copies(catalog(host(services=(API, SIDECAR, native))), with_sidecars=False)["a"]
    assert [one.id for one in copy.services] == ["api"]


def test_equal_catalogs_need_no_write_whatever_the_output_of_checks():
    source = catalog(host(checks=({**ALIVE, "Output": "later"},)))
    assert writes(source, mirrored(catalog(host()))) == []


def test_only_changes_are_written_and_deletions_come_last():
    before = mirrored(catalog(host("a"), host("b"), host("c")))
    source = catalog(host("a", services=(API,)), host("c", services=({**API, "Port": 81}, SIDECAR)))
    assert writes(source, before) == [
        ("register", "c-in-consul", "api"),
        ("deregister", "a-in-consul", "api-proxy"),
        ("deregister", "b-in-consul", ""),
    ]


def test_a_new_address_takes_one_write():
    assert len(writes(catalog(host(Address="10.0.0.2")), mirrored(catalog(host())))) == 1


def test_a_node_without_this_directions_mark_is_never_changed():
    target = catalog(host("A-in-Consul"), host("own"), host("b-in-mesh", Meta={"mesh-mirror-source": "mesh"}))
    plan = plan_copies(copies(catalog(host())), target, "consul")
    assert (plan.writes, plan.blocked) == ([], ["a-in-consul"])


@pytest.mark.parametrize("body", [b"", b"null", b"{}", b'[{"Node": "a"', b"[{}]", b"<html>"])
def test_a_malformed_catalog_is_never_taken_for_an_empty_one(body):
    with pytest.raises(ProtocolError):
        decode_catalog(body)


def test_progress_counts_each_instance_once():
    consul = catalog(host("a"), host("b", checks=({**ALIVE, "Status": "critical"},)))
    mesh = [*catalog(host("c")), *mirrored(consul)]
    assert [(one.name, one.consul, one.mesh) for one in services_of(consul, mesh)] == [
        ("api", Count(1, 2), Count(1, 1))
    ]
    assert [(one.node, one.services) for one in hosts_of(mesh)] == [("c", ["api"])]
    assert stale_copies(consul, mesh, with_sidecars=True) == ["c-in-mesh"]
    assert stale_copies(consul, mesh, with_sidecars=True, node="a") == []


def test_the_pods_of_consul_k8s_still_run_on_consul_and_are_copied():
    source = catalog(host("worker-virtual", checks=(), Meta={"synthetic-node": "true"}))
    assert [one.node for one in hosts_of(source)] == list(copies(source)) == ["worker-virtual"]


def test_a_service_with_named_ports_is_copied_with_its_default_port():
    ports = [{"Name": "admin", "Port": 81}, {"Name": "http", "Port": 80, "Default": True}]
    source = catalog(host(services=[{"ID": "api", "Service": "api", "Ports": ports}]))
    (service,) = copies(source)["a"].services
    assert (service.port, service.ports) == (80, None)
