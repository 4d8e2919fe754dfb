"""One resource never breaks another: an invalid rule disables only itself, and its status reports that."""

import random
from collections import Counter

import pytest
from msgspec.structs import replace

from mesh.errors import PermissionDenied
from mesh.http.head import RequestHead
from mesh.model.catalog import Proxy, Service
from mesh.proxy.routing.match_budget import TOO_COSTLY
from mesh.proxy.routing.route_matching import Router
from mesh.proxyconfig.gateways.chain_validation import servable_chain
from mesh.proxyconfig.gateways.gateway import GatewayInputs, GatewayRenderer, as_proxy
from mesh.rules.gateways.compiler import GatewayCompiler
from mesh.rules.gateways.resource_access import require_resources
from mesh.rules.gateways.status import problems_of
from mesh.rules.resources.document import Document, entry_of
from mesh.rules.traffic.credentials import Credential
from mesh.rules.traffic.route import DirectResponse, Forward
from mesh.rules.traffic.sources import Source
from tests.agent.host.sidecars.sidecar_inputs import facts
from tests.support.gateways import careless_team, gateway_api
from tests.support.gateways.careless_team import GATEWAY, OTHER_HOSTS
from tests.support.gateways.gateway_api import read, route, to
from tests.support.gateways.ingresses import HOST, ingress, path
from tests.support.resources.egress_manifests import service_entry
from tests.support.state.acl_states import authorizer_with

INVALID = DirectResponse(500, "the route is invalid")


def unvalidated(manifest):
    """Return an HTTPRoute as a release without today's checks would have stored it."""
    spec = {**manifest["spec"], "parentRefs": [{"kind": "Gateway", "name": GATEWAY, "namespace": "default"}]}
    return entry_of(Document("HTTPRoute", manifest["metadata"]["name"], manifest["metadata"]["namespace"], spec))


class Edge(gateway_api.Cluster):
    """The shared gateway, as its workers get it."""

    def __init__(self, *manifests):
        super().__init__()
        self._gateways = GatewayCompiler()
        self.renderer = GatewayRenderer("dc1", self._gateways)
        self.apply(*careless_team.shared_gateway(), *manifests)
        self.render()

    def render(self):
        service = as_proxy(Service(GATEWAY, GATEWAY, "api-gateway", port=1, proxy=Proxy()), self.config)
        own = facts(service=service, config=self.config, upstreams={})
        rendered = self.renderer.render(GatewayInputs(own, lambda _: (), lambda _: Credential()))
        (self.chain,) = rendered.config.gateway[0].chains
        assert servable_chain(self.chain, rendered.config, 80).problems == ()
        self._router = Router(
            self.chain.routes, default_target="", source=None, source_metadata=None, port=80, scheme="http", edge=True
        )

    def rule(self, target, host=HOST, method="GET", **headers):
        fields = tuple((name.encode(), value.encode()) for name, value in headers.items())
        found = self._router.route(RequestHead(method.encode(), target.encode(), None, host.encode(), fields), "")
        return found and found.rule

    def served(self, target, host=HOST, method="GET", **headers):
        if (rule := self.rule(target, host, method, **headers)) is None:
            return 404
        return rule.action.targets[0].target if isinstance(rule.action, Forward) else rule.action.status

    def reported(self, kind, name):
        return "\n".join(problems_of(self.compiled.statuses[Source(kind, name, "default")]))


@pytest.mark.extended
@pytest.mark.slow
def test_a_thousand_resources_of_one_team_change_nothing_for_the_hosts_of_another():
    edge, rng = Edge(*careless_team.other_team()), random.Random(1)
    team = authorizer_with("service:write:a-*", "service:write:/ns/a/*", "service:read:*")

    def of_other_team():
        rules = [edge.rule(target, host) for host in OTHER_HOSTS for target in ("/shop", "/shop/" + "ab" * 9000, "/")]
        return rules, [one for one in edge.chain.targets if "b-web" in one.name]

    before, outcomes, own = of_other_team(), Counter(), careless_team.own_hosts(80)
    assert [edge.served("/shop", host) for host in OTHER_HOSTS] == ["b/b-web:8080"] * 3
    for number, (host, manifest) in enumerate(careless_team.generated(rng, 1000, [*own, *OTHER_HOSTS, "", "*.b.test"])):
        reading = read(manifest)
        try:
            if host not in own and not reading.faults:
                require_resources(edge.entries, team, [reading.accepted[0].entry])
        except PermissionDenied:
            outcomes["denied"] += 1
        else:
            outcomes["rejected" if reading.faults else "stored"] += 1
            if not reading.faults:
                edge.store(reading.accepted[0].entry)
            elif host in own and manifest["kind"] == "HTTPRoute":
                edge.store(unvalidated(manifest))
        if number % 500 == 499:
            edge.apply()
            edge.render()
            assert of_other_team() == before

    disabled = {one.name for host in edge.chain.routes.hosts for one in host.rules if one.action == INVALID}
    sources = {name: source for one in edge.compiled.gateways for name, source in one.listeners[0].rule_sources.items()}
    assert disabled
    assert all("InvalidRule" in str(problems_of(edge.compiled.statuses[sources[name]])) for name in disabled)
    assert min(outcomes["stored"], outcomes["rejected"]) > 200
    assert outcomes["denied"] > 10
    actions = [
        edge.rule(target, host, **headers) for host in own[:9] for target, headers in careless_team.costly_requests(rng)
    ]
    assert DirectResponse(400, TOO_COSTLY) in [one.action for one in actions if one]


@pytest.mark.parametrize(
    ("invalid", "lost", "kept"),
    [
        ({"matches": [{"path": {"type": "RegularExpression", "value": "/api/v(1"}}]}, "/api/v1", "/api/other"),
        ({"matches": [{"path": {"value": "/api"}}], "retry": {"attempts": 1, "backoff": "99999h"}}, "/api/x", "/other"),
    ],
)
def test_a_stored_rule_that_apply_would_reject_disables_only_itself(invalid, lost, kept):
    manifest = route("api", {**to("api"), **invalid}, to("docs", "/docs"), hostnames=[HOST])
    assert read(manifest).faults
    edge = Edge(unvalidated(manifest), route("web", hostnames=[HOST]))

    assert [edge.served(one) for one in (lost, kept, "/docs")] == [500, "web:80", "docs:80"]
    assert "InvalidRule: the rule HTTPRoute/default/api/0 responds with 500" in edge.reported("HTTPRoute", "api")
    assert not edge.reported("HTTPRoute", "web")
    assert edge.renderer.failed_conditions() == {f"HTTPRoute default/api: {edge.reported('HTTPRoute', 'api')}"}


def test_many_cors_origins_are_all_allowed():
    origins = [*(f"https://customer-{number}.shop.example.com" for number in range(99)), "https://*.partner.test"]
    edge = Edge(
        ingress("web"), ingress("api", path("/api", "api"), enable_cors="true", cors_allow_origin=",".join(origins))
    )
    asked = (origins[0], origins[98].upper(), "https://a.partner.test", "https://a.b.partner.test", "https://x.test")

    assert [edge.served("/api", method="OPTIONS", origin=one) for one in asked] == [204] * 3 + ["api:8080"] * 2
    assert (edge.served("/"), edge.reported("Ingress", "api")) == ("web:8080", "")


@pytest.mark.parametrize(
    "annotations", [{"canary": "true", "canary_by_cookie": "c" * 2000}, {"proxy_connect_timeout": "99999999"}]
)
def test_an_annotation_over_its_limit_gets_a_note_and_leaves_the_backend(annotations):
    other = ingress("other", path("/" if "canary" in annotations else "/other", "web"), **annotations)
    assert read(other).accepted[0].notes
    assert Edge(ingress("web"), other).served("/", cookie="a=b") == "web:8080"


@pytest.mark.parametrize("rest", ["[" * 200_000, "(?" * 100_000, "(|" + "[" * 1000])
def test_a_long_invalid_path_is_not_parsed(rest):
    """Parsing the first two would take hours."""
    edge = Edge(ingress("web"), ingress("api", path(f"/api/{rest}", "api", "ImplementationSpecific"), use_regex="true"))
    assert edge.served("/api/x") == 503
    assert "|" in rest or (edge.served("/"), len(edge.reported("Ingress", "api")) < 500) == ("web:8080", True)


def test_the_paths_of_an_ingress_count_toward_the_compile_cost_limit():
    def with_paths(text, count):
        return ingress(
            "api", *(path(f"/{n}{text}", "api", "ImplementationSpecific") for n in range(count)), use_regex="true"
        )

    assert "compile cost limit" in str(read(with_paths(r"\pL{9}", 9)).faults[0])
    assert read(with_paths("/api(/|$)(.*)", 500)).accepted[0].notes == ()


def test_the_bodies_of_an_ingress_use_the_buffer_share_of_its_namespace():
    assert Edge(ingress("web", namespace="a")).rule("/").forwarding.namespace == "a"


def test_the_timeout_and_the_balancer_for_an_external_host_apply_only_to_the_namespace_that_sets_them():
    def calling(name, **annotations):
        annotations["mesh/external-names"] = "out=api.example.com"
        return ingress(name, path("/", "out", port=80), host=f"{name}.test", namespace=name, **annotations)

    def settings(edge, name):
        (target,) = (one for one in edge.chain.targets if one.name == edge.served("/", f"{name}.test"))
        return replace(target, name="")

    entry = service_entry("api.example.com")
    teams = {"a": {"proxy_connect_timeout": "1", "load_balance": "ewma"}, "b": {"proxy_connect_timeout": "9"}, "c": {}}
    together = Edge(entry, *(calling(name, **own) for name, own in teams.items()))
    found = [settings(together, name) for name in teams]
    assert found == [settings(Edge(entry, calling(name, **own)), name) for name, own in teams.items()]
    assert found[0] != found[1] != found[2] != found[0]
