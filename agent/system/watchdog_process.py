"""A child process that starts systemd's watchdog timer when its parent's event loop has stalled.

A timer that always runs cannot tell a hung process from one that waits for a disk or a CPU. It also expires when a
paused VM resumes, if the hypervisor has let the clock run on. This process therefore keeps the timer off, counts only
the time in which it has run itself, and asks the kernel why its parent is silent. A thread could not do that, because
it stops with its process.

The parent's heartbeats arrive on standard input, and standard output is systemd's socket. To save memory, the file
runs as a script, and imports nothing of Mesh while the heartbeats arrive.
"""

import os
import select
import sys

# systemd 239 leaves a running timer as it is for 0 and for infinity, so this sets a hundred years.
TIMER_OFF = f"WATCHDOG_USEC={100 * 365 * 86400 * 10**6}"
SILENCE_S = 6.0  # after a heartbeat, until the parent is inspected
TIMER_SHARE = 0.25  # of WatchdogSec; a parent that recovers within it is not restarted
BUSY_WEIGHT = 0.06  # a long computation, such as loading a large snapshot, gets two minutes
_EXTENSION_S_MAX = 1800.0  # for that computation with a tenth of a core
_GIL_WAKE_UPS_PER_S = 10  # a thread wakes every 5 ms while another one has the GIL, which may itself wait for a disk
_STALL_S_MIN = 0.5  # with a short WatchdogSec
_FILE_BYTES_MAX = 65536
_EXCUSED_STATES = frozenset("RDt")  # it runs or waits for a CPU, it waits for a disk, or a debugger holds it


def inspect(stat: int, status: int) -> tuple[str, float, int]:
    """Return the state, CPU time and wake-ups in a process's open files of /proc. ProtectProc can hide their paths."""
    fields = os.pread(stat, _FILE_BYTES_MAX, 0).rpartition(b")")[2].split()
    wake_ups = os.pread(status, _FILE_BYTES_MAX, 0).partition(b"\nvoluntary_ctxt_switches:")[2].split()[0]
    return fields[0].decode(), sum(map(int, fields[11:13])) / os.sysconf("SC_CLK_TCK"), int(wake_ups)


def _find_stall(timeout_s: float, stat: int, status: int) -> str:
    """Return the parent's state once it counts as stalled, or "" after a heartbeat."""
    from agent.system.scheduler import take_sample
    from mesh.progress import ProgressTimeout

    timeout, state, former_wake_ups = ProgressTimeout(timeout_s, _EXTENSION_S_MAX), "", None
    while timeout.step_s:
        if select.select([0], [], [], timeout.step_s)[0]:
            return ""
        sample = take_sample(os.getppid())
        state, sample.cpu_s, wake_ups = inspect(stat, status)
        is_busy = former_wake_ups is not None and (
            state in _EXCUSED_STATES or wake_ups - former_wake_ups >= _GIL_WAKE_UPS_PER_S * timeout.step_s
        )
        sample.state, former_wake_ups = "R" if state in _EXCUSED_STATES else state, wake_ups
        timeout.observe(sample, BUSY_WEIGHT if is_busy else 1)
    return state


def _wait_for_heartbeat(limit_s: float, stat: int, status: int) -> None:
    if select.select([0], [], [], SILENCE_S)[0]:
        return
    if state := _find_stall(max(_STALL_S_MIN, limit_s * (1 - TIMER_SHARE) - SILENCE_S), stat, status):
        os.write(1, b"WATCHDOG_USEC=%d" % (limit_s * TIMER_SHARE * 1e6))
        print(f"process {os.getppid()} is stalled in the state {state}; systemd will restart it", file=sys.stderr)
        select.select([0], [], [])
        os.write(1, TIMER_OFF.encode())


def main() -> None:
    """Watch the parent until it exits. The arguments are WatchdogSec in microseconds, and those of `inspect`."""
    limit_us, stat, status = map(int, sys.argv[1:])
    sys.path.append(os.path.normpath(f"{__file__}/../../.."))
    try:
        while os.read(0, 4096):
            _wait_for_heartbeat(limit_us / 1e6, stat, status)
    except ProcessLookupError:
        return


if __name__ == "__main__":
    main()
