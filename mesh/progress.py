"""Timeouts that tell a slow process from a hung one.

A process is **starved** while it could run but gets no CPU: because of other processes, a cgroup's quota, or the
hypervisor. That time does not count towards its timeout. Time in which it sleeps, is stopped or computes does, so a
deadlock or an endless loop still ends. A final deadline limits the extension.

Leases, Raft and gossip must not use this, because other hosts rely on their deadlines.
"""

from collections.abc import Mapping

_AFFECTED_S_MIN = 0.005  # of the observer's own wait; a throttled neighbour also causes pressure, on an idle host
_STARVED_SHARE_MIN = 0.5  # less is the scheduling delay of an ordinary busy host
_UNOBSERVED_SHARE = 0.25  # of a timeout; most waits end within it, and need no sample
_STEPS = 10


class Sample:
    """The kernel's figures at one moment. It is no Struct, because the watchdog's process cannot import msgspec.

    `waits_s` has counters of time without a CPU, which may overlap. `state` and `cpu_s` describe the awaited process,
    if it is known. `load` is the number of runnable tasks per CPU.
    """

    pressure_s = 0.0  # in which any task of the host has waited for a CPU
    observer_wait_s = 0.0

    def __init__(
        self, now: float, waits_s: Mapping[str, float], *, state: str = "", cpu_s: float = 0.0, load: float = 0.0
    ) -> None:
        self.now, self.waits_s, self.state, self.cpu_s, self.load = now, waits_s, state, cpu_s, load


def starved_s(before: Sample, after: Sample) -> float:
    """Return for how long a process was starved between two samples."""
    if after.state == "T":
        return 0.0
    elapsed_s = after.now - before.now
    estimates = [total_s - before.waits_s.get(name, total_s) for name, total_s in after.waits_s.items()]
    if after.observer_wait_s - before.observer_wait_s >= _AFFECTED_S_MIN:
        estimates.append(after.pressure_s - before.pressure_s)
    has_slow_disk = after.state == "D" and after.cpu_s > before.cpu_s
    if after.state == "R" or has_slow_disk:  # the counters include a wait only once it has ended
        estimates.append(elapsed_s - (after.cpu_s - before.cpu_s))
    return min(elapsed_s, max([elapsed_s - elapsed_s / max(1.0, after.load), *estimates]))


class ProgressTimeout:
    """One timeout. Its driver waits for `step_s` and calls `observe`, until `step_s` is 0."""

    def __init__(self, timeout_s: float, extension_s_max: float) -> None:
        self.left_s = timeout_s
        self.extended_s = 0.0
        self._timeout_s = timeout_s
        self._extension_s_max = extension_s_max
        self._sample: Sample | None = None

    @property
    def step_s(self) -> float:
        if self._sample is None:
            return self._timeout_s * _UNOBSERVED_SHARE
        step_s = self._timeout_s / _STEPS
        return step_s if self.extended_s and self.left_s else min(step_s, self.left_s)

    def observe(self, sample: Sample, weight: float = 1.0) -> None:
        """Count one step, even if the observer was paused for longer. A `weight` below 1 counts only that share."""
        counted_s = step_s = self.step_s
        if self._sample is not None:
            elapsed_s, excused_s = max(step_s, sample.now - self._sample.now), starved_s(self._sample, sample)
            if excused_s >= elapsed_s * _STARVED_SHARE_MIN:
                counted_s *= 1 - excused_s / elapsed_s
        extension_s = min(step_s - counted_s * weight, self._extension_s_max - self.extended_s)
        self.extended_s += extension_s
        self.left_s = max(0.0, round(self.left_s + extension_s - step_s, 9))
        self._sample = sample
