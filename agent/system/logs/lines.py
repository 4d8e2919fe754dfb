"""Log formatting and non-blocking log output.

A terminal paused with Ctrl-S or a stuck log collector must not block the event loop, or gossip would declare the agent
dead. A separate thread therefore writes the log. If it falls too far behind, lines are dropped and counted.
"""

import json
import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from agent.system.logs.journal import JournalFormatter, for_output, is_journal
from agent.system.logs.targets import SYSLOG_FACILITIES, SYSLOG_TAG, LogFile, LogTarget, RotatedFile, Stream, Syslog

_LOG = logging.getLogger("mesh.log")

LINES_MAX = 10_000
FLUSH_S = 1.0  # maximum time to flush at exit, in case the reader is stuck

TRACE = 5
_LEVELS = {
    "TRACE": TRACE,
    "DEBUG": logging.DEBUG,
    "INFO": logging.INFO,
    "WARN": logging.WARNING,
    "ERROR": logging.ERROR,
}
_NAMES = {number: name for name, number in _LEVELS.items()}
_SEVERITIES = {"TRACE": 7, "DEBUG": 6, "INFO": 5, "WARN": 4, "ERROR": 3}  # syslog severities, mapped as in Consul
_CRITICAL = 2


# Messages contain text from other hosts. Escape control characters to prevent forged lines and terminal sequences.
_ESCAPES = {number: f"\\x{number:02x}" for number in (*range(0x20), *range(0x7F, 0xA0))}


def _stamp(record: logging.LogRecord) -> str:
    whole = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
    return f"{whole}.{int(record.msecs):03d}Z"


class TextFormatter(logging.Formatter):
    """A formatter for Consul-style lines: `2026-01-02T03:04:05.678Z [INFO]  component: message`."""

    def format(self, record: logging.LogRecord) -> str:
        level = f"[{_NAMES.get(record.levelno, record.levelname)}]"
        return f"{_stamp(record)} {level:<7} {self.words(record)}"

    def words(self, record: logging.LogRecord) -> str:
        """Format the record without its timestamp and level."""
        text = f"{record.name.removeprefix('mesh.')}: {record.getMessage().translate(_ESCAPES)}"
        return f"{text}\n{self.formatException(record.exc_info)}" if record.exc_info else text


class JsonFormatter(logging.Formatter):
    """A formatter that writes one JSON object per line, with Consul's keys: @level, @message, @module, @timestamp."""

    def format(self, record: logging.LogRecord) -> str:
        fields = {
            "@level": _NAMES.get(record.levelno, record.levelname).lower(),
            "@message": record.getMessage(),
            "@module": record.name.removeprefix("mesh."),
            "@timestamp": _stamp(record),
        }
        if record.exc_info:
            fields["error"] = self.formatException(record.exc_info)
        return json.dumps(fields)


class SyslogFormatter(TextFormatter):
    """A formatter for the local syslog daemon: RFC 3164 without the host name."""

    def __init__(self, facility: str, *, as_json: bool) -> None:
        super().__init__()
        self._facility = SYSLOG_FACILITIES[facility]
        self._words = JsonFormatter().format if as_json else self.words

    def format(self, record: logging.LogRecord) -> str:
        severity = _SEVERITIES.get(_NAMES.get(record.levelno, ""), _CRITICAL)
        stamp = time.strftime("%b %e %H:%M:%S", time.localtime(record.created))
        return f"<{8 * self._facility + severity}>{stamp} {SYSLOG_TAG}[{os.getpid()}]: {self._words(record)}"


class LineWriter:
    """A writer that queues log lines and writes them to a log target in its own thread, so that callers never block.

    If the target fails, the failure is logged once and those lines are lost. The target is tried again for later lines.
    """

    def __init__(self, target: LogTarget, *, notice: Callable[[str], str] = "[{}]".format) -> None:
        """Start the writer thread.

        `notice` is a function that turns a warning about lost lines into a line in the target's format.
        """
        self._notice = notice
        self._target = target
        self._problem = ""
        self._lines: deque[str] = deque()
        self._changed = threading.Condition()
        self._is_idle = True
        self._is_closed = False
        self._dropped = 0
        self._thread = threading.Thread(target=self._run, name="log-writer", daemon=True)
        self._thread.start()

    def write(self, text: str) -> None:
        """Queue `text`, which holds one or more lines. If 10,000 writes are already queued, the text is dropped."""
        with self._changed:
            if len(self._lines) >= LINES_MAX:
                self._dropped += 1
                return
            self._lines.append(text)
            self._is_idle = False
            self._changed.notify_all()

    def close(self) -> None:
        """Wait up to one second for the queued lines to be written, then stop the writer thread."""
        with self._changed:
            self._changed.wait_for(lambda: self._is_idle, timeout=FLUSH_S)
            self._is_closed = True
            self._changed.notify_all()

    def _run(self) -> None:
        while True:
            with self._changed:
                if not self._lines:
                    self._is_idle = True
                    self._changed.notify_all()
                self._changed.wait_for(lambda: self._lines or self._is_closed)
                if not self._lines:
                    break
                lines = list(self._lines)
                self._lines.clear()
                if self._dropped:
                    lines.append(self._notice(f"{self._dropped} log lines were dropped: the reader was too slow"))
                    self._dropped = 0
            self._write_lines(lines)
        self._target.close()

    def _write_lines(self, lines: list[str]) -> None:
        if self._problem:
            lines.insert(0, self._notice(f"log lines may be missing here: {self._problem}"))
        try:
            self._target.write(lines)
        except OSError as error:
            is_new, self._problem = not self._problem, str(error)
            if is_new:
                _LOG.error("%s: %s; log lines are lost until this is fixed", self._target, error)
        else:
            self._problem = ""


class _Handler(logging.Handler):
    def __init__(self, writer: LineWriter, form: logging.Formatter) -> None:
        super().__init__()
        self.setFormatter(form)
        self._writer = writer

    def close(self) -> None:
        self._writer.close()
        super().close()

    def emit(self, record: logging.LogRecord) -> None:
        try:
            self._writer.write(self.format(record))
        except Exception:
            self.handleError(record)


class LogTap(logging.Handler):
    """A logging handler that buffers up to 10,000 formatted lines for one reader, and drops further lines."""

    def __init__(self, level: int, *, as_json: bool) -> None:
        super().__init__(level)
        self.setFormatter(JsonFormatter() if as_json else TextFormatter())
        self._lines: deque[str] = deque()
        self._dropped = 0

    def emit(self, record: logging.LogRecord) -> None:
        if len(self._lines) >= LINES_MAX:
            self._dropped += 1
            return
        self._lines.append(self.format(record))

    def take(self) -> list[str]:
        """Return and remove the lines buffered since the last call."""
        lines = [self._lines.popleft() for _ in range(len(self._lines))]  # other threads append meanwhile
        dropped, self._dropped = self._dropped, 0
        return [*lines, f"[{dropped} log lines were dropped: the reader was too slow]"] if dropped else lines


def log_level(name: str) -> int | None:
    """Return the `logging` level number for a name such as "debug" (in any case), or None if the name is unknown."""
    return _LEVELS.get(name.upper())


@contextmanager
def tapped_log(level: int, *, as_json: bool) -> Iterator[LogTap]:
    """Capture the agent's log while the context is open, and yield the LogTap that buffers the lines.

    The tap receives records at `level` and above, regardless of the agent's own log level.
    """
    logger = logging.getLogger("mesh")
    tap = LogTap(level, as_json=as_json)
    logger.addHandler(tap)
    _update_logger_level(logger)
    try:
        yield tap
    finally:
        logger.removeHandler(tap)
        _update_logger_level(logger)


def change_level(level: str) -> None:
    """Change the agent's log level."""
    logger = logging.getLogger("mesh")
    for handler in logger.handlers:
        if isinstance(handler, _Handler):
            handler.setLevel(_LEVELS[level])
    _update_logger_level(logger)


def _update_logger_level(logger: logging.Logger) -> None:
    """Set the logger's level to the lowest level of its handlers."""
    logger.setLevel(min((handler.level for handler in logger.handlers), default=logging.NOTSET))


class AgentLog:
    """A handle on the agent's log outputs. As in Consul, they always include standard output."""

    def __init__(self, output: LineWriter, file: RotatedFile | None) -> None:
        self._output = output
        self._file = file

    def write(self, text: str) -> None:
        """Print plain text to standard output, in order with the log lines."""
        self._output.write(for_output(text, logging.INFO))

    def reopen(self) -> None:
        """Reopen the log file, for example after logrotate has moved it."""
        if self._file is not None:
            self._file.reopen()


@contextmanager
def agent_log(
    level: str,
    *,
    as_json: bool,
    unix_time_s: Callable[[], float],
    file: LogFile | None = None,
    syslog_facility: str = "",
) -> Iterator[AgentLog]:
    """Write the agent's log to standard output, and optionally to a file and syslog, while the context is open.

    Each output has its own writer thread, so a slow or failing output affects neither the agent nor the other outputs.
    """
    form = JsonFormatter() if as_json else TextFormatter()
    output = LineWriter(Stream(1), notice=lambda text: for_output(f"[{text}]", logging.WARNING))
    rotated = RotatedFile(file, unix_time_s) if file is not None and file.path else None
    handlers = [_Handler(output, JournalFormatter(form) if is_journal(1) else form)]
    if rotated is not None:
        handlers.append(_Handler(LineWriter(rotated), form))
    if syslog_facility:
        handlers.append(_Handler(LineWriter(Syslog()), SyslogFormatter(syslog_facility, as_json=as_json)))
    logger = logging.getLogger("mesh")
    former_level = logger.level
    for handler in handlers:
        handler.setLevel(_LEVELS[level])
        logger.addHandler(handler)
    _update_logger_level(logger)
    try:
        yield AgentLog(output, rotated)
    finally:
        for handler in handlers:
            logger.removeHandler(handler)
        logger.setLevel(former_level)
        for handler in handlers:
            handler.close()
