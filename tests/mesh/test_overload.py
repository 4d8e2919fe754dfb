"""Fair admission of costly reads, on a simulated event loop."""

from collections import Counter
from collections.abc import Mapping

import pytest

from mesh.overload import BURST_S, CALLERS_MAX, FREE, IDLE_S, SHARE, TARGETS_MAX, Budgets, Read, Reader

WINDOW_S = 0.25
Load = Mapping[Read, tuple[float, int]]  # the CPU time of a read, and the number of attempts per window


def read_by(address: str, kind: str = "list", target: int = 0) -> Read:
    return Read(Reader("accessor", "node", address), kind, target)


POLLER, OTHER = read_by("poller"), read_by("other")


def run(budgets: Budgets, load: Load, seconds: float, *, speed: float = 1.0, other_work: float = 0.0):
    """Offer the load in turns while the loop has time. Return each read's CPU time and number of rejections."""
    spent: Counter[Read] = Counter()
    rejected: Counter[Read] = Counter()
    while seconds > 0:
        busy_s = other_work * WINDOW_S
        for turn in range(max((attempts for _, attempts in load.values()), default=0)):
            for read, (cost_s, attempts) in load.items():
                if turn < attempts and (turn == 0 or busy_s < WINDOW_S):
                    verdict = budgets.admit(read)
                    if verdict.retry_after_s:
                        rejected[read] += 1
                    else:
                        budgets.charge(read, cost_s, verdict.prepaid_s)
                        spent[read] += cost_s
                        busy_s += cost_s / speed
        budgets.observe(max(WINDOW_S, busy_s), busy_s=busy_s, cpu_s=busy_s * speed)
        seconds -= max(WINDOW_S, busy_s)
    return spent, rejected


def overloaded() -> Budgets:
    """Return budgets in which POLLER has just spent all that it had."""
    budgets = Budgets()
    run(budgets, {POLLER: (0.1, 64)}, 10)
    budgets.charge(POLLER, 1.0)
    return budgets


@pytest.mark.parametrize("speed", [1.0, 0.25])
def test_a_careless_poller_gets_its_share_and_a_modest_caller_gets_all_it_needs(speed):
    spent, rejected = run(Budgets(), {POLLER: (0.02, 64), OTHER: (0.01, 1)}, 200, speed=speed)
    assert rejected[POLLER] > 0
    assert rejected[OTHER] == 0
    assert spent.total() == pytest.approx(SHARE * speed * 200, rel=0.1)


def test_heavy_callers_get_equal_cpu_time_whatever_their_rate_and_cost():
    load = {read_by("many"): (0.01, 64), read_by("large"): (0.2, 1), read_by("both"): (0.1, 64)}
    spent, _ = run(Budgets(), load, 300)
    assert list(spent.values()) == pytest.approx([SHARE * 300 / 3] * 3, rel=0.1)


@pytest.mark.parametrize(
    ("load", "other_work"),
    [
        pytest.param({POLLER: (0.0004, 1000)}, 0.0, id="cheap reads that saturate the loop"),
        pytest.param({POLLER: (0.2, 1)}, 0.0, id="costly reads that leave time to spare"),
        pytest.param({POLLER: (0.05, 1)}, 1.0, id="costly reads within their share of a saturated loop"),
    ],
)
def test_harmless_load_is_never_rejected(load, other_work):
    assert not run(Budgets(), load, 60, other_work=other_work)[1]


def test_only_the_reads_that_were_costly_for_this_caller_are_rejected():
    budgets = overloaded()
    assert budgets.admit(POLLER).retry_after_s >= 1
    for read in (OTHER, read_by("poller", kind="get"), read_by("poller", target=1)):
        assert budgets.admit(read) is FREE


def test_varying_the_target_does_not_escape_the_budget():
    budgets = overloaded()
    for target in range(TARGETS_MAX):
        budgets.charge(read_by("poller", target=target), 0.1)
    assert budgets.admit(read_by("poller", target=999)).retry_after_s


def test_concurrent_reads_cannot_spend_the_same_budget():
    budgets = overloaded()
    budgets.charge(OTHER, BURST_S / 4)
    assert sum(not budgets.admit(OTHER).retry_after_s for _ in range(64)) == 3


def test_a_result_in_cheap_parts_is_charged_in_full():
    budgets = overloaded()
    budgets.charge(OTHER, 0.002)
    for _ in range(1100):
        budgets.charge_more(OTHER, 0.001)
    assert budgets.admit(OTHER).retry_after_s


def test_a_read_that_has_become_cheap_is_refunded_and_free_again():
    budgets = overloaded()
    budgets.charge(OTHER, 0.9 * BURST_S)
    budgets.charge(OTHER, 0.0, budgets.admit(OTHER).prepaid_s)
    assert budgets.admit(OTHER) is FREE


def test_a_caller_that_honours_retry_after_is_admitted():
    budgets = overloaded()
    run(budgets, {}, budgets.admit(POLLER).retry_after_s + WINDOW_S, other_work=1.0)
    assert budgets.is_contended
    assert not budgets.admit(POLLER).retry_after_s


def test_contention_ends_and_callers_are_forgotten_when_the_load_stops():
    budgets = overloaded()
    run(budgets, {}, 6)
    assert not budgets.is_contended
    run(budgets, {}, IDLE_S)
    assert len(budgets) == 0


def test_new_callers_neither_grow_the_table_nor_clear_a_debt():
    budgets = overloaded()
    for number in range(CALLERS_MAX + 50):
        budgets.charge(read_by(str(number)), 0.01)
    assert len(budgets) == CALLERS_MAX
    assert budgets.admit(POLLER).retry_after_s
