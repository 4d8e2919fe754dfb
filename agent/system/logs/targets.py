"""Log targets: standard output, a rotated file and syslog.

Writer threads in `agent.system.logs.lines` call them. A failed write raises OSError, and later lines are still
attempted.
"""

import contextlib
import os
import re
import socket
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Protocol

import msgspec

FILE_NAME = "consul.log"  # used if only a directory is configured; Consul's name, which existing scripts expect
SYSLOG_TAG = "consul"
SYSLOG_BYTES_MAX = 8192  # per message; rsyslog also truncates longer ones
SYSLOG_FACILITIES = {
    name: number
    for number, name in enumerate(
        ("KERN", "USER", "MAIL", "DAEMON", "AUTH", "SYSLOG", "LPR", "NEWS", "UUCP", "CRON", "AUTHPRIV", "FTP")
    )
} | {f"LOCAL{number}": 16 + number for number in range(8)}
_SYSLOG_PATHS = ("/dev/log", "/var/run/syslog", "/var/run/log")


class LogFile(msgspec.Struct, frozen=True, kw_only=True):
    """The path and rotation settings of a log file.

    If `path` ends in `/`, the log is written to `consul.log` in that directory. If `path` is empty, no file is written.
    """

    path: str = ""
    rotate_bytes: int = 0  # 0: no size limit
    rotate_duration_s: float = 86_400.0
    files_max: int = 0  # rotated files to keep; 0 keeps all, -1 keeps none
    mode: int = 0o640  # permissions of a new file


class LogTarget(Protocol):
    """A destination for log lines, used by a single thread. `str(target)` returns its name for error messages."""

    def write(self, lines: Sequence[str]) -> None:
        """Write complete lines. May block. Raises OSError on failure."""

    def close(self) -> None:
        """Close the target. A later write reopens it."""


class Stream:
    """A log target that writes to an open file descriptor, such as standard output, and never closes it."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def __str__(self) -> str:
        return "standard output"

    def write(self, lines: Sequence[str]) -> None:
        """Write the lines to the file descriptor. May block. Raises OSError on failure."""
        _write_all(self._descriptor, b"".join(map(_encode_line, lines)))

    def close(self) -> None:
        """Do nothing: the descriptor stays open for its owner."""


class RotatedFile:
    """A log file that is renamed to `NAME-NANOSECONDS.log` and started afresh when it reaches its size or age limit."""

    def __init__(self, settings: LogFile, unix_time_s: Callable[[], float], *, name: str = "log_file") -> None:
        """Store the settings without opening the file. `name` is the label that precedes its path in error messages."""
        self._name = name
        path = Path(settings.path)
        self._path = path / FILE_NAME if settings.path.endswith("/") else path
        self._settings = settings
        self._unix_time_s = unix_time_s
        self._descriptor = -1
        self._bytes = 0
        self._since_s = 0.0
        self._reopen_requested = False

    def __str__(self) -> str:
        return f"{self._name} {self._path}"

    def reopen(self) -> None:
        """Reopen the file before the next write, in case another program has moved it."""
        self._reopen_requested = True

    def write(self, lines: Sequence[str]) -> None:
        """Append the lines to the log file. Before each line, rotate the file if it is at its size or age limit."""
        if self._reopen_requested:
            self._reopen_requested = False
            self.close()
        if self._descriptor < 0:
            self._open()
        problem: OSError | None = None
        pending = bytearray()
        for line in lines:
            if problem is None and self._is_due(self._bytes + len(pending)):
                self._append(pending)
                pending = bytearray()
                try:
                    self._rotate()
                except OSError as error:
                    problem = error  # do not lose the lines: write them to the current file
            pending += _encode_line(line)
        self._append(pending)
        if problem is not None:
            raise problem

    def _is_due(self, size: int) -> bool:
        limit = self._settings.rotate_bytes
        return 0 < limit <= size or self._unix_time_s() - self._since_s >= self._settings.rotate_duration_s

    def _append(self, data: bytearray) -> None:
        try:
            _write_all(self._descriptor, data)
        except OSError:
            with contextlib.suppress(OSError):  # remove a partially written line
                os.ftruncate(self._descriptor, self._bytes)
            raise
        self._bytes += len(data)

    def _open(self) -> None:
        self._descriptor = os.open(
            self._path, os.O_CREAT | os.O_APPEND | os.O_WRONLY | os.O_CLOEXEC, self._settings.mode
        )
        found = os.fstat(self._descriptor)
        self._bytes = found.st_size
        self._since_s = found.st_mtime if found.st_size else self._unix_time_s()  # the creation time is unknown

    def close(self) -> None:
        """Close the file. A later write reopens it."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def _rotate(self) -> None:
        stamp = int(self._unix_time_s() * 1e9)
        os.rename(self._path, self._path.with_name(f"{self._path.stem}-{stamp}{self._path.suffix or '.log'}"))
        full = self._descriptor
        self._open()
        os.close(full)
        self._prune()

    def _prune(self) -> None:
        most = self._settings.files_max
        if most == 0:
            return
        name = re.compile(rf"{re.escape(self._path.stem)}-\d+{re.escape(self._path.suffix or '.log')}")
        earlier = sorted(one for one in self._path.parent.iterdir() if name.fullmatch(one.name))
        for path in earlier[: max(0, len(earlier) - max(0, most))]:
            path.unlink(missing_ok=True)


class Syslog:
    """A log target for the local syslog socket. Format its lines with `agent.system.logs.lines.SyslogFormatter`.

    Most syslog daemons listen on a datagram socket. If the socket is a stream socket, each message ends with a NUL
    byte.
    """

    def __init__(self) -> None:
        self._socket: socket.socket | None = None

    def __str__(self) -> str:
        return "syslog"

    def write(self, lines: Sequence[str]) -> None:
        """Send each line to the syslog daemon as one message, connecting first if needed. Raises OSError on failure."""
        try:
            if self._socket is None:
                self._socket = _open_socket()
            is_stream = self._socket.type == socket.SOCK_STREAM
            for line in lines:
                data = _encode_line(line)[: SYSLOG_BYTES_MAX - 1]
                self._socket.sendall(data.replace(b"\0", b"") + b"\0" if is_stream else data)
        except OSError:
            self.close()
            raise

    def close(self) -> None:
        """Close the syslog socket. A later write reconnects."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None


def _open_socket() -> socket.socket:
    reason = OSError("no syslog socket was found; check that a syslog daemon is running")
    for path in _SYSLOG_PATHS:
        for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM):
            connection = socket.socket(socket.AF_UNIX, kind)
            try:
                connection.connect(path)
                return connection
            except FileNotFoundError:
                connection.close()
            except OSError as error:  # EPROTOTYPE: the socket has the other type
                connection.close()
                reason = error
    raise reason


def _write_all(descriptor: int, data: bytes | bytearray) -> None:
    """Write all of `data`, continuing after partial writes."""
    view = memoryview(data)
    while view:
        view = view[os.write(descriptor, view) :]


def _encode_line(line: str) -> bytes:
    """Encode a line as UTF-8 with a trailing newline, escaping characters that cannot be encoded."""
    return f"{line}\n".encode("utf-8", "backslashreplace")
