"""Rate limiting for log messages that remote peers can trigger, so that a flood cannot fill the disk."""

import logging
import math

import trio

AGAIN_S = 10.0
KINDS_MAX = 64  # a safeguard only: kinds are constants and never come from a peer


class RepeatedLog:
    """A logger that writes each kind of message at most once every 10 seconds, with a count of the suppressed ones."""

    def __init__(self, logger: logging.Logger) -> None:
        self._logger = logger
        self._logged_at: dict[str, float] = {}
        self._held_back: dict[str, int] = {}

    def log(self, kind: str, level: int, text: str, *values: object) -> None:
        """Log `text % values`, unless a message of the same `kind` was logged within the last 10 seconds."""
        if not self._logger.isEnabledFor(level):
            return
        if kind not in self._logged_at and len(self._logged_at) >= KINDS_MAX:
            kind = ""
        now = trio.current_time()
        if now - self._logged_at.get(kind, -math.inf) < AGAIN_S:
            self._held_back[kind] = self._held_back.get(kind, 0) + 1
            return
        self._logged_at[kind] = now
        more = self._held_back.pop(kind, 0)
        suffix = f" (and {more} more like it)" if more else ""
        self._logger.log(level, text + "%s", *values, suffix)

    def warning(self, kind: str, text: str, *values: object) -> None:
        """Log the warning `text % values`, unless a message of the same `kind` was logged in the last 10 seconds."""
        self.log(kind, logging.WARNING, text, *values)
