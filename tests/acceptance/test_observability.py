"""Traces in Jaeger, metrics in Prometheus, and access logs."""

import os
import time
from collections import Counter
from contextlib import suppress
from functools import partial
from itertools import pairwise

import pytest

from tests.acceptance.application import GATEWAY, url
from tests.acceptance.shop import Shop, statuses
from tests.acceptance.telemetry import hops, prometheus, proxy_hops, traces
from tests.k8s.support import eventually

EXPORT_S = 25  # five times the SDKs' interval between exports
ORDER_CALLS = Counter(
    [
        *pairwise(("storefront", "checkout", "orders", "inventory", "warehouse")),
        *pairwise(("storefront", "payments", "fraud")),
        *pairwise(("storefront", "search", "ranking")),
        *[("storefront", "cart")] * 2,
    ]
)
RIDE_CALLS = Counter({("frontend", "customer"): 1, ("frontend", "driver"): 1, ("frontend", "route"): 10})
SIMULATED = {"mysql", "redis-manual"}  # HotROD's databases, whose number of spans varies
ENTRIES = [(Shop.order, "storefront", ORDER_CALLS), (Shop.ride, "frontend", RIDE_CALLS)]
WITH_BOTH_ENTRIES = pytest.mark.parametrize(("visit", "entry", "calls"), ENTRIES, ids=["flask", "hotrod"])


def traced_calls(copy, visit, entry, calls, *options):
    """Make one request, and return the calls in each of its traces once they are complete or overdue."""

    def recorded():
        found = map(hops, traces(copy, entry, since_s))
        return [{hop: count for hop, count in trace.items() if hop[1] not in SIMULATED} for trace in found]

    since_s = time.time()
    assert statuses(visit(copy, "traced", *options)) == {200: 1}
    with suppress(AssertionError):
        eventually(recorded, whole_trace(entry, calls).__eq__, EXPORT_S)
    return recorded()


def whole_trace(entry, calls):
    return [{("", entry): 1, **calls}]


def new_parent():
    return "--header", f"traceparent: 00-{os.urandom(16).hex()}-{'1' * 16}-01"


@pytest.fixture(scope="module")
def exporters(shops):
    """Wait for the exporters that started before Jaeger, and so reconnect only after gRPC's backoff."""
    for copy in shops:
        attempt = partial(traced_calls, copy, Shop.order, "storefront", ORDER_CALLS)
        eventually(lambda attempt=attempt: attempt(*new_parent()), whole_trace("storefront", ORDER_CALLS).__eq__)


@WITH_BOTH_ENTRIES
def test_applications_start_the_same_traces_as_without_mesh(shop, control, exporters, visit, entry, calls):
    assert traced_calls(control, visit, entry, calls) == whole_trace(entry, calls)
    assert traced_calls(shop, visit, entry, calls) == whole_trace(entry, calls)


@WITH_BOTH_ENTRIES
def test_applications_continue_a_visitors_trace_as_without_mesh(shop, control, exporters, visit, entry, calls):
    for copy in (control, shop):
        assert traced_calls(copy, visit, entry, calls, *new_parent()) == whole_trace(entry, calls)


@pytest.mark.parametrize("transport", [{"port": 4317}, {"port": 4318, "http": {}}], ids=["grpc", "http"])
def test_after_one_apply_a_request_through_the_gateway_is_one_trace_with_each_hop(shop, exporters, transport):
    def shape_of_new_trace(visit, entry, expected):
        def shapes():
            return [proxy_hops(trace) for trace in traces(shop, entry, since_s)]

        since_s = time.time()
        assert statuses(visit(shop, "traced")) == {200: 1}
        with suppress(AssertionError):
            eventually(shapes, [expected].__eq__, EXPORT_S)
        return shapes()

    def is_traced():
        return "traceparent" in shop.visit("catalog", "/headers")[0].body.lower()

    provider = {"name": "jaeger", "opentelemetry": {"service": shop.host_name("jaeger"), **transport}}
    selected = {"defaultProviders": {"tracing": ["jaeger"]}, "defaultConfig": {"tracing": {"sampling": 100}}}
    shop.apply_settings({"enableTracing": True, "extensionProviders": [provider], **selected})
    try:
        eventually(is_traced, bool)
        for visit, entry, calls in ENTRIES:
            both_ends = (calls + Counter({(GATEWAY, entry): 1})).items()
            expected = {"roots": 1} | {(kind, *hop): count for hop, count in both_ends for kind in ("client", "server")}
            eventually(partial(shape_of_new_trace, visit, entry, expected), [expected].__eq__)
        assert "provider jaeger" not in shop.mesh("check")
        assert not traces(shop, shop.catalog_name("jaeger").replace("_", "."), 1, "&operation=POST+/v1/traces")
    finally:
        shop.apply_settings({"enableTracing": False})
    eventually(is_traced, lambda has_header: not has_header)


def test_prometheus_counts_every_call_and_failure(shop, tmp_path):
    with prometheus(shop, tmp_path) as query:

        def current_counts():
            now_s = time.time()
            eventually(lambda: query("min(timestamp(up) * up)"), lambda oldest: oldest.get((), 0) > now_s)
            selector = f'{{consul_destination_service!~"|{shop.catalog_name("jaeger")}",local_cluster!~"istio.*"}}'
            return [
                Counter(query(f"mesh_target_{name}_total{selector}", "local_cluster", "consul_destination_service"))
                for name in ("requests", "failures")
            ]

        def in_catalog(counts):
            return {tuple(map(shop.catalog_name, hop)): count for hop, count in counts.items()}

        before = current_counts()
        assert statuses(shop.order("counted[1-10]") + shop.ride("counted")) == {200: 11}
        assert statuses(shop.call(url("reviews", "/status/{500,500,200}"))) == {500: 2, 200: 1}
        requests, failures = (after - earlier for after, earlier in zip(current_counts(), before, strict=True))
    assert requests == in_catalog(sum([ORDER_CALLS] * 10, RIDE_CALLS) + Counter({("client", "reviews"): 3}))
    assert failures == in_catalog({("client", "reviews"): 2})


def test_both_proxies_log_a_request(shop):
    def lines():
        return [line for line in shop.access_log().splitlines() if "/status/418" in line]

    assert statuses(shop.call(url("reviews", "/status/418"))) == {418: 1}
    with suppress(AssertionError):
        eventually(lines, lambda found: len(found) >= 2, EXPORT_S)
    assert lines(), "the proxies' output has no access log"
    assert ['"GET /status/418 HTTP/1.1" 418' in line for line in lines()] == [True, True]
