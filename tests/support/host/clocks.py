"""The simulated clock of all tests, which jumps only while the test's sockets and threads are idle.

Trio's own clock jumps as soon as all tasks wait, even if the kernel is still carrying bytes to one of them, or a thread
is computing its result. A timeout then fires or not, depending on the machine's load. This clock waits for both in real
time, and so does `wait_all_tasks_blocked` under it. It does not see other processes: use `mock_clock` with those.
"""

import gc
import math
import select
import threading
import time
from contextlib import suppress

import trio.testing
from trio._core._run import GLOBAL_RUN_CONTEXT

from tests.support.host.deadlines import DEADLINE_S
from tests.support.host.socket_activity import socket_activity

_POLL_MS = 1


def simulated_clock(*, autojump: bool = True) -> trio.testing.MockClock:
    """Return a clock that watches the sockets and threads that are created from now on."""
    gc.collect()  # an earlier test's socket must not close later, and leave its number to one of this test
    gc.freeze()  # keeps the next collection short
    clock = trio.testing.MockClock(autojump_threshold=0 if autojump else math.inf)
    sleep_time, sockets = clock.deadline_to_sleep_time, socket_activity()
    earlier_threads, earlier_descriptors = set(threading.enumerate()), sockets.descriptors()

    def is_busy() -> bool:
        # Trio reuses the threads of earlier tests.
        ignored = {threading.current_thread()} if trio.testing.active_thread_count() else earlier_threads
        before = _thread_states(ignored)
        if any(state in b"RD" for state, _ in before) or sockets.is_busy(sockets.descriptors() - earlier_descriptors):
            return True
        return bool(before) and _thread_states(ignored) != before  # one may have woken another meanwhile

    def sleep_time_once_idle(deadline: float) -> float:
        """Return how long Trio may sleep. Trio polls its descriptors after this, and jumps only if none is ready."""
        events = select.poll()
        events.register(GLOBAL_RUN_CONTEXT.runner.io_manager._epoll, select.POLLIN)
        gives_up_at, wait_ms = time.monotonic() + DEADLINE_S, 0
        while sleep_time(deadline) and not events.poll(wait_ms) and is_busy():
            assert time.monotonic() < gives_up_at, "a socket or a thread stays busy, so the simulated clock cannot jump"
            wait_ms = _POLL_MS
        return sleep_time(deadline)

    clock.deadline_to_sleep_time = sleep_time_once_idle  # Trio jumps only with its own class, and forbids subclasses
    return clock


def _thread_states(ignored: set[threading.Thread]) -> list[tuple[bytes, bytes]]:
    """Return each thread's state and context switches. Reading releases the GIL, which wakes a thread that needs it."""
    states = []
    for thread in threading.enumerate():
        if thread not in ignored:
            with suppress(OSError), open(f"/proc/self/task/{thread.native_id}/status", "rb", buffering=0) as file:
                status = file.read()
                states.append((status.partition(b"State:\t")[2][:1], status.partition(b"_ctxt_switches")[2]))
    return states
