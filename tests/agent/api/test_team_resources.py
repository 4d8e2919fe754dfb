"""Tokens for a service or a namespace apply their own resources, and nothing that reaches another team."""

import json
from contextlib import suppress
from itertools import product

import pytest
import trio
from msgspec.structs import replace

from agent.api.middleware.permissions import with_permission_checks
from agent.api.service_mesh.config_entries import ConfigApi
from agent.api.service_mesh.resources import ResourcesApi
from agent.common.definitions.resources import read_resources
from agent.common.http.server import HttpServer, TcpListen
from agent.common.http.settings import HttpSettings
from agent.common.rpc.calls import EdgesGatherCall
from agent.diagnosis.checks.host_owners import host_conflicts
from agent.system.runtime import Runtime
from mesh.acl.authorizer import AclAuthorizer
from mesh.errors import PermissionDenied
from mesh.model.command import AclModeSet, AclSet, EntriesApply
from mesh.model.config.config_entry import RESOURCE, ConfigEntry
from mesh.model.query import ListConfigEntries, ReadOptions
from mesh.model.security.acl import AclMode, AclPolicy, AclToken, Grants
from mesh.rules.gateways.resource_access import TEAM_KINDS, require_operator, require_resources, without_resources
from mesh.rules.resources.kinds import ALL_KINDS
from tests.support.agents.clusters import world
from tests.support.gateways.gateway_api import gateway, listener, namespace, read, resource, route, to
from tests.support.gateways.ingresses import HOST, ingress, ingress_class, path, with_tls
from tests.support.gateways.sites import site
from tests.support.resources.egress_manifests import (
    destination_rule,
    hostname,
    manifest,
    service_entry,
    tls_rule,
    virtual_service,
)
from tests.support.resources.ext_authz import custom, external_auth, providers
from tests.support.resources.long_lists import lists_of, longest_list
from tests.support.state.acl_states import authorizer_with, rules
from tests.support.state.described_responses import client_of
from tests.tools.record_release import RELEASES, run_in_release

pytestmark = pytest.mark.slow

RULES = {
    "operator": "mesh:write:* service:read:*",
    "shop": "service:read:* service:write:shop*",
    "billing": "service:read:* service:write:billing*",
    "shop with intentions": "service:write:shop* intention:write:shop*",
    "namespace": "service:write:/ns/prod/* intention:write:/ns/prod/*",
    "shop in prod": "service:write:shop_prod service:write:/ns/prod/sa/shop",
    "all but billing": "service:write:* service:read:billing",
    "reader": "service:read:*",
}
ALL = {"namespaces": {"from": "All"}}
SHARED = gateway(listener(allowedRoutes=ALL))
REDIRECT = {"Kind": "service-resolver", "Name": "shop", "Redirect": {"Service": "billing"}}


def token_of(who):
    return f"token-{list(RULES).index(who)}"


@pytest.fixture
async def server():
    """Return a real server that has the tokens in RULES."""
    async with world(expect=1) as cluster:
        server = await cluster.start_server("s1")
        for name, words in ((token_of(who), words) for who, words in RULES.items()):
            await server.write(
                AclSet(AclPolicy(name, name, rules=rules(*words.split()))),
                AclSet(AclToken(accessor=name, secret=name, grants=Grants(policies=(name,)))),
            )
        await server.write(AclModeSet(AclMode("deny", "deny")))
        yield server


@pytest.fixture
async def send(server, nursery):
    """Return a function that sends manifests to the server with one of its tokens."""
    runtime = Runtime()
    resources = ResourcesApi(
        server.backend, "dc1", runtime, lambda name: server.backend.ask(EdgesGatherCall(0.0, name)), default_allow=False
    )
    routes = with_permission_checks(
        (*resources.routes(), *ConfigApi(server.backend, "dc1", runtime).routes()), server.cluster.authorizers, "s1"
    )
    api = HttpServer(routes, (TcpListen("ports.http", "127.0.0.1", 0),), HttpSettings(), runtime)
    await api.listen()
    nursery.start_soon(api.run)
    async with client_of(api, routes) as http:

        async def send(who, *manifests, method="PUT", path="/v1/resources"):
            content = "\n---\n".join(item if isinstance(item, str) else json.dumps(item) for item in manifests)
            headers = {"X-Consul-Token": token_of(who)}
            return await http.request(method, path, headers=headers, content=content, timeout=None)

        yield send


async def applied(send, who, *manifests, **request):
    response = await send(who, *manifests, **request)
    assert response.status_code == 200, response.text


async def denial(send, who, *manifests, **request):
    response = await send(who, *manifests, **request)
    assert response.status_code == 403, (manifests, response.text)
    return response.text


def of_service(name, *rules, namespace="default", **parent):
    parents = [{"group": "", "kind": "Service", "name": name, **parent}]
    return route(name, *rules, namespace=namespace, parentRefs=parents)


def security(kind, namespace="default", app=None, **spec):
    selector = {"selector": {"matchLabels": {"app": app}}} if app else {}
    return {**manifest(kind, "policy", selector | spec, namespace), "apiVersion": "security.istio.io/v1"}


def grant(kind):
    referrer = {"group": "gateway.networking.k8s.io", "kind": "Gateway", "namespace": "edge"}
    return resource("ReferenceGrant", "grant", {"from": [referrer], "to": [{"group": "", "kind": kind}]}, "prod")


def istio_gateway(*hosts):
    server = {"port": {"number": 80, "name": "http", "protocol": "HTTP"}, "hosts": hosts}
    spec = {"selector": {"app": "edge"}, "servers": [server]}
    return {**manifest("Gateway", "edge", spec), "apiVersion": "networking.istio.io/v1"}


def bound(service, host):
    spec = {"hosts": [host], "gateways": ["edge"], "http": [{"route": [{"destination": {"host": service}}]}]}
    return manifest("VirtualService", service, spec)


MIRROR = {"type": "RequestMirror", "requestMirror": {"backendRef": {"name": "billing", "port": 80}}}
OWN = {
    "shop": [
        of_service("shop", to("shop-v2")),
        virtual_service("shop", "shop-v2"),
        destination_rule("shop", subsets=[{"name": "v1", "labels": {"version": "v1"}}]),
        {"Kind": "service-defaults", "Name": "shop", "Protocol": "http"},
    ],
    "shop with intentions": [security("AuthorizationPolicy", app="shop", action="DENY", rules=[{}])],
    "namespace": [of_service("api", namespace="prod"), security("AuthorizationPolicy", "prod"), grant("Service")],
    "shop in prod": [of_service("shop", namespace="prod")],
    "all but billing": [of_service("shop"), of_service("api", namespace="prod")],
}
FOREIGN = {
    "shop": [
        of_service("billing", to("shop")),
        of_service("shop", to("billing")),
        of_service("shop", to("shop") | {"filters": [MIRROR]}),
        of_service("shop", {"backendRefs": [hostname("shop.example", 80)]}),
        of_service("shop", namespace="prod"),
        virtual_service("billing", "shop"),
        virtual_service("shop", mirror={"host": "billing"}),
        virtual_service("shop.example", "shop"),
        destination_rule("billing"),
        destination_rule("*"),
        destination_rule("*.default.svc.cluster.local"),
        destination_rule("shop", namespace="istio-system"),
        tls_rule("shop", "MUTUAL", credentialName="company"),
        tls_rule("shop", "DISABLE"),
        security("AuthorizationPolicy", app="shop"),
        service_entry("shop.example"),
        gateway(name="shop"),
        namespace("default", team="shop"),
        {"Kind": "service-defaults", "Name": "billing", "Protocol": "http"},
    ],
    "shop with intentions": [
        security("AuthorizationPolicy"),
        security("AuthorizationPolicy", app="billing"),
        security("RequestAuthentication", app="shop", jwtRules=[{"issuer": "a", "jwksUri": "https://a.example/"}]),
        security("RequestAuthentication", app="shop", jwtRules=[{"issuer": "https://a.example/"}]),
    ],
    "namespace": [
        of_service("api"),
        of_service("api", to("billing", namespace="default"), namespace="prod"),
        security("AuthorizationPolicy", "istio-system"),
        grant("Secret"),
    ],
    "shop in prod": [of_service("shop"), of_service("api", namespace="prod")],
    "all but billing": [of_service("billing"), security("PeerAuthentication", mtls={"mode": "STRICT"})],
    "reader": [of_service("shop")],
}


async def test_a_team_applies_and_deletes_its_own_resources(send):
    for who, one in ((who, one) for who, manifests in OWN.items() for one in manifests):
        await applied(send, who, one)
        assert (await send(who, one)).json()["Resources"][0]["Change"] == "unchanged"
        assert (await send(who, one, method="DELETE")).json()["Resources"][0]["Change"] == "deleted"


async def test_a_resource_that_affects_other_namespaces_is_denied_also_in_a_dry_run(send):
    for who, one in ((who, one) for who, manifests in FOREIGN.items() for one in manifests):
        await denial(send, who, one, path="/v1/resources?dry-run")
        await denial(send, who, one)


async def test_a_team_neither_sees_nor_replaces_nor_deletes_the_resource_of_another(send):
    await applied(send, "billing", of_service("billing"))
    await applied(send, "shop", of_service("shop"))
    listed = await send("shop", method="GET")
    assert [one["Name"] for one in listed.json()] == ["shop"]
    assert listed.headers["X-Consul-Results-Filtered-By-ACLs"] == "true"
    await denial(send, "shop", of_service("shop") | {"metadata": {"name": "billing"}})
    await denial(send, "shop", of_service("billing"), method="DELETE")
    for method in ("GET", "DELETE"):
        await denial(send, "shop", method=method, path="/v1/resources/HTTPRoute/default/billing")
        await applied(send, "shop", method=method, path="/v1/resources/HTTPRoute/default/shop")


async def test_a_team_gets_not_found_for_a_missing_resource(send):
    for method in ("GET", "DELETE"):
        assert (await send("shop", method=method, path="/v1/resources/HTTPRoute/default/x")).status_code == 404


@pytest.mark.parametrize(("access", "is_suggested"), [("write", False), ("read", True)])
def test_a_denial_does_not_suggest_mesh_write_for_a_team(access, is_suggested):
    caller = AclAuthorizer(rules(f"service:{access}:shop"), accessor="5f0c6a52-8a4e-4b0c-9d57-1c2e3f4a5b6c")
    with pytest.raises(PermissionDenied, match="Reason: an overlap") as denied:
        require_operator(caller, "an overlap")
    assert ("mesh acl grant" in str(denied.value)) == is_suggested


async def test_a_route_attaches_only_to_a_gateway_that_allows_it(send):
    assert "has no listener that allows" in await denial(send, "shop", route("shop"))
    await applied(send, "operator", gateway())
    assert "allowedRoutes.namespaces" in await denial(send, "shop", route("shop"))
    assert "has no listener that allows" in await denial(send, "namespace", route("api", namespace="prod"))
    selected = {"namespaces": {"from": "Selector", "selector": {"matchLabels": {"public": "yes"}}}}
    await applied(send, "operator", gateway(listener(allowedRoutes=selected)), namespace("prod", public="yes"))
    await applied(send, "namespace", route("api", namespace="prod"))
    await denial(send, "shop", route("shop", hostnames=["shop.example"]))


async def test_a_route_cannot_take_the_requests_of_another_team(send):
    await applied(send, "operator", SHARED)
    await applied(send, "billing", route("billing", to("billing", "/pay"), hostnames=["pay.example", "*.pay.example"]))
    regex = to("shop") | {"matches": [{"path": {"type": "RegularExpression", "value": "/x|/pay"}}]}
    for rule, hosts in (
        (to("shop", "/pay/card"), ["pay.example"]),
        (to("shop", "/payload"), ["pay.example", "shop.example"]),
        (to("shop"), ["eu.pay.example"]),
        (to("shop"), ["*.example"]),
        (to("shop"), None),
        (regex, ["pay.example"]),
    ):
        assert "a route of another team" in await denial(send, "shop", route("shop", rule, hostnames=hosts))
    await applied(send, "shop", route("shop", to("shop", "/payload"), hostnames=["shop.example"]))
    await applied(send, "shop", route("shop-v2", hostnames=["shop.example"]))


async def test_a_team_keeps_what_an_operator_gave_it_on_a_shared_host_and_gains_nothing(send):
    await applied(send, "operator", SHARED, route("shop"), route("billing", to("billing", "/pay")))
    await applied(send, "shop", route("shop", to("shop-v2")))
    await denial(send, "shop", route("shop", to("shop"), to("shop", "/pay/card")))


async def test_an_istio_gateway_has_to_name_the_namespace(send):
    await applied(send, "operator", istio_gateway("*.example"))
    assert "NAMESPACE/HOST" in await denial(send, "shop", bound("shop", "shop.example"))
    await applied(send, "operator", istio_gateway("./*.example"))
    await applied(send, "shop", bound("shop", "shop.example"))
    assert "a route of another team" in await denial(send, "billing", bound("billing", "SHOP.example"))


async def test_a_redirect_does_not_lead_a_gateway_to_another_team(send):
    await applied(send, "operator", SHARED)
    await applied(send, "shop", REDIRECT, path="/v1/config")
    assert "through a router, splitter or resolver" in await denial(send, "shop", route("shop"))
    await applied(send, "shop", REDIRECT, method="DELETE")
    await denial(send, "shop", route("shop"), REDIRECT)
    await applied(send, "shop", route("shop"))
    await applied(send, "shop", REDIRECT | {"Name": "shop-v2"})
    for entry in (REDIRECT, REDIRECT | {"Redirect": {"Service": "shop-v2"}}):
        await denial(send, "shop", entry, path="/v1/config")


@pytest.mark.parametrize(
    "entry",
    [
        {"Kind": "service-router", "Routes": [{"Destination": {"Service": "billing"}}]},
        {"Kind": "service-splitter", "Splits": [{"Weight": 100, "Service": "billing"}]},
        {
            "Kind": "service-traffic",
            "Traffic": {
                "routes": {"hosts": [{"rules": [{"action": {"type": "Forward", "targets": [{"target": "billing"}]}}]}]}
            },
        },
    ],
)
async def test_the_routes_of_a_service_do_not_lead_its_site_to_another_team(send, entry):
    http = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}
    await applied(send, "operator", http, *site(service="shop"))
    assert "a gateway's route would lead" in await denial(send, "shop", entry | {"Name": "shop"}, path="/v1/config")
    await denial(send, "shop", virtual_service("shop", "billing"))
    await denial(send, "billing", virtual_service("shop", "billing"))
    await applied(send, "shop", virtual_service("shop", "shop-v2"))


SHOP = {"Services": [{"Name": "shop"}]}
PARENT = {"Name": "shop", "Parents": [{"Kind": "api-gateway", "Name": "edge"}]}


@pytest.mark.parametrize(
    "exposing",
    [
        {"Kind": "ingress-gateway", "Name": "edge", "Listeners": [{"Port": 8080, "Protocol": "http", **SHOP}]},
        {"Kind": "http-route", **PARENT, "Rules": [SHOP]},
        {"Kind": "tcp-route", **PARENT, **SHOP},
    ],
)
async def test_a_redirect_does_not_lead_a_gateway_of_consuls_entries_to_another_team(send, exposing):
    http = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}
    await applied(send, "operator", http, exposing)
    assert "through a router, splitter or resolver" in await denial(send, "shop", REDIRECT, path="/v1/config")
    behind = REDIRECT | {"Name": "shop-v2"}
    await applied(send, "shop", behind, path="/v1/config")
    for route_to_it in (virtual_service("shop", "shop-v2"), of_service("shop", to("shop-v2"))):
        await denial(send, "shop", route_to_it)
    await applied(send, "shop", behind, method="DELETE")
    await applied(send, "shop", virtual_service("shop", "shop-v2"))
    await denial(send, "shop", behind, path="/v1/config")


SAME_NAME = {"metadata": {"name": "same"}}


@pytest.mark.parametrize(
    "writes",
    [
        [(name, of_service(name) | SAME_NAME) for name in ("shop", "billing")],
        [(name, route(name, hostnames=["www.example"])) for name in ("shop", "billing")],
        [("shop", route("shop")), ("shop", REDIRECT)],
    ],
)
async def test_only_one_of_two_concurrent_writes_that_exclude_each_other_is_applied(server, writes):
    await server.write(applying(SHARED))
    accepted = []

    async def write(who, one):
        with suppress(PermissionDenied):
            accepted.append(await server.backend.on_behalf(token_of(who)).apply(applying(one)))

    async with trio.open_nursery() as nursery:
        for who, one in writes:
            nursery.start_soon(write, who, one)
    assert [one.ok for one in accepted] == [True]


async def test_a_team_never_replaces_a_resource_that_an_operator_creates_concurrently(server):
    async def write(who, name, delay):
        for _ in range(delay):
            await trio.lowlevel.checkpoint()
        with suppress(PermissionDenied):
            await server.backend.on_behalf(token_of(who)).apply(applying(of_service(name) | named))

    for delay in range(-4, 8):
        named = {"metadata": {"name": f"route{delay}"}}
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write, "operator", "billing", delay)
            nursery.start_soon(write, "shop", "shop", -delay)
    stored = (await server.backend.read(ListConfigEntries(RESOURCE), ReadOptions())).value
    assert [one.body["spec"]["parentRefs"][0]["name"] for one in stored] == ["billing"] * 12


def applying(one):
    return EntriesApply((read(one).accepted[0].entry,))


def analysis(name):
    return {"method": "POST", "path": f"/v1/resources/{name}"}


async def test_a_team_diffs_and_analyzes_only_its_own_services(send):
    unreachable = {name: of_service(name, to(f"{name}-v2")) for name in ("shop", "billing")}
    await applied(send, "operator", *unreachable.values(), security("AuthorizationPolicy", app="billing"))
    everything, own = [await send(who, **analysis("analysis")) for who in ("operator", "shop")]
    assert {"shop", "billing", "AuthorizationPolicy default/policy"} <= {one["Subject"] for one in everything.json()}
    assert {one["Subject"] for one in own.json()} == {"shop"}
    assert own.headers["X-Consul-Results-Filtered-By-ACLs"] == "true"
    change = (await send("shop", of_service("shop", to("shop-v3")), **analysis("changes"))).json()[0]
    assert ("shop-v2" in str(change["Before"]), "shop-v3" in str(change["After"])) == (True, True)
    for name in ("analysis", "changes", "explanation?source=shop&destination=shop"):
        await denial(send, "shop", of_service("billing"), **analysis(name))
        await denial(send, "reader", **analysis(name))


async def test_a_team_explains_the_calls_to_its_own_service_with_an_operators_policies(send):
    allowed = {"Kind": "service-intentions", "Name": "shop", "Sources": [{"Name": "web", "Action": "allow"}]}
    await applied(send, "shop with intentions", allowed)
    denying = security("AuthorizationPolicy", "istio-system", action="DENY", rules=[{}])
    await applied(send, "operator", denying, SHARED, service_entry("shop.example"))
    found = (await send("shop", **analysis("explanation?source=web&destination=shop"))).json()
    assert "AuthorizationPolicy policy denies it" in found["Reason"]
    for asked in ("destination=billing", "destination=shop.example", "destination=shop@dc2", "url=http://shop/"):
        assert "mesh:read" in await denial(send, "shop", **analysis(f"explanation?source=shop&{asked}"))


async def test_a_team_can_make_the_calls_that_begin_a_canary(send):
    spec = {"host": "shop", "from": "v1", "to": "v2", "percent": 10}
    canary = {"apiVersion": "mesh/v1", "kind": "Canary", "metadata": {"name": "shop"}, "spec": spec}
    await applied(send, "shop", {"Kind": "service-defaults", "Name": "shop", "Protocol": "http"})
    assert (await send("shop", method="GET", path="/v1/resources/Canary/default/shop")).status_code == 404
    found = (await send("shop", canary, **analysis("explanation?source=shop&destination=shop"))).json()
    assert [one["Percent"] for one in found["Destinations"]] == [90, 10]
    await applied(send, "shop", canary)


async def test_a_large_body_is_denied_before_it_is_parsed(send):
    assert "apply them in parts" in await denial(send, "shop", "x" * 70_000)


def test_the_servers_authorize_resources_themselves():
    def authorize(*entries, **command):
        return without_resources({}, authorizer_with("service:write:shop*"), EntriesApply(entries, **command))

    own, other = (read(of_service(name)).accepted[0].entry for name in ("shop", "billing"))
    assert authorize(own) == EntriesApply()
    two_faced = ConfigEntry(own.kind, own.name, own.body | {"full_spec": other.body["spec"]})
    for entry in (other, two_faced, ConfigEntry(own.kind, other.name, own.body)):
        with pytest.raises(PermissionDenied):
            authorize(entry)
    with pytest.raises(PermissionDenied):
        authorize(deleted=((own.kind, own.name),))


async def test_a_teams_route_can_use_its_own_provider_or_a_shared_one(send):
    def checked(name, **fields):
        return route("shop", to("shop") | {"filters": [external_auth(name=name, **fields)]}, hostnames=["shop.test"])

    await applied(send, "operator", SHARED)
    text = await denial(send, "shop", checked("authz"))
    assert ("extensionProviders" in text, "service:write" in text, "acl grant" in text) == (True, False, False)
    await applied(send, "operator", providers())
    await applied(send, "shop", checked("authz"))
    for other in (checked("billing"), checked("authz", http={"path": "/admin"}), checked("authz", protocol="GRPC")):
        await denial(send, "shop", other)
    await applied(send, "shop", checked("shop-login"))
    await denial(send, "shop", REDIRECT | {"Name": "shop-login"})
    await applied(send, "operator", checked("billing"))
    await denial(send, "shop", checked("authz"))
    await denial(send, "shop", checked("billing"), method="DELETE")
    await denial(send, "shop", route("other", to("shop"), hostnames=["shop.test"]))


async def test_a_provider_that_a_team_cannot_read_is_not_reported_as_undefined(send):
    async def notes(who):
        return str((await send(who, custom(app="shop"))).json()["Resources"][0]["Notes"])

    assert "provider auth is not defined" in await notes("operator")
    await applied(send, "operator", providers())
    assert "not defined" not in await notes("shop with intentions")


OPEN_CLASS = ingress_class(annotations={"mesh/allowed-namespaces": "default, prod"})


async def test_an_ingress_needs_a_class_that_allows_its_namespace(send):
    assert "does not serve its class" in await denial(send, "shop", ingress("shop"))
    await applied(send, "operator", ingress_class())
    assert "mesh/allowed-namespaces" in await denial(send, "shop", ingress("shop"))
    await applied(send, "operator", OPEN_CLASS)
    await applied(send, "shop", ingress("shop"))
    await applied(send, "namespace", ingress("web", host="prod.test", namespace="prod", spec=with_tls("web")))
    await applied(send, "operator", gateway(name="mesh"))
    await applied(send, "billing", ingress("billing", host="billing.test"))


@pytest.mark.parametrize(
    ("annotations", "query", "cause"),
    [
        ({"auth_type": "basic", "auth_secret": "users"}, "", "Secret prod/users does not exist"),
        ({"ingress.mesh/auth-provider": "sso"}, "", "provider sso is not defined"),
        ({"ingress.mesh/auth-provider": "sso"}, "&dry-run", "provider sso is not defined"),
    ],
)
async def test_a_team_learns_why_its_ingress_cannot_be_served(send, annotations, query, cause):
    await applied(send, "operator", OPEN_CLASS)
    own = ingress("web", namespace="prod", **annotations)
    (row,) = (await send("namespace", own, path=f"/v1/resources?check-routes{query}")).json()["Resources"]
    assert sum(cause in one for one in row["Notes"]) == 1


async def reports(send, who, own):
    """Return what the apply, the list, the read and the analysis of an Ingress report about it."""
    name = "ingress/{namespace}/{name}".format(**own["metadata"])
    (row,) = (await send(who, own, path="/v1/resources?check-routes")).json()["Resources"]
    (listed,) = (await send(who, method="GET", path="/v1/resources?kind=ingress")).json()
    single = (await send(who, method="GET", path=f"/v1/resources/{name}")).json()
    findings = (await send(who, method="POST", path="/v1/resources/analysis")).json()
    return [row["Notes"], listed["Notes"], single["Notes"], [one["Text"] for one in findings]]


@pytest.mark.parametrize(
    ("annotations", "cause"),
    [
        ({"auth_type": "basic", "auth_secret": "users"}, "Secret prod/users does not exist"),
        ({"ingress.mesh/auth-provider": "sso"}, "provider sso is not defined"),
        ({}, "is in the mesh; correct the name"),
    ],
)
async def test_every_status_that_a_team_can_read_has_the_cause_of_a_503(send, annotations, cause):
    await applied(send, "operator", OPEN_CLASS, ingress("billing", host="billing.test"))
    found = await reports(send, "namespace", ingress("web", namespace="prod", **annotations))
    assert [sum(cause in one for one in texts) for texts in found] == [1, 1, 1, 1], found
    assert "billing" not in str(found)


async def test_the_status_of_a_conflict_does_not_name_the_route_of_another_team(send):
    own = ingress("web", namespace="prod")
    await applied(send, "operator", OPEN_CLASS, ingress("billing"))
    await applied(send, "operator", own)
    for method, target in (("GET", "/v1/resources"), ("POST", "/v1/resources/analysis")):
        text = (await send("namespace", method=method, path=target)).text
        assert ("another team's Ingress already has" in text, "billing" in text) == (True, False), text


async def test_an_ingress_reaches_no_service_secret_or_host_of_another_team(send):
    await applied(send, "operator", OPEN_CLASS, ingress("billing", host="billing.test"))
    for cause, one in {
        '"billing"': ingress("shop", path("/", "billing")),
        "/secret/billing": ingress("shop", spec=with_tls("billing", HOST)),
        "/secret/users": ingress("shop", auth_type="basic", auth_secret="users"),
        "auth-url": ingress("shop", auth_url="http://billing/pay"),
        'on "billing"': ingress("shop", default_backend="billing"),
        "external names": ingress("shop", **{"mesh/external-names": "shop=docs.example.com"}),
        "replaces mTLS": ingress("shop", backend_protocol="HTTPS"),
        "another team has traffic for billing.test": ingress("shop", path("/shop", "shop"), host="billing.test"),
        "another team has traffic for *.test": ingress("shop", server_alias="*.test"),
    }.items():
        assert cause in await denial(send, "shop", one)
    await applied(send, "shop", ingress("shop"))
    assert "would lead to that service" in await denial(send, "shop", REDIRECT)


async def test_a_team_uses_its_own_providers_and_those_that_the_class_shares(send):
    shared = "https://login.test/check", "http://billing.default.svc:8080/check"
    await applied(send, "operator", OPEN_CLASS, ingress("billing", host="login.test"))
    for url in ("http://shop/check", "https://$host/check", f"https://{HOST}/check"):
        await applied(send, "shop", ingress("shop", auth_url=url))
    for url in (*shared, "https://shop/check"):
        assert "mesh/shared-auth-urls" in await denial(send, "shop", ingress("shop", auth_url=url))

    annotations = {"mesh/allowed-namespaces": "default", "mesh/shared-auth-urls": " ".join(shared)}
    await applied(send, "operator", ingress_class(annotations=annotations))
    for url in reversed(shared):
        assert "not shared" in await denial(send, "shop", ingress("shop", auth_url=f"{url}/../pay"))
        await applied(send, "shop", ingress("shop", auth_url=f"{url}?allowed_groups=shop"))
    assert "traffic for login.test" in await denial(send, "shop", ingress("shop", host="login.test"))
    await applied(send, "billing", ingress("billing", path("/check", "billing"), host="login.test"))


async def test_an_ingress_cannot_take_the_host_of_an_auth_url(send):
    await applied(send, "operator", OPEN_CLASS, ingress("billing", auth_url="https://login.test/check"))
    assert "traffic for login.test" in await denial(send, "shop", ingress("shop", host="login.test"))


async def test_an_ingress_takes_no_host_of_istios_or_consuls_gateways(send):
    await applied(send, "operator", OPEN_CLASS, istio_gateway("default/*"), bound("billing", "*.pay.test"))
    assert "traffic for a.pay.test" in await denial(send, "shop", ingress("shop", host="a.pay.test"))
    await applied(send, "shop", ingress("shop"))
    assert f"traffic for {HOST}" in await denial(send, "billing", bound("billing-v2", HOST))

    listeners = [{"Name": "http", "Port": 80, "Protocol": "http"}]
    await applied(send, "operator", {"Kind": "api-gateway", "Name": "mesh", "Listeners": listeners})
    assert "api-gateway entry mesh" in await denial(send, "billing", ingress("billing", host="billing.test"))


async def test_a_dry_run_reports_the_conflicts_of_ingresses_of_any_class(send):
    nginx = {"ingressClassName": "nginx"}
    manifests = ingress("a", spec=nginx), ingress("b", spec=nginx, auth_url="https://login.example.com/check")
    response = await send("operator", *manifests, path="/v1/resources?dry-run")
    first, second = (one["Notes"] for one in response.json()["Resources"])
    assert ["IngressClass named nginx" in one for one in first] == [True]
    assert ["default/a already has the path /" in second[0], "no ServiceEntry" in second[1]] == [True, True]


def stored(*manifests):
    entries = (replace(read(one).accepted[0].entry, create_index=age) for age, one in enumerate(manifests, 1))
    return {one.key: one for one in entries}


def may_add(team, manifest, *manifests):
    with suppress(PermissionDenied):
        require_resources(stored(*manifests), authorizer_with(f"service:write:{team}*"), [*stored(manifest).values()])
        return True
    return False


def sharing(hosts, manifest=SHARED):
    return manifest | {"metadata": manifest["metadata"] | {"annotations": {"mesh/shared-hosts": hosts}}}


def on_port(port, name, *hosts, **more):
    return route(
        name, hostnames=hosts or None, parentRefs=[{"name": "edge", "namespace": "default", "port": port}], **more
    )


PORTS = gateway(*(listener(f"p{port}", port, allowedRoutes=ALL) for port in (80, 81)))
ALL_APIS = PORTS, OPEN_CLASS, istio_gateway("default/*")
KINDS = (
    lambda name, host: on_port(80, name, host),
    lambda name, host: on_port(81, name, host),
    lambda name, host: ingress(name, host=host),
    bound,
)


def test_a_host_name_has_one_team_across_kinds_and_ports():
    for first, second in product(KINDS, repeat=2):
        owned = *ALL_APIS, first("billing", "pay.test")
        assert not may_add("shop", second("shop", "pay.test"), *owned)
        assert not may_add("shop", second("shop", "*.test"), *owned)
        assert not may_add("shop", second("shop", "pay.test"), *ALL_APIS, first("billing", "*.test"))
        assert may_add("shop", second("shop", "shop.test"), *owned)
        assert may_add("billing", second("billing-v2", "pay.test"), *owned)


def test_consuls_entries_own_their_host_names():
    services = [{"Name": "billing", "Hosts": ["Pay.test:8080"]}]
    for entry in (
        {
            "Kind": "ingress-gateway",
            "Name": "edge",
            "Listeners": [{"Port": 8080, "Protocol": "http", "Services": services}],
        },
        {"Kind": "http-route", **PARENT, "Hostnames": ["pay.test"], "Rules": [{"Services": [{"Name": "billing"}]}]},
    ):
        allowed = [may_add(team, on_port(80, team, "pay.test"), PORTS, entry) for team in ("shop", "billing")]
        assert allowed == [False, True]


@pytest.mark.parametrize(
    ("shared", "owned", "is_allowed"),
    [
        ("pay.test", "pay.test", True),
        ("prod/a.test, default/PAY.test", "pay.test", True),
        ("prod/pay.test", "pay.test", False),
        ("*.test", "pay.test", False),
        ("*.test", "*.test", True),
    ],
)
def test_an_operator_shares_a_name_on_any_gateway_or_class(shared, owned, is_allowed):
    for one in (gateway(name="other"), ingress_class("other"), istio_gateway("*")):
        manifests = PORTS, sharing(shared, one), on_port(81, "billing", owned)
        assert may_add("shop", on_port(80, "shop", "pay.test"), *manifests) == is_allowed


@pytest.mark.parametrize("value", ["pay.test:80", "Shop!/pay.test", "a/b/c", True])
def test_an_invalid_list_of_shared_names_is_rejected(value):
    assert "mesh/shared-hosts" in str(read(sharing(value)).faults)


def test_a_fallback_owns_only_the_names_that_are_left():
    redirect = {"filters": [{"type": "RequestRedirect", "requestRedirect": {"scheme": "https"}}]}
    wildcard = gateway(listener(hostname="*.test", allowedRoutes=ALL))
    for fallback in (
        (PORTS, on_port(80, "billing")),
        (wildcard, on_port(80, "billing")),
        (PORTS, route("billing", redirect, hostnames=["*.test"])),
        (PORTS, ingress("billing", spec={"rules": None, "defaultBackend": path("/", "billing")["backend"]})),
    ):
        for kind in (KINDS[0], KINDS[2]):
            assert may_add("shop", kind("shop", "shop.test"), OPEN_CLASS, *fallback)
    assert not may_add("shop", on_port(81, "shop"), PORTS, on_port(80, "billing"))
    assert may_add("shop", ingress("shop", host=""), OPEN_CLASS, PORTS, on_port(80, "billing", "pay.test"))


def test_listeners_reserve_a_name_on_all_ports_and_for_all_kinds():
    only_prod = {
        "namespaces": {"from": "Selector", "selector": {"matchLabels": {"kubernetes.io/metadata.name": "prod"}}}
    }
    edge = gateway(listener(allowedRoutes=ALL), listener("own", 81, hostname="*.prod.test", allowedRoutes=only_prod))
    manifests = (
        edge,
        ingress_class(annotations={"mesh/allowed-namespaces": "*"}, parameters={"kind": "Service", "name": "edge"}),
    )
    for kind in (KINDS[0], KINDS[2]):
        assert [may_add("shop", kind("shop", one), *manifests) for one in ("a.prod.test", "a.test")] == [False, True]


def test_a_tcp_route_owns_only_its_port():
    def tcp(port, name):
        spec = {
            "parentRefs": [{"name": "edge", "port": port}],
            "rules": [{"backendRefs": [{"name": name, "port": 80}]}],
        }
        return resource("TCPRoute", name, spec)

    edge = gateway(listener(allowedRoutes=ALL), *(listener(f"p{one}", one, "TCP", allowedRoutes=ALL) for one in (1, 2)))
    manifests = edge, tcp(1, "billing"), route("billing")
    assert [may_add("shop", tcp(port, "shop"), *manifests) for port in (1, 2)] == [False, True]


def test_a_team_keeps_its_host_when_another_teams_auth_url_names_it():
    manifests = OPEN_CLASS, ingress("shop", host="login.test"), ingress("billing", auth_url="https://login.test/check")
    assert may_add("shop", ingress("shop-v2", path("/v2", "shop"), host="login.test"), *manifests)


def test_conflicts_between_namespaces_are_listed_until_the_name_is_shared():
    routes = (
        ingress("pay", host="pay.test", namespace="prod"),
        on_port(81, "shop", "pay.test", "shop.test"),
        on_port(80, "rest", namespace="edge"),
        ingress("checked", host="other.test", namespace="other", auth_url="https://pay.test/check"),
    )
    (found,) = host_conflicts(stored(*ALL_APIS, *routes))
    assert (found.name, "belongs to Ingress prod/pay" in found.text) == ("HTTPRoute default/shop", True)
    assert not list(host_conflicts(stored(*ALL_APIS, *routes, sharing(found.fix.split('"')[1], PORTS))))


async def test_an_operators_conflicting_routes_are_stored_and_reported(send):
    await applied(send, "operator", SHARED, route("shop", hostnames=[HOST]), OPEN_CLASS, ingress("a", namespace="prod"))
    assert "host-conflict" in (await send("operator", **analysis("analysis"))).text


async def test_a_team_prunes_only_its_own_resources(send):
    def folder(name):
        return {"path": f"/v1/resources?prune&folder={name}"}

    await applied(send, "shop", of_service("shop"), of_service("shop-v2"), **folder("shop"))
    await applied(send, "billing", of_service("billing"), **folder("billing"))
    changes = (await send("shop", of_service("shop"), **folder("shop"))).json()["Resources"]
    assert [one["Name"] for one in changes if one["Change"] == "deleted"] == ["shop-v2"]
    await denial(send, "shop", of_service("shop"), **folder("billing"))


def relabeling(**spec):
    own = manifest("Telemetry", "shop", {"selector": {"matchLabels": {"app": "shop"}}, **spec})
    return {**own, "apiVersion": "telemetry.istio.io/v1"}


def with_label(name, **override):
    return relabeling(metrics=[{"overrides": [{"tagOverrides": {name: override}}]}])


async def test_only_an_operator_overrides_a_label_that_names_a_workload(send):
    await applied(send, "shop", with_label("team", value="'a'"))
    for name, telemetry in {
        "destination_workload": with_label("destination_workload", value="'billing'"),
        "local_cluster": with_label("local_cluster", operation="REMOVE"),
        "service.name": relabeling(tracing=[{"customTags": {"service.name": {"literal": {"value": "billing"}}}}]),
    }.items():
        for target in ("/v1/resources", "/v1/resources?dry-run"):
            assert f"names a workload; remove {name}" in await denial(send, "shop", telemetry, path=target)
        assert "is ignored" not in (await send("operator", telemetry)).raise_for_status().text


async def test_an_override_that_0_8_stored_is_reported_until_an_operator_applies_it(send, server):
    telemetry = with_label("destination_workload", value="'billing'")
    (entry,) = (accepted.entry for accepted in read_resources({"": json.dumps(telemetry).encode()}).accepted)
    entry = replace(entry, body={name: value for name, value in entry.body.items() if name != "by_operator"})
    for who, replacement in (("operator", telemetry), ("shop", with_label("team", value="'a'"))):
        await server.write(EntriesApply((entry,), (), 0.0))
        analysis = {"method": "POST", "path": "/v1/resources/analysis"}
        assert "override of destination_workload is ignored" in (await send("operator", **analysis)).text
        await applied(send, who, replacement)
        assert "is ignored" not in (await send("operator", **analysis)).text


async def test_a_large_config_entry_is_authorized_before_it_is_validated(send):
    subsets = {f"v{number}": {} for number in range(2000)}
    resolver = {"Kind": "service-resolver", "Name": "shop", "Subsets": subsets}
    await applied(send, "shop", resolver, path="/v1/config")
    invalid = resolver | {"DefaultSubset": "missing"}
    assert "is not a valid subset" in (await send("shop", invalid, path="/v1/config")).text
    assert "service:write" in await denial(send, "billing", invalid, path="/v1/config")


RELEASED_LIMITS = """
from agent.api.service_mesh.resources import TEAM_BYTES_MAX
from mesh.rules.traffic.expansion import DESTINATIONS_MAX
print(TEAM_BYTES_MAX, DESTINATIONS_MAX)
"""
RELEASED_READER = """
import json, sys
from agent.common.definitions.resources import read_resources
print(json.dumps([bool(read_resources({"": text.encode()}).accepted) for text in json.load(sys.stdin)]))
"""
SCHEMAS = {kind.name: kind for kind in ALL_KINDS if kind.name in TEAM_KINDS}


def longest_released(lists):
    """Return a manifest for each kind and path, with the longest list that the previous release accepts."""
    limits = [int(limit) for limit in run_in_release(RELEASES[-1], RELEASED_LIMITS).split()]
    texts = {(kind, path): longest_list(SCHEMAS[kind], path, *limits) for kind, path in lists}
    accepted = json.loads(run_in_release(RELEASES[-1], RELEASED_READER, json.dumps([*texts.values()]).encode()))
    return {key: text for (key, text), is_accepted in zip(texts.items(), accepted, strict=True) if is_accepted}


async def test_a_team_applies_as_many_hosts_and_rules_as_in_the_previous_release(send):
    lists = {
        ("VirtualService", ("hosts",)): 5000,
        ("VirtualService", ("http",)): 1000,
        ("HTTPRoute", ("parentRefs",)): 1000,
        ("HTTPRoute", ("rules",)): 1000,
        ("DestinationRule", ("subsets",)): 2000,
    }
    texts = longest_released(lists)
    for (kind, (field,)), least in lists.items():
        text = texts[kind, (field,)]
        assert len(json.loads(text)["spec"][field]) >= least
        await applied(send, "shop", text)
        await applied(send, "shop", text, method="DELETE")


@pytest.mark.full_size
@pytest.mark.parametrize("kind", SCHEMAS)
def test_every_single_list_may_be_as_long_as_in_the_previous_release(kind):
    texts = longest_released((kind, path) for path in lists_of(SCHEMAS[kind].spec))
    assert not {key: faults for key, text in texts.items() if (faults := read_resources({"": text.encode()}).faults)}
