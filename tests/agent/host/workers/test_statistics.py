"""The counters of several workers as those of one, and their Prometheus text."""

import pytest

from agent.dataplane.control import MetricPage
from agent.dataplane.process.responder import page_of
from agent.dataplane.telemetry.exposition import sample_name
from agent.dataplane.telemetry.metrics import Histogram, flattened
from agent.host.workers.series import Series, WorkerStatistics


def series(*samples):
    result = Series()
    result.add(page_of(samples))
    return result


def lines(totals):
    return "".join(totals.text()).splitlines()


def histogram(labels, *latencies):
    counted = Histogram()
    for bucket in latencies:
        counted.observe(1.5, bucket)
    return counted.samples("h", labels)


def test_the_text_groups_samples_by_metric_and_reports_overflow(monkeypatch):
    monkeypatch.setattr("agent.host.workers.series.SERIES_MAX", 3)
    totals = series(("b", {"x": 'a"\n\\'}, 1.0), ("a_active", {}, 2.0), ("b", {}, 3.0))
    totals.add(page_of([("c", {}, 1.0), ("d_rq_xx", {}, (0, 1, 0, 0, 0))]))
    assert "".join(totals.text()) == (
        '# TYPE a_active gauge\na_active 2\n# TYPE b counter\nb{x="a\\"\\n\\\\"} 1\nb 3\n'
        "# TYPE mesh_metrics_series_dropped counter\nmesh_metrics_series_dropped 6\n"
    )


def test_counts_of_several_listeners_for_one_service_add_up():
    assert lines(series(("b", {"x": "y"}, 2.0), ("b", {"x": "y"}, 3.0))) == ["# TYPE b counter", 'b{x="y"} 5']


def test_a_series_on_two_pages_adds_up_and_a_sum_of_workers_changes_none_of_them():
    first = series(("b", {"x": "y"}, 2))
    first.add(page_of([("b", {"x": "z"}, 1), ("b", {"x": "y"}, 3)]))
    assert lines(WorkerStatistics().merged([first, series(("b", {"x": "z"}, 7))]))[1:] == ['b{x="y"} 5', 'b{x="z"} 8']
    assert lines(first)[1:] == ['b{x="y"} 5', 'b{x="z"} 1']


@pytest.mark.parametrize("labels", [{}, {"z": "1"}, {"a": "1"}, {"z": 'a"\n\\n, b="', "a": "{} 2", "k": ""}])
def test_a_vector_has_a_line_for_each_series(labels):
    samples = [histogram(labels, 0, 3, 19), ("x_rq_xx", labels, (1, 2, 3, 4, 5)), ("y", labels, 2**40)]
    shown = lines(series(*samples))
    expected = [f"{sample_name(name, labels)} {value:.15g}" for name, labels, value in flattened(samples)]
    assert [line for line in shown if line[0] != "#"] == expected
    assert [line for line in shown if line[0] == "#"] == [
        "# TYPE h histogram", "# TYPE x_rq_xx counter", "# TYPE y counter",
    ]  # fmt: skip


@pytest.mark.parametrize(
    "page", [MetricPage(scalars={"a": [(0, 1)]}), MetricPage(labels=[{}], vectors={"h": [(0, ())]})]
)
def test_a_malformed_page_is_rejected(page):
    with pytest.raises((IndexError, ValueError)):
        Series().add(page)


def test_merged_statistics_never_fall_when_a_worker_goes():
    def worker(count, uptime_s):
        return series(("a", {"x": "1 2"}, count), ("g_active", {}, 2), ("envoy_server_uptime", {}, uptime_s))

    statistics = WorkerStatistics()
    assert lines(statistics.merged([])) == []
    assert lines(statistics.merged([worker(5, 10), worker(7, 30)])) == [
        "# TYPE a counter", 'a{x="1 2"} 12', "# TYPE envoy_server_uptime gauge", "envoy_server_uptime 30",
        "# TYPE g_active gauge", "g_active 4",
    ]  # fmt: skip
    statistics.retire(worker(5, 10), Series())
    assert lines(statistics.merged([worker(7, 31)]))[1::2] == ['a{x="1 2"} 12', "envoy_server_uptime 31", "g_active 2"]
    assert lines(statistics.merged([series(("b", {}, 1))])) == ["# TYPE b counter", "b 1"]


def test_histograms_of_serving_and_replaced_workers_add_up():
    statistics, former, latest = WorkerStatistics(), series(histogram({}, 1)), series(histogram({}, 1, 2))
    statistics.retire(former, Series())
    statistics.retire(latest, former)
    merged = statistics.merged([series(histogram({}, 0)), series(histogram({}, 19))], [latest])
    assert lines(merged) == lines(series(histogram({}, 0, 1, 2, 19)))
    assert lines(statistics.merged([], [latest])) == lines(latest)


def test_a_counter_of_only_a_removed_worker_stays_while_its_target_is_served():
    statistics = WorkerStatistics()
    statistics.retire(series(("a", {"x": "1"}, 3), ("a", {"x": "2"}, 4)), Series())
    assert lines(statistics.merged([series(("b", {"x": "1"}, 0))]))[1::2] == ['a{x="1"} 3', 'b{x="1"} 0']


@pytest.mark.parametrize(("is_partial", "total"), [(False, 1), (True, 1001)])
def test_a_removed_series_returns_without_the_counts_of_exited_workers(is_partial, total):
    statistics = WorkerStatistics()
    statistics.retire(series(("a", {"x": "1"}, 1000)), Series())
    statistics.merged([series(("b", {}, 0))], is_partial=is_partial)
    assert lines(statistics.merged([series(("a", {"x": "1"}, 1))]))[1] == f'a{{x="1"}} {total}'


def test_a_replaced_worker_adds_its_counters_once_and_only_the_gauges_of_its_connections():
    current, former, latest = (series(("a", {}, n), ("x_cx_active", {}, 2), ("x_healthy", {}, 3)) for n in (1, 5, 8))
    statistics = WorkerStatistics()
    statistics.retire(former, Series())
    statistics.retire(latest, former)
    assert lines(statistics.merged([current], [latest]))[1::2] == ["a 9", "x_cx_active 4", "x_healthy 3"]
    assert lines(statistics.merged([current]))[1::2] == ["a 9", "x_cx_active 2", "x_healthy 3"]
    assert "a 8" in lines(statistics.merged([series(("b", {"x": "1"}, 0))], [latest]))
