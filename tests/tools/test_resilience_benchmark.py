"""The figures and verdicts of the benchmark `resilience`."""

import itertools
import math

from benchmarks.resilience.results import Result, Second, evaluate, table
from benchmarks.resilience.scenarios import EVENTS, Scenario, rounds

EVENT = {event.name: event for event in EVENTS}


def seconds(count, first, good=100):
    return [Second(calls=100, good=good, posts=0, good_posts=0, slowest_s=0.1, responses=[first, 100 - first])] * count


def test_a_fault_costs_its_bad_calls_and_ends_when_the_instance_has_its_share():
    during = seconds(1, 50, good=70) + seconds(59, 0)
    scenario = Scenario(EVENT["503"], 2, 0)

    assert evaluate(scenario, during, seconds(7, 0) + seconds(5, 50)) == Result(percent=0.5, recovery_s=7)
    assert evaluate(scenario, during, seconds(35, 5)).recovery_s == math.inf


def test_without_a_fault_a_pause_counts_as_an_ejection():
    result = evaluate(Scenario(EVENT["none"], 2, 0), seconds(4, 50) + seconds(5, 0) + seconds(11, 50), [])

    assert result == Result(percent=25, ejections=1)


def test_the_verdict_is_that_of_the_worse_size():
    def row(mesh, nginx, **more):
        results = {
            Scenario(EVENT["hang"], size, size): {"mesh": Result(percent=ours, **more), "nginx": Result(percent=nginx)}
            for size, ours in zip((2, 5), mesh, strict=True)
        }
        return table(results)[2]

    assert row((0.2, 0.1), 0.2) == "| Hangs | 0.2/0.1 | 0.2/0.2 | 1 | yes |"
    assert row((0.1, 0.3), 0.2).endswith("| behind |")
    assert row((0.1, 1.1), 50, has_stalled=True) == "| Hangs (the machine stalled) | 0.1/1.1 | 50/50 | 1 | **no** |"


def test_a_fault_that_no_proxy_can_see_has_the_worse_peer_as_its_target():
    def row(**percents):
        return table({Scenario(EVENT["empty"], 2, 0): {name: Result(percent=one) for name, one in percents.items()}})[2]

    assert row(mesh=60, haproxy=80, nginx=50).endswith("| 82 | behind |")
    assert row(mesh=99, haproxy=80, nginx=50).endswith("| 82 | **no** |")
    assert row(mesh=99).endswith("| - | - |")


def test_a_power_loss_shares_its_round_with_no_other_fault():
    scenarios = [Scenario(event, size, 0) for event, size in itertools.product(EVENTS, (2, 5))]
    groups = rounds(scenarios, 6)

    faults = [{one.event.fault for one in group} for group in groups]
    assert all(len(some) == 1 for some in faults if some & {"power", "silent", "poison"})
    assert faults[-1] == {"power"}
    assert sorted(one.name for group in groups for one in group) == sorted(one.name for one in scenarios)
    assert max(sum(one.event.protocol == "tcp" for one in group) for group in groups) == 1
