"""A prediction from observed traffic states what it could not see."""

import pytest
from msgspec.structs import replace

from mesh.authz.coverage import describe_gaps
from mesh.authz.edges import ObservedListener
from mesh.authz.observed import SAMPLES_MAX, EdgeTable, merge_listeners

DB = ObservedListener("db", False, 900.0, (), counts_open=True)
NEW = replace(DB, service="api", observed_s=12.0)


@pytest.mark.parametrize(
    ("listeners", "missing", "services", "expected"),
    [
        ([DB], ["c2"], ["db"], "no response from c2"),
        ([DB], [], ["bd"], "no sidecar of bd responded"),
        ([DB, replace(DB, counts_open=False)], [], ["DB"], "open connections to db may be missing"),
        ([DB, NEW], [], ["*"], "less than the requested time: api for 12 s"),
        ([DB, NEW], [], [], "less than the requested time: api for 12 s"),
        ([replace(NEW, http=True, observed_s=9.0), NEW], [], [], "time: api for 9 s"),
        ([replace(DB, left_out=2)], [], ["db"], "omits 2 calls to db"),
        ([DB], [f"c{number}" for number in range(100)], [], "c7 and 92 more"),
    ],
)
def test_each_gap_is_named(listeners, missing, services, expected):
    (gap,) = describe_gaps(merge_listeners(listeners), missing, 900.0, services)
    assert expected in gap


def test_the_gaps_of_other_services_are_not_mentioned():
    assert list(describe_gaps([DB, NEW], [], 900.0, ["db"])) == []


def test_an_open_stream_is_sampled_and_outranks_busier_edges():
    table = EdgeTable(0.0)
    for number in range(SAMPLES_MAX):
        table.count("web", b"GET", b"/rooms/%d" % number, 0.0, allowed=True)
    for _ in range(100):
        table.count("web", b"GET", b"/", 0.0, allowed=True)
    first, _ = table.report(60.0, 1.0, [("web", b"GET", b"/rooms/77")])[1]
    assert (first.path, first.open, first.samples[0]) == ("/rooms/*", 1, "/rooms/77")
