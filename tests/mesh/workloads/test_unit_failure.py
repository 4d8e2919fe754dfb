import pytest

from mesh.model.host_workloads import WorkloadSpec
from mesh.workloads.lifecycle.health import crash_of
from mesh.workloads.unit_failure import UnitFailure

KILLED = ("signal", 9, 0, True)


@pytest.mark.parametrize(
    ("states", "expected"),
    [
        pytest.param([KILLED], ("signal", 9, 0), id="killed"),
        pytest.param([KILLED, ("success", 0, 1, False)], ("signal", 9, 1), id="restarted by systemd"),
        pytest.param([KILLED, ("success", 0, 0, False)], ("", 0, 0), id="started by an operator"),
        pytest.param([KILLED, ("success", 9, 0, True)], ("", 0, 0), id="reset-failed"),
        pytest.param([KILLED, ("success", 0, 1, False), ("success", 0, 1, True)], ("", 0, 0), id="later clean exit"),
        pytest.param([("success", 0, 4, True), ("success", 0, 5, False)], ("", 0, 0), id="only clean exits"),
        pytest.param([("signal", 0, 0, True)], ("", 0, 0), id="stopped during its start"),
        pytest.param([KILLED, ("exec-condition", 0, 0, True)], ("", 0, 0), id="skipped by its ExecCondition"),
    ],
)
def test_a_failure_lasts_until_a_clean_exit_or_an_operators_command(states, expected):
    failure = UnitFailure()
    for result, exit_status, restarts, is_down in states:
        failure = failure.after_state(result, exit_status, restarts, is_down=is_down)
    assert (failure.result, failure.exit_status, failure.restarts) == expected


@pytest.mark.parametrize(("exit_status", "cause"), [(3, "has exited with status 3"), (0, "such as an ExecStartPre=")])
def test_a_failed_command_is_not_reported_with_the_status_of_the_main_process(exit_status, cause):
    spec = WorkloadSpec(service="api", kind="unit", health="critical", result="exit-code", exit_status=exit_status)
    assert cause in crash_of(spec)
