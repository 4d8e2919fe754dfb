"""The rules for ejection and balancing that keep a default which they used to replace."""

import pytest

from mesh.model.catalog import Upstream
from tests.agent.upgrade.clusters import with_instances


def texts(cluster):
    return " | ".join(f"{change.key}: {change.text}: {change.fix}" for change in cluster.changes())


def with_rule(policy, host="api", count=2, **settings):
    cluster = with_instances(count, **settings)
    cluster.resource("DestinationRule", f"{{host: '{host}', {policy}}}")
    return cluster


def with_outlier(fields, *arguments, **settings):
    return with_rule(f"trafficPolicy: {{outlierDetection: {{{fields}}}}}", *arguments, **settings)


@pytest.mark.parametrize(
    "policy",
    [
        "trafficPolicy: {outlierDetection: {}}",
        "trafficPolicy: {outlierDetection: {maxEjectionPercent: 0}}",
        "trafficPolicy: {outlierDetection: {consecutive5xxErrors: 0, consecutiveGatewayErrors: 2}}",
        "trafficPolicy: {outlierDetection: {consecutive5xxErrors: 0, splitExternalLocalOriginErrors: true}}",
        "trafficPolicy: {portLevelSettings: [{port: {number: 80}, outlierDetection: {interval: 1s}}]}",
        "subsets: [{name: v1, labels: {version: v1}, trafficPolicy: {outlierDetection: {interval: 1s}}}]",
    ],
)
def test_outlier_detection_without_a_percentage_is_listed(policy):
    (change,) = with_rule(policy).changes()
    assert (change.key, change.fix[-22:]) == ("moved: DestinationRule default/r", "maxEjectionPercent: 10")


@pytest.mark.parametrize("fields", ["maxEjectionPercent: 10", "consecutive5xxErrors: 0"])
def test_outlier_detection_that_still_ejects_nothing_is_not_listed(fields):
    assert with_outlier(fields).listed() == set()


@pytest.mark.parametrize("host", ["api", "*.local"])
def test_a_percentage_is_listed_if_it_has_room_for_a_hanging_instance(host):
    assert "abandoning" in texts(with_outlier("maxEjectionPercent: 50", host))
    assert texts(with_outlier("maxEjectionPercent: 100", host, 1)) == ""
    assert texts(with_outlier("maxEjectionPercent: 50", host, avoid_unhealthy_instances=False)) == ""


@pytest.mark.parametrize(
    ("newer", "fix"),
    [
        ("", "replace it with consecutive5xxErrors: 0 and consecutiveGatewayErrors: 3"),
        ("consecutive5xxErrors: 7", "replace it with consecutiveGatewayErrors: 3"),
        ("consecutiveGatewayErrors: 7", "replace it with consecutive5xxErrors: 0"),
        ("consecutive5xxErrors: 7, consecutiveGatewayErrors: 7", None),
    ],
)
def test_the_fix_for_consecutive_errors_keeps_the_newer_fields(newer, fix):
    changes = with_outlier(f"maxEjectionPercent: 10, consecutiveErrors: 3, {newer}").changes()
    assert [change.fix for change in changes] == ([fix] if fix else [])


@pytest.mark.parametrize("host", ["api", "*.local"])
@pytest.mark.parametrize(("algorithm", "is_listed"), [("", True), ("simple: LEAST_REQUEST", False)])
def test_a_balancer_without_an_algorithm_is_listed_beside_a_resolvers(host, algorithm, is_listed):
    cluster = with_rule(f"trafficPolicy: {{loadBalancer: {{warmupDurationSecs: 10s, {algorithm}}}}}", host)
    assert cluster.listed() == set()
    cluster.entry("service-resolver", "api", LoadBalancer={"Policy": "random"})
    assert ("simple: LEAST_REQUEST" in texts(cluster)) == is_listed


@pytest.mark.parametrize(
    ("check", "expected"),
    [
        ({"MaxFailures": 3}, "MaxEjectionPercent = 10"),
        ({"MaxEjectionPercent": 50}, "abandoning"),
        ({"MaxEjectionPercent": 10}, ""),
        ({"MaxEjectionPercent": 0}, ""),
        ({}, ""),
    ],
)
def test_a_passive_health_check_is_listed_by_its_percentage(check, expected):
    upstream = {"PassiveHealthCheck": check}
    for config in ({"Defaults": upstream}, {"Overrides": [{"Name": "api", **upstream}]}):
        cluster = with_instances()
        cluster.entry("service-defaults", "web", UpstreamConfig=config)
        assert cluster.listed() == ({"moved: service-defaults web"} if expected else set())
        assert expected in texts(cluster)


def test_a_passive_health_check_in_a_registration_is_listed():
    cluster = with_instances()
    cluster.caller(Upstream("api", local_bind_port=9191, config={"passive_health_check": {"max_failures": 3}}))
    assert cluster.listed() == {"moved: upstream api of web"}


@pytest.mark.parametrize(
    ("policy", "expected"),
    [
        ({"outlier": {}}, "max_ejection_percent: 10"),
        ({"outlier": {"max_ejection_percent": 10}}, ""),
        ({"outlier": {"always_eject_one_host": True}}, "abandoning"),
        ({"probation": {}}, "abandoning"),
        ({"outlier": None, "probation": None}, ""),
        ({"load_balancing": {"kind": "random"}}, "panic_threshold: 50"),
        ({"load_balancing": {"panic_threshold": 0}}, ""),
    ],
)
def test_a_service_traffic_entry_is_listed_if_it_relied_on_a_default(policy, expected):
    cluster = with_instances()
    cluster.entry("service-traffic", "api", Traffic={"targets": {"api": policy}})
    assert cluster.listed() == ({"moved: service-traffic api"} if expected else set())
    assert expected in texts(cluster)
