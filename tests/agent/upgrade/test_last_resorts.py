"""The instances that no longer get calls while their agent is down."""

import pytest

from mesh.model.catalog import PEER_PREFIX, Upstream
from mesh.model.check import Check
from mesh.model.command import PreparedQuerySet
from mesh.model.envoy_rules import ENVOY_RULES_KEY
from mesh.model.host_workloads import KIND_KEY
from mesh.model.prepared_query import PreparedQuery, ServiceQuery
from tests.agent.upgrade.clusters import Cluster

API = "moved: calls to api"


@pytest.mark.parametrize(
    ("kind", "is_listed"), [("ttl", True), ("script", True), ("docker", True), ("http", False), ("grpc", False)]
)
@pytest.mark.parametrize("owner", ["service", "sidecar", "node"])
def test_a_check_that_needs_the_agent_is_listed_by_name(kind, is_listed, owner):
    cluster = Cluster()
    node = cluster.instance(
        "api", checks=[kind] * (owner == "service"), own_checks=["alias", *[kind] * (owner == "sidecar")]
    )
    if owner == "node":
        cluster.check(node, Check("", "disk", "Ready", "passing"), kind=kind)
    expected = [(API, True)] if is_listed else []
    assert [(one.key, one.text.endswith(f'the {kind} check "Ready"')) for one in cluster.changes()] == expected


@pytest.mark.parametrize("calls_unhealthy", [True, False])
def test_a_container_is_listed_only_if_its_health_may_state_a_role(calls_unhealthy):
    cluster = Cluster(call_unhealthy_containers=calls_unhealthy)
    cluster.instance("api", meta={KIND_KEY: "container"})
    assert cluster.listed() == (set() if calls_unhealthy else {API})


@pytest.mark.parametrize(
    ("subset", "is_listed"),
    [
        ({"Filter": '"blue" in Service.Tags'}, True),
        ({"Filter": "Service.Meta.tier == gold"}, True),
        ({"OnlyPassing": True}, True),
        ({"Filter": "Service.Meta.version == v1"}, False),
        ({"Filter": "Service.Meta.tier == none"}, False),
    ],
)
def test_a_subset_is_listed_if_only_the_agent_knows_what_it_selects(subset, is_listed):
    cluster = Cluster()
    cluster.instance("api", tags=["blue"], meta={"version": "v1", "tier": "gold"})
    cluster.entry("service-resolver", "api", DefaultSubset="a", Subsets={"a": subset})
    assert cluster.listed() == ({"moved: calls to a.api"} if is_listed else set())


@pytest.mark.parametrize("tags", [("blue",), ()])
def test_a_prepared_query_is_listed_if_a_sidecar_calls_it_by_a_tag(tags):
    cluster = Cluster()
    cluster.instance("api", tags=["blue"])
    query = PreparedQuery("00000000-0000-0000-0000-000000000001", ServiceQuery("api", tags=tags), name="near")
    cluster.apply(PreparedQuerySet(query))
    assert cluster.listed() == set()
    cluster.caller(Upstream("near", "prepared_query", local_bind_port=9191))
    assert cluster.listed() == ({"moved: calls to the prepared query near"} if tags else set())


def test_envoy_and_peers_are_listed_because_they_confirm_no_call():
    cluster = Cluster()
    cluster.instance("api", meta={ENVOY_RULES_KEY: "digest"})
    cluster.caller(Upstream("db", datacenter=PEER_PREFIX + "east", local_bind_port=9191))
    assert cluster.listed() == {"moved: calls from and to Envoy", "moved: calls to the peer east"}
