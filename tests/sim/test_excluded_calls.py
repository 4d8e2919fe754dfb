"""No call reaches an instance that its checks or its role exclude.

EJECTION_SEEDS=0:10000 runs the long form, as the job `sim-balancer` does at night.
"""

import os

import pytest

from tests.sim.excluded_calls import Cluster, search

pytestmark = pytest.mark.slow

SEEDS = range(*map(int, os.environ.get("EJECTION_SEEDS", "0:200").split(":")))


class Guessing(Cluster):
    """A cluster whose sidecars pass every call."""

    def confirms(self, host, condition):
        return True


def test_the_search_finds_no_call_to_an_excluded_instance():
    found, delivered = search(SEEDS)
    assert {seed: str(cluster) for seed, cluster in found.items()} == {}
    assert delivered > 50 * len(SEEDS)


def test_the_search_finds_such_calls_if_the_destination_does_not_decide():
    assert len(search(range(100), Guessing)[0]) >= 5
