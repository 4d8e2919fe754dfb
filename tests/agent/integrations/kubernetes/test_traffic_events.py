"""Denied calls and suspects become events for the teams at their ends."""

import json
from datetime import UTC, datetime, timedelta

import pytest
import trio

from agent.common.http.request import Route, json_response
from agent.integrations.kubernetes.traffic_events import report_traffic
from mesh.kubernetes.controller_config import ControllerConfig
from mesh.kubernetes.traffic_events import Owners, traffic_events
from tests.sim.incidents import Application, inject
from tests.support.agents.incident_api import traffic_body
from tests.support.peers.kubernetes_api import ApiServer, context_of
from tests.support.sidecars.kubernetes import Cluster, pod, service


def edge(source, destination, denied=1):
    return {"Source": source, "Destination": destination, "Requests": 9, "Denied": denied}


def connections(caller, host, outcome, protocol="tcp", age_s=0):
    at = datetime.now(UTC) - timedelta(seconds=age_s)
    return {"Service": caller, "Host": host, "Port": 443, "Outcome": outcome, "Protocol": protocol, "LastAt": at}


async def events_of(services, edges=(), hosts=(), pods=(), traffic=None, ports=()):
    """Return the messages after ten minutes by namespace, object and reason. Each event was written once."""
    server = ApiServer("shop", "bank")
    for name in services:
        namespace, _, name = name.partition("/")
        server.put("services", {"metadata": {"namespace": namespace, "name": name}, "spec": {"ports": list(ports)}})
    traffic = traffic or {"WindowS": 60, "Missing": [], "Edges": edges, "Services": []}
    routes = (
        Route("GET", "/v1/mesh/traffic", lambda _: json_response(traffic)),
        Route("GET", "/v1/mesh/egress", lambda _: json_response({"Hosts": hosts})),
    )
    context = context_of(ControllerConfig(), server, routes)
    async with trio.open_nursery() as nursery:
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
        (event,) = traffic_events((), (), {"db_shop"}, Owners({fixed.key: fixed}, ()))
        return event.key

    assert key("http") == key("tcp-redis")
