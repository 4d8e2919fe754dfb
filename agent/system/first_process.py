"""A minimal init for an agent that runs as PID 1 in a container.

PID 1 must reap orphaned processes, and its exit ends all other processes. The agent therefore runs in a child. If that
child is killed, PID 1 restarts it while the workers keep serving.
"""

import os
import signal
import sys
import time

_SI_KERNEL = 0x80  # from <asm-generic/siginfo.h>; Ctrl-C has this code and reaches the child directly
STEADY_S = 60.0  # an agent killed sooner is left to the container runtime, which restarts with backoff
_STOPS = frozenset((signal.SIGTERM, signal.SIGINT, signal.SIGQUIT))


def leave_to_child() -> None:
    """If this process is PID 1, fork so that the agent runs in a child process. Otherwise do nothing.

    After a fork, only the child returns. The parent forwards signals, reaps orphans and exits with the child's status.
    If the child is killed unexpectedly after running for at least 60 s, the parent forks a new one. Call this before
    starting any threads.
    """
    if os.getpid() != 1:
        return
    awaited = signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}
    before = signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    while True:
        started = time.monotonic()
        child = os.fork()
        if child == 0:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
            return
        status, is_wanted = _supervise_child(child, awaited)
        if status >= 0 or is_wanted or time.monotonic() - started < STEADY_S:
            os._exit(status if status >= 0 else 128 - status)  # as shells report a signal
        print(f"mesh agent: ended by signal {-status}; starting it again", file=sys.stderr, flush=True)


def _supervise_child(child: int, awaited: set[signal.Signals]) -> tuple[int, bool]:
    """Forward signals to the child until it exits. Return its exit code and whether a stop was requested.

    A negative exit code is the number of the signal that killed the child.
    """
    is_wanted = False
    while True:
        received = signal.sigwaitinfo(awaited)
        if received.si_signo == signal.SIGCHLD:
            status = _reap_children(child)
            if status is not None:
                return status, is_wanted
        else:
            is_wanted = is_wanted or received.si_signo in _STOPS
            if received.si_code != _SI_KERNEL:
                os.kill(child, received.si_signo)


def _reap_children(child: int) -> int | None:
    """Reap all exited processes. Return the exit code of `child` if it was among them, else None."""
    found = None
    while True:
        try:
            pid, status = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return found
        if pid == 0:
            return found
        if pid == child:
            found = os.waitstatus_to_exitcode(status)
