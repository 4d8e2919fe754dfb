"""Processes without free file descriptors."""

import gc
import itertools
import os
import resource
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager


def exhaust_descriptors(pid: int) -> None:
    """Lower a process's soft limit on open files to its lowest free descriptor."""
    free = next(number for number in itertools.count() if not os.path.islink(f"/proc/{pid}/fd/{number}"))
    soft, hard = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (min(free, soft), hard))


@contextmanager
def no_free_descriptors() -> Iterator[None]:
    """Leave this process without a free descriptor while the context is open."""
    gc.collect()  # it could close one later
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with ExitStack() as stack:
        # With a limit at the first gap, closing a higher descriptor would free nothing. Earlier tests leave gaps, and
        # a thread that waits in accept() holds a number that /proc does not list and that cannot be filled.
        highest = max(map(int, os.listdir("/proc/self/fd")))
        while (filler := os.open(os.devnull, os.O_RDONLY)) <= highest:
            stack.callback(os.close, filler)
        os.close(filler)
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        resource.setrlimit(resource.RLIMIT_NOFILE, (filler, limits[1]))
        yield
