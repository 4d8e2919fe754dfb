"""The teams' rules for other namespaces' calls to external hosts."""

import pytest

from agent.upgrade.cluster import StoredCluster
from agent.upgrade.external_routes import foreign_rules
from tests.agent.upgrade.clusters import Cluster
from tests.support.gateways.istio_gateways import manifest, text_of, to
from tests.support.resources.egress_manifests import service_entry, tls_rule

HOST = "pay.example"


@pytest.mark.parametrize(
    ("namespace", "destination", "is_listed"),
    [("team", "collector", True), ("team", HOST, True), ("istio-system", "collector", False)],
)
def test_a_teams_route_for_the_calls_of_other_namespaces_is_listed(namespace, destination, is_listed):
    cluster = Cluster()
    route = manifest("VirtualService", f"{namespace}/pay", {"hosts": [HOST], "http": [to(destination)]})
    cluster.manifests(text_of(service_entry(HOST, namespace="istio-system"), route))
    keys = {change.key for change in foreign_rules(StoredCluster(cluster.store, "dc1"))}
    assert keys == ({"moved: VirtualService team/pay"} if is_listed else set())


@pytest.mark.parametrize(("namespace", "is_listed"), [("team", True), ("default", False)])
def test_a_teams_rule_that_skips_verification_is_listed(namespace, is_listed):
    cluster = Cluster()
    rule = tls_rule(HOST, namespace=namespace, insecureSkipVerify=True)
    cluster.manifests(text_of(service_entry(HOST, namespace=namespace), rule))
    assert [change.kind for change in foreign_rules(StoredCluster(cluster.store, "dc1"))] == ["denied"] * is_listed
