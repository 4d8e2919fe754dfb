"""Timeouts that exclude the time a process waits for a CPU, so that a worker on a busy host is not taken for hung."""

from collections.abc import Callable
from pathlib import Path

import trio

STARVED_S_MAX = 300.0  # beyond this, a starved worker is as useless as a hung one
_SLACK_S = 0.05  # normal scheduling delay on a busy host


def cpu_wait_s(pid: int) -> float:
    """Return the total seconds that the process has waited in the run queue, or 0 if that is unavailable."""
    try:
        return int(Path(f"/proc/{pid}/schedstat").read_text().split()[1]) / 1e9
    except (OSError, ValueError, IndexError):
        return 0.0


class Deadline:
    """The deadline for a worker process's reply. Time that the process waits for a CPU extends it, by up to 300 s."""

    def __init__(self, pid: int, timeout_s: float, wait_s: Callable[[int], float] = cpu_wait_s) -> None:
        self._pid = pid
        self._wait_s = wait_s
        self._waited_before_s = wait_s(pid)
        self._at = trio.current_time() + timeout_s

    def left_s(self) -> float:
        """Return the remaining seconds, or 0 if the deadline has passed."""
        starved_s = min(self._wait_s(self._pid) - self._waited_before_s, STARVED_S_MAX)
        left_s = self._at + starved_s - trio.current_time()
        return left_s if left_s > _SLACK_S else 0.0
