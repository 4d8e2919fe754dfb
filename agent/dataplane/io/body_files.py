"""The temporary files of buffered request bodies.

One thread makes all system calls, in order, so that a slow disk never stalls the reactor. The files have no names, so
nothing remains even if the worker is killed.

A namespace may use only as many bytes and files as remain free. One namespace therefore gets at most half of each
limit, and leaves room for the others.
"""

import errno
import os
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import IO, Final

from agent.system.sandbox.client import open_path
from agent.system.sandbox.helper import TEMPORARY
from mesh.filters.forwarding.buffer import BodyFile, BodyStore

STORED_BYTES_MAX: Final = 4 << 30  # of one worker
FILES_MAX: Final = 4096
FREE_BYTES_MIN: Final = 1 << 30  # or a tenth of a smaller file system, which may also hold a server's Raft log
QUEUED_BYTES_HIGH: Final = 16 << 20  # above this, each upload pauses until its write has finished
POLL_S: Final = 0.001  # only while the thread has work

Done = Callable[[bytes | None], None]


class _Share:
    """The usage of one namespace."""

    def __init__(self, namespace: str) -> None:
        self.namespace = namespace
        self.stored_bytes = 0
        self.files = 0


class BodyFiles(BodyStore):
    """The files of one worker. They are in `directory`, or else in the system's temporary directory."""

    def __init__(self, call_later: Callable[[float, Callable[[], None]], None], warn: Callable[[str], None]) -> None:
        self.directory = ""
        self.stored_bytes = 0
        self.queued_bytes = 0
        self.files = 0
        self.shares: dict[str, _Share] = {}  # of the namespaces that have files
        self._call_later = call_later
        self._warn = warn
        self._thread = ThreadPoolExecutor(1, "body-files")  # it starts with the first job
        self._jobs: deque[tuple[Future[bytes], Done]] = deque()  # at most three for each file

    @property
    def is_busy(self) -> bool:
        return self.queued_bytes > QUEUED_BYTES_HIGH

    def has_room(self, namespace: str, size_bytes: int) -> bool:
        share = self.shares.get(namespace) or _Share(namespace)
        return share.files < FILES_MAX - self.files and self.has_bytes(share, size_bytes)

    def has_bytes(self, share: _Share, size_bytes: int) -> bool:
        """Return whether a namespace may store this many further bytes."""
        return share.stored_bytes + size_bytes <= STORED_BYTES_MAX - self.stored_bytes - size_bytes

    def open(self, namespace: str) -> BodyFile:
        is_admitted = self.has_room(namespace, 0)
        share = self.shares.setdefault(namespace, _Share(namespace))
        share.files += 1
        self.files += 1
        return _File(self, share, is_admitted=is_admitted)

    def run(self, work: Callable[[], bytes], done: Done) -> None:
        """Run `work` in the thread. `done` gets its result in a later turn, or None if it raises OSError."""
        if not self._jobs:
            self._call_later(POLL_S, self._poll)
        self._jobs.append((self._thread.submit(work), done))

    def _poll(self) -> None:
        while self._jobs and self._jobs[0][0].done():
            finished, done = self._jobs.popleft()
            result: bytes | None = None
            try:
                result = finished.result()
            except OSError as error:
                self._warn(f"a request body cannot be buffered in {self.directory or 'TMPDIR'}: {error.strerror}")
            self._call_later(0.0, partial(done, result))
        if self._jobs:
            self._call_later(POLL_S, self._poll)


class _File(BodyFile):
    """One file. Only the thread uses `_file`."""

    def __init__(self, store: BodyFiles, share: _Share, *, is_admitted: bool) -> None:
        self._store = store
        self._share = share
        self._is_admitted = is_admitted
        self._is_closed = False
        self._size_bytes = 0
        self._file: IO[bytes] | None = None

    def append(self, data: bytes, done: Done) -> None:
        store, share = self._store, self._share
        if not self._is_admitted or not store.has_bytes(share, len(data)):
            store.run(partial(_reject, share.namespace), partial(self._finished, 0, done))
            return
        self._size_bytes += len(data)
        share.stored_bytes += len(data)
        store.stored_bytes += len(data)
        store.queued_bytes += len(data)
        store.run(partial(self._write, data, share.stored_bytes), partial(self._finished, len(data), done))

    def read(self, offset: int, count: int, done: Done) -> None:
        self._store.run(partial(self._read, offset, count), partial(self._finished, 0, done))

    def close(self) -> None:
        self._is_closed = True
        self._store.run(self._close, self._released)

    def _finished(self, queued_bytes: int, done: Done, result: bytes | None) -> None:
        self._store.queued_bytes -= queued_bytes
        if not self._is_closed:
            done(result)

    def _released(self, _result: bytes | None) -> None:
        self._store.stored_bytes -= self._size_bytes
        self._store.files -= 1
        self._share.stored_bytes -= self._size_bytes
        self._share.files -= 1
        if not self._share.files:
            del self._store.shares[self._share.namespace]

    def _write(self, data: bytes, share_bytes: int) -> bytes:
        file = self._file
        if file is None:
            file = self._file = os.fdopen(open_path(TEMPORARY, self._store.directory), "r+b", buffering=0)
        disk = os.fstatvfs(file.fileno())
        reserve_bytes = min(FREE_BYTES_MIN, disk.f_blocks * disk.f_frsize // 10)
        if disk.f_bavail * disk.f_frsize < reserve_bytes + share_bytes or file.write(data) < len(data):
            raise OSError(errno.ENOSPC, "the disk is nearly full")
        return b""

    def _read(self, offset: int, count: int) -> bytes:
        assert self._file is not None
        return os.pread(self._file.fileno(), count, offset)

    def _close(self) -> bytes:
        if self._file is not None:
            self._file.close()
        return b""


def _reject(namespace: str) -> bytes:
    limits = f"{STORED_BYTES_MAX >> 30} GiB or {FILES_MAX} files"
    raise OSError(errno.EDQUOT, f"the namespace {namespace} has used its share of the worker's {limits}")
