"""Start-up of worker processes: forking and resource limits."""

import fcntl
import gc
import logging
import os
import resource
import signal
import socket
from collections.abc import Sequence, Set
from contextlib import suppress
from pathlib import Path

import trio

_LOG = logging.getLogger("mesh.dataplane")

DESCRIPTORS_AT_ONCE = 65536  # 512 KiB of kernel memory
_ARGUMENTS_BYTES_MAX = 65536
_LIFELINES_MAX = 253  # the kernel's limit for one message
# Requests in flight hold thousands of objects and leave no cycles, so a low first threshold only scans them repeatedly.
# The older generations are collected after as many objects as by default in Python 3.13.
GC_THRESHOLDS = (8000, 1, 10)


def raise_descriptor_limit() -> None:
    """Raise the open file limit to its maximum, and grow the kernel's descriptor table in advance.

    The table doubles when it is full, which stalls a process with threads for about 15 ms each time.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < hard:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    any_descriptor = os.open(os.devnull, os.O_RDONLY)
    os.close(fcntl.fcntl(any_descriptor, fcntl.F_DUPFD_CLOEXEC, min(hard, DESCRIPTORS_AT_ONCE) - 1))
    os.close(any_descriptor)


def fork_copies(descriptors: Sequence[int]) -> int:
    """Fork a copy of this process for each descriptor after the first. Return this one's, and close the others.

    A copy will serve another group of workers, so it gets its own session and does not stay a child of this process.
    """
    own = descriptors[0]
    for descriptor in descriptors[1:]:
        if (parent := os.fork()) == 0:
            if os.fork():
                os._exit(0)
            os.setsid()
            own = descriptor
            break
        with suppress(ChildProcessError):  # SIGCHLD is ignored
            os.waitpid(parent, 0)
    for descriptor in descriptors:
        if descriptor != own:
            os.close(descriptor)
    return own


def wait_for_launch(descriptor: int) -> tuple[list[str], list[int]]:
    """Return the arguments and lifelines that the agent sends to a preloaded process. Exit if it sends none."""
    with socket.socket(fileno=descriptor) as channel:
        arguments, lifelines, _flags, _sender = socket.recv_fds(channel, _ARGUMENTS_BYTES_MAX, _LIFELINES_MAX)
    if not arguments:
        raise SystemExit(0)
    return os.fsdecode(arguments).split("\0"), lifelines


def fork_workers(controls: Sequence[Path], lifelines: Sequence[int]) -> tuple[Path, frozenset[int]]:
    """Fork one process per control socket. Return this process's socket and the IDs of its children.

    The processes share the loaded program, which is two thirds of a worker's memory. Each writes its process ID to its
    lifeline, a pipe that stays open until it exits.
    """
    gc.freeze()  # the next collection would write to every object, and each page written to is copied
    gc.set_threshold(*GC_THRESHOLDS)
    gc.enable()
    forked: set[int] = set()
    own = 0
    for number in range(1, len(controls)):
        if (pid := os.fork()) == 0:
            os.setsid()
            own = number
            forked.clear()
            break
        forked.add(pid)
    for number, lifeline in enumerate(lifelines):
        if number == own:
            try:
                os.write(lifeline, str(os.getpid()).encode())
            except BrokenPipeError:
                raise SystemExit("the worker exits, because its agent no longer waits for it to start") from None
        else:
            os.close(lifeline)
    return controls[own], frozenset(forked)


def _has_ended(pid: int) -> bool:
    try:
        ended, status = os.waitpid(pid, os.WNOHANG)
    except ChildProcessError:
        return True  # SIGCHLD is ignored, so the kernel has reaped it
    if ended:
        _LOG.info("worker %d exited with status %d", pid, os.waitstatus_to_exitcode(status))
    return ended != 0


async def reap_children(forked: Set[int]) -> None:
    """Wait for the forked workers to exit, so that they do not remain as zombies."""
    left = set(forked)
    with trio.open_signal_receiver(signal.SIGCHLD) as signals:
        while left:
            left = {pid for pid in left if not _has_ended(pid)}
            if left:
                await anext(signals)
