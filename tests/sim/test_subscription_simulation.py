"""Under random faults, a subscriber's views converge, never go back, and hold only what their tokens may read."""

from collections import Counter

import pytest

from tests.sim.subscription_world import simulate

pytestmark = pytest.mark.slow

SEEDS = 30
SEEDS_PER_TEST = 10


@pytest.mark.extended
@pytest.mark.parametrize("first", range(0, SEEDS, SEEDS_PER_TEST))
def test_views_show_one_committed_state_and_converge(first: int) -> None:
    seen = sum(map(simulate, range(first, first + SEEDS_PER_TEST)), Counter())
    assert all(seen[kind] for kind in ("snapshots", "resumptions", "updates", "rejections", "restores"))
