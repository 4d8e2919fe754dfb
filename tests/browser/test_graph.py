"""The service graph and the charts: label placement, root causes, denied calls and the time axis."""

import random
from itertools import combinations, pairwise

import pytest

from tests.support.host.browsers import Visit, needs_browser

pytestmark = needs_browser

TIERS = [
    ["web", "mobile", "admin", "partner-api"],
    ["checkout", "search", "account", "feed", "support", "reports", "storefront", "onboarding"],
    [
        "cart",
        "orders",
        "catalog",
        "reviews",
        "profile",
        "recommendations",
        "tickets",
        "billing",
        "promotions",
        "sessions",
    ],
    ["payments", "shipping", "inventory", "pricing", "media", "identity", "mail", "audit", "tax", "geo"],
    ["ledger", "postgres", "redis", "kafka", "blobs", "fraud", "rates", "sms"],
]
NAMES = [name for tier in TIERS for name in tier]
AT = "2030-05-01T12:07:30Z"
# The failed share of each service's requests. postgres is the root cause.
FAILING = {"postgres": 1.0, "payments": 0.62, "inventory": 0.4, "identity": 0.35, "tax": 0.3}
FAILING |= {"orders": 0.3, "cart": 0.2, "billing": 0.12, "checkout": 0.08}
FAILING_CALLS = [(name, "postgres") for name in ("payments", "inventory", "identity", "tax")]
FAILING_CALLS += [("orders", "payments"), ("cart", "inventory"), ("billing", "tax"), ("checkout", "orders")]
_BOXES = "all => all.map((one) => ({ ...one.getBoundingClientRect().toJSON(), text: one.textContent }))"


def metrics(requests: int, failed: int = 0, denied: int = 0) -> dict[str, object]:
    return {
        "Protocol": "http", "Rate": requests / 60, "Requests": requests, "Failed": failed, "Denied": denied,
        "FailedAtLeast": failed / requests, "P50Ms": 3.0, "P99Ms": 40.0, "LastAt": AT,
    }  # fmt: skip


def serve_shop(visit: Visit) -> None:
    """Give the page the metrics of 40 services, with one failing database and one denied caller."""
    rng = random.Random(1)
    pairs = dict.fromkeys([*FAILING_CALLS, ("reports", "billing"), ("feed", "reviews")])
    for callers, upstreams in pairwise(TIERS):
        pairs |= dict.fromkeys((rng.choice(callers), name) for name in upstreams)
        pairs |= dict.fromkeys((name, rng.choice(upstreams)) for name in callers)
    pairs |= dict.fromkeys([("web", "identity"), ("checkout", "payments"), ("orders", "postgres")])
    edges, totals = [], {}
    for source, name in pairs:
        counts = (600, int(600 * FAILING.get(name, 0)), 480 if (source, name) == ("feed", "reviews") else 0)
        edges.append({"Source": source, "Destination": name, **metrics(*counts)})
        totals[name] = [sum(both) for both in zip(counts, totals.get(name, (0, 0, 0)), strict=True)]
    services = [{"Name": name, **metrics(*counts)} for name, counts in totals.items()]
    health = {"Instances": 2, "Passing": 2, "Warning": 0, "Critical": 0, "Tags": [], "Why": ""}
    serve(visit, "traffic", {"At": AT, "Missing": [], "Edges": edges, "Services": services})
    serve(visit, "overview", {"Nodes": 9, "Services": [{"Name": name, **health} for name in NAMES]})


def serve(visit: Visit, endpoint: str, body: object) -> None:
    visit.page.route(f"**/v1/mesh/{endpoint}*", lambda route: route.fulfill(json=body))


def boxes(visit: Visit, selector: str) -> list[dict]:
    visit.page.evaluate("new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)))")
    return visit.page.locator(selector).evaluate_all(_BOXES)


def overlap(one: dict, other: dict) -> bool:
    return all(
        one[low] < other[high] and other[low] < one[high] for low, high in (("left", "right"), ("top", "bottom"))
    )


def test_labels_of_40_services_neither_overlap_nor_are_cut_off(browser, agent):
    with browser.visit(agent.url) as visit:
        serve_shop(visit)
        visit.open("topology")
        visit.page.locator("mesh-graph .label").first.wait_for()
        for width in (1024, 1280, 1920):
            visit.look(width, "light")
            labels, nodes = boxes(visit, "mesh-graph .label"), boxes(visit, "mesh-graph .node")
            (frame,) = boxes(visit, "mesh-graph")
            assert len(nodes) == len(NAMES) == 40
            assert sum(label["text"].startswith("100 %") for label in labels) >= 5  # the calls to postgres
            assert sum(label["text"].endswith("denied") for label in labels) == 1
            assert [(a["text"], b["text"]) for a, b in combinations(labels + nodes, 2) if overlap(a, b)] == []
            for box in labels + nodes:
                assert frame["left"] <= box["left"] < box["right"] <= frame["right"], box
                assert frame["top"] <= box["top"] < box["bottom"] <= frame["bottom"], box
            texts = visit.page.locator("mesh-graph .label, mesh-graph .node > *")
            assert texts.evaluate_all("all => all.filter((one) => one.scrollWidth > one.clientWidth).length") == 0


def test_the_root_cause_looks_different_from_the_services_that_it_affects(browser, agent):
    with browser.visit(agent.url) as visit:
        serve_shop(visit)
        visit.open("topology")
        visit.page.get_by_title("postgres: root cause").wait_for()
        backgrounds = dict(
            visit.page.locator("mesh-graph .node").evaluate_all(
                "all => all.map((one) => [one.dataset.name, getComputedStyle(one).backgroundColor])"
            )
        )
        assert [name for name, colour in backgrounds.items() if colour != backgrounds["web"]] == ["postgres"]
        affected = visit.page.locator("mesh-graph .node.affected bdi").all_inner_texts()
        assert set(affected) == set(FAILING) - {"postgres"}
        for scheme in ("light", "dark"):
            visit.look(1280, scheme)
            visit.check_access()
        assert visit.page.locator("mesh-graph .label", has_text="62 %").count() == 0
        visit.page.get_by_title("payments: 62 % errors").focus()
        visit.page.locator("mesh-graph .label", has_text="62 %").first.wait_for()


def test_an_upstream_outside_the_catalog_is_unregistered_only_if_it_never_responds(browser, agent):
    calls = {"apu": metrics(50, 50), "example.com": metrics(50), "API": metrics(50, 50)}
    edges = [{"Source": "web", "Destination": name, **one} for name, one in calls.items()]
    services = [{"Name": name, **one} for name, one in calls.items()]
    with browser.visit(agent.url) as visit:
        serve(visit, "traffic", {"At": AT, "Missing": [], "Edges": edges, "Services": services})
        visit.open("topology")
        visit.wait_text("apu is not registered")
        assert visit.page.locator("mesh-graph .node", has_text="not registered").locator("bdi").all_inner_texts() == [
            "apu"
        ]


def test_denied_calls_lower_the_success_rate_and_are_shown_beside_it(browser, agent):
    with browser.visit(agent.url) as visit:
        serve_shop(visit)
        visit.open("topology?filter=feed+reviews")
        row = visit.page.get_by_role("row", name="reviews")
        assert row.locator("[data-title=Success]").inner_text() == "20 %"
        assert row.locator("[data-title=Denied]").inner_text() == "▲ 80 % (480)"
        assert "denied" in visit.page.locator("mesh-graph .node", has_text="reviews").inner_text()


def test_a_bar_stands_at_its_time_on_the_axis_also_after_traffic_has_stopped(browser, agent):
    minute = {"At": "2030-05-01T11:30:00Z", "Requests": 100, "Failed": 0, "Denied": 80, "P99Ms": 5.0}
    with browser.visit(agent.url) as visit:
        serve_shop(visit)
        serve(visit, "history", {"Minutes": [minute], "Changes": []})
        visit.open("services/reviews")
        visit.page.get_by_text("peak 80 %", exact=True).wait_for()  # an old minute is not shown as "now"
        chart = ".hour dd:first-of-type"
        ticks = visit.page.locator(f"{chart} time").evaluate_all("all => all.map((one) => one.dateTime.slice(11, 16))")
        assert ticks == ["11:15", "11:30", "11:45", "12:00"]
        (bar,), tick = boxes(visit, f"{chart} path.calm"), boxes(visit, f"{chart} time")[1]
        assert bar["left"] == pytest.approx((tick["left"] + tick["right"]) / 2, abs=2)
