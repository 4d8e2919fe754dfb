"""A circuit breaker that opens behind a cut link does not hide that link."""

import pytest

from mesh.traffic_metrics.catalog import Catalog
from mesh.traffic_metrics.counts import Counts
from mesh.traffic_metrics.instances import STALLED, InstanceMetrics
from mesh.traffic_metrics.report import EdgeMetrics
from mesh.traffic_metrics.suspects import rank

CATALOG = Catalog(nodes={"web": frozenset({"n0"}), "cart": frozenset({"n1"}), "reviews": frozenset({"n1"})})


@pytest.mark.parametrize(("failures", "nodes"), [({STALLED: 2}, ("n0", "n1")), ({}, None)], ids=["cut", "overflow"])
def test_open_circuit_breakers_point_to_a_link_only_if_the_attempts_fail_too(failures, nodes):
    names = "cart", "reviews"
    edges = [EdgeMetrics("web", name, "http", 1.0, Counts(60, 40, overflowed=38)) for name in names]
    rows = [
        InstanceMetrics(service=name, id=f"n1/{name}", address="", succeeded=20, failures=failures) for name in names
    ]
    ranking = rank(edges, instances=rows, catalog=CATALOG)
    assert (ranking.nodes and ranking.nodes.nodes) == nodes
