"""The findings of `mesh check` during an incident deep in the graph."""

import re
from contextlib import contextmanager

import msgspec
import pytest

from tests.acceptance.application import SERVICES
from tests.acceptance.shop import statuses

pytestmark = pytest.mark.drill

CHAIN = ("storefront", "checkout", "orders", "inventory", "warehouse")


@contextmanager
def with_flags(shop, instance, *flags):
    shop.redeploy(msgspec.structs.replace(instance, command=(*instance.command, *flags)))
    try:
        shop.wait_until_serving()
        yield
    finally:
        shop.redeploy(instance)
        shop.wait_until_serving()


def test_a_leaf_that_takes_three_seconds_is_named_before_its_callers(shop):
    assert statuses(shop.order("normal[1-180]", "--rate", "2/s")) == {200: 180}
    with with_flags(shop, SERVICES["warehouse"], "--random-delay", "--random-delay-min=3", "--random-delay-max=4"):
        responses = shop.order("slow[1-120]", "--parallel", "--parallel-immediate", "--parallel-max", "6")
        report = shop.mesh("check")
    assert statuses(responses) == {200: 120}
    assert " OK" in report, report
    findings = re.findall(r"(?m)^(?:failure|warning|hint): .*\b(?:slow|latency).*", report)
    named = re.findall("|".join(CHAIN), "\n".join(findings))
    assert named[:1] == ["warehouse"], f"mesh check does not name the slow service first:\n{report}"
