"""A few seeds of each scenario of `.ci/run sim-gossip`, in smaller pools where the pool's size is not the point."""

from pathlib import Path

import pytest

from mesh.gossip.config import LAN
from tests.sim import scenarios
from tests.sim.scenarios import SCENARIOS, SWIM

pytestmark = pytest.mark.slow

SMALL = {
    "1": lambda seed: scenarios.steady(seed, nodes=24, seconds=40),
    "2": lambda seed: scenarios.one_crash(seed, nodes=64),
    "3": lambda seed: scenarios.crashes_then_churn(seed, nodes=40, crashes=2),
    "3b": lambda seed: scenarios.missed_join(seed, nodes=16),
    "5": lambda seed: scenarios.uniform_loss(seed, loss=0.1, nodes=20, seconds=30),
    "5c": scenarios.lossy_join,
    "6": lambda seed: scenarios.deaf_members(seed, nodes=16, seconds=60),
    "6b": lambda seed: scenarios.deaf_members(seed, nodes=16, seconds=80, deaf_s=10),
    "7": lambda seed: scenarios.bootstrap(seed, nodes=40),
    "8": lambda seed: scenarios.full_restart(seed, nodes=20),
    "8b": lambda seed: scenarios.healed_partition(seed, nodes=10, cut_s=60),
}


@pytest.mark.extended
@pytest.mark.parametrize("number", SMALL)
def test_each_scenario_meets_its_thresholds(number):
    (scenario,) = (scenario for scenario in SCENARIOS if scenario.number == number)
    runs = [SMALL[number](0)]
    for mark in scenario.marks:
        value = mark.judge(runs)
        assert mark.passes(value), f"{mark.title}: {value}, mark {mark.limit}"


def test_the_manual_states_the_time_in_which_a_missed_join_is_learned():
    page = (Path(__file__).parents[2] / "docs/concepts/gossip-and-raft.md").read_text()
    for members in (32, 1000, 5000):
        assert f"{scenarios.catch_up_s(members):.0f} s with {members:,}" in page


def test_blocked_members_cause_false_failures_only_without_lifeguard():
    anomaly = (4, 16.384, 0.064)
    without = scenarios.blocked(0, SWIM, *anomaly, nodes=16, seconds=16)["wrong_at_healthy"]
    with_it = scenarios.blocked(0, LAN, *anomaly, nodes=16, seconds=16)["wrong_at_healthy"]
    assert without >= 20
    assert with_it <= 0.02 * without
