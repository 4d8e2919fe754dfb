"""Linux system calls that some builds of Python lack, such as conda-forge's, which the packages contain.

Each function raises OSError if the call fails or the system does not have it.
"""

import errno
import os
import signal
import sys
from functools import cache

_MFD_CLOEXEC = 1
_UNSYNCHRONISED = 5  # TIME_ERROR of adjtimex(2)
_TIMEX_BYTES = 256  # larger than struct timex; a zeroed struct only reads the clock's state
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434  # on every architecture; glibc has functions for them only since 2.36


def memfd_create(name: str) -> int:
    """Create an anonymous file in memory, which child processes do not inherit."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, _MFD_CLOEXEC)
    return call_libc("memfd_create", name.encode(), _MFD_CLOEXEC)


def pidfd_open(pid: int) -> int:
    """Return a descriptor that refers to a process, and becomes readable when the process exits."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    return call_libc("syscall", _PIDFD_OPEN, pid, 0)


def pidfd_send_signal(descriptor: int, number: int) -> None:
    if hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(descriptor, number)
    else:
        call_libc("syscall", _PIDFD_SEND_SIGNAL, descriptor, number, 0, 0)


def is_clock_synchronized() -> bool:
    """Return whether NTP or the like keeps the clock, or True if a sandbox forbids the call."""
    try:
        return call_libc("adjtimex", bytearray(_TIMEX_BYTES)) != _UNSYNCHRONISED
    except OSError:
        return True


def call_libc(name: str, *arguments: int | bytes | bytearray) -> int:
    """Call a function of the C library that returns -1 on failure. It may write to a bytearray."""
    import ctypes  # only here, since most builds do not need it

    function = getattr(_libc(), name, None) if sys.platform == "linux" else None
    if function is None:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    def converted(value: int | bytes | bytearray) -> object:
        if isinstance(value, bytearray):
            return (ctypes.c_char * len(value)).from_buffer(value)
        return ctypes.c_long(value) if isinstance(value, int) else value

    result: int = function(*map(converted, arguments))
    if result < 0:
        raise OSError(code := ctypes.get_errno(), os.strerror(code))
    return result


@cache
def _libc() -> object:
    import ctypes

    return ctypes.CDLL(None, use_errno=True)
