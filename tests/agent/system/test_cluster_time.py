"""What an agent takes for the time when its own clock and its servers' differ."""

import logging

import pytest

from agent.system.cluster_time import HOLD_S, ClusterTime

SERVER = ("10.0.0.1", 8300)


def test_a_clock_that_is_about_right_is_trusted():
    time = ClusterTime(lambda: 1000.0)
    for shown in (1029.0, 971.0):
        time.hear(SERVER, shown)
        assert (time.ahead_s, time.unix_time_s()) == (0.0, 1000.0)


def test_a_wrong_clock_is_corrected_and_reported_once(caplog):
    caplog.set_level(logging.INFO)
    host_s = 10_000.0
    time = ClusterTime(lambda: host_s, float)
    for _ in range(3):
        time.hear(SERVER, 17_200.0)
    assert time.unix_time_s() == 17_200.0
    (line,) = caplog.messages
    assert line.startswith("this host's clock is 7200 s behind that of the server at 10.0.0.1:8300. Correct the")
    host_s = 17_201.0  # somebody has
    time.hear(SERVER, 17_201.5)
    assert time.unix_time_s() == 17_201.0
    assert caplog.messages[1:] == ["this host's clock is in sync with the servers again"]
    host_s = 90_000.0
    time.hear(SERVER, 17_300.0)
    assert "72700 s ahead of that of the server" in caplog.messages[-1]


def test_a_leader_uses_its_own_clock():
    time = ClusterTime(lambda: 1000.0)
    time.hear(SERVER, 5000.0)
    time.trust_own()
    assert time.unix_time_s() == 1000.0


@pytest.mark.parametrize("step_s", [-7200.0, 7200.0])
def test_a_step_of_the_hosts_clock_has_no_effect_between_updates(step_s):
    host_s, uptime_s = 10_000.0, 5.0
    time = ClusterTime(lambda: host_s, lambda: uptime_s)
    time.hear(SERVER, host_s)
    host_s, uptime_s = host_s + 60 + step_s, uptime_s + 60
    assert (time.unix_time_s(), time.ahead_s) == (10_060.0, -step_s)


@pytest.mark.parametrize(("step_s", "believed_s"), [(-7200.0, 0.0), (7200.0, 7200.0)])
def test_long_after_the_last_update_only_a_forward_step_is_trusted(step_s, believed_s):
    host_s, uptime_s, passed_s = 10_000.0, 5.0, HOLD_S + 1
    time = ClusterTime(lambda: host_s, lambda: uptime_s)
    time.hear(SERVER, host_s)
    host_s, uptime_s = host_s + passed_s + step_s, uptime_s + passed_s
    assert time.unix_time_s() == 10_000.0 + passed_s + believed_s


def test_a_wrong_clock_may_be_corrected_while_no_server_is_reachable():
    host_s, uptime_s = 10_000.0, 5.0
    time = ClusterTime(lambda: host_s, lambda: uptime_s)
    time.hear(SERVER, 17_200.0)
    host_s, uptime_s = host_s + 2 * HOLD_S, uptime_s + 2 * HOLD_S
    assert time.ahead_s == 7200.0
    host_s += 7200.0
    assert time.ahead_s == 0.0
