"""The replicas among which calls begin to move."""

import pytest

from agent.upgrade.cluster import StoredCluster
from agent.upgrade.replicas import short_names
from agent.upgrade.workloads import isolated_neighbours
from mesh.model.catalog import SIDECAR_KIND, Node, Proxy, Service
from mesh.model.command import Register
from mesh.model.host_workloads import NAME_KEY, PROJECT_KEY
from tests.agent.upgrade.clusters import NEIGHBOUR, Cluster


@pytest.mark.parametrize(
    ("hosts", "settings", "is_listed"),
    [("aa", {}, True), ("ab", {}, False), ("a", {}, False), ("aa", {"move_dialed_calls": False}, False)],
)
def test_a_service_with_several_replicas_on_a_host_is_listed(hosts, settings, is_listed):
    cluster = Cluster(**settings)
    for number, host in enumerate(hosts, 1):
        meta, proxy = {PROJECT_KEY: "shop", NAME_KEY: f"shop-api-{number}"}, Proxy("api", config=NEIGHBOUR)
        sidecar = Service("api-sidecar-proxy", f"proxy-{number}", SIDECAR_KIND, meta=meta, port=21000, proxy=proxy)
        cluster.apply(Register(Node(host, "10.0.0.1"), sidecar))
    keys = [change.key for change in short_names(StoredCluster(cluster.store, "dc1"))]
    assert keys == ["moved: calls to a replica of api"] * is_listed


@pytest.mark.parametrize(
    ("hosts", "admits", "is_listed"), [("aa", True, True), ("ab", True, False), ("aa", False, False)]
)
def test_containers_that_admit_a_neighbour_are_listed(hosts, admits, is_listed):
    cluster = Cluster()
    for name, host in zip(("web", "db"), hosts, strict=True):
        proxy = Proxy(name, config=NEIGHBOUR | {"admit_neighbours": admits})
        sidecar = Service(f"{name}-sidecar-proxy", name, SIDECAR_KIND, port=21000, proxy=proxy)
        cluster.apply(Register(Node(host, "10.0.0.1"), sidecar))
    assert len([*isolated_neighbours(StoredCluster(cluster.store, "dc1"))]) == is_listed
