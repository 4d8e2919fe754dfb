"""Log levels in systemd's journal.

The journal reads a line's priority from a prefix such as `<4>`. Mesh's units give the priority `err` to lines without
one, because those are fatal errors and tracebacks.
"""

import logging
import os
import socket
from contextlib import suppress

STREAMS = "/run/systemd/journal/stdout"
_PRIORITIES = {logging.INFO: 6, logging.WARNING: 4, logging.ERROR: 3, logging.CRITICAL: 2}
_DEBUG = 7
_LINE_BYTES_MAX = 48_000  # by default the journal splits a line at 48 KiB, and reads a priority from the rest
_PIECE_CHARACTERS = 4096  # of a longer line; they fit even as escapes


def is_journal(descriptor: int) -> bool:
    """Return whether systemd has connected a descriptor to the journal."""
    with suppress(OSError):
        status = os.fstat(descriptor)
        return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"
    return False


def with_priority(text: str, level: int) -> str:
    """Prefix each line with the priority of a `logging` level. The journal also ends a line at a NUL."""
    prefix = f"<{_PRIORITIES.get(level, _DEBUG)}>"
    lines = text.replace("\0", "\\x00").split("\n")
    return "\n".join(prefix + piece for line in lines for piece in _pieces(line))


def _pieces(line: str) -> list[str]:
    if len(line.encode(errors="backslashreplace")) <= _LINE_BYTES_MAX:
        return [line]
    return [line[start : start + _PIECE_CHARACTERS] for start in range(0, len(line), _PIECE_CHARACTERS)]


def for_output(text: str, level: int, descriptor: int = 1) -> str:
    """Add the priority to a text, if its descriptor leads to the journal."""
    return with_priority(text, level) if is_journal(descriptor) else text


class JournalFormatter(logging.Formatter):
    """A formatter that adds the priority to the lines of another."""

    def __init__(self, form: logging.Formatter) -> None:
        super().__init__()
        self._form = form

    def format(self, record: logging.LogRecord) -> str:
        return with_priority(self._form.format(record), record.levelno)


class WorkerWarnings(logging.Handler):
    """A handler that copies a worker's warnings to the journal. Raises OSError if it cannot connect.

    It never blocks, and drops a copy if the journal is stalled. The socket is a stream, because a confined worker could
    use a datagram socket to reach other addresses.
    """

    def __init__(self, form: logging.Formatter, path: str = STREAMS) -> None:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as stream:
            stream.connect(path)
            # The identifier, no unit, daemon.warning, prefixes on, and three kinds of forwarding off.
            stream.sendall(b"mesh-worker\n\n28\n1\n0\n0\n0\n")
            self._stream = stream.dup()
        super().__init__(logging.WARNING)
        self._line_end = b""  # for a copy that was cut; the journal ignores an empty line
        self.setFormatter(JournalFormatter(form))

    def emit(self, record: logging.LogRecord) -> None:
        with suppress(Exception):  # the worker's own log has the record, or the reason why it cannot be formatted
            data = self._line_end + f"{self.format(record)}\n".encode(errors="backslashreplace")
            self._line_end = b"\n" if self._stream.send(data) < len(data) else b""

    def close(self) -> None:
        self._stream.close()
        super().close()


def worker_handlers(form: logging.Formatter) -> list[logging.Handler]:
    """Return a worker's log handlers: one for standard error, and under systemd one for the journal."""
    handlers: list[logging.Handler] = [logging.StreamHandler()]
    handlers[0].setFormatter(JournalFormatter(form) if is_journal(2) else form)
    if "JOURNAL_STREAM" in os.environ and not is_journal(2):
        with suppress(OSError):
            handlers.append(WorkerWarnings(form))
    return handlers
