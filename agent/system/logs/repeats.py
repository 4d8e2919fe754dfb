"""Limits for repeated log messages, so that neither a flood from peers nor a lasting problem fills the disk."""

import logging
import math
from collections.abc import Hashable, Iterable

import trio

AGAIN_S = 10.0
RESTART_S = 30.0  # an outage that ends sooner is taken for a restart
KINDS_MAX = 64  # a safeguard only: kinds are constants and never come from a peer


class RepeatedLog:
    """A logger that writes each kind of message at most `burst` times in 10 seconds, and counts the suppressed ones."""

    def __init__(self, logger: logging.Logger, burst: int = 1) -> None:
        self._burst = burst
        self._left: dict[str, int] = {}
        self._logger = logger
        self._logged_at: dict[str, float] = {}
        self._held_back: dict[str, int] = {}

    def log(self, kind: str, level: int, text: str, *values: object) -> None:
        """Log `text % values`, unless its `kind` has reached the limit."""
        if not self._logger.isEnabledFor(level):
            return
        if kind not in self._logged_at and len(self._logged_at) >= KINDS_MAX:
            kind = ""
        now = trio.current_time()
        if now - self._logged_at.get(kind, -math.inf) >= AGAIN_S:
            self._logged_at[kind], self._left[kind] = now, self._burst
        if not self._left[kind]:
            self._held_back[kind] = self._held_back.get(kind, 0) + 1
            return
        self._left[kind] -= 1
        more = self._held_back.pop(kind, 0)
        suffix = f" (and {more} more like it)" if more else ""
        self._logger.log(level, text + "%s", *values, suffix)

    def warning(self, kind: str, text: str, *values: object) -> None:
        """Log the warning `text % values`, unless its `kind` has reached the limit."""
        self.log(kind, logging.WARNING, text, *values)


class OnceLog:
    """A logger that writes the message about each problem once, until the problem has ended."""

    def __init__(self, logger: logging.Logger) -> None:
        self._logger = logger
        self._logged: set[Hashable] = set()

    def log(self, problem: Hashable, level: int, text: str, *values: object) -> None:
        """Log `text % values`, unless `problem` has been logged."""
        if problem not in self._logged:
            self._logged.add(problem)
            self._logger.log(level, text, *values)

    def warn_of(self, problems: Iterable[str]) -> None:
        """Log a warning for each new one of the current problems. All others have ended."""
        current = list(problems)
        self._logged.intersection_update(current)
        for problem in current:
            self.log(problem, logging.WARNING, "%s", problem)


class OutageLog:
    """A logger for failures that a process's stop or restart can cause. They get `level` once they outlast that."""

    def __init__(self, logger: logging.Logger, level: int = logging.WARNING) -> None:
        self._logger, self._level = logger, level
        self._since = math.inf
        self._logged = logging.NOTSET, ""

    def fail(self, text: str) -> None:
        """Log a failure, unless its text and level are those of the previous one."""
        now = trio.current_time()
        self._since = min(self._since, now)
        level = self._level if now - self._since >= RESTART_S else logging.INFO
        if (level, text) != self._logged:
            self._logged = level, text
            self._logger.log(level, "%s", text)

    def end(self) -> None:
        """Record a success."""
        self._since, self._logged = math.inf, (logging.NOTSET, "")
