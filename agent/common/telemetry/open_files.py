"""The number of files that a process has open, and its limit."""

import os
import resource
from typing import NamedTuple


class OpenFiles(NamedTuple):
    """The file descriptors that a process uses, and its soft limit."""

    used: int
    limit: int


def open_files(pid: int) -> OpenFiles | None:
    """Return the usage of a process, or None if the process has ended or cannot be inspected."""
    folder = f"/proc/{pid}/fd"
    try:
        # From Linux 6.2, the size is the count. That needs neither a free descriptor nor time for each open one.
        used = os.stat(folder).st_size or len(os.listdir(folder))
        return OpenFiles(used, resource.prlimit(pid, resource.RLIMIT_NOFILE)[0])
    except OSError:
        return None
