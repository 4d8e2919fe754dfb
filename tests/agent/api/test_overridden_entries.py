"""A write of a config entry names the resources that override the entry."""

import pytest

from agent.cli.common.client import notices_in
from tests.support.resources.field_table import manifest

TO_API = [{"destination": {"host": "api"}}]
ROUTER = {"Kind": "service-router", "Name": "api", "Routes": [{"Match": {"HTTP": {"PathPrefix": "/a"}}}]}
SPLITTER = {"Kind": "service-splitter", "Name": "api", "Splits": [{"Weight": 100}]}
RESOLVER = {
    "Kind": "service-resolver",
    "Name": "api",
    "Subsets": {"v1": {"Filter": "Service.Meta.version == v1"}},
    "LoadBalancer": {"Policy": "random"},
}
HTTP_ROUTE = manifest(
    "HTTPRoute",
    {
        "parentRefs": [{"group": "", "kind": "Service", "name": "api"}],
        "rules": [{"backendRefs": [{"name": "api", "port": 80}]}],
    },
    "mine",
)


def virtual_service(host="api", match=(), **spec):
    rule = {"route": TO_API} | ({"match": match} if match else {})
    return manifest("VirtualService", {"hosts": [host], "http": [rule], **spec}, "mine")


def destination_rule(**spec):
    return manifest("DestinationRule", {"host": "api", **spec}, "mine")


ROUTES = "VirtualService default/mine overrides the routes of this entry"
CASES = [
    (virtual_service(), ROUTER, [ROUTES]),
    (virtual_service(), SPLITTER, [ROUTES]),
    (HTTP_ROUTE, ROUTER, ["HTTPRoute default/mine overrides the routes of this entry"]),
    (virtual_service(exportTo=["."]), ROUTER, [f"for callers in default, {ROUTES}"]),
    (
        virtual_service(match=[{"sourceLabels": {"app": "web"}}]),
        ROUTER,
        [f"{ROUTES} for the callers and ports that it matches"],
    ),
    (virtual_service("other"), ROUTER, []),
    (virtual_service(), RESOLVER, []),
    (
        destination_rule(subsets=[{"name": name, "labels": {"a": "b"}} for name in ("v1", "v2")]),
        RESOLVER,
        ["DestinationRule default/mine overrides the subset v1 of this entry"],
    ),
    (
        destination_rule(trafficPolicy={"loadBalancer": {"simple": "ROUND_ROBIN"}}),
        RESOLVER,
        ["DestinationRule default/mine overrides the LoadBalancer of this entry"],
    ),
    (destination_rule(trafficPolicy={"loadBalancer": {"warmupDurationSecs": "10s"}}), RESOLVER, []),
]


async def store(api, resource):
    for name in ("api", "other"):
        await api.put("/v1/config", {"Kind": "service-defaults", "Name": name, "Protocol": "http"})
    (await api.put("/v1/resources", resource)).raise_for_status()


@pytest.mark.parametrize(("resource", "entry", "expected"), CASES)
async def test_a_write_warns_of_what_overrides_the_entry_also_when_it_is_repeated(api, resource, entry, expected):
    await store(api, resource)
    for _ in range(2):
        response = await api.put("/v1/config", entry)
        assert (response.text, notices_in(response.headers.get("Warning", ""))) == ("true", expected)


@pytest.mark.parametrize(("resource", "entry", "expected"), CASES)
async def test_applying_the_entry_has_the_same_result(api, resource, entry, expected):
    await store(api, resource)
    (row,) = (await api.put("/v1/resources", entry)).json()["Resources"]
    assert [note for note in row["Notes"] if "overrides" in note] == expected
