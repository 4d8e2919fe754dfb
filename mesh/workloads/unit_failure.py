"""The failures of a unit's runs, from systemd's properties.

systemd resets `Result` when the next run starts, which can be milliseconds after a crash. Root's process therefore
keeps the last failure while systemd restarts the unit by itself.
"""

from typing import Final

import msgspec

_NO_FAILURES: Final = "", "success", "exec-condition"  # with the last, the unit's own ExecCondition= has skipped it


class UnitFailure(msgspec.Struct, frozen=True, kw_only=True):
    """The end of a unit's latest finished run. All fields are empty unless that run has failed."""

    result: str = ""  # systemd's `Result`
    exit_status: int = 0  # `ExecMainStatus`: an exit status, or the number of a signal
    restarts: int = 0  # `NRestarts`

    def after_state(self, result: str, exit_status: int, restarts: int, *, is_down: bool) -> UnitFailure:
        """Take over systemd's properties. `is_down` is true between two runs."""
        is_cancelled_start = result == "signal" and not exit_status  # `systemctl stop` has ended an ExecStartPre
        if result not in _NO_FAILURES and not is_cancelled_start:
            return UnitFailure(result=result, exit_status=exit_status, restarts=restarts)
        if is_down or not (restarts and self.result):
            return UnitFailure()
        return UnitFailure(result=self.result, exit_status=self.exit_status, restarts=restarts)
