"""The ranking names the cause of simulated faults, and nothing in quiet periods."""

import pytest
from msgspec.structs import replace

from mesh.traffic_metrics.catalog import Catalog
from mesh.traffic_metrics.counts import CUT_REASONS, Counts, Stalled
from mesh.traffic_metrics.history import report_with_trends
from mesh.traffic_metrics.instances import InstanceMetrics
from mesh.traffic_metrics.memory import Counted, Memory, Shown
from mesh.traffic_metrics.report import EdgeMetrics, MetricsRequest, without_denied_failures
from mesh.traffic_metrics.suspects import rank
from mesh.traffic_metrics.trends import Period, Trend, onset, total
from tests.sim.incidents import FAULTS, Application, Service, counts_of, disturb, histogram, inject

QUIET = ("load", "deployments", "noise", "polls", "streams")
# A guard of the measured figure in docs/benchmarks.md, and not a target. Lower both if the ranking improves.
FALSE_ALARMS_MAX = 27  # in 1,800 polls


def first_and_culprit(seed, fault, with_timeouts):
    app = Application(seed)
    app.run(100)
    culprit = inject(app, fault, with_timeouts=with_timeouts)
    app.run(70)
    return [suspect.service for suspect in app.ranking().suspects[:1]], [culprit.name]


def quiet_polls(seed, kinds, count):
    app = Application(seed)
    for _ in range(count):
        disturb(app, kinds)
        yield app.ranking().suspects


@pytest.mark.parametrize("with_timeouts", [False, True])
@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_is_named_first(fault, with_timeouts):
    first, culprit = first_and_culprit(2 * FAULTS.index(fault) + with_timeouts, fault, with_timeouts)
    assert first == culprit


@pytest.mark.parametrize("kind", QUIET)
def test_a_harmless_event_has_no_suspect(kind):
    assert not any(quiet_polls(0, [kind], 30))


@pytest.mark.slow
@pytest.mark.extended
def test_mistakes_are_rare_in_many_applications():
    results = [first_and_culprit(seed, FAULTS[seed % len(FAULTS)], seed % 2) for seed in range(5000, 5520)]
    assert sum(first != culprit for first, culprit in results) <= 0.02 * len(results)
    polls = [bool(suspects) for seed in range(5000, 5010) for suspects in quiet_polls(seed, QUIET, 180)]
    assert sum(polls) <= FALSE_ALARMS_MAX


def test_an_incident_keeps_its_onset_and_ends_with_its_fault():
    app = Application(1, size=5)
    app.run(300)
    for seconds in (300, 60):
        culprit, began_s = inject(app, "slow"), app.epoch_s + app.now
        app.run(seconds)
        (suspect,) = app.ranking().suspects
        assert (suspect.path[0], suspect.path[-1]) == ("gateway", culprit.name)
        assert suspect.since_s == pytest.approx(began_s, abs=15)
        culprit.fault = None
        app.run(40)
        assert not app.ranking().suspects
        app.run(120)


@pytest.mark.parametrize("began_s", range(180, 240, 10))
def test_the_onset_and_the_normal_stay_when_the_first_failures_leave_the_last_minute(began_s):
    memory, counts, found = Memory(), Counts(), set()
    for now in range(0, 420, 10):
        counts += Counts(requests=50, failed=0 if now <= began_s else 2 if now == began_s + 10 else 25)
        memory.take({1: Shown(0.0, (Counted(1, "web", "api", "http", counts),))}, now, now)
        if now >= began_s + 20:
            (calls,) = report_with_trends(memory, MetricsRequest()).edges
            found.add((began_s <= calls.trend.since_s < began_s + 10, calls.trend.normal.counts.failed))
    assert found == {(True, 0)}


def test_the_calls_since_an_outage_are_known_while_the_window_has_its_failures():
    app = Application(1, size=3)
    app.run(120)

    def since_failure():
        (entry,) = (edge for edge in app.metrics().edges if edge.source == "gateway")
        return entry.trend.calls_since_failure, entry.counts.requests - entry.counts.failed

    app.services[0].fault = lambda *_: (0.0, True)
    app.run(70)
    assert since_failure()[0] is None
    app.services[0].fault = None
    app.run(40)
    calls, succeeded = since_failure()
    assert succeeded / 2 < calls <= succeeded


@pytest.mark.parametrize("seed", range(3))
def test_streams_that_end_at_a_restart_do_not_explain_a_slow_new_version(seed):
    app = Application(seed, size=4)
    culprit, collector = app.services[1], Service("collector", 0, 0.0)
    for _ in range(4):
        app.long_call(culprit, collector, 0.02)
        app.long_call(culprit, collector, 301)
    app.run(300)
    culprit.fault = lambda *_: (0.3, False)
    app.run(50)
    assert [suspect.service for suspect in app.ranking().suspects] == [culprit.name]


@pytest.mark.parametrize(("calls_per_minute", "idle_minutes", "began"), [(100, 2, 0), (100, 1, -2), (2, 2, -3)])
def test_a_pause_in_busy_traffic_separates_two_incidents(calls_per_minute, idle_minutes, began):
    failing = Period(counts=Counts(calls_per_minute, calls_per_minute))
    past = [(1000 - 60 * age, minute) for age, minute in enumerate((failing, *[Period()] * idle_minutes, failing))]
    assert onset(past, Period(counts=Counts(calls_per_minute))) == 1000 + 60 * began


@pytest.mark.parametrize("idle_s", range(0, 60, 10))
def test_a_partly_idle_first_minute_is_not_the_normal_load(idle_s):
    app = Application(1, size=3)
    app.rate = 1e-9
    app.run(idle_s)
    app.rate = 3
    app.run(80)
    inject(app, "slow")
    app.run(50)
    assert app.ranking().suspects[0].load_factor == pytest.approx(1, abs=0.3)


def test_only_the_route_that_slowed_down_has_extra_time():
    app = Application(1, size=5)
    app.run(120)
    culprit = inject(app, "slow route")
    app.run(60)
    routes = app.metrics(MetricsRequest(service=culprit.name, routes=True)).routes
    assert [route.key[1] for route in routes if route.extra_ms] == ["/search"]


def calls(milliseconds, **outcomes):
    return Counts(100, latencies=histogram([milliseconds / 1000] * 100), total_ms=100.0 * milliseconds, **outcomes)


def edge(pair, normal_ms=10, now_ms=10, normally_failed=0, **outcomes):
    trend = Trend(normal=Period(counts=calls(normal_ms, failed=normally_failed))) if normal_ms else Trend()
    return EdgeMetrics(*pair.split(">"), "http", 0.0, calls(now_ms, **outcomes), trend=trend)


def tcp(normal_ms, *, responses=100):
    trend = Trend(normal=Period(counts=Counts(bytes_sent=100, bytes_received=responses, total_ms=normal_ms)))
    return EdgeMetrics("web", "db", "tcp", 0.0, Counts(bytes_sent=1, total_ms=60_000.0), open=1, trend=trend)


def gateway(now_ms):
    """Return a gateway whose calls were mostly fast, and now go equally to three slow upstreams and a fast one."""
    upstreams = [edge(f"gateway>{name}", ms, ms) for name, ms in zip("abcd", (700, 700, 700, 20), strict=True)]
    return [*(edge(f"{name}>gateway", 60, now_ms) for name in "wxyz"), *upstreams]


GRAPHS = {
    "more calls to a gateway's slow upstreams": (gateway(530), []),
    "the same with a slow gateway": (gateway(3000), ["gateway"]),
    "background errors": ([edge(">web", failed=100), edge("web>ads", failed=1)], ["web"]),
    "permanent errors": ([edge(">web", failed=60), edge("web>ads", normally_failed=50, failed=50)], ["web"]),
    "an upstream's errors by chance": ([edge(">web", failed=7), edge("web>api", normally_failed=2, failed=7)], []),
    "few errors for each caller": ([edge(f"{name}>api", failed=2) for name in "abcde"], ["api"]),
    "failures without latencies": ([edge(">web", 0, failed=100), edge("web>api", 0, failed=60)], ["api"]),
    "a timeout": ([edge(">web", 20, 2000, failed=100), edge("web>api", 10, 3000)], ["api"]),
    "a starved caller": ([edge(">web", 50, 400), *(edge(f"web>{name}", 10, 120) for name in "abc")], ["web"]),
    "a queue": ([edge(">web", 20, 4500), edge("web>api", 10, 1000)], ["api", "web"]),
    "a call to itself": ([edge(">web", 20, 900), edge("web>web", 10, 890)], ["web"]),
    "harmful 404s": ([edge(">web", failed=100), edge("web>api", refused=100)], ["api"]),
    "harmless 404s": ([edge(">web"), edge("web>api", refused=100)], []),
    "a silent database": ([edge(">web", 20, 4000), tcp(100)], ["db"]),
    "harmless silence": ([edge(">web"), tcp(100)], []),
    "a blocking read": ([edge(">web", 20, 4000), tcp(55_000)], ["web"]),
    "a one-way protocol": ([edge(">web", 20, 4000), tcp(100, responses=0)], ["web"]),
    "many faults": ([edge(f">{name}", failed=90 - 10 * n) for n, name in enumerate("abcde")], ["a", "b", "c"]),
}


@pytest.mark.parametrize("name", GRAPHS)
def test_the_suspects_of_a_graph(name):
    edges, expected = GRAPHS[name]
    assert [suspect.service for suspect in rank(edges).suspects] == expected


def stalled(connections=1):
    """Return a pool with short waits, some of whose connections cannot deliver their data."""
    hanging = Stalled(ages=histogram([6.0] * connections), oldest_s=6.0)
    trend = Trend(normal=Period(counts=Counts(bytes_sent=100, bytes_received=100, total_ms=100.0)))
    return EdgeMetrics("web", "db", "tcp", 0.0, Counts(requests=9, bytes_sent=1), open=9, stalled=hanging, trend=trend)


@pytest.mark.parametrize("has_callers", [True, False])
@pytest.mark.parametrize(
    ("upstream", "kind"),
    [(stalled(), "failing"), (tcp(100), "silent"), (edge("web>db", normally_failed=70, failed=100), "failing")],
    ids=["stalled", "silent", "failing"],
)
def test_a_broken_upstream_outranks_a_caller_that_fails_its_check(upstream, kind, has_callers):
    edges = [upstream, edge(">web", failed=100)][: 1 + has_callers]
    ranking = rank(edges, catalog=Catalog(down=frozenset({"web"})))
    assert [(one.service, one.kind, one.affected) for one in ranking.suspects] == [("db", kind, ("web",))]
    assert ranking.explained == {"web": ["db"]}


@pytest.mark.parametrize(
    "calls", [[edge("web>db", failed=5)], [edge("web>db", failed=100), edge("db>web", failed=100)]]
)
def test_a_service_that_is_down_stays_the_suspect_beside_a_few_failures_or_its_own_victim(calls):
    suspects = rank([edge(">web", failed=100), *calls], catalog=Catalog(down=frozenset({"web", "db"}))).suspects
    assert ("web", "down") in [(one.service, one.kind) for one in suspects]


def test_a_suspect_affects_a_caller_whose_calls_show_another_symptom():
    failing = replace(stalled(), source="scheduler")
    ranking = rank([edge("shop>web", 20, 4000, failed=70), tcp(100), failing])
    (suspect,) = ranking.suspects
    assert (suspect.service, suspect.kind, ranking.explained) == ("db", "failing", {"web": ["db"]})
    assert set(suspect.affected) == {"scheduler", "web", "shop"}


@pytest.mark.parametrize(("cause", "nodes"), [("unacknowledged", ("n2",)), ("unread", None)])
def test_a_peer_that_stops_acknowledging_names_its_host(cause, nodes):
    catalog = Catalog(nodes={"web": frozenset({"n0", "n1"}), "db": frozenset({"n2", "n3"})})
    rows = [
        InstanceMetrics(service="db", id="n2/db", address="a", stalls={cause: 1}, nodes=("n0", "n1")),
        InstanceMetrics(service="db", id="n3/db", address="b", succeeded=9),
    ]
    ranking = rank([edge(">web", 20, 4000), stalled()], instances=rows, catalog=catalog)
    assert (ranking.nodes and ranking.nodes.nodes, [one.service for one in ranking.suspects]) == (
        nodes,
        [] if nodes else ["db"],
    )


@pytest.mark.parametrize(
    ("reason", "failed", "expected"), [("untrusted", 15, []), ("untrusted", 90, ["web"]), ("idle", 15, ["web"])]
)
def test_connections_that_mesh_has_cut_accuse_neither_end(reason, failed, expected):
    cuts = tuple(4 * (one == reason) for one in CUT_REASONS)
    pool = without_denied_failures(EdgeMetrics("web", "db", "tcp", 0.0, Counts(requests=4, failed=4, cuts=cuts)))
    assert [one.service for one in rank([edge(">web", failed=failed), pool]).suspects] == expected


@pytest.mark.parametrize(
    "edges",
    [
        [edge(">web", 20, 900), edge("web>new", 0, 880)],
        [edge("web>api", failed=50), edge("api>web", failed=50)],
        [edge(f">{name}", 10, 200) for name in ("web", "a", "b", "c", "d")],
    ],
    ids=["an upstream without a normal", "a cycle", "everything is slow"],
)
def test_the_ranking_admits_that_it_cannot_tell(edges):
    ranking = rank(edges)
    assert not ranking.suspects
    assert "web" in ranking.unexplained


@pytest.mark.parametrize(("down", "expected"), [("db", ("shop",)), ("other", ("db", "shop", "web"))])
def test_an_outage_that_is_too_young_for_a_suspect_is_not_unexplained(down, expected):
    usual = Period(counts=Counts(bytes_sent=10, bytes_received=10, total_ms=10.0), seconds=10.0)
    slow = replace(usual, counts=replace(usual.counts, total_ms=600.0))
    failing = replace(usual, counts=Counts(requests=20, failed=20))
    polls = failing, failing, slow, slow, usual, usual
    trend = Trend(normal=total([usual] * 6), recent=polls)
    pool = EdgeMetrics("web", "db", "tcp", 0.0, total(polls).counts, trend=trend)
    unrelated = edge(">shop", 20, 900), edge("shop>new", 0, 880)
    ranking = rank([edge(">web", failed=30), pool, *unrelated], catalog=Catalog(down=frozenset({down})))
    assert (ranking.suspects, ranking.unexplained) == ((), expected)


@pytest.mark.parametrize(("failed", "expected"), [(3, []), (30, ["api"])])
def test_a_short_normal_without_failures_does_not_make_a_few_errors_new(failed, expected):
    normal = Period(counts=counts_of([(0.01, False)] * 10))
    row = replace(edge("web>api", failed=failed), trend=Trend(normal=normal))
    assert [suspect.service for suspect in rank([row]).suspects] == expected


@pytest.mark.parametrize("accounts", [("sa1", "sa2", "sa3"), ("default",) * 3, ("web",) * 3])
def test_services_are_joined_with_their_accounts(accounts):
    edges = [edge(">web", 30, 930), edge(f"{accounts[0]}>api", 20, 920), edge(f"{accounts[1]}>db", 10, 910)]
    (suspect,) = rank(edges, zip(("web", "api", "db"), accounts, strict=True)).suspects
    assert (suspect.service, suspect.path[0], {*suspect.affected}) == ("db", "web", {"api", "web"})
    assert ("shared-account" in suspect.doubts) == (accounts[0] == accounts[1])
