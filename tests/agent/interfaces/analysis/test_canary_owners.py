"""Which Services inherit through a Canary. tests/agent/dataplane/test_workload_ports.py has the resulting calls."""

import pytest

from mesh.authz.suggestion import IntentionIndex, as_calls_to_originals, unused
from mesh.model.intention import Intention
from mesh.model.pairs import Pair
from mesh.model.workload_ports import original_service
from tests.agent.interfaces.analysis.pod_cluster import PodCluster, findings, is_allowed, sidecars_of
from tests.support.sidecars.kubernetes import Cluster, canary, generated, replica, service

HTTP = {"name": "http", "port": 80}
PRIMARY = service("back-primary", HTTP)


def cluster_with(owner, *services, canary_intentions=True):
    cluster = Cluster(*services, replica("p"), account_identity=True, canary_intentions=canary_intentions)
    cluster.index.set_canaries([owner])
    return cluster


def outcome(cluster):
    originals = [original_service(sidecar.proxy) for sidecar in sidecars_of(cluster, "p")[1:]]
    return originals + [problem.reason for problem in cluster.placement("p").problems]


@pytest.mark.parametrize(
    ("owner", "selecting", "expected"),
    [
        (canary(), generated(PRIMARY), "back_shop"),
        (canary(service={"name": "api"}), generated(service("api-canary", HTTP)), "api_shop"),
        (canary(service={"name": "api"}), generated(PRIMARY), "ServiceIgnored"),
        (canary("back-primary"), generated(PRIMARY), "back-primary_shop"),
        (canary(), generated(service("secret", HTTP)), "secret_shop"),
        (canary(), PRIMARY, "back-primary_shop IntentionsNotInherited"),
        (canary("api"), generated(PRIMARY, api_version="checker.example/v1"), "back-primary_shop"),
        (canary(), generated(PRIMARY, uid="another"), "ServiceIgnored"),
        (canary(within="bank"), generated(PRIMARY), "ServiceIgnored"),
        (canary("vault_bank"), generated(PRIMARY), "ServiceIgnored"),
        (canary("*"), generated(PRIMARY), "ServiceIgnored"),
    ],
)
def test_only_an_owner_in_the_same_namespace_passes_on_its_rules(owner, selecting, expected):
    assert outcome(cluster_with(owner, selecting)) == expected.split()


async def test_an_inherited_allow_lifts_the_default_deny_only_for_its_caller(api):
    shop = PodCluster(api, account_identity=True, canary_intentions=True)
    shop.pods.index.set_canaries([canary()])
    callers = "web", "stranger"
    shop.pods.apply(generated(PRIMARY), replica("p"), *(replica(name, {"app": name}, owner=name) for name in callers))
    await shop.apply(Intention("web_shop", "back_shop", "allow"))
    listener = shop.listeners("p", ())["p", "back-primary_shop", 80]
    assert [await is_allowed(listener, shop.caller(name)) for name in callers] == [True, False]


def test_an_existing_installation_is_told_to_opt_in():
    cluster = cluster_with(canary(), generated(PRIMARY), canary_intentions=False)
    assert outcome(cluster) == ["back-primary_shop", "IntentionsNotInherited"]


@pytest.mark.parametrize("default_allow", [True, False])
def test_mesh_check_asks_for_no_copies_of_the_intentions(default_allow):
    cluster = cluster_with(canary(), generated(PRIMARY), generated(service("back", HTTP)))
    rules = ("web_shop", "back_shop", "allow"), ("batch_shop", "back_shop", "deny")
    assert findings(cluster, *rules, default_allow=default_allow) == []


def test_an_inherited_intention_is_not_reported_as_unused():
    sidecars = sidecars_of(cluster_with(canary(), generated(PRIMARY)), "p")
    index = IntentionIndex([Intention("web", "back_shop", "allow"), Intention("tester", "back-primary_shop", "allow")])
    rows = [(Pair(source=source, destination="back-primary_shop"), None) for source in ("web", "tester")]
    assert unused(as_calls_to_originals(rows, index, sidecars), index) == []
