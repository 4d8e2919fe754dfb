"""The results of a workload's checks, and the reports of a unit's crashes."""

from typing import Final

from mesh.model.check import CheckCause
from mesh.model.host_workloads import WorkloadSpec, health_check_id, probe_check_id
from mesh.workloads.crash_loop import CRASHES_MIN, CrashLoop
from mesh.workloads.lifecycle.outputs import CheckResult
from mesh.workloads.lifecycle.registrations import Link

STOPPING_OUTPUT: Final = "It is stopping or restarting (it gets calls only while no other instance is healthy)"
_UNREGISTERED: Final = "It has not registered itself; if it no longer does, remove the service and add it again"
_OUTPUTS: Final = {
    "passing": "",
    "starting": "Its own health check has not passed yet (it gets calls only while no other instance is healthy)",
    "unhealthy": "Its HEALTHCHECK fails",
    "critical": "It is not running, or its own health check does not pass",
}
# For the values of systemd's `Result`.
_CAUSES: Final = {
    "exit-code": "has exited with status {status}",
    "signal": "was killed by signal {status}",
    "core-dump": "has dumped core after signal {status}",
    "oom-kill": "has run out of memory",
    "watchdog": "was killed by its watchdog",
    "timeout": "has timed out",
    "start-limit-hit": "has started too often, so systemd no longer starts it",
}


def is_stopped(spec: WorkloadSpec) -> bool:
    """Return whether a unit has no process, and no socket unit that would start one."""
    return spec.kind == "unit" and not spec.process and (spec.health == "critical" or bool(crash_of(spec)))


def crash_of(spec: WorkloadSpec) -> str:
    """Describe the failure after which a unit is down, or return ""."""
    has_socket = spec.health == "passing" and spec.is_listening
    if spec.process or not spec.result or has_socket:
        return ""
    cause = _CAUSES.get(spec.result, "has failed with the result {result}")
    if spec.result in ("exit-code", "signal", "core-dump") and not spec.exit_status:  # that is the main process's
        cause = "has failed in a command other than its main process, such as an ExecStartPre="
    restarts = f" (automatic restarts: {spec.restarts})" if spec.restarts else ""
    return f"{spec.name} {cause.format(status=spec.exit_status, result=spec.result)}{restarts}; {_see_log(spec)}"


def count_crashes(loop: CrashLoop, former: WorkloadSpec | None, spec: WorkloadSpec, now: float) -> CrashLoop:
    """Add the restarts that have followed a failure since the previous update. An operator's start ends a loop."""
    if not spec.result:
        return CrashLoop()
    if former is None:  # the earlier restarts may be months old
        return loop
    restarts = spec.restarts - former.restarts if former.result else min(spec.restarts, 1)
    for _ in range(min(restarts, CRASHES_MIN)):
        loop = loop.after_crash(now)
    return loop


def crash_loop_problem(spec: WorkloadSpec) -> str:
    return f"it keeps crashing and restarting; {_see_log(spec)}"


def _see_log(spec: WorkloadSpec) -> str:
    return f"see `journalctl -u {spec.name}`"


def health_result(workload_id: str, spec: WorkloadSpec, link: Link, *, calls_unhealthy: bool) -> CheckResult:
    """Return the result of the check with the report of systemd or of the engine.

    A worker needs no such report, because a call's own connection shows whether the workload runs. But without
    `calls_unhealthy`, a container's HEALTHCHECK may state a role.
    """
    output = crash_of(spec) or _OUTPUTS[spec.health]
    cause: CheckCause = ""
    if spec.health == "starting" and not crash_of(spec):
        output, cause = (_UNREGISTERED, "unregistered") if link.awaits_registration else (output, "starting")
    elif spec.health == "unhealthy" and calls_unhealthy:
        cause = "unhealthy_container"
    return CheckResult(
        check_id=health_check_id(workload_id),
        status="critical" if output else "passing",
        output=output,
        cause=cause,
        is_repeatable=calls_unhealthy or spec.kind != "container",
    )


def port_results(workload_id: str, spec: WorkloadSpec) -> tuple[CheckResult, ...]:
    """Return the result of the check of its port, unless it has none, or an HTTP check."""
    if not spec.ports or spec.optional_ports or spec.check_path:
        return ()
    problem = crash_of(spec) or f"It does not listen on port {spec.ports[0]}"
    if spec.ports[0] in spec.closed_ports:
        return (CheckResult(check_id=probe_check_id(workload_id), status="critical", output=problem),)
    return (CheckResult(check_id=probe_check_id(workload_id), status="passing"),)
