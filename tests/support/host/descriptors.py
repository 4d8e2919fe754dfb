"""Processes without free file descriptors."""

import gc
import itertools
import os
import resource
from collections.abc import Iterator
from contextlib import contextmanager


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
    exhaust_descriptors(os.getpid())
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
