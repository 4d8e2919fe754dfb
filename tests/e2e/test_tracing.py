"""Tracing and OTLP access logs that the mesh-wide settings turn on."""

import importlib
import itertools
import json
import pkgutil
from contextlib import closing

import httpx
import pytest
from opentelemetry.semconv import attributes as stable

from tests.e2e.echo_services import world
from tests.support.agents.proxies import CALLER, WORKERS
from tests.support.agents.proxy_fixtures import run_on
from tests.support.peers.otlp_collector import GRPC_PORT, HTTP_PORT, Collector
from tests.support.resources.field_table import manifest

pytestmark = pytest.mark.extended

PARENT = "b7ad6b7169203331"
TRACE_IDS = (f"{number:032x}" for number in itertools.count(2**100))
KEY = [{"name": "X-Key", "value": "a key"}]
IN_MESH = {"service": "collector", "port": GRPC_PORT, "grpc": {"initialMetadata": KEY}}
OVER_HTTP = {"port": HTTP_PORT, "http": {"path": "/otlp/v1/traces", "headers": KEY}}


@pytest.fixture(scope="module")
def mesh(tmp_path_factory, proxies):
    with world(tmp_path_factory.mktemp("tracing")) as made, closing(Collector(made.agent.address)) as made.collector:
        agent, made.proxies = made.agent, proxies
        agent.put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})
        made.serve("api", "api-1", version="v1")
        made.serve_calls("catalog")
        made.call_from("web", "api", "catalog")
        agent.register("collector", GRPC_PORT, sidecar_port=22000)
        agent.put("/v1/agent/service/register", {"Name": "unmeshed", "Port": 16686})
        made.start_proxies(proxies)
        made.wait(lambda: made.ask(of="api").status == 200)
        made.wait(lambda: json.loads(agent.get("/v1/health/connect/collector?passing")))  # Envoy retries no export
        yield made


def apply(mesh, *documents):
    output = mesh.mesh("apply", "-f", "-", stdin="\n---\n".join(map(json.dumps, documents)))
    mesh.proxies.check()  # an Envoy's open connections keep their settings until they have drained
    return output


def settings(provider, sampling=None):
    return {
        "extensionProviders": [{"name": "otel", "opentelemetry": provider}],
        "defaultProviders": {"tracing": ["otel"]},
        "defaultConfig": {"tracing": {} if sampling is None else {"sampling": sampling}},
    }


def service_entry(mesh, host, namespace):
    ports = [{"number": HTTP_PORT, "name": "otlp", "protocol": "HTTP"}]
    spec = {"hosts": [host], "ports": ports, "resolution": "STATIC", "endpoints": [{"address": mesh.agent.address}]}
    return manifest("ServiceEntry", spec, namespace=namespace)


def new_trace():
    trace_id = next(TRACE_IDS)
    return trace_id, {"traceparent": f"00-{trace_id}-{PARENT}-03"}


def spans_of(mesh, trace_id):
    mesh.wait(lambda: len(mesh.collector.trace(trace_id)) == 2)
    return mesh.collector.trace(trace_id)


def received(mesh, headers=None, path="/"):
    return mesh.ask(path, of="api", headers=headers).seen["headers"]


@pytest.mark.parametrize("place", ["collector", "unmeshed", "otlp.example.com", "address"])
def test_one_apply_connects_both_hops_to_the_callers_trace(mesh, place):
    host = mesh.agent.address if place == "address" else place
    provider = IN_MESH if place == "collector" else {"service": host, **OVER_HTTP}
    output = apply(mesh, settings(provider, 100), service_entry(mesh, "otlp.example.com", "default"))
    assert "gets no" not in output
    trace_id, headers = new_trace()
    passed = received(mesh, headers, "/users/42?token=secret")["traceparent"]
    client, server = spans_of(mesh, trace_id)
    assert (client.message.parent_span_id.hex(), server.message.parent_span_id) == (PARENT, client.message.span_id)
    assert passed == f"00-{trace_id}-{server.message.span_id.hex()}-03"
    assert [span.resource["service.name"] for span in (client, server)] == ["web", "api"]
    assert (server.resource["service.version"], mesh.collector.headers["x-key"]) == ("v1", "a key")
    assert "secret" not in str((client, server))
    assert "collector" not in {span.resource["service.name"] for span in mesh.collector.spans}
    assert mesh.collector.posts <= {"/otlp/v1/traces"}


def test_only_an_operators_rate_marks_requests_as_unsampled(mesh):
    apply(mesh, settings(IN_MESH, 0))
    assert received(mesh)["traceparent"].endswith("-00")
    assert "traceparent" not in received(mesh, {"uber-trace-id": "1:2:0:1"})
    apply(mesh, settings(IN_MESH))
    flags = [received(mesh).get("traceparent", "")[-2:] for _ in range(30)]
    assert {""} <= set(flags) <= {"", "01"}
    apply(mesh, {"enableTracing": True})
    assert "traceparent" not in received(mesh)
    _, headers = new_trace()
    assert received(mesh, headers).items() >= headers.items()


def test_log_records_have_their_service_and_trace_and_leave_out_exports(mesh, proxies):
    log_format = {"text": "%REQ(:PATH)%", "labels": {"status": "%RESPONSE_CODE%"}}
    provider = {"name": "logs", "envoyOtelAls": {"service": "collector", "port": GRPC_PORT, "logFormat": log_format}}
    given = settings(IN_MESH)
    given["extensionProviders"].append(provider)
    given["defaultProviders"]["accessLogging"] = ["logs"]
    if not proxies.is_envoy(CALLER):  # Envoy reads trace headers only while it traces
        del given["defaultProviders"]["tracing"]
    apply(mesh, given)
    trace_id, headers = new_trace()
    for count in (2, 4):
        received(mesh, headers, "/logged")
        mesh.wait(lambda count=count: len(mesh.collector.logs) >= count)
    found = [
        (
            log.resource["service.name"],
            log.message.body.string_value.strip(),
            log.message.trace_id.hex(),
            log.attributes,
        )
        for log in mesh.collector.logs
    ]
    assert sorted(found) == [(name, "/logged", trace_id, {"status": "200"}) for name in ("api", "api", "web", "web")]


@run_on(WORKERS)
def test_spans_follow_the_stable_conventions(mesh):
    apply(mesh, settings(IN_MESH, 100))
    (of_http, headers), (of_grpc, metadata) = new_trace(), new_trace()
    received(mesh, {**headers, "Host": "api:8080"}, "/users/42?page=1")
    with mesh.client("catalog") as stub:
        stub.answer(stub.call(b"/shop.Catalog/Get", (b"traceparent", metadata["traceparent"].encode())))
    spans = client, server, *calls = [*spans_of(mesh, of_http), *spans_of(mesh, of_grpc)]
    assert [span.message.name for span in spans] == ["GET /users/*"] * 2 + ["shop.Catalog/Get"] * 2
    modules = [
        importlib.import_module(f"{stable.__name__}.{row.name}") for row in pkgutil.iter_modules(stable.__path__)
    ]
    known = {value for module in modules for name, value in vars(module).items() if name.isupper()}
    used = {name for span in spans for name in (*span.attributes, *span.resource) if not name.startswith("mesh.")}
    assert used - known == {"url.template", "host.name"}  # these are not stable yet
    both = {"server.address": "api", "server.port": 8080, "mesh.source": "web", "mesh.destination": "api"}
    called = {"mesh.destination.instance": "dev/api-1", "mesh.destination.version": "v1"}
    assert client.attributes.items() >= {**both, **called, "url.full": "http://api:8080/users/42"}.items()
    assert server.attributes.items() >= {**both, "http.route": "/users/*", "url.path": "/users/42"}.items()
    assert server.resource["service.instance.id"].endswith("/api-1")
    assert all(span.attributes.get("network.peer.port") != 0 for span in spans)
    assert [span.attributes["rpc.method"] for span in calls] == ["shop.Catalog/Get"] * 2


@run_on(WORKERS)
def test_a_gateway_starts_the_trace(mesh):
    listeners = [{"Port": 18443, "Protocol": "http", "Services": [{"Name": "api", "Hosts": ["api.example"]}]}]
    mesh.agent.put("/v1/agent/service/register", {"Kind": "ingress-gateway", "Name": "edge", "Port": 18444})
    apply(mesh, {"Kind": "ingress-gateway", "Name": "edge", "Listeners": listeners}, {"enableTracing": True})
    apply(mesh, settings(IN_MESH, 100))
    response = httpx.get(f"http://{mesh.agent.address}:18443", headers={"Host": "api.example"}, trust_env=False)
    spans = spans_of(mesh, response.json()["headers"]["traceparent"].split("-")[1])
    assert [span.resource["service.name"] for span in spans] == ["edge", "api"]


def denied_exporters(mesh):
    failures = json.loads(mesh.agent.get("/v1/mesh/traffic"))["ExportFailures"]
    return {failure["Service"] for failure in failures if "PERMISSION_DENIED" in failure["Reason"]}


@run_on(WORKERS)
def test_a_denied_export_is_reported_and_leaves_the_applications_trace_whole(mesh):
    for source in ("web", "api"):
        mesh.agent.intend(source, "collector", "deny")
    try:
        assert "intentions deny the exports from api, web to collector" in apply(mesh, settings(IN_MESH, 99))
        _, headers = new_trace()
        mesh.wait(lambda: received(mesh, headers).items() >= headers.items())
        mesh.wait(lambda: denied_exporters(mesh) == {"api", "web"})
        assert "the collector returned PERMISSION_DENIED" in " ".join(mesh.mesh("check", "-strict", status=1).split())
    finally:
        for source in ("web", "api"):
            mesh.agent.intend(source, "collector", "allow")
    mesh.wait(lambda: received(mesh, headers)["traceparent"] != headers["traceparent"])
    apply(mesh, {"enableTracing": True})


@run_on(WORKERS)
def test_a_write_says_why_a_provider_will_get_nothing(mesh):
    assert "is not registered" in apply(mesh, settings({**IN_MESH, "service": "colector"}))
    assert "has no port 4318" in apply(mesh, settings({**IN_MESH, "port": HTTP_PORT}))
    assert "enableTracing is false" in apply(mesh, {**settings(IN_MESH), "enableTracing": False})
    of_team = service_entry(mesh, "team.example.com", "team")
    assert "no ServiceEntry in istio-system" in apply(
        mesh, settings({"service": "team.example.com", **OVER_HTTP}), of_team
    )
    trace_id, headers = new_trace()
    mesh.wait(lambda: received(mesh, headers).items() >= headers.items())
    assert not mesh.collector.trace(trace_id)
    assert "gets no" not in apply(mesh, settings({"service": "team/team.example.com", **OVER_HTTP}))
    received(mesh, headers)
    spans_of(mesh, trace_id)
    selects_unknown = manifest("Telemetry", {"tracing": [{"providers": [{"name": "zipkin"}]}]}, namespace="team")
    assert "the tracing provider zipkin is not defined" in apply(mesh, selects_unknown)
