"""The script and os_service checks, which run local commands."""

from agent.system.checks.result import CheckResult
from agent.system.commands import READ_BYTES, Tail, run_command
from mesh.model.check import CheckDefinition, CheckStatus
from mesh.model.duration import format_duration

COMMAND_TIMEOUT_S = 30.0  # default timeout
_UNIT_STATES: dict[str, CheckStatus] = {"active": "passing", "activating": "warning", "reloading": "warning"}


def exit_status(code: int) -> CheckStatus:
    """Map an exit code to a status as Nagios does: 0 is passing, 1 is warning, and others are critical."""
    return "passing" if code == 0 else "warning" if code == 1 else "critical"


async def run_script(definition: CheckDefinition, *, output_bytes_max: int) -> CheckResult:
    """Run a script check without a shell. Its stdout and stderr become the check's output."""
    output = Tail(output_bytes_max)
    timeout_s = definition.timeout_s or COMMAND_TIMEOUT_S
    try:
        code = await run_command(definition.script_args, output, timeout_s=timeout_s)
    except OSError as error:
        return CheckResult("critical", f"{definition.script_args[0]}: {error.strerror}")
    if code is None:
        output_text = f"\n\n{output.report}" if output.total_bytes else ""
        return CheckResult("critical", f"Timed out ({format_duration(timeout_s)}) running check{output_text}")
    return CheckResult(exit_status(code), output.report)


async def run_os_service(definition: CheckDefinition) -> CheckResult:
    """Check the state of a systemd unit with `systemctl is-active`."""
    name = definition.os_service
    output = Tail(READ_BYTES)
    timeout_s = definition.timeout_s or COMMAND_TIMEOUT_S
    try:
        code = await run_command(("systemctl", "is-active", "--", name), output, timeout_s=timeout_s)
    except OSError as error:
        return CheckResult("critical", f"systemctl: {error.strerror}")
    if code is None:
        return CheckResult("critical", f"Timed out ({format_duration(timeout_s)}) running check")
    state = output.text.strip()
    status = _UNIT_STATES.get(state, "critical")
    if status == "passing":
        return CheckResult(status, f'Service "{name}" is healthy')
    return CheckResult(status, f'OS Service unhealthy: "{name}": {state or "unknown"}')
