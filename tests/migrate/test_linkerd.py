"""Requests through real sidecars after `mesh migrate linkerd | mesh apply -f -`, for tasks of Linkerd's manual."""

import threading
from collections import Counter

import pytest
from click.testing import CliRunner

from agent.cli.main import cli
from tests.e2e.echo_services import world
from tests.support.migrate.linkerd import allow, deployment, resource, route, server, service, stream

CALLED = ("authors", "front", "retried", "profiled", "fragile", "split", "limited", "crd")
ACCRUAL = "balancer.linkerd.io/failure-accrual"


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    """Services in the namespace `shop`, with the names that they have in Kubernetes."""
    with world(tmp_path_factory.mktemp("linkerd"), "-proxy-workers=1") as made:
        for name in (*CALLED, "next"):
            made.serve(f"{name}_shop", name, namespace="shop")
        made.call_from("web_shop", *(f"{name}_shop" for name in CALLED), namespace="shop")
        made.call_from("batch_shop", "authors_shop", namespace="shop")
        for name in CALLED:
            made.wait(lambda name=name: ask(made, name).status == 200)
        yield made


def ask(shop, name, path="/", caller="web", **request):
    return shop.ask(path, of=f"{name}_shop", caller=f"{caller}_shop", **request)


def migrate(shop, *resources):
    result = CliRunner().invoke(cli, ["migrate", "linkerd", "-"], input=stream(*resources), catch_exceptions=False)
    assert result.exit_code == 0, result.stderr
    shop.mesh("apply", "-f", "-", stdin=result.stdout)


def attempts(shop, name, path="/", **request):
    """Return how often the application receives one request."""
    before = shop.apps[name].seen
    ask(shop, name, path, **request)
    return shop.apps[name].seen - before


@pytest.mark.smoke
def test_a_per_route_policy_is_enforced(shop):
    migrate(
        shop,
        server("authors", "main", podSelector={"matchLabels": {"app": "authors"}}),
        deployment("authors", {"main": shop.apps["authors"].server_port}),
        route("read", "[{matches: [{path: {value: /authors/}, method: GET}]}]", "Server authors"),
        route("private", "[{matches: [{path: {value: /authors/fees}}]}]", "Server authors"),
        resource("MeshTLSAuthentication", "all", "{identityRefs: [{kind: Namespace, name: shop}]}"),
        allow("HTTPRoute read", "MeshTLSAuthentication all"),
        allow("HTTPRoute private", "web"),
    )
    expected = {
        ("batch", "GET", "/authors/1"): 200,
        ("batch", "GET", "/authors/fees/1"): 403,
        ("batch", "PUT", "/authors/1"): 403,
        ("web", "PUT", "/authors/fees"): 200,
        ("web", "GET", "/other"): 403,
    }
    shop.wait(lambda: {one: ask(shop, "authors", one[2], one[0], method=one[1]).status for one in expected} == expected)


def test_dynamic_request_routing_works(shop):
    rules = "[{matches: [{headers: [{name: x-user, value: tester}]}], backendRefs: [{name: next, port: 80}]}, {}]"
    migrate(shop, route("front", rules, "Service front"), service("front", {ACCRUAL: "consecutive"}))
    shop.wait(lambda: ask(shop, "front", headers={"x-user": "tester"}).app == "next")
    assert ask(shop, "front").app == "front"


def test_the_annotations_of_a_service_enable_retries(shop):
    migrate(shop, service("retried", {"retry.linkerd.io/http": "gateway-error", "retry.linkerd.io/limit": "2"}))
    shop.apps["retried"].status = 503
    shop.wait(lambda: attempts(shop, "retried") == 3)
    shop.apps["retried"].status = 500
    assert attempts(shop, "retried") == 1


def test_a_service_profile_retries_within_its_budget_and_times_out(shop):
    app, released = shop.apps["profiled"], threading.Event()

    class Stalling(app.RequestHandlerClass):
        def do_PUT(self):
            released.wait(60)

    spec = r"""
        routes:
        - {name: read, condition: {pathRegex: '/books/\d+', not: {method: PUT}}, isRetryable: true}
        - {name: write, condition: {method: PUT}, timeout: 50ms}
        retryBudget: {retryRatio: 2, minRetriesPerSecond: 0, ttl: 60s}
    """
    app.RequestHandlerClass, app.status = Stalling, 500
    migrate(shop, resource("ServiceProfile", "profiled.shop.svc.cluster.local", spec))
    shop.wait(lambda: attempts(shop, "profiled", "/books/1") > 1)
    shop.wait(lambda: [attempts(shop, "profiled", "/books/1") for _ in range(3)] == [3, 3, 3])  # two retries each
    assert attempts(shop, "profiled", "/books/new") == 1
    shop.wait(lambda: ask(shop, "profiled", "/books/1", method="PUT").status == 504)
    released.set()


def test_failure_accrual_takes_a_failing_endpoint_out(shop):
    penalties = {f"{ACCRUAL}-consecutive-{end}-penalty": "1h" for end in ("min", "max")}
    annotations = {ACCRUAL: "consecutive", f"{ACCRUAL}-consecutive-max-failures": "2", **penalties}
    migrate(shop, service("fragile", annotations | {"timeout.linkerd.io/request": "10s"}))
    shop.apps["fragile"].status = 500
    shop.wait(lambda: attempts(shop, "fragile") == 0)
    shop.apps["fragile"].status = 200
    assert ask(shop, "fragile").status == 503  # until the penalty ends


def test_a_traffic_split_divides_requests_by_weight(shop):
    backends = "[{service: split, weight: 800m}, {service: next, weight: 200m}, {service: front, weight: 0}]"
    migrate(shop, resource("TrafficSplit", "split", f"{{service: split, backends: {backends}}}"))
    shop.wait(lambda: ask(shop, "split").app == "next")
    counts = Counter(ask(shop, "split").app for _ in range(200))
    assert counts.keys() == {"split", "next"}
    assert counts["split"] > counts["next"]


def test_a_rate_limit_rejects_excess_requests(shop):
    limit = "{targetRef: {kind: Server, name: limited}, total: {requestsPerSecond: 1}}"
    migrate(
        shop,
        server(
            "limited",
            shop.apps["limited"].server_port,
            podSelector={"matchLabels": {"app": "limited"}},
            accessPolicy="all-authenticated",
        ),
        service("limited", ports=f"[{{port: 80, targetPort: {shop.apps['limited'].server_port}}}]"),
        resource("HTTPLocalRateLimitPolicy", "limit", limit),
    )
    shop.wait(lambda: {ask(shop, "limited").status for _ in range(5)} == {200, 429})


def test_a_profile_applies_before_its_services_are_registered(shop):
    spec = """
        routes: [{condition: {method: GET}, isRetryable: true}]
        dstOverrides: [{authority: later-v2.shop.svc.cluster.local, weight: 1}]
    """
    migrate(shop, resource("ServiceProfile", "later.shop.svc.cluster.local", spec))
    for name in ("later", "later-v2"):
        shop.serve(f"{name}_shop", name, namespace="shop")
    shop.call_from("early_shop", "later_shop", namespace="shop")
    shop.wait(lambda: ask(shop, "later", caller="early").app == "later-v2")


def test_resources_of_consul_k8s_apply_as_they_stand(shop):
    def manifest(kind, spec):
        return resource(kind, "crd", spec, namespace=None) | {"apiVersion": "consul.hashicorp.com/v1alpha1"}

    intentions = "{destination: {name: crd}, sources: [{name: web, action: deny}]}"
    text = stream(manifest("ServiceDefaults", "{protocol: http}"), manifest("ServiceIntentions", intentions))
    assert "NAME_shop" in shop.mesh("apply", "-n", "shop", "-f", "-", stdin=text)
    shop.wait(lambda: ask(shop, "crd").status == 403)
    shop.mesh("delete", "-n", "shop", "-f", "-", stdin=text)
    shop.wait(lambda: ask(shop, "crd").status == 200)
