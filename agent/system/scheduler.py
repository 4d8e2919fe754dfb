"""The kernel scheduler's statistics of a process."""


def cpu_wait_s(pid: int) -> float:
    """Return the total seconds that the process has waited in the run queue, or 0 if that is unavailable."""
    try:
        with open(f"/proc/{pid}/schedstat", "rb", buffering=0) as file:
            return int(file.read().split()[1]) / 1e9
    except (OSError, ValueError, IndexError):
        return 0.0
