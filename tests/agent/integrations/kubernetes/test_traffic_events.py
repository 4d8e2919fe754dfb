"""Denied calls and suspects become events for the teams at their ends."""

import json
import math
from datetime import UTC, datetime, timedelta

import pytest
import trio

from agent.common.http.request import Route, json_response
from agent.integrations.kubernetes.traffic_events import report_traffic
from mesh.kubernetes.controller_config import ControllerConfig
from mesh.kubernetes.resources.call_rules import CallRules
from mesh.kubernetes.traffic_events import Observed, Owners, traffic_events
from tests.mesh.kubernetes.resources.clusters import cluster_of, manifest
from tests.sim.incidents import Application, inject
from tests.support.agents.incident_api import traffic_body
from tests.support.peers.kubernetes_api import ApiServer, context_of
from tests.support.sidecars.kubernetes import Cluster, namespace, pod, service


def edge(source, destination, denied=1):
    return {"Source": source, "Destination": destination, "Requests": 9, "Denied": denied}


def connections(caller, host, outcome, protocol="tcp", age_s=0):
    at = datetime.now(UTC) - timedelta(seconds=age_s)
    return {"Service": caller, "Host": host, "Port": 443, "Outcome": outcome, "Protocol": protocol, "LastAt": at}


async def events_of(
    services, edges=(), hosts=(), pods=(), traffic=None, ports=(), resources=(), decision=None, slices=None
):
    """Return the messages after ten minutes by namespace, object and reason. Each event was written once.

    `decision` is that of a tapped call. Without `slices`, each Service has a ready endpoint.
    """
    server = ApiServer("shop", "bank")
    for name in services:
        within, _, name = name.partition("/")
        metadata = {"namespace": within, "name": name}
        spec = {"ports": list(ports), "clusterIPs": [f"10.96.0.{len(server.objects['services'])}"]}
        server.put("services", {"metadata": metadata, "spec": spec})
        for fields in [{"endpoints": [{"addresses": ["10.0.0.1"]}]}] if slices is None else slices:
            labels = {"kubernetes.io/service-name": name}
            server.put("endpointslices.discovery.k8s.io", {"metadata": metadata | {"labels": labels}, **fields})
    for resource in resources:
        server.define(resource[0])
        server.apply(manifest(*resource))

    async def tap(_request):
        await trio.sleep(1 if decision else math.inf)
        return json_response({"Decision": decision})

    traffic = traffic or {"WindowS": 60, "Missing": [], "Edges": edges, "Services": []}
    routes = (
        Route("GET", "/v1/mesh/traffic", lambda _: json_response(traffic)),
        Route("GET", "/v1/mesh/egress", lambda _: json_response({"Hosts": hosts})),
        Route("GET", "/v1/mesh/tap", tap),
    )
    context = context_of(ControllerConfig(), server, routes)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(context.watch_writes)
        await nursery.start(context.run)
        nursery.start_soon(report_traffic, context, Cluster(*pods).index)
        await trio.sleep(600)
        nursery.cancel_scope.cancel()
    assert [collection for collection, *_ in server.writes.elements()] == ["events"] * len(server.events())
    shown = "{namespace} {kind}/{name}".format_map
    return {f"{shown(event['involvedObject'])} {event['reason']}": event["message"] for event in server.events()}


async def test_one_denied_call_reaches_both_teams_and_names_only_its_ends(autojump_clock):
    edges = [edge("web_shop", "api_bank"), edge("api_bank", "vault_bank"), edge("web_shop", "db_shop", 0)]
    found = await events_of(["shop/web", "shop/db", "bank/api", "bank/vault"], edges)
    assert [name for name in found if name.startswith("shop")] == ["shop Service/web UpstreamDenied"]
    assert found["shop Service/web UpstreamDenied"].startswith("calls from shop/web to bank/api are denied")
    assert "vault" not in found["shop Service/web UpstreamDenied"]
    assert "{name: web, namespace: shop}" in found["bank Service/api CallsDenied"]


async def test_a_service_account_is_told_on_its_services_or_else_on_its_pods(autojump_clock):
    pods = (
        service("web"),
        pod(name="served"),
        pod({"job": "a"}, name="job"),
        pod({"b": "c"}, name="other", serviceAccountName="b"),
    )
    found = await events_of(["shop/web"], [edge("runner_shop", "vm")], pods=pods)
    assert found.keys() == {"shop Service/web UpstreamDenied", "shop Pod/job UpstreamDenied"}


async def test_the_denials_of_the_callers_own_proxy_count_while_they_are_recent(autojump_clock):
    hosts = [
        connections("web_shop", "db_bank", "denied"),
        connections("web_shop", "example.com", "blocked", "tls"),
        connections("db_bank", "old.example.com", "blocked", "tls", age_s=3600),
        connections("db_bank", "open.example.com", "unlisted", "tls"),
    ]
    found = await events_of(["shop/web", "bank/db"], hosts=hosts)
    assert "to example.com:443 are blocked" in found.pop("shop Service/web EgressDenied")
    assert found.keys() == {"shop Service/web UpstreamDenied", "bank Service/db CallsDenied"}


async def test_callers_outside_the_mesh_and_in_other_clusters_are_no_local_service(autojump_clock):
    found = await events_of(["shop/api", "shop/web"], [edge("web_shop@dc2", "api_shop")])
    assert found.keys() == {"shop Service/api CallsDenied"}
    assert "namespace:" not in found["shop Service/api CallsDenied"]
    found = await events_of(["shop/api"], [edge("", "api_shop")])
    assert found["shop Service/api CallsDenied"].startswith("calls from outside the mesh")


async def test_only_a_suspect_gets_an_event_which_names_no_indirect_caller(autojump_clock):
    app = Application(3, size=6)
    app.run(120)
    name = inject(app, "slow instance").name
    app.run(60)
    traffic = json.loads(await traffic_body(app))
    found = await events_of([f"default/{row.name}" for row in app.services], traffic=traffic)
    assert found.keys() == {f"default Service/{name} Suspect"}
    (message,) = found.values()
    assert "calls are slow" in message
    assert not [caller for caller in traffic["Suspects"][0]["Affected"] if caller in message]


def failing(failure="status-503", **counts):
    """Return the metrics of an incident in which all calls to `db` fail."""
    return {
        "WindowS": 60,
        "Missing": [],
        "Services": [],
        "Edges": [{"Source": "web_shop", "Destination": "db_shop", "Requests": 9, "Failed": 9, **counts}],
        "Suspects": [{"Service": "db_shop", "Kind": "failing", "Text": "all calls fail"}],
        "FailingInstances": [{"Service": "db_shop", "Text": "", "Causes": {failure: 9}}],
    }


@pytest.mark.parametrize(
    ("port", "origin"),
    [
        ({"name": "http"}, "port 6379 is declared as http by its name http"),
        ({"name": "redis", "appProtocol": "grpc"}, "port 6379 is declared as grpc by its appProtocol grpc"),
        ({"name": "main"}, "a ServiceDefaults"),
    ],
)
async def test_a_wrong_protocol_is_named_with_its_origin_instead_of_a_suspect(port, origin, autojump_clock):
    ports = [{"port": 6379, **port}, {"port": 443, "name": "https"}]
    found = await events_of(["shop/db"], traffic=failing(NotHttp=9), ports=ports)
    assert found.keys() == {"shop Service/db WrongProtocol"}
    assert found["shop Service/db WrongProtocol"].startswith(f"calls fail because {origin}")
    assert "443" not in found["shop Service/db WrongProtocol"]


async def test_a_few_connections_without_http_are_no_wrong_protocol(autojump_clock):
    assert not await events_of(["shop/db"], [{**edge("web_shop", "db_shop", 0), "Requests": 900, "NotHttp": 9}])


@pytest.mark.parametrize(
    ("traffic", "target", "expected"),
    [
        (failing(Overflowed=9), 80, "its circuit breaker is open"),
        (failing("status-500"), 81, "it responds with 500. Fix: check its load"),
        (failing(), 80, "it responds with 503. Fix: check its load"),
        (failing(), 81, "a port that the pods declare: 80;"),
        (failing() | {"FailingInstances": []}, 81, "a port that the pods declare: 80;"),
    ],
)
async def test_a_suspect_has_the_cause_that_the_metrics_show(traffic, target, expected, autojump_clock):
    pods = service("db", {"port": 80, "targetPort": target}), pod(app={"ports": [{"containerPort": 80}]})
    assert expected in (await events_of(["shop/db"], traffic=traffic, pods=pods))["shop Service/db Suspect"]


def test_the_metrics_from_before_the_fix_of_a_protocol_cause_no_second_event():
    def key(name):
        fixed = service("db", {"name": name, "port": 6379})
        (event,) = traffic_events(
            Observed(not_http=frozenset({"db_shop"})), Owners({fixed.key: fixed}, ()), CallRules(cluster_of())
        )
        return event.key

    assert key("http") == key("tcp-redis")


DB = service("db", {"port": 80}), pod()
POLICIES = (
    ("AuthorizationPolicy", "shop/no-admin", "{action: DENY}"),
    ("AuthorizationPolicy", "shop/readers", "{selector: {matchLabels: {tier: a}}}"),
    ("AuthorizationPolicy", "shop/unrelated", "{selector: {matchLabels: {tier: b}}}"),
    ("AuthorizationPolicy", "bank/no-admin", "{action: DENY}"),
)
INTENTIONS = "ServiceIntentions", "shop/to-db", "{destination: {name: db}}"


@pytest.mark.parametrize(
    ("rule", "resources", "named", "fix"),
    [
        ("*=>db_shop deny by policy no-admin", POLICIES, {"shop/no-admin"}, "change that rule"),
        ("*=>db_shop deny by policy no-admin needs http", POLICIES, {"shop/no-admin"}, "`ports`"),
        ("*=>db_shop no policy allows it", POLICIES, {"shop/readers"}, "add a rule"),
        ("web_bank=>db_shop deny", (*POLICIES, INTENTIONS), {"shop/to-db"}, "{name: web, namespace: bank}"),
        ("default", POLICIES, set(), "in a ServiceIntentions for this Service"),
        (None, POLICIES, {"shop/no-admin", "shop/readers"}, "change that policy, or allow the source"),
        (None, (), set(), "no intention allows them. Fix"),
    ],
)
async def test_a_denial_names_the_deciding_resource_only_to_its_own_namespace(
    rule, resources, named, fix, autojump_clock
):
    decision, edges = rule and f"denied: {rule}", [edge("web_bank", "db_shop"), edge("web_shop", "db_shop")]
    found = await events_of(["shop/db", "bank/web"], edges[:1], pods=DB, resources=resources, decision=decision)
    message = found["shop Service/db CallsDenied"]
    assert {name for _kind, name, _spec in resources if name in message} == named
    assert fix in message
    assert not [name for name in named if name in found["bank Service/web UpstreamDenied"]]
    found = await events_of(["shop/db", "shop/web"], edges[1:], pods=DB, resources=resources, decision=decision)
    assert found["shop Service/web UpstreamDenied"] == found["shop Service/db CallsDenied"]


def route(name, fields):
    return "VirtualService", name, f"{{hosts: [db.shop.svc.cluster.local], http: [{{{fields}}}]}}"


@pytest.mark.parametrize(
    ("resource", "setting"),
    [
        (route("shop/db", "timeout: 5ms"), "http.timeout: 5ms"),
        (route("shop/db", "retries: {perTryTimeout: 1ms}"), "http.retries.perTryTimeout: 1ms"),
        (("HTTPRoute", "shop/db", "{rules: [{backendRefs: [{name: db}], timeouts: {request: 5ms}}]}"), "request: 5ms"),
        (("ServiceResolver", "shop/db", "{requestTimeout: 5ms}"), "requestTimeout: 5ms"),
    ],
)
async def test_calls_that_time_out_name_the_route_and_its_timeout(resource, setting, autojump_clock):
    unrelated = route("bank/db", "timeout: 9s")
    found = await events_of(["shop/db"], traffic=failing("timeout"), resources=[resource, unrelated])
    assert found.keys() == {f"shop {resource[0]}/db RouteTimeout", "shop Service/db Suspect"}
    assert all(f"{resource[0]} shop/db" in text and setting in text and "9s" not in text for text in found.values())
    assert len(await events_of(["shop/db"], traffic=failing("status-500"), resources=[resource])) == 1


async def test_only_the_caller_sees_the_timeout_of_its_own_route(autojump_clock):
    traffic = failing("timeout", Source="web_bank")
    found = await events_of(["shop/db"], traffic=traffic, resources=[route("bank/secret", "timeout: 5ms")])
    assert "5ms" in found["bank VirtualService/secret RouteTimeout"]
    assert "raise the timeout of another namespace's VirtualService;" in found["shop Service/db Suspect"]


async def test_a_suspect_names_an_injected_fault_and_the_limit_of_a_circuit_breaker(autojump_clock):
    limit = "DestinationRule", "shop/db", "{host: db, trafficPolicy: {connectionPool: {tcp: {maxConnections: 1}}}}"
    resources = limit, route("shop/db", "fault: {abort: {httpStatus: 503}}")
    found = await events_of(["shop/db"], traffic=failing() | {"FailingInstances": []}, resources=resources)
    assert "VirtualService shop/db (http.fault.abort.httpStatus: 503) injects" in found["shop Service/db Suspect"]
    found = await events_of(["shop/db"], traffic=failing(Overflowed=9), resources=resources)
    assert found["shop Service/db Suspect"].endswith("shop/db (trafficPolicy.connectionPool.tcp.maxConnections: 1)")


@pytest.mark.parametrize(
    ("host", "egress", "is_hidden"),
    [
        ("db.shop", "./*", True),
        ("db.shop.svc.cluster.local", "./*", True),
        ("10.96.0.0", "./*", True),
        ("db.shop", "shop/db.shop.svc.cluster.local", False),
        ("db.shop.example.com", "./*", False),
    ],
)
async def test_a_sidecar_gets_an_event_if_it_hides_a_called_service(host, egress, is_hidden, autojump_clock):
    pods = *DB, namespace("bank"), pod(name="caller", within="bank")
    resources = [("Sidecar", "bank/default", f"{{egress: [{{hosts: ['{egress}']}}]}}")]
    hosts = [connections("runner_bank", host, "unlisted", "http")]
    found = await events_of(["shop/db"], hosts=hosts, pods=pods, resources=resources)
    assert list(found) == ["bank Sidecar/default ServiceHidden"] * is_hidden
    assert all("add shop/db.shop.svc.cluster.local to its egress" in message for message in found.values())


@pytest.mark.parametrize(("name", "is_wrong"), [("redis", True), (None, True), ("tcp-redis", False)])
async def test_a_slice_with_another_port_name_is_the_cause_of_failures(name, is_wrong, autojump_clock):
    slices = [{"endpoints": [{"addresses": ["10.0.0.1"]}], "ports": [{"name": name, "port": 6379}]}]
    traffic = failing(Protocol="tcp") | {"FailingInstances": []}
    found = await events_of(["shop/db"], traffic=traffic, ports=[{"name": "tcp-redis", "port": 6379}], slices=slices)
    assert ("shop Service/db PortNameMismatch" in found) == is_wrong
    cause = f'EndpointSlice shop/db has the port name "{name or ""}", so the port "tcp-redis" has no endpoint'
    assert all((cause in message) == is_wrong and "TLS" not in message for message in found.values())


async def test_a_service_without_a_ready_endpoint_gets_an_event_only_if_it_is_called(autojump_clock):
    unready = [{"endpoints": [{"addresses": ["10.0.0.1"], "conditions": {"ready": False}}]}]
    found = await events_of(["shop/db"], traffic=failing() | {"Suspects": []}, slices=unready)
    assert "none of its endpoints is ready" in found["shop Service/db NoEndpoints"]
    hosts = [connections("runner_shop", "db", "unlisted", "http")]
    found = await events_of(["shop/db", "shop/idle"], hosts=hosts, pods=[pod()], slices=())
    assert list(found) == ["shop Service/db NoEndpoints"]


async def test_a_suspect_without_endpoints_is_not_blamed_on_its_application(autojump_clock):
    suspects = [{"Service": "db_shop", "Kind": "down", "Text": "it has no healthy instance"}]
    traffic = failing() | {"Suspects": suspects, "FailingInstances": []}
    found = await events_of(["shop/db"], traffic=traffic, pods=DB, slices=())
    assert "it has no selector and no endpoint" in found["shop Service/db Suspect"]
