"""A team sees the problems of its resources in their status, in events and at `kubectl apply`, and no other team's."""

import json
from contextlib import asynccontextmanager

import msgspec
import pytest
import trio

from agent.api.service_mesh.gateway_status import GatewayStatusApi
from agent.common.http.params import Params
from agent.common.http.request import ApiRequest
from agent.diagnosis.gateway_state import GatewayReader
from agent.kubernetes.resources.follower import follow_resources
from agent.kubernetes.resources.status_writer import HOLD_S
from agent.kubernetes.webhook import Validator
from agent.system.runtime import Runtime
from mesh.errors import PermissionDenied
from mesh.kubernetes.controller_config import ControllerConfig, GatewaysConfig, InstallationConfig
from mesh.kubernetes.enrollment.accounts import PodPort
from mesh.kubernetes.intention_gaps import PodGroup
from mesh.kubernetes.resources.apply_analysis import CREDIT_S, PAUSE_S, SKIPPED, WAIT_S, WAITING_MAX, analysis_path
from mesh.model.catalog import Node, Proxy, Service
from mesh.model.command import Register
from tests.mesh.kubernetes.resources.clusters import CLASS, EDGE, manifest
from tests.support.peers.kubernetes_api import ApiServer, context_of
from tests.support.state.api_server import MemoryBackend, all_routes

ANALYSIS = "/v1/resources/analysis"
ROUTES = "virtualservices.networking.istio.io"
NOT_ANALYZED = f"Mesh: {SKIPPED}"
KEY = b"the controller's key"
SHARED = manifest(
    "Gateway.networking.istio.io",
    "istio-system/edge",
    "{servers: [{port: {number: 80, name: http, protocol: HTTP}, hosts: ['*']}]}",
)


def route(name, destination="", **fields):
    """Return a route for a Service that does not exist."""
    host = name.partition("/")[2]
    spec = {"hosts": [host], "http": [{"route": [{"destination": {"host": destination or host}}]}], **fields}
    return manifest("VirtualService", name, json.dumps(spec))


class Cluster:
    """A simulated API server, and the routes of a real agent."""

    def __init__(self, folder):
        self.server, self.delays = ApiServer("shop", "bank", "istio-system"), {}
        self.server.define("VirtualService", "DestinationRule", "Gateway.networking.istio.io", "ServiceIntentions")
        self.server.define("PeerAuthentication", "GatewayClass", "Gateway", "HTTPRoute")
        backend, runtime = MemoryBackend(), Runtime(seed=1)
        self._backend = backend
        statuses = GatewayStatusApi(backend, "dc1", GatewayReader("dc1", runtime.unix_time_s))
        self._routes = (*all_routes(backend, runtime), *statuses.routes())
        self._config = ControllerConfig(
            tls_dir=str(folder),
            installation=InstallationConfig(tls_secret="own"),
            gateways=GatewaysConfig(shares_istio_ingress=True),
        )
        (folder / "tls.key").write_bytes(KEY)

    @asynccontextmanager
    async def controller(self, **settings):
        context = context_of(msgspec.structs.replace(self._config, **settings), self.server, self._routes, self.delays)
        self._validator = Validator(context)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(context.watch_writes)
            await nursery.start(context.run)
            nursery.start_soon(follow_resources, context)
            await context.resources.synced.wait()
            yield context
            nursery.cancel_scope.cancel()

    async def warnings(self, new, old=None, secret=None, is_api_server=True):
        """Return the warnings of the webhooks, which must admit the write."""
        body = msgspec.json.encode({"request": {"uid": "1", "object": new, "oldObject": old}})
        captures = {"secret": secret or analysis_path(KEY).rpartition("/")[2]}
        found = []
        for served in (
            self._validator.route(),
            *((self._validator.analysis_route(),) if new and is_api_server else ()),
        ):
            response = await served.handler(ApiRequest("POST", "/", Params(""), captures=captures, body=body))
            review = json.loads(response.body)["response"]
            assert review["allowed"]
            found += review["warnings"]
        return list(dict.fromkeys(found))

    async def add_pod(self):
        """Put an HTTP instance of shop/web into the catalog."""
        meta = {"namespace": "shop", "external-source": "kubernetes", "tier": "a"}
        proxy = Proxy(destination_service_name="web_shop", local_service_port=8080, config={"protocol": "http"})
        for service in (
            Service("web", "web_shop", port=8080, meta=meta),
            Service("web-proxy", "web-proxy", port=21000, kind="connect-proxy", meta=meta, proxy=proxy),
        ):
            await self._backend.apply(Register(Node("n1", "10.0.0.1"), service=service))

    def events(self, namespace="shop"):
        return [(event["reason"], event["message"]) for event in self.server.events(namespace)]

    def conditions(self, name, namespace="shop"):
        status = self.server.objects[ROUTES][namespace, name].get("status", {})
        return {condition["type"]: condition["status"] for condition in status.get("conditions", ())}


@pytest.fixture
async def cluster(tmp_path):
    return Cluster(tmp_path)


@pytest.mark.parametrize(
    "mistake",
    [
        route("shop/typo"),
        route("shop/web", gateways=["egde"]),
        manifest("DestinationRule", "shop/typo", "{host: wbe, trafficPolicy: {loadBalancer: {simple: RANDOM}}}"),
        manifest("HTTPRoute", "shop/web", "{parentRefs: [{name: egde}]}"),
        manifest("HTTPRoute", "shop/web", "{parentRefs: [{group: '', kind: Service, name: wbe}]}"),
    ],
    ids=["host", "gateway", "rule", "parent gateway", "parent service"],
)
async def test_apply_warns_of_what_the_events_then_report(cluster, mistake, simulated_clock):
    async with cluster.controller():
        warnings = await cluster.warnings(mistake)
        cluster.server.apply(mistake)
        await trio.sleep(60)
    assert warnings
    assert sorted(warnings) == sorted(f"Mesh: {message}" for _reason, message in cluster.events())
    assert cluster.server.writes.total() <= len(cluster.events()) + 2  # `Reconciled` precedes a lasting finding


async def test_a_route_is_warned_only_if_its_gateway_does_not_select_its_namespace(cluster, simulated_clock):
    allowed = "{namespaces: {from: Selector, selector: {matchLabels: {team: shop}}}}"
    listeners = f"[{{name: web, port: 80, protocol: HTTP, allowedRoutes: {allowed}}}]"
    cluster.server.put("namespaces", {"metadata": {"name": "shop", "labels": {"team": "shop"}}})
    cluster.server.apply(manifest(*CLASS))
    cluster.server.apply(
        manifest("Gateway", "istio-system/edge", f"{{gatewayClassName: mesh, listeners: {listeners}}}")
    )
    for namespace in ("shop", "bank"):
        cluster.server.put("services", {"metadata": {"namespace": namespace, "name": "web"}})
    spec = "{parentRefs: [{name: edge, namespace: istio-system}], rules: [{backendRefs: [{name: web, port: 80}]}]}"
    async with cluster.controller():
        await trio.sleep(5)
        assert await cluster.warnings(manifest("HTTPRoute", "shop/web", spec)) == []
        (warning,) = await cluster.warnings(manifest("HTTPRoute", "bank/web", spec))
    assert "NotAllowedByListeners" in warning


async def test_intentions_are_analyzed_together_with_the_others_of_their_destination(cluster, simulated_clock):
    def intentions(name, source):
        spec = f"{{destination: {{name: payments}}, sources: [{{name: {source}, action: allow}}]}}"
        return manifest("ServiceIntentions", name, spec)

    for name in ("payments", "frontend"):
        cluster.server.put("services", {"metadata": {"namespace": "shop", "name": name}})
    cluster.server.apply(intentions("shop/first", "frontned"))
    async with cluster.controller():
        assert any("did you mean frontend?" in text for text in await cluster.warnings(intentions("shop/b", "job")))
        assert not any("frontend" in text for text in await cluster.warnings(intentions("bank/b", "frontned")))


async def test_a_parent_without_a_kind_gets_a_hint_at_the_service_of_its_own_namespace(cluster, simulated_clock):
    cluster.server.put("services", {"metadata": {"namespace": "shop", "name": "web"}})
    spec = "{parentRefs: [{name: web, namespace: shop}]}"
    async with cluster.controller():
        (own,), (other,) = [await cluster.warnings(manifest("HTTPRoute", f"{at}/a", spec)) for at in ("shop", "bank")]
    assert 'add kind: Service and group: ""' in own
    assert "Service" not in other


JWT_RULES = "{jwtRules: [{issuer: a, jwksUri: 'https://idp.test/keys'}]}"
NEEDS_JWT = "{rules: [{from: [{source: {requestPrincipals: ['*']}}]}]}"
TO_SUBSET = [{"route": [{"destination": {"host": "web", "subset": "a"}}]}]


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (manifest("RequestAuthentication", "shop/a", JWT_RULES), manifest("AuthorizationPolicy", "shop/a", NEEDS_JWT)),
        (
            manifest("DestinationRule", "shop/web", "{host: web, subsets: [{name: a, labels: {tier: a}}]}"),
            route("shop/web", http=TO_SUBSET),
        ),
        (SHARED, route("shop/web", hosts=["www.test"], gateways=["istio-system/edge"])),
    ],
    ids=["issuer", "subset", "gateway"],
)
async def test_an_object_is_analyzed_with_the_previous_one_of_its_file(cluster, first, second, simulated_clock):
    cluster.server.define("RequestAuthentication", "AuthorizationPolicy")
    await cluster.add_pod()
    async with cluster.controller():
        await trio.sleep(5)
        alone = await cluster.warnings(second)
        cluster.delays["/v1/owners/kubernetes/kubernetes"] = 20  # the leader is slow
        cluster.server.apply(manifest("VirtualService", "shop/invalid", "{hosts: [a], http: [{timeout: soon}]}"))
        cluster.server.apply(first)
        together = await cluster.warnings(second)
        await trio.sleep(200)
        assert alone != together == await cluster.warnings(second)


async def test_a_route_waits_for_the_running_pods_of_a_new_service(cluster, simulated_clock):
    async def sync():
        await trio.sleep(1)
        await cluster.add_pod()

    status = {"conditions": [{"type": "Ready", "status": "True"}]}
    metadata = {"namespace": "shop", "name": "web", "labels": {"tier": "a"}}
    cluster.server.put("pods", {"metadata": metadata, "status": status})
    async with cluster.controller(), trio.open_nursery() as nursery:
        cluster.server.put("services", {"metadata": metadata, "spec": {"selector": {"tier": "a"}}})
        nursery.start_soon(sync)
        assert not await cluster.warnings(route("shop/web"))


async def test_an_unchanged_object_gets_no_warning(cluster, simulated_clock):
    async with cluster.controller():
        assert await cluster.warnings(route("shop/typo"), route("shop/typo")) == []


async def test_deleting_the_mesh_wide_settings_warns_of_their_restrictions(cluster, simulated_clock):
    def settings(namespace):
        data = {"mesh": "outboundTrafficPolicy: {mode: REGISTRY_ONLY}"}
        return {"kind": "ConfigMap", "metadata": {"namespace": namespace, "name": "mesh-config"}, "data": data}

    async with cluster.controller():
        (warning,) = await cluster.warnings(None, settings("mesh-system"))
        assert await cluster.warnings(None, settings("istio-system")) == []
    assert "REGISTRY_ONLY" in warning


async def test_a_rejection_is_one_event_and_an_edit_brings_the_next(cluster, simulated_clock):
    async with cluster.controller():
        cluster.server.apply(route("shop/typo", http=[{"timeout": "soon"}]))
        await trio.sleep(60)
        assert [reason for reason, _message in cluster.events()] == ["Invalid"]
        cluster.server.apply(route("shop/typo"))
        await trio.sleep(60)
    assert {reason for reason, _message in cluster.events()[1:]} == {"Analysis"}
    assert cluster.conditions("typo") == {"Reconciled": "True", "PassedAnalysis": "False"}


async def test_a_slow_analysis_delays_a_status_only_briefly(cluster, simulated_clock):
    cluster.delays[ANALYSIS] = 20
    async with cluster.controller():
        cluster.server.apply(route("shop/typo"))
        await trio.sleep(HOLD_S + 1)
        assert cluster.conditions("typo") == {"Reconciled": "True"}


async def test_a_conflict_with_another_tenant_names_nothing_of_it(cluster, simulated_clock):
    def at_gateway(name):
        return route(name, hosts=["www.test"], gateways=["istio-system/edge"])

    older = manifest("ServiceEntry", "bank/vault", "{hosts: [db.test], ports: [{number: 80, name: a, protocol: HTTP}]}")
    cluster.server.define("ServiceEntry")
    mistakes = (at_gateway("shop/web"), route("shop/db", "db.test", hosts=["db.test"]), route("shop/vault"))
    async with cluster.controller():
        for other in (SHARED, older, at_gateway("bank/vault"), route("bank/secret", "db.test", hosts=["db.test"])):
            cluster.server.apply(other)
        await trio.sleep(10)
        warnings = [text for mistake in mistakes for text in await cluster.warnings(mistake)]
        for mistake in mistakes:
            cluster.server.apply(mistake)
        await trio.sleep(60)
    statuses = [
        stored["status"] for (namespace, _), stored in cluster.server.objects[ROUTES].items() if namespace == "shop"
    ]
    shown = json.dumps([warnings, cluster.events(), statuses])
    assert "another namespace's VirtualService" in shown
    assert "bank" not in shown
    assert "secret" not in shown
    assert "ask an operator of the mesh to share it" in shown
    assert "shared-hosts" not in shown


async def test_only_the_api_server_gets_an_analysis(cluster, simulated_clock):
    async with cluster.controller():
        with pytest.raises(PermissionDenied):
            await cluster.warnings(route("bank/typo"), secret="0" * 32)


async def test_only_the_api_server_learns_about_pods_even_if_the_agent_hangs(cluster, simulated_clock):
    policy = manifest("PeerAuthentication", "bank/a", "{selector: {matchLabels: {app: vault}}}")
    cluster.server.put("pods", {"metadata": {"namespace": "bank", "name": "web"}})
    cluster.delays[ANALYSIS] = float("inf")
    async with cluster.controller():
        assert await cluster.warnings(policy, is_api_server=False) == []
        assert await cluster.warnings(policy) == [NOT_ANALYZED, "Mesh: no pod has app=vault, namespace=bank yet"]


async def test_a_slow_analysis_delays_one_object_and_then_pauses(cluster, simulated_clock):
    cluster.delays[ANALYSIS] = 20
    async with cluster.controller():
        began_at = trio.current_time()
        assert [await cluster.warnings(route("shop/typo")) for _ in range(20)] == [[NOT_ANALYZED]] * 20
        assert trio.current_time() - began_at == pytest.approx(WAIT_S)
        cluster.delays.clear()
        await trio.sleep(PAUSE_S + 1)
        assert is_analyzed(await cluster.warnings(route("shop/typo")))


def is_analyzed(warnings):
    return NOT_ANALYZED not in warnings and any("no instances" in text for text in warnings)


@pytest.mark.parametrize(("count", "delay_s", "analyzed"), [(6, 0.5, 6), (2, 1.5, 2), (2 * WAITING_MAX, 0.9, 4)])
async def test_concurrent_objects_take_turns_and_none_is_skipped_silently(
    cluster, count, delay_s, analyzed, simulated_clock
):
    async def apply(name):
        results.append(await cluster.warnings(route(name)))

    cluster.delays[ANALYSIS], results = delay_s, []
    async with cluster.controller():
        began_at = trio.current_time()
        async with trio.open_nursery() as nursery:
            for number in range(count):
                nursery.start_soon(apply, f"shop/typo-{number}")
        assert trio.current_time() - began_at <= WAIT_S
        assert is_analyzed(await cluster.warnings(route("shop/typo")))  # waiting causes no pause
    assert sum(map(is_analyzed, results)) == analyzed
    assert results.count([NOT_ANALYZED]) == count - analyzed


@pytest.mark.parametrize("namespace", ["shop", "istio-system"])
async def test_apply_warns_of_a_secret_that_is_not_beside_the_gateways_pods(cluster, namespace, simulated_clock):
    server = "{port: {number: 443, name: a, protocol: HTTPS}, hosts: [a.test], tls: {mode: SIMPLE, credentialName: a}}"
    spec = f"{{selector: {{istio: ingressgateway}}, servers: [{server}]}}"
    cluster.server.put("secrets", {"metadata": {"namespace": namespace, "name": "a"}})
    async with cluster.controller():
        warnings = await cluster.warnings(manifest("Gateway.networking.istio.io", "shop/edge", spec))
    expected = "Mesh: the Secret a is not in istio-system yet. Fix: create it there, beside the gateway's pods"
    assert warnings == ([expected] if namespace == "shop" else [])


@pytest.mark.parametrize(
    ("gateway", "fix"),
    [("edge", "write one of another namespace as NAMESPACE/edge"), ("istio-system/edge", "correct the name, or start")],
)
async def test_a_gateways_route_gets_a_fix_for_its_gateway_and_its_backend(cluster, gateway, fix, simulated_clock):
    cluster.server.apply(SHARED)
    async with cluster.controller():
        await trio.sleep(5)
        warnings = await cluster.warnings(route("shop/web", hosts=["a.test"], gateways=[gateway]))
        await trio.sleep(60)
    assert any(fix in text for text in warnings)
    assert "sidecar" not in str(warnings)
    assert "`mesh " not in str(cluster.events("istio-system"))


@pytest.mark.parametrize("delay_s", [0.5, 20])
async def test_a_namespace_that_spends_its_budget_leaves_the_others_their_analysis(cluster, delay_s, simulated_clock):
    cluster.delays[ANALYSIS] = delay_s
    async with cluster.controller():
        for _ in range(50):
            await cluster.warnings(route("bank/typo"))
        cluster.delays.clear()
        assert is_analyzed(await cluster.warnings(route("shop/typo")))


async def test_a_route_without_a_grant_does_not_learn_whether_its_backend_exists(cluster, simulated_clock):
    async def warnings(backend):
        rules = f"[{{backendRefs: [{{name: {backend}, namespace: bank, port: 80}}]}}]"
        found = await cluster.warnings(
            manifest("HTTPRoute", "shop/a", f"{{parentRefs: [{{name: edge}}], rules: {rules}}}")
        )
        return [text.replace(f"bank/{backend}", "BACKEND") for text in found]

    cluster.server.put("services", {"metadata": {"namespace": "bank", "name": "vault"}})
    for given in (CLASS, EDGE):
        cluster.server.apply(manifest(*given))
    async with cluster.controller():
        await trio.sleep(5)
        (warning,) = await warnings("vault")
        assert await warnings("absent") == [warning]
    assert "no ReferenceGrant in bank allows HTTPRoutes in shop to refer to Service BACKEND" in warning


@pytest.mark.parametrize("account", ["teller", "default"])
@pytest.mark.parametrize("namespace", ["shop", "bank", "istio-system"])
async def test_only_its_own_team_and_operators_learn_a_sources_account(cluster, namespace, account, simulated_clock):
    spec = "{destination: {name: api}, sources: [{name: web, namespace: bank, action: allow}]}"
    intentions = manifest("ServiceIntentions", f"{namespace}/api", spec)
    group = PodGroup(
        namespace="bank",
        kind="Deployment",
        name="secret",
        account=account,
        identity=f"{account}_bank",
        services=(("web_bank", (80,)),),
    )
    async with cluster.controller() as context:
        context.pod_groups.add(group, 1)
        (warning,) = await cluster.warnings(intentions)
        cluster.server.apply(intentions)
        await trio.sleep(30)
    assert cluster.events(namespace) == [("UnmatchedSource", warning.removeprefix("Mesh: "))]
    assert [word in warning for word in (account, "secret", "Deployment")] == [namespace != "shop"] * 3


async def test_a_policy_reports_a_port_that_opens_later(cluster, simulated_clock):
    port = PodPort(namespace="shop", number=9443, services=("hook_shop",), labels=())
    group = PodGroup(
        namespace="shop",
        kind="Deployment",
        name="hook",
        account="hook",
        identity="hook_shop",
        services=(),
        open_ports=(port,),
    )
    async with cluster.controller() as context:
        cluster.server.apply(manifest("PeerAuthentication", "shop/default", "{mtls: {mode: STRICT}}"))
        await trio.sleep(30)
        context.pod_groups.add(group, 1)
        await trio.sleep(5)
    assert "port 9443 of Deployment shop/hook" in dict(cluster.events("shop"))["OpenPort"]


async def test_a_long_series_of_objects_is_delayed_only_up_to_the_budget(cluster, simulated_clock):
    cluster.delays[ANALYSIS] = 0.5
    async with cluster.controller():
        began_at = trio.current_time()
        for _ in range(50):
            await cluster.warnings(route("shop/typo"))
        assert trio.current_time() - began_at == pytest.approx(CREDIT_S, abs=1.5)  # time repays a tenth meanwhile


@pytest.mark.slow
@pytest.mark.extended
async def test_a_thousand_routes_get_each_status_and_event_once_in_ten_minutes_and_two_terms(cluster, simulated_clock):
    cluster.delays[ANALYSIS] = 8
    async with cluster.controller():
        for number in range(1000):
            cluster.server.apply(route(f"shop/typo-{number}"))
            await trio.sleep(2 * (number % 100 == 99))
        await trio.sleep(280)
    async with cluster.controller():
        await trio.sleep(300)
    assert {cluster.conditions(f"typo-{number}")["PassedAnalysis"] for number in range(1000)} == {"False"}
    assert len({event["involvedObject"]["uid"] for event in cluster.server.events()}) == 1000
    assert len(cluster.server.writes) == 1000 + len(cluster.server.events())
    assert set(cluster.server.writes.values()) == {1}


async def test_an_adopted_ingress_follows_the_restrictions_of_ingress_nginx(cluster, simulated_clock):
    def disabled():
        return [message for reason, message in cluster.events() if reason == "RoutesDisabled"]

    metadata = {"name": "mesh", "annotations": {"mesh/adopt-classes": "nginx"}}
    own = {"metadata": metadata, "spec": {"controller": "mesh/gateway-controller"}}
    spec = {"ingressClassName": "nginx", "defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}}
    cluster.server.put("ingressclasses.networking.k8s.io", own)
    cluster.server.put("ingresses.networking.k8s.io", {"metadata": {"name": "web", "namespace": "shop"}, "spec": spec})
    async with cluster.controller(apis=("ingress",)):
        await trio.sleep(15)
        assert not disabled()
        settings = {"metadata": {"name": "controller", "namespace": "nginx"}, "data": {"block-cidrs": "192.0.2.0/24"}}
        cluster.server.put("configmaps", settings)
        await trio.sleep(15)
    assert ["block-cidrs (ConfigMap nginx/controller)" in message for message in disabled()] == [True]
