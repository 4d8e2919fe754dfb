"""What Jaeger, Prometheus and the access logs show."""

import time
from collections import Counter
from contextlib import suppress
from itertools import pairwise

import pytest

from tests.acceptance.application import url
from tests.acceptance.shop import Shop, statuses
from tests.acceptance.telemetry import hops, prometheus, traces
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
WITH_BOTH_ENTRIES = pytest.mark.parametrize(
    ("visit", "entry", "calls"),
    [(Shop.order, "storefront", ORDER_CALLS), (Shop.ride, "frontend", RIDE_CALLS)],
    ids=["flask", "hotrod"],
)


def assert_one_whole_trace(shop, control, entry, calls, visit):
    expected = [calls + Counter([("", entry)])]
    for copy, side in ((control, "without Mesh"), (shop, "with Mesh")):
        since_s = time.time()
        assert statuses(visit(copy)) == {200: 1}

        def recorded(copy=copy, since_s=since_s):
            found = map(hops, traces(copy, entry, since_s))
            return [{hop: count for hop, count in trace.items() if hop[1] not in SIMULATED} for trace in found]

        with suppress(AssertionError):
            eventually(recorded, expected.__eq__, EXPORT_S)
        assert recorded(), f"Jaeger has no trace {side}"
        assert recorded() == expected, side


@WITH_BOTH_ENTRIES
def test_applications_start_the_same_traces_as_without_mesh(shop, control, visit, entry, calls):
    assert_one_whole_trace(shop, control, entry, calls, lambda copy: visit(copy, "traced"))


@WITH_BOTH_ENTRIES
def test_applications_continue_a_visitors_trace_as_without_mesh(shop, control, visit, entry, calls):
    parent = f"traceparent: 00-{entry.encode().hex():0<32}-{'1' * 16}-01"
    assert_one_whole_trace(shop, control, entry, calls, lambda copy: visit(copy, "traced", "--header", parent))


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
