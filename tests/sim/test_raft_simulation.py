"""Random faults against the raft core: whatever happens, nothing unsafe does, and afterwards it works again."""

from __future__ import annotations

import pytest

from tests.sim.raft_chaos import simulate

SEEDS = 200
SEEDS_PER_TEST = 10
FAST_SEEDS = 20


@pytest.mark.extended
@pytest.mark.parametrize(
    "first",
    [
        pytest.param(first, marks=pytest.mark.slow if first >= FAST_SEEDS else ())
        for first in range(0, SEEDS, SEEDS_PER_TEST)
    ],
)
def test_no_acknowledged_write_is_lost_and_the_cluster_recovers(first: int) -> None:
    for seed in range(first, first + SEEDS_PER_TEST):
        simulate(seed)
