"""The instruction budget reads callgrind's profiles, and fails at 3 % more than the release."""

import pytest

from benchmarks.instructions.__main__ import report
from benchmarks.instructions.profiles import parse_profile

PROFILE = """events: Ir sysCount sysTime
ob=/lib/mesh.so
fn=route
10 {instructions}
cob=/lib/libssl.so
cfn=0x1234
calls=2 0
* 600 100
+1 200

ob=/lib/libssl.so
fn=0x1234
0 500 {system_calls} 7
fn=0x5678
-2 100
"""


def profile(instructions=1200, system_calls=100):
    return parse_profile(PROFILE.format(instructions=instructions, system_calls=system_calls), calls=2)


def test_a_function_is_counted_for_each_call_and_without_its_callees():
    assert profile().instructions == {"route": 700, "libssl.so": 300}
    assert profile().system_calls.total() == 50


def test_a_profile_without_counts_is_rejected():
    with pytest.raises(ValueError, match="no system calls"):
        profile(system_calls=0)


@pytest.mark.parametrize(
    ("instructions", "system_calls", "status"), [(1258, 102, 0), (600, 50, 0), (1260, 100, 1), (1200, 103, 1)]
)
def test_three_percent_more_in_one_case_fails(instructions, system_calls, status):
    results = {"same": [profile(), profile()], "changed": [profile(instructions, system_calls), profile()]}
    assert report(results, "release", functions=10) == status


def test_only_the_functions_that_grew_are_listed(capsys):
    report({"changed": [profile(1300), profile()]}, "release", functions=10)
    output = capsys.readouterr().out
    assert "+50  route (was 700)" in output
    assert "libssl" not in output
