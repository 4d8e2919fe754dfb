"""The keys, routes and checks that begin to work as in Consul."""

import pytest

from mesh.model.catalog import Upstream
from mesh.model.check import Check
from tests.agent.upgrade.clusters import Cluster


def test_keys_in_another_letter_case_are_listed():
    cluster = Cluster()
    cluster.entry("proxy-defaults", "global", Config={"Protocol": "http", "Team": "a"})
    config = {"Protocol": "http", "ConnectTimeoutMs": 1}  # these have always worked
    upstreams = (Upstream("db", config=config), Upstream("cache", config={"LIMITS": {"max_connections": 1}}))
    cluster.instance("api", proxy={"config": {"Max_Inbound_Connections": 1}, "upstreams": upstreams})
    assert {key for key in cluster.listed() if "Config." in key} == {
        "setting: Config.Protocol of proxy-defaults",
        "setting: Config.Max_Inbound_Connections of the proxy of api",
        "setting: Config.LIMITS of api's upstream cache",
    }


def test_only_routes_that_match_the_request_id_are_listed():
    cluster = Cluster()
    cluster.entry("service-router", "a", Routes=[{"Match": {"HTTP": {"Header": [{"Name": "X-Request-ID"}]}}}])
    cluster.entry("service-router", "b", Routes=[{"Destination": {"RequestHeaders": {"Remove": ["x-request-id"]}}}])
    rule = "{match: [{headers: {x-request-id: {prefix: a}}}], route: [{destination: {host: c}}]}"
    cluster.resource("VirtualService", f"{{hosts: [c], http: [{rule}]}}")
    router, resource = sorted((key for key in cluster.listed() if "requests under" in key), reverse=True)
    assert router == "moved: requests under service-router a"
    assert "VirtualService" in resource


@pytest.mark.parametrize(
    ("output", "is_listed"),
    [
        ('GET "http://app/": malformed HTTP response: a line ends in LF', True),
        ("GET \"http://:9000/\": 'http://:9000/' is not an http or https URL", True),
        ('GET "http://app/": Connection refused', False),
    ],
)
def test_a_check_that_fails_only_for_its_form_is_listed(output, is_listed):
    cluster = Cluster()
    cluster.check(cluster.instance("api"), Check("", "ready", "Ready", "critical", output=output), kind="http")
    assert ("moved: checks on host1" in cluster.listed()) == is_listed
