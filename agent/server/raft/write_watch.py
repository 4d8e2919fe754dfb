"""Diagnosis of an overdue write to the Raft log, which a lack of CPU time causes as well as a slow disk."""

import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final

_DISK: Final = "it is waiting for the disk, so check the disk of the data directory"
_CPU: Final = "it is not waiting for the disk, so check the host's load, swapping and CPU limit"
_EITHER: Final = "check the host's load and the disk of the data directory"


class WriteWatch:
    """A record of the thread that is writing to the Raft log."""

    def __init__(self) -> None:
        self._thread_id = 0

    def run[Result](self, write: Callable[[], Result]) -> Result:
        """Call `write` in the current thread."""
        self._thread_id = threading.get_native_id()
        try:
            return write()
        finally:
            self._thread_id = 0

    def diagnosis(self) -> str:
        """Return what delays the write in flight, as advice for the operator."""
        thread_id = self._thread_id
        if not thread_id:  # the write has not started yet, or its end has not been noticed
            return _CPU
        try:
            state = Path(f"/proc/self/task/{thread_id}/stat").read_text().rpartition(")")[2].split()[0]
        except OSError:
            return _EITHER
        # A sleeping thread may be waiting for the GIL, or for a file system that runs in user space.
        return {"D": _DISK, "R": _CPU}.get(state, _EITHER)
