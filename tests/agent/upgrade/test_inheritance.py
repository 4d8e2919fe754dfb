"""The sidecars that begin to follow their service's health, maintenance and weights."""

import pytest

from mesh.model.catalog import Weights
from tests.agent.upgrade.clusters import Cluster

FOLLOWS, STOPS = "rule: sidecars of api", "moved: api on host1"


@pytest.mark.parametrize(
    ("checks", "own_checks", "expected"),
    [
        (["http"], ["tcp", "alias"], set()),
        (["http critical"], ["tcp", "alias critical"], set()),
        (["http"], ["tcp"], {FOLLOWS}),
        ([], [], {FOLLOWS}),
        (["http critical"], ["tcp critical"], {FOLLOWS}),
        (["http critical"], ["tcp"], {FOLLOWS, STOPS}),
        (["maintenance critical"], ["tcp"], {FOLLOWS, STOPS}),
        (["http critical"], ["alias"], {STOPS}),  # it mirrors another service
    ],
)
def test_a_sidecar_is_listed_unless_it_mirrors_its_service(checks, own_checks, expected):
    cluster = Cluster()
    cluster.instance("api", checks=checks, own_checks=own_checks)
    assert cluster.listed() == expected


def test_a_separately_registered_proxy_inherits_too():
    cluster = Cluster()
    cluster.instance("api", own_checks=["tcp"], service_id="envoy-1")
    assert cluster.listed() == {FOLLOWS}


def test_nothing_is_inherited_without_an_agent():
    cluster = Cluster()
    for passing in (1, 5):
        cluster.instance("api", checks=["http critical"], own_checks=[], weights=Weights(passing), has_agent=False)
    assert cluster.listed() == set()


@pytest.mark.parametrize(
    ("weights", "is_listed"),
    [
        ([(1, 1), (5, 5)], True),
        ([(5, 1), (5, 1)], True),
        ([(1, 0)], True),
        ([(5, 5), (5, 5)], False),
        ([(5, 1)], False),
    ],
)
def test_weights_are_listed_if_they_change_a_share(weights, is_listed):
    cluster = Cluster()
    for pair in weights:
        cluster.instance("api", weights=Weights(*pair))
    assert cluster.listed() == ({"moved: calls to api"} if is_listed else set())
