"""Starvation extends a timeout. Sleeping, being stopped and computing do not."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mesh.progress import ProgressTimeout, Sample, starved_s


def expiry_s(state="S", cpu=0.0, waits=(), load=0.0, timeout_s=20.0, late_s=0.0):
    """Return when a timeout ends for a process that spends these shares of its time."""
    timeout, now = ProgressTimeout(timeout_s, 300), 0.0
    while timeout.step_s:
        now += timeout.step_s + late_s
        waits_s = {str(number): 1000 + share * now for number, share in enumerate(waits)}
        timeout.observe(Sample(now, waits_s, state=state, cpu_s=cpu * now, load=load))
    return now


@pytest.mark.parametrize(
    "process",
    [
        pytest.param({}, id="deadlock"),
        pytest.param({"state": "D"}, id="hung file system"),
        pytest.param({"state": ""}, id="no figures"),
        pytest.param({"state": "R", "cpu": 1}, id="endless loop"),
        pytest.param({"state": "R", "cpu": 0.7, "waits": [0.3, 0.3]}, id="endless loop on a busy host"),
        pytest.param({"state": "T", "waits": [0.9]}, id="stopped on a slow host"),
    ],
)
def test_a_process_without_progress_gets_no_extension(process):
    assert expiry_s(**process) == 20


@pytest.mark.parametrize(
    "process",
    [
        pytest.param({"state": "R", "cpu": 0.1}, id="throttled"),
        pytest.param({"state": "D", "cpu": 0.1}, id="swapping"),
        pytest.param({"waits": [0, 0.9]}, id="another thread is starved"),
        pytest.param({"state": "R", "cpu": 1, "waits": [0.9]}, id="stolen time is charged as CPU time"),
        pytest.param({"state": "", "load": 10}, id="long run queue"),
    ],
)
def test_the_observed_time_passes_ten_times_as_slowly_with_a_tenth_of_a_core(process):
    assert expiry_s(**process) == pytest.approx(5 + 150, abs=2)


def test_a_process_that_never_runs_reaches_the_final_deadline():
    assert expiry_s("R") == pytest.approx(320, abs=2)


def test_a_pause_of_the_observer_counts_as_one_step():
    assert expiry_s(late_s=1000) > 8000


@given(st.sampled_from("RSDT"), st.floats(0, 4), st.lists(st.floats(-1, 2), max_size=3), st.floats(1, 600))
def test_every_timeout_ends_between_its_two_deadlines(state, cpu, waits, timeout_s):
    assert timeout_s - 1e-6 <= expiry_s(state, cpu, waits, timeout_s=timeout_s) <= 1.11 * timeout_s + 300


@pytest.mark.parametrize(("own_wait_s", "expected_s"), [(0.0001, 0), (0.05, 9)])
def test_the_hosts_pressure_counts_only_if_the_observer_waits_too(own_wait_s, expected_s):
    sample = Sample(10, {})
    sample.pressure_s, sample.observer_wait_s = 9, own_wait_s
    assert starved_s(Sample(0, {}), sample) == expected_s
