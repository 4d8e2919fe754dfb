"""Metrics as OpenMetrics: the names stay, and a bucket leads to a trace."""

import pytest

from agent.common.telemetry.openmetrics import as_openmetrics

TRACE = "ab" * 16
TEXT = """\
# TYPE envoy_rq_time histogram
envoy_rq_time_bucket{le="5"} 1
envoy_rq_time_bucket{le="+Inf"} 2
envoy_rq_time_sum 9
envoy_rq_time_count 2
# TYPE envoy_rq_xx counter
envoy_rq_xx 2
# TYPE mesh_tcp_protocols_total counter
mesh_tcp_protocols_total{protocol="a b"} 1
"""


@pytest.mark.parametrize("pieces", [[TEXT], ["", *TEXT.splitlines(keepends=True)]])
def test_counters_get_a_type_that_fits_their_name_and_buckets_get_exemplars(pieces):
    examples = {'envoy_rq_time_bucket{le="+Inf"}': (TRACE, 7.25, 1700000000.5), "gone": ("cd" * 16, 1.0, 1.0)}
    assert "".join(as_openmetrics(pieces, examples)).splitlines() == [
        "# TYPE envoy_rq_time histogram",
        'envoy_rq_time_bucket{le="5"} 1',
        f'envoy_rq_time_bucket{{le="+Inf"}} 2 # {{trace_id="{TRACE}"}} 7.25 1700000000.500',
        "envoy_rq_time_sum 9",
        "envoy_rq_time_count 2",
        "# TYPE envoy_rq_xx unknown",
        "envoy_rq_xx 2",
        "# TYPE mesh_tcp_protocols counter",
        'mesh_tcp_protocols_total{protocol="a b"} 1',
        "# EOF",
    ]


def test_an_empty_exposition_is_valid():
    assert "".join(as_openmetrics([""], {})) == "# EOF\n"
