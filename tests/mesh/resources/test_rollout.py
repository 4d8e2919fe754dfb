"""What the counters of sidecars say about a new version."""

import pytest

from mesh.proxy.target_report import TargetReport
from mesh.resources.rollout import Limits, ResponseCounts, Watch

BOUNDS = (10.0, 100.0, 1000.0)
LIMITS = Limits(error_percent_max=1.0, p99_ms_max=250.0, requests_min=100)


def report(worker: str, requests: int, errors: int = 0, target: str = "v2.api") -> TargetReport:
    return TargetReport(worker, "web", target, requests, errors, (requests, 0, 0, 0))


def test_requests_of_all_workers_count_from_the_first_sample():
    watch = Watch("v2")
    watch.look([report("a", 50), report("b", 7, target="v1.api")], complete=True)
    assert watch.seen == ResponseCounts()
    watch.look([report("a", 60, 1), report("b", 90, target="v1.api"), report("c", 5)], complete=True)
    assert watch.seen == ResponseCounts(15, 1, (15, 0, 0, 0))


def test_earlier_counts_of_a_late_reporting_worker_are_excluded():
    watch = Watch("v2")
    watch.look([report("a", 50)], complete=False)
    watch.look([report("a", 50), report("b", 1000, 900)], complete=True)
    watch.look([report("b", 1001, 900)], complete=True)
    assert watch.seen == ResponseCounts(1, 0, (1, 0, 0, 0))


def test_a_restarted_worker_loses_no_counted_requests():
    watch = Watch("v2")
    watch.look([], complete=True)
    for requests in (40, 3, 5):
        watch.look([report("a", requests)], complete=True)
    assert watch.seen.requests == 45


@pytest.mark.parametrize(
    ("answers", "problem"),
    [
        (ResponseCounts(99, 99, (99, 0, 0, 0)), ""),  # too few to judge by
        (ResponseCounts(1000, 10, (1000, 0, 0, 0)), ""),
        (ResponseCounts(1000, 11, (1000, 0, 0, 0)), "11 of 1000 requests failed: 1.1 %, more than 1 %"),
        (ResponseCounts(1000, 0, (900, 99, 1, 0)), ""),
        (ResponseCounts(1000, 0, (900, 0, 100, 0)), "p99 latency is 910 ms, more than 250 ms"),
        (ResponseCounts(1000, 0, (0, 0, 0, 1000)), "p99 latency is 1000 ms, more than 250 ms"),
    ],
)
def test_a_canary_fails_on_its_error_rate_or_latency(answers, problem):
    assert LIMITS.problem(answers, BOUNDS) == problem


def test_without_a_limit_any_latency_passes():
    assert Limits(1.0, 0.0, 1).problem(ResponseCounts(100, 0, (0, 0, 0, 100)), BOUNDS) == ""
