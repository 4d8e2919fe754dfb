"""The default retry budget against the scenarios in which simpler budgets lose."""

import pytest

from mesh.proxy.retry_throttle import RetryThrottle
from tests.sim.retry_world import BUDGETS, bad_instance, broken_route, chain_load, flaky, recovery_s


@pytest.mark.parametrize(("rate", "callers"), [(10, 1), (10, 24), (100, 3)])
def test_four_retrying_hops_do_not_multiply_the_load_of_a_failing_leaf(rate, callers):
    assert chain_load(RetryThrottle, rate, callers) <= 3


def test_a_chain_recovers_from_a_burst():
    assert recovery_s(RetryThrottle) < 70
    assert recovery_s(BUDGETS["three"]) > 190


@pytest.mark.parametrize("rate", [2, 500])
def test_retries_that_help_are_admitted_at_any_load(rate):
    assert flaky(RetryThrottle, 0.05, rate) <= 0.1
    assert flaky(RetryThrottle, 0.5, rate) <= 7.5  # all four attempts fail for 6.25 %
    assert bad_instance(RetryThrottle, rate) == 0


def test_retries_are_admitted_if_every_first_attempt_fails():
    assert bad_instance(RetryThrottle, 10, share=1) == 0


def test_a_broken_route_leaves_retries_for_the_others():
    assert broken_route(RetryThrottle, 10) <= 0.1
