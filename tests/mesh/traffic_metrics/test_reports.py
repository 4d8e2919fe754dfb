"""What sidecars count, from one worker's counters to the answer of a whole cluster."""

import random

import msgspec
import pytest

from mesh.traffic_metrics.counts import Counts, Stalled, percentile
from mesh.traffic_metrics.egress import EgressKey, EgressRow
from mesh.traffic_metrics.instances import INSTANCES_MAX, InstanceMetrics
from mesh.traffic_metrics.memory import EDGES_MAX, Counted, Memory, Shown
from mesh.traffic_metrics.report import (
    EdgeMetrics,
    MetricsRequest,
    MetricsSum,
    Silent,
    TrafficMetrics,
    build_report,
    by_destination,
    chart_minutes,
    merge_reports,
    with_relayed_denials,
)

BOUNDS = (10.0, 100.0, 250.0)
WEB_API = ("web", "api", "http")


def counted(requests: int, failed: int = 0, *, number: int = 1, source: str = "web", denied: int = 0) -> Counted:
    return Counted(number, source, "api", "http", Counts(requests, failed, 0, denied, (requests,)))


def shown(*rows: Counted, lived_s: float = 1.0) -> Shown:
    return Shown(lived_s, rows)


def test_a_rate_is_the_difference_between_two_samples():
    memory = Memory()
    memory.take({1: shown(counted(1000))}, 0.0, 60.0)  # from before anybody looked
    assert build_report(memory, MetricsRequest()).edges == ()
    for at in range(10, 70, 10):
        memory.take({1: shown(counted(1000 + at))}, float(at), 60.0 + at)
    (edge,) = build_report(memory, MetricsRequest(60.0)).edges
    assert (edge.rate, edge.counts.requests, edge.counts.latencies) == (1.0, 60, (60,))
    (edge,) = build_report(memory, MetricsRequest(20.0)).edges
    assert (edge.rate, edge.counts.requests) == (1.0, 20)


def test_a_new_worker_that_misses_its_first_poll_is_counted_from_zero():
    memory = Memory()
    memory.take({}, 0.0, 60.0)
    memory.take({}, 10.0, 70.0)
    memory.take({1: shown(counted(20), lived_s=18.0)}, 20.0, 80.0)
    (edge,) = build_report(memory, MetricsRequest(60.0)).edges
    assert edge.counts.requests == 20


def test_a_new_worker_starts_at_zero_and_a_removed_one_lowers_no_count():
    memory = Memory()
    memory.take({1: shown(counted(500))}, 0.0, 0.0)
    memory.take({1: shown(counted(510)), 2: shown(counted(7))}, 10.0, 10.0)
    memory.take({2: shown(counted(8))}, 20.0, 20.0)
    assert memory.window(60.0) == (20.0, {WEB_API: Counts(18, latencies=(18,))})


def test_a_workers_last_counters_arrive_between_two_polls_and_its_process_id_is_reused():
    memory = Memory()
    memory.take({1: shown(counted(500), lived_s=100.0)}, 0.0, 0.0)
    memory.add(1, shown(counted(503), lived_s=102.0), 2.0)
    memory.add(1, shown(counted(504), lived_s=103.0), 3.0)
    memory.take({}, 10.0, 10.0)
    memory.take({1: shown(counted(600), lived_s=5.0)}, 20.0, 20.0)
    assert memory.window(60.0)[1][WEB_API].requests == 604


def test_counts_from_before_an_agent_restart_cause_no_spike():
    memory = Memory()
    memory.take({}, 0.0, 0.0)
    memory.take({1: shown(counted(1_000_000), lived_s=86400.0)}, 10.0, 10.0)
    memory.take({1: shown(counted(1_000_005), lived_s=86410.0)}, 20.0, 20.0)
    assert memory.window(60.0)[1][WEB_API].requests == 5


def test_a_restart_leaves_a_gap_only_for_the_services_that_its_host_calls():
    restarted, other = Memory(), Memory()
    for at in range(0, 300, 10):
        other.take({1: shown()}, float(at), 6000.0 + at)
        if at >= 200:
            restarted.take({1: shown(counted(40, 40), lived_s=9000.0 + at)}, float(at), 6000.0 + at)

    def chart(service):
        reports = (build_report(memory, MetricsRequest(0.0, service)) for memory in (restarted, other))
        return [counts and counts.requests for counts in chart_minutes(merge_reports(reports)).values()]

    assert chart("API") == chart("") == [None] * 59 + [0]
    assert chart("db") == [0] * 5


def test_removing_one_of_two_instances_causes_no_spike():
    memory = Memory()
    memory.take({1: shown(counted(500, number=1), counted(500, number=2))}, 0.0, 0.0)
    memory.take({1: shown(counted(501, number=2))}, 10.0, 10.0)
    memory.take({1: shown(counted(502, number=2), counted(3, number=3))}, 20.0, 20.0)
    assert memory.window(60.0)[1][WEB_API].requests == 5


def test_a_worker_that_misses_a_poll_is_counted_the_next_time():
    memory = Memory()
    memory.take({1: shown(counted(5))}, 0.0, 0.0)
    memory.take({}, 10.0, 10.0)
    memory.take({1: shown(counted(9))}, 20.0, 20.0)
    assert memory.window(60.0)[1][WEB_API].requests == 4


def test_an_edge_without_traffic_stays_for_an_hour_and_the_minutes_add_up():
    memory = Memory()
    memory.take({1: shown(counted(0))}, 0.0, 6000.0)
    memory.take({1: shown(counted(4, 1))}, 10.0, 6010.0)
    for at in range(70, 3600, 60):
        memory.take({1: shown(counted(4, 1))}, float(at), 6000.0 + at)
    (edge,) = build_report(memory, MetricsRequest(60.0)).edges
    assert (edge.rate, edge.counts.requests, edge.last_at_s) == (0.0, 0, 6010.0)
    minutes = build_report(memory, MetricsRequest(0.0, "API")).minutes
    assert (len(minutes), minutes[100].requests, sum(one.requests for one in minutes.values())) == (60, 4, 4)
    assert memory.window(3600.0)[1] == {WEB_API: Counts(4, 1, latencies=(4,))}
    memory.take({1: shown(counted(4, 1))}, 3620.0, 9620.0)
    assert build_report(memory, MetricsRequest(60.0)).edges == ()


def test_a_clock_that_is_set_back_loses_nothing():
    memory = Memory()
    memory.take({1: shown()}, 0.0, 6000.0)
    memory.take({1: shown(counted(4))}, 10.0, 6060.0)
    memory.take({1: shown(counted(9))}, 20.0, 5000.0)
    assert memory.minutes() == {101: Counts(9, latencies=(9,))}


def test_edges_beyond_the_limit_are_aggregated_by_service():
    memory = Memory()
    memory.take({1: shown()}, 0.0, 0.0)
    rows = [counted(number, number=number, source=f"s{number}") for number in range(1, EDGES_MAX + 11)]
    memory.take({1: shown(*rows)}, 10.0, 10.0)
    edges = memory.window(600.0)[1]
    assert len(edges) == EDGES_MAX + 1
    assert edges["*", "api", "http"].requests == sum(range(1, 11))


def test_agent_reports_add_up_in_any_order():
    rng = random.Random(21)
    responses = []
    for _ in range(5):
        memory = Memory()
        memory.take({1: shown()}, 0.0, 0.0)
        rows = [counted(rng.randrange(1, 99), source=rng.choice("abc"), number=one) for one in range(9)]
        memory.take({1: shown(*rows)}, 10.0, 10.0)
        responses.append(build_report(memory, MetricsRequest()))
    whole = merge_reports(responses)
    shuffled = merge_reports(rng.sample(responses, len(responses)))
    assert [(edge.source, edge.counts) for edge in whole.edges] == [
        (edge.source, edge.counts) for edge in shuffled.edges
    ]
    (service,) = by_destination(whole.edges)
    assert service.counts.requests == sum(edge.counts.requests for one in responses for edge in one.edges)
    assert service.rate == pytest.approx(service.counts.requests / 10.0)
    assert merge_reports([]) == TrafficMetrics()


def test_a_services_total_includes_the_denied_calls_of_callers_without_a_sidecar():
    edges = [EdgeMetrics("web", "api", "http", 1.0, Counts(60)), EdgeMetrics("", "api", "http", 0.0, Counts(denied=90))]
    (service,) = by_destination(edges)
    assert (service.counts.requests, service.counts.denied) == (150, 90)


def test_every_agent_reports_its_applications_that_do_not_listen():
    one, other = (Silent("api", node, "127.0.0.1:80") for node in ("n1", "n2"))
    assert merge_reports([TrafficMetrics(silent=(other,)), TrafficMetrics(silent=(one,))]).silent == (one, other)


@pytest.mark.parametrize(
    ("latencies", "share", "expected"),
    [
        ((100,), 0.5, (5.0, False)),  # half way into the first bucket
        ((50, 50), 0.99, (98.2, False)),
        ((98, 0, 2), 0.99, (250.0, True)),  # two in a wide bucket: nobody knows where
        ((0, 0, 0, 200), 0.99, (250.0, False)),  # beyond all buckets
        ((99,), 0.99, None),
        ((19,), 0.5, None),
        ((), 0.5, None),
    ],
)
def test_percentiles_are_read_from_buckets(latencies, share, expected):
    found = percentile(latencies, share, BOUNDS)
    assert (found and (pytest.approx(found.milliseconds), found.is_bound)) == expected


def test_a_few_failures_among_many_rank_better_than_one_of_one():
    shares = [Counts(total, failed).failed_at_least for failed, total in ((50, 100), (1, 1), (30, 1000), (0, 9))]
    assert [round(share, 2) for share in shares] == [0.4, 0.21, 0.02, 0.0]


def test_a_services_busiest_protocol_comes_last():
    edges = [EdgeMetrics("web", "api", "http", 1.0, Counts(60)), EdgeMetrics("web", "api", "tcp", 0.0, Counts())]
    assert [one.protocol for one in by_destination(edges)] == ["tcp", "http"]


def pool(sent: int, *, still_open: int = 3, failed: int = 0) -> Shown:
    counts = Counts(3, failed, bytes_sent=sent, bytes_received=2 * sent)
    return shown(Counted(1, "web", "db", "tcp", counts, open=still_open), lived_s=9000.0)


def test_a_pool_that_is_older_than_the_agent_is_reported_from_the_first_poll():
    memory = Memory()
    memory.take({1: pool(500), 2: pool(100)}, 0.0, 60.0)
    assert build_report(memory, MetricsRequest()).edges == (EdgeMetrics("web", "db", "tcp", 0.0, Counts(), 60.0, 6),)
    memory.take({1: pool(600)}, 10.0, 70.0)  # the other worker misses a poll
    (edge,) = merge_reports([build_report(memory, MetricsRequest())] * 2).edges
    assert (edge.open, edge.sent_rate, edge.received_rate, edge.last_at_s) == (12, 20.0, 40.0, 70.0)
    memory.keep_open([1])
    assert memory.open == {("web", "db", "tcp"): 3}


def test_a_connection_that_fails_long_after_it_opened_is_counted():
    memory = Memory()
    memory.take({1: pool(500)}, 0.0, 60.0)
    memory.take({1: pool(500, still_open=0, failed=3)}, 10.0, 70.0)
    (edge,) = build_report(memory, MetricsRequest()).edges
    assert (edge.counts, edge.open) == (Counts(failed=3), 0)


def test_stalled_requests_are_in_the_latency_at_their_present_age():
    memory = Memory()
    for at, ages in ((0.0, ()), (10.0, (0, 3)), (20.0, (0, 0, 3))):
        row = msgspec.structs.replace(counted(int(at)), stalled=Stalled(ages=ages, oldest_s=at))
        memory.take({1: shown(row)}, at, 60.0 + at)
    (edge,) = build_report(memory, MetricsRequest()).edges
    assert (edge.counts.latencies, edge.stalled.oldest_s) == ((20, 0, 3), 20.0)
    assert memory.minutes()[1].latencies == (20, 0, 3)


def instance(name: str, service: str = "api", **fields) -> InstanceMetrics:
    return InstanceMetrics(service=service, id=name, address="10.0.0.1:21000", **fields)


def test_instances_are_reported_for_a_minute_if_their_service_has_a_problem():
    memory, sick = Memory(), instance("a", failures={"reset": 3}, ejection="errors", ejected_s=2.0)
    healthy = (instance("b", succeeded=5), instance("c", "db", succeeded=5))
    memory.take({}, 0.0, 60.0)
    memory.take({1: Shown(1.0, (), instances=(*healthy, sick))}, 10.0, 70.0)
    assert memory.instances(3600.0) == (sick, healthy[0])
    memory.take({1: Shown(1.0, (), instances=healthy)}, 20.0, 80.0)
    assert memory.instances(60.0) == (instance("a", failures={"reset": 3}), instance("b", succeeded=10))
    memory.take({}, 70.0, 130.0)
    assert memory.instances(60.0) == ()


def slow_after(*polls: tuple[float, float]) -> bool:
    """Return whether `a` is slow after polls with the latencies of `a` and `b`. The balancer always says so."""
    memory = Memory()
    memory.take({}, 0.0, 60.0)
    for number, (a_ms, b_ms) in enumerate(polls, 1):
        a = instance("a", succeeded=1, total_ms=a_ms, latency_s=0.3, fastest_s=0.001)
        b = InstanceMetrics(service="api", id="b", address="10.0.0.2:21000", succeeded=1, total_ms=b_ms)
        rows = tuple(row for row in (a, b) if row.total_ms)
        memory.take({1: Shown(1.0, (), instances=rows)}, 10.0 * number, 60.0 + 10 * number)
    return any(row.latency_s for row in memory.instances(60.0))


@pytest.mark.parametrize(
    ("polls", "is_slow"),
    [
        pytest.param([(300, 1)], True, id="slower"),
        pytest.param([(300, 1), (0, 1)], True, id="avoided-since"),
        pytest.param([(300, 300)], False, id="equal"),
        pytest.param([(300, 0)], False, id="peer-not-measured"),
        pytest.param([(300, 1), (300, 300)], False, id="peer-slowed-down-too"),
        pytest.param([(300, 1), (1, 1)], False, id="recovered"),
    ],
)
def test_an_instance_is_slow_only_if_its_latest_calls_show_it(polls, is_slow):
    assert slow_after(*polls) == is_slow


def test_the_limit_on_instances_keeps_those_with_problems_and_the_nodes_that_saw_them():
    total, sick = MetricsSum(), instance("sick", failures={"reset": 3})
    total.add(TrafficMetrics(instances=tuple(instance(str(one), succeeded=1) for one in range(INSTANCES_MAX))), "n0")
    for node in ("n1", "n2"):
        total.add(TrafficMetrics(instances=(sick,)), node)
    found = total.total().instances
    assert (len(found), found[0]) == (INSTANCES_MAX, instance("sick", failures={"reset": 6}, nodes=("n1", "n2")))


def test_the_rows_of_a_replaced_worker_have_their_fields_in_this_order():
    row = msgspec.convert([1, "web", "api", "http", [7], 2, [[3], 4.0]], Counted)
    assert row == Counted(1, "web", "api", "http", Counts(7), open=2, stalled=Stalled(ages=(3,), oldest_s=4.0))
    key = ["web", "shop", "a.example", 443, "tls", "unlisted"]
    egress = msgspec.convert([key, 1, 2.0, 3, 4, 5], EgressRow)
    assert egress == EgressRow(EgressKey(*key), 1, 2.0, open=3, bytes_sent=4, bytes_received=5)


def test_a_denied_request_counts_on_the_edge_on_which_its_caller_has_counted_it():
    def denials(**http):
        tcp = EdgeMetrics("web", "api", "tcp", 0.0, Counts(requests=2))
        edges = with_relayed_denials([EdgeMetrics("web", "api", "http", 0.0, Counts(**http)), tcp])
        return {one.protocol: one.counts.denied for one in edges}

    assert denials(denied=1) == {"tcp": 1}
    assert denials(denied=5) == {"http": 3, "tcp": 2}
    assert denials(denied=1, requests=1) == {"http": 1, "tcp": 0}


def test_the_time_of_the_last_call_does_not_advance_with_the_rest_of_its_minute():
    memory = Memory()
    for now in range(0, 70, 10):
        rows = (Counted(1, "web", "api", "tcp", Counts(requests=int(now > 0))),)
        memory.take({1: Shown(now, rows)}, now, 6000.0 + now)
    assert memory.last_at == {("web", "api", "tcp"): 6010.0}
