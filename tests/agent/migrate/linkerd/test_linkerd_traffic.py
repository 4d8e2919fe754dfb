"""Routes, ServiceProfiles, TrafficSplits and the annotations of Services."""

import pytest
import yaml
from click.testing import CliRunner

from agent.cli.main import cli
from tests.support.migrate.linkerd import converted, deployment, losses, resource, route, server, service, stream

ACCRUAL = "balancer.linkerd.io/failure-accrual"


def written(*resources):
    output = converted(*resources)
    assert not losses(output, "error")
    return list(yaml.safe_load_all(output.text))


def profile(spec, **metadata):
    return resource("ServiceProfile", "api.shop.svc.cluster.local", spec, **metadata)


def test_a_rule_without_backends_goes_to_each_of_its_parents():
    given = route("r", "[{matches: [{method: GET}]}]", "Service api")
    given["spec"]["parentRefs"].append({"kind": "Service", "name": "cart", "port": 81})
    found = [(one["metadata"]["name"], one["spec"]["rules"][0]["backendRefs"]) for one in written(given)]
    assert found == [("r", [{"name": "api"}]), ("r-2", [{"name": "cart", "port": 81}])]


def test_a_route_inherits_retries_and_timeouts_each_as_a_whole():
    annotations = {"retry.linkerd.io/http": "5xx", "retry.linkerd.io/limit": "3", "timeout.linkerd.io/idle": "1d"}
    own = {"retry.linkerd.io/http": "503", "retry.linkerd.io/limit": "0"}
    (found,) = written(service("api", annotations), route("r", [], "Service api", annotations=own))
    assert found["metadata"]["annotations"] == {"retry.linkerd.io/http": "503", "timeout.linkerd.io/idle": "24h"}


def test_the_annotations_of_a_service_get_a_route_on_each_port_without_one():
    annotations = {"retry.linkerd.io/grpc": "internal", "config.linkerd.io/opaque-ports": "5000-6000"}
    ports = "[{name: http, port: 80}, {name: grpc, port: 90}, {name: db, port: 5432}]"
    given = route("r", [], "Service api")
    given["spec"]["parentRefs"][0]["port"] = 80
    found = [(one["kind"], one["metadata"]["name"]) for one in written(service("api", annotations, ports), given)]
    assert found == [("HTTPRoute", "r"), ("GRPCRoute", "api-90")]


def test_a_profile_with_routes_disables_the_annotations_of_its_service():
    annotated = service("api", {"timeout.linkerd.io/request": "1s", ACCRUAL: "consecutive"})
    assert [one["kind"] for one in written(annotated, profile("{routes: [{condition: {method: GET}}]}"))] == [
        "VirtualService"
    ]
    assert [one.get("kind", one.get("Kind")) for one in written(annotated, profile({}))] == [
        "HTTPRoute",
        "service-traffic",
    ]


def test_a_traffic_entry_declares_the_namespace_of_its_service():
    (entry,) = (one for one in written(service("api", {ACCRUAL: "consecutive"})) if "Kind" in one)
    assert (entry["Name"], entry["Meta"]) == ("api_shop", {"namespace": "shop"})


def test_nested_conditions_become_alternatives():
    condition = """{any: [{pathRegex: /a, method: PUT},
        {pathRegex: /b, not: {any: [{method: GET}, {not: {any: [{method: GET}, {method: HEAD}, {method: POST}]}}]}}]}"""
    (found,) = written(profile(f"{{routes: [{{condition: {condition}}}]}}"))
    assert [(one["uri"]["regex"], one["method"]) for one in found["spec"]["http"][0]["match"]] == [
        ("/a", {"exact": "PUT"}),
        ("/b", {"exact": "HEAD"}),
        ("/b", {"exact": "POST"}),
    ]
    assert "match" not in found["spec"]["http"][1]


def test_the_first_response_class_decides_what_is_retried():
    classes = """[{condition: {status: {min: 502, max: 599}}},
        {isFailure: true, condition: {any: [{status: {min: 429}}, {status: {max: 503}}]}}]"""
    routes, entry = written(
        profile(f"{{routes: [{{condition: {{method: GET}}, isRetryable: true, responseClasses: {classes}}}]}}")
    )
    assert routes["spec"]["http"][0]["retries"]["retryOn"] == "429,500,501"
    budget = entry["Traffic"]["targets"]["api_shop"]["retry_budget"]
    assert budget == {"kind": "tokens", "ratio": 0.2, "min_retries_per_s": 10, "ttl_s": 10}


def test_a_profile_in_another_namespace_applies_to_the_callers_there():
    (found,) = written(profile("{routes: [{condition: {method: GET}}]}", namespace="bank"))
    assert (found["metadata"]["namespace"], found["spec"]["exportTo"]) == ("bank", ["."])


def test_a_split_of_an_opaque_service_routes_connections():
    backends = "[{service: old, weight: 1}, {service: new, weight: 250m}, {service: off, weight: 0}]"
    split = resource("TrafficSplit", "s", f"{{service: db, backends: {backends}}}")
    (found,) = written(split, service("db", ports="[{name: mysql, port: 3306}]"))
    assert "http" not in found["spec"]
    assert [one["weight"] for one in found["spec"]["tcp"][0]["route"]] == [4, 1]


def test_a_server_sets_the_protocol_and_the_rate_limit_of_its_service():
    limit = resource(
        "HTTPLocalRateLimitPolicy", "l", "{targetRef: {kind: Server, name: api}, total: {requestsPerSecond: 5}}"
    )
    pods = service("api", ports="[{port: 80, targetPort: main}]"), deployment("api", {"main": 90})
    assert written(server(port=90, proxyProtocol="gRPC"), limit, *pods)[0] == {
        "Kind": "service-defaults",
        "Name": "api_shop",
        "Protocol": "grpc",
        "RateLimits": {"InstanceLevel": {"RequestsPerSecond": 5}},
    }


@pytest.mark.parametrize(
    ("given", "field"),
    [
        (profile("{routes: [{condition: {not: {pathRegex: /a}}}]}"), "spec.routes[0].condition.not.pathRegex"),
        (profile("{routes: [{condition: {pathRegex: '('}}]}"), "spec.routes[0].condition.pathRegex"),
        (profile("{routes: [{condition: {method: GET}, retryable: true}]}"), "spec.routes[0].retryable"),
        (profile("{dstOverrides: [{authority: example.com, weight: 1}]}"), "spec.dstOverrides[0].authority"),
        (service("api", {"retry.linkerd.io/http": "6xx"}), "metadata.annotations.retry.linkerd.io/http"),
        (service("api", {ACCRUAL: "true"}), f"metadata.annotations.{ACCRUAL}"),
        (route("r", "[{backendRefs: [{name: a, weight: -1}]}]", "Service api"), "spec.rules[0].backendRefs[0].weight"),
        (resource("EgressNetwork", "all", {"trafficPolicy": "Deny"}), "kind"),
    ],
)
def test_an_error_names_its_field(given, field):
    output = converted(given)
    assert (list(losses(output, "error")), output.manifests) == ([field], ())


def test_the_command_prints_manifests_only_without_errors():
    def run(*flags):
        given = stream(server(port="http", accessPolicy="all-authenticated"))
        return CliRunner().invoke(cli, ["migrate", "linkerd", *flags, "-"], input=given, catch_exceptions=False)

    failed, passed = run(), run("-port", "http=8080")
    assert (failed.exit_code, failed.stdout) == (1, "")
    assert ":1: error: spec.port" in failed.stderr
    assert yaml.safe_load(passed.stdout)["spec"]["rules"][0]["to"] == [{"operation": {"ports": ["8080"]}}]
    assert "-port: 'http'" in run("-port", "http").stderr


def test_the_parent_port_0_stands_for_every_port():
    given = route("all", "[{}]", "Service api")
    without = converted(given)
    given["spec"]["parentRefs"][0]["port"] = 0
    assert converted(given) == without


def test_a_retry_timeout_is_reported_because_linkerd_exempts_the_last_attempt():
    output = converted(service("api", {"retry.linkerd.io/timeout": "300ms"}))
    assert ["last attempt" in one for one in losses(output, "warning").values()] == [True]
