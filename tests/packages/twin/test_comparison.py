"""The twin test notices a route that returns late, fails again or never returns."""

import math

import pytest

from tests.packages.twin.comparison import Call, later_s


def calls(seconds):
    return [Call(started_s=now_s, ended_s=now_s, error=mark.strip(".")) for now_s, mark in enumerate(seconds)]


@pytest.mark.parametrize(
    ("mesh", "plain", "expected_s"),
    [
        ("......", ".xx...", 0),
        (".x....", ".xxx..", 0),
        (".xxxx.", ".x....", 3),
        (".x..x.", ".x....", 3),
        ("...xx.", "......", 2),
        (".....x", "......", math.inf),
    ],
)
def test_a_route_is_as_late_as_its_last_recovery(mesh, plain, expected_s):
    assert later_s(calls(mesh), calls(plain)) == expected_s


def test_the_time_before_a_part_returns_does_not_count():
    assert later_s(calls(".xxxx."), calls(".x...."), returned_s=4) == 1
