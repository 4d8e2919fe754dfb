"""/v1/mesh/routing: the effective routes, subsets and policies of a service, and their sources."""

import json

import trio
import trio.testing

from tests.agent.api.registrations import register, sidecar

GROUPS = {"Canary": "mesh/v1", "HTTPRoute": "gateway.networking.k8s.io/v1"}
SUBSETS = {version: {"Filter": f"Service.Meta.version == {version}"} for version in ("v1", "v2")}
CANARY = {"host": "api", "from": "v1", "to": "v2", "percent": 25}


async def write(api, kind: str, name: str, body: dict) -> None:
    response = await api.http.put("/v1/config", json={"Kind": kind, "Name": name, **body})
    assert response.status_code == 200, response.text


async def apply(api, kind: str, name: str, spec: dict) -> None:
    resource = {"apiVersion": GROUPS.get(kind, "networking.istio.io/v1"), "kind": kind, "metadata": {"name": name}}
    response = await api.http.put("/v1/resources", content=json.dumps(resource | {"spec": spec}))
    assert response.status_code == 200, response.text


async def routing(api, **query: object) -> dict:
    response = await api.get("/v1/mesh/routing/api", **query)
    assert response.status_code == 200, response.text
    return response.json()


def sources(item: dict) -> list[str]:
    return [f"{one['Kind']} {one['Name']}" for one in item["Sources"]]


def routes(found: dict) -> list[tuple[dict[str, float], list[str]]]:
    return [({to["Target"]: to["Percent"] for to in one["Destinations"]}, sources(one)) for one in found["Routes"]]


async def test_a_service_without_rules_has_one_route_without_a_source(api):
    await write(api, "proxy-defaults", "global", {"Config": {"protocol": "http"}})
    found = await routing(api)
    assert routes(found) == [({"api": 100}, [])]
    assert (found["Subsets"], found["Policies"], found["CallerNamespaces"]) == ([], [], [])
    assert found["ProtocolSources"] == [{"Kind": "proxy-defaults", "Namespace": "", "Name": "global"}]


async def test_a_mesh_wide_tcp_is_the_source_of_the_protocol_until_a_route_needs_http(api):
    await write(api, "proxy-defaults", "global", {"Config": {"protocol": "tcp"}})
    found = await routing(api)
    assert (found["Protocol"], [source["Kind"] for source in found["ProtocolSources"]]) == ("tcp", ["proxy-defaults"])
    await apply(
        api, "VirtualService", "api", {"hosts": ["api"], "http": [{"route": [{"destination": {"host": "api"}}]}]}
    )
    found = await routing(api)
    assert (found["Protocol"], [source["Kind"] for source in found["ProtocolSources"]]) == ("http", ["VirtualService"])


async def test_a_canary_is_the_source_of_its_split_and_its_subsets(api):
    await apply(api, "Canary", "rollout", CANARY)
    found = await routing(api)
    assert routes(found) == [({"v1.api": 75, "v2.api": 25}, ["Canary rollout"])]
    assert {one["Name"]: sources(one) for one in found["Subsets"]} == {key: ["Canary rollout"] for key in SUBSETS}


async def test_a_canary_is_named_only_for_the_routes_that_it_changes(api):
    testers = {"match": [{"uri": {"prefix": "/beta"}}], "route": [{"destination": {"host": "api", "subset": "v2"}}]}
    others = {"route": [{"destination": {"host": "api"}}], "timeout": "3s", "rewrite": {"authority": "inner"}}
    await apply(api, "VirtualService", "front", {"hosts": ["api"], "http": [testers, others]})
    await apply(api, "Canary", "rollout", CANARY)
    found = await routing(api)
    assert routes(found) == [
        ({"v2.api": 100}, ["VirtualService front"]),
        ({"v1.api": 75, "v2.api": 25}, ["VirtualService front", "Canary rollout"]),
    ]
    assert "/beta" in found["Routes"][0]["Matches"][0]
    assert {"timeout 3s", "host becomes inner"} <= set(found["Routes"][1]["Settings"])


async def test_each_merged_gateway_rule_names_its_own_route(api):
    for name in ("short", "much-longer"):
        rule = {"matches": [{"path": {"value": f"/{name}"}}], "backendRefs": [{"name": name, "port": 80}]}
        parent = {"group": "", "kind": "Service", "name": "api"}
        await apply(api, "HTTPRoute", name, {"parentRefs": [parent], "rules": [rule]})
    found = await routing(api)
    assert [one[1] for one in routes(found)] == [
        ["HTTPRoute much-longer"],
        ["HTTPRoute short"],
        ["HTTPRoute short", "HTTPRoute much-longer"],
    ]
    assert found["Routes"][-1]["Action"] == "respond with 404"


async def test_consuls_entries_are_sources_until_a_virtual_service_replaces_them(api):
    await write(api, "service-defaults", "api", {"Protocol": "http"})
    resolver = {"Subsets": SUBSETS, "ConnectTimeout": "7s", "Failover": {"v2": {"ServiceSubset": "v1"}}}
    splits = [{"Weight": 90, "ServiceSubset": "v1"}, {"Weight": 10, "ServiceSubset": "v2"}]
    rules = [
        {"Match": {"HTTP": {"PathPrefix": "/beta"}}, "Destination": {"ServiceSubset": "v2"}},
        {"Match": {"HTTP": {"PathPrefix": "/slow"}}, "Destination": {"RequestTimeout": "9s"}},
    ]
    for kind, body in (("resolver", resolver), ("splitter", {"Splits": splits}), ("router", {"Routes": rules})):
        await write(api, f"service-{kind}", "api", body)
    found = await routing(api)
    assert routes(found) == [
        ({"v2.api": 100}, ["service-router api"]),
        ({"v1.api": 90, "v2.api": 10}, ["service-router api", "service-splitter api"]),
        ({"v1.api": 90, "v2.api": 10}, ["service-splitter api"]),
    ]
    assert [(one["Targets"], one["Settings"], sources(one)) for one in found["Policies"]] == [
        (["v1.api"], ["connect_timeout_s 7"], ["service-resolver api"]),
        (
            ["v2.api"],
            ["connect_timeout_s 7", "failover to api where Service.Meta.version == v1"],
            ["service-resolver api"],
        ),
    ]
    await apply(
        api, "VirtualService", "front", {"hosts": ["api"], "http": [{"route": [{"destination": {"host": "api"}}]}]}
    )
    assert routes(await routing(api)) == [({"api": 100}, ["VirtualService front"])]


async def test_a_policy_overrides_the_resolvers_balancer_but_not_its_connect_timeout(api):
    await write(api, "service-resolver", "api", {"ConnectTimeout": "7s", "LoadBalancer": {"Policy": "round_robin"}})
    policy = {"loadBalancer": {"simple": "RANDOM"}, "connectionPool": {"tcp": {"connectTimeout": "2s"}}}
    await apply(api, "DestinationRule", "pool", {"host": "api", "trafficPolicy": policy})
    of_policy, of_resolver = (await routing(api))["Policies"]
    assert sources(of_policy) == ["DestinationRule pool"]
    assert "load_balancing.kind random" in of_policy["Settings"]
    assert "connect_timeout_s 2" not in of_policy["Settings"]
    assert (sources(of_resolver), of_resolver["Settings"]) == (["service-resolver api"], ["connect_timeout_s 7"])


async def test_private_routes_are_shown_for_callers_in_their_namespace(api):
    spec = {"hosts": ["api"], "exportTo": ["."], "http": [{"route": [{"destination": {"host": "other"}}]}]}
    await apply(api, "VirtualService", "private", spec)
    found = await routing(api)
    assert (routes(found), found["CallerNamespaces"]) == ([({"api": 100}, [])], ["default"])
    own = await routing(api, **{"caller-namespace": "default"})
    assert routes(own) == [({"other": 100}, ["VirtualService private"])]


async def test_a_destination_in_another_namespace_has_the_name_that_sidecars_use(api):
    instance = {"Service": "db-sidecar", "Kind": "connect-proxy", "Port": 21000, "Meta": {"namespace": "data"}}
    instance |= {"Proxy": {"DestinationServiceName": "db"}}
    await api.put("/v1/catalog/register", {"Node": "n9", "Address": "10.0.0.9", "Service": instance})
    route = {"route": [{"destination": {"host": "db.data.svc.cluster.local"}}]}
    await apply(api, "VirtualService", "front", {"hosts": ["api"], "http": [route]})
    assert routes(await routing(api)) == [({"db": 100}, ["VirtualService front"])]


async def test_tcp_and_tls_routes_replace_the_default_route(api):
    split = [{"destination": {"host": "api", "subset": name}, "weight": 50} for name in SUBSETS]
    tls = {
        "match": [{"sniHosts": ["a.example.com"]}],
        "route": [{"destination": {"host": "db", "port": {"number": 443}}}],
    }
    await apply(api, "VirtualService", "front", {"hosts": ["api"], "tcp": [{"route": split}], "tls": [tls]})
    found = await routing(api)
    assert found["Routes"] == []
    assert {tuple(one["Matches"]): (one["Destinations"], sources(one)) for one in found["TcpRoutes"]} == {
        (): ([{"Target": f"{name}.api", "Port": 0, "Percent": 50} for name in SUBSETS], ["VirtualService front"]),
        ("SNI a.example.com",): ([{"Target": "db", "Port": 443, "Percent": 100}], ["VirtualService front"]),
    }


async def test_each_port_has_its_protocol_and_its_policy(api):
    ports = [{"Name": "web", "Port": 8080, "Default": True, "Protocol": "http"}, {"Name": "admin", "Port": 9000}]
    proxy = {"DestinationServiceName": "api", "LocalServicePorts": ports}
    instance = {"Service": "api-sidecar", "Kind": "connect-proxy", "Port": 21000, "Proxy": proxy}
    await api.put("/v1/catalog/register", {"Node": "n9", "Address": "10.0.0.9", "Service": instance})
    settings = {"port": {"number": 9000}, "connectionPool": {"tcp": {"connectTimeout": "2s"}}}
    await apply(api, "DestinationRule", "pool", {"host": "api", "trafficPolicy": {"portLevelSettings": [settings]}})
    found = await routing(api)
    assert found["Ports"] == [
        {"Name": "web", "Numbers": [8080], "Protocol": "http"},
        {"Name": "admin", "Numbers": [9000], "Protocol": "tcp"},
    ]
    assert "port 9000: connect_timeout_s 2" in found["Policies"][0]["Settings"]


async def test_a_blocking_query_returns_when_a_canary_advances(api, nursery):
    await apply(api, "Canary", "rollout", CANARY)
    index = (await api.get("/v1/mesh/routing/api")).headers["x-consul-index"]

    async def advance() -> None:
        await trio.testing.wait_all_tasks_blocked(0.05)
        await apply(api, "Canary", "rollout", CANARY | {"percent": 50})

    nursery.start_soon(advance)
    assert routes(await routing(api, index=index, wait="1m"))[0][0] == {"v1.api": 50, "v2.api": 50}


async def test_a_splitter_is_the_source_of_its_split_of_connections(api):
    await write(api, "proxy-defaults", "global", {"Config": {"protocol": "auto"}})
    await write(api, "service-resolver", "api", {"Subsets": SUBSETS})
    splits = [{"Weight": 90, "ServiceSubset": "v1"}, {"Weight": 10, "ServiceSubset": "v2"}]
    await write(api, "service-splitter", "api", {"Splits": splits})
    assert [sources(route) for route in (await routing(api))["TcpRoutes"]] == [["service-splitter api"]]


async def test_a_subset_that_gets_traffic_without_instances_is_a_problem(api, nursery):
    for node, version in (("n1", "v1"), ("n2", "v2")):
        await register(api, node, service=sidecar("api") | {"Meta": {"version": version}})
    await apply(api, "Canary", "rollout", CANARY | {"percent": 50})
    before = await api.get("/v1/mesh/routing/api")
    assert before.json()["Problems"] == []

    async def leave() -> None:
        await trio.testing.wait_all_tasks_blocked(0.05)
        await api.put("/v1/catalog/deregister", {"Node": "n2"})

    nursery.start_soon(leave)
    after = await routing(api, index=before.headers["x-consul-index"], wait="1m")
    assert after["Problems"] == ["the subset v2 of api has no instances"]
    await apply(api, "Canary", "rollout", CANARY | {"percent": 0})
    assert (await routing(api))["Problems"] == []


async def test_an_empty_subset_with_a_failover_is_no_problem(api):
    await register(api, "n1", service=sidecar("api") | {"Meta": {"version": "v1"}})
    resolver = {"Subsets": SUBSETS, "DefaultSubset": "v2"}
    await write(api, "service-resolver", "api", resolver)
    assert (await routing(api))["Problems"] == ["the subset v2 of api has no instances"]
    await write(api, "service-resolver", "api", resolver | {"Failover": {"v2": {"ServiceSubset": "v1"}}})
    assert (await routing(api))["Problems"] == []
