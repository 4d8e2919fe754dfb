"""Routes are learned from traffic, and stay few whatever clients request."""

import random
import string

import pytest

from agent.cluster.acl.traffic import visible_routes
from agent.dataplane.telemetry.metrics import latency_bucket
from agent.dataplane.telemetry.routes import TEMPLATES_MAX, RouteTable
from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.host_tokens import host_rules
from mesh.model.security.acl import Rule
from mesh.traffic_metrics.memory import Memory, Shown
from mesh.traffic_metrics.routes import OTHER, ROUTES_MAX, merge_routes

pytestmark = pytest.mark.slow

REAL = [f"/page-{letter}" for letter in string.ascii_lowercase[:20]]


def count(table, path, status=200, *, latency_ms=1.0, grpc=None, method=b"GET"):
    table.count(method, path.encode(), status, grpc, "", latency_ms, latency_bucket(latency_ms))


def word(rng):
    return "".join(rng.choices("ghijklmnopqrstuvwxyz", k=8))


def requests(rows):
    return {row.key[1]: row.counts.requests for row in rows}


def test_twenty_routes_survive_100_000_random_paths_and_user_names():
    rng, tables, memory = random.Random(1), [RouteTable(), RouteTable()], Memory()
    memory.take({}, 0.0, 0.0)
    for path in REAL * 20:
        count(rng.choice(tables), path)
    for poll in range(1, 11):
        for _ in range(5000):
            count(rng.choice(tables), f"/users/{word(rng)}/orders", rng.choice((200,) * 50 + (500,)))
            count(rng.choice(tables), "".join(f"/{word(rng)}" for _ in range(rng.randint(1, 3))))
        shown = {pid: Shown(0.0, (), routes=(("API", one.take()),)) for pid, one in enumerate(tables)}
        memory.take(shown, 10.0 * poll, 10.0 * poll)
    rows = memory.routes("api", 300.0)
    found = requests(rows)
    assert found.keys() == {*REAL, "/users/*/orders", "/*", "/*/*", "/*/*/*"}
    assert ({found[path] for path in REAL}, found["/users/*/orders"]) == ({20}, 50_000)
    assert sum(row.rate for row in rows) == pytest.approx(1004)


@pytest.mark.parametrize(("routes", "per_poll"), [(32, 1), (60, 20)])
def test_a_quiet_or_wide_api_keeps_its_routes(routes, per_poll):
    table, memory = RouteTable(), Memory()
    for poll in range(12):
        for number in [*range(routes)] * per_poll:
            count(table, f"/api/r{number}")
        memory.take({1: Shown(0.0, (), routes=(("api", table.take()),))}, 10.0 * poll, 10.0 * poll)
    assert len(memory.routes("api", 10.0)) == len(memory.routes("api", 60.0)) == routes


@pytest.mark.parametrize(("areas", "others_per_poll"), [(15, 1), (15, 15), (1, 1)], ids=("quiet", "busy", "flat"))
def test_a_rare_failing_or_slow_route_is_found_among_hundreds(areas, others_per_poll):
    tables, memory = [RouteTable(), RouteTable()], Memory()
    *others, failing, slow = sorted(f"/a{number % areas}/r{number}" for number in range(270))
    for poll in range(12):
        for table in tables:
            for path in others * others_per_poll:
                count(table, path, latency_ms=20.0)
            count(table, failing, 500)
            count(table, slow, latency_ms=900.0)
        shown = {pid: Shown(0.0, (), routes=(("api", one.take()),)) for pid, one in enumerate(tables)}
        memory.take(shown, 10.0 * poll, 10.0 * poll)
    found = requests(memory.routes("api", 60.0))
    assert (found.get(failing), found.get(slow)) == (12, 12)


def test_a_new_route_is_found_during_a_flood():
    rng, table = random.Random(2), RouteTable()
    for number in range(1, 10_001):
        count(table, f"/{word(rng)}" if number % 1000 else "/checkout")
    assert requests(table.take()) == {"/*": 9991, "/checkout": 9}


def test_names_that_arrive_slowly_or_repeat_are_collapsed():
    rng, slow, busy = random.Random(3), RouteTable(), RouteTable()
    names = [f"/users/{word(rng)}" for _ in range(300)]
    for name in names[:30]:
        count(slow, name)
        latest = slow.take()
    assert requests(latest) == {"/users/*": 1}
    for _ in range(5):
        for name in rng.choices(names, k=3000):
            count(busy, name)
        assert requests(busy.take()) == {"/users/*": 3000}


def test_failing_and_slow_routes_stay_in_a_collapsed_segment():
    table = RouteTable()
    for number in [*range(100)] * 10:
        count(table, f"/r{number}", 500 if number == 1 else 200, latency_ms=400.0 if number == 2 else 1.0)
    assert requests(table.take()) == {"/*": 980, "/r1": 10, "/r2": 10}


@pytest.mark.parametrize(("status", "grpc"), [(404, None), (401, None), (501, None), (200, b"12"), (200, b"7")])
def test_a_rejected_request_counts_for_a_known_route_but_creates_none(status, grpc):
    table = RouteTable()
    count(table, "/known", grpc=grpc and b"0")
    for path in ("/known", "/unknown", "/unknown"):
        count(table, path, status, grpc=grpc)
    assert requests(table.take()) == {"/known": 2, OTHER[1]: 2}


def test_grpc_methods_are_never_collapsed():
    table, methods = RouteTable(), [f"/ProductCatalogServiceV2/Method{number}" for number in range(60)]
    for path in methods:
        count(table, path, grpc=b"14")
    assert {row.key: row.counts.failed for row in merge_routes(table.take())} == {("gRPC", one): 1 for one in methods}


def test_the_table_is_bounded_and_loses_no_request():
    rng, table = random.Random(4), RouteTable()
    table.is_exported = True
    for _ in range(3):
        for _ in range(5000):
            path = "/" + "/".join(rng.choices("ghijkl", k=5))
            count(table, path, method=rng.choice((b"GET", word(rng).encode())), grpc=rng.choice((None, b"0")))
        assert table._size <= 2 * TEMPLATES_MAX
        rows = table.take()
        assert len(rows) <= ROUTES_MAX + 1
        assert sum(row.counts.requests for row in rows) == 5000
        assert sum(name == "mesh_route_requests_total" for name, _, _ in table.samples({})) <= ROUTES_MAX + 1


@pytest.mark.parametrize(
    ("rules", "visible"),
    [
        ((), {"/**": 21}),
        ((Rule("agent", "", is_prefix=True, level="read"),), {"/cart": 10, "/v1/hook/*": 10, "/**": 1}),
        (
            (Rule("service", "api", is_prefix=False, level="write"),),
            {"/cart": 10, "/v1/hook/k3J9xQ": 10, "/reset/qzkw": 1},
        ),
    ],
    ids=("another host", "reader", "owner"),
)
def test_only_the_owner_sees_rare_paths(rules, visible):
    table = RouteTable()
    for path in ["/cart", "/v1/hook/k3J9xQ"] * 10 + ["/reset/qzkw"]:
        count(table, path)
    authorizer = AclAuthorizer((*host_rules("host2"), *rules), default="deny")
    assert requests(visible_routes(authorizer, "api", table.take())) == visible


def test_a_reader_sees_long_words_but_no_lowercase_keys():
    table = RouteTable()
    for path in ["/recommendations", "/a/qzkwhdnvbeorutla", "/b/key-qzkwhdnvbeorutlaxmcpsjgy"] * 10:
        count(table, path)
    reader = AclAuthorizer((*host_rules("host2"), Rule("agent", "", is_prefix=True, level="read")), default="deny")
    assert set(requests(visible_routes(reader, "api", table.take()))) == {"/recommendations", "/a/*", "/b/*"}
