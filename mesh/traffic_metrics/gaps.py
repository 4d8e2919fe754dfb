"""Gaps in an edge's successful calls. An edge without calls has no error rate, so only its past shows a fault.

Traffic is *steady* if calls have succeeded in every poll of a minute. A job that runs every minute is not.
"""

from typing import Final

import msgspec

from mesh.traffic_metrics.counts import Counts

_STEADY_S: Final = 55.0  # six polls
_LASTING_S: Final = 35.0  # four polls, as for any other symptom
_RESUMED_S: Final = 35.0  # for which the failures of a gap still look like a lasting symptom
_MISSED_CALLS_MIN: Final = 10.0  # a shorter gap may be chance


class Gap(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """The `seconds` since an edge's latest successful call, which was at the Unix time `since_s`.

    `was_steady` describes the traffic before it, and `is_idle` means that no call has been attempted lately.
    `has_resumed` is true shortly after a lasting gap in steady traffic has ended.
    """

    seconds: float = 0.0
    since_s: float = 0.0
    was_steady: bool = False
    is_idle: bool = False
    has_resumed: bool = False

    def __add__(self, other: Gap) -> Gap:
        """Add the gap that another host has. The edge works while it works on any host."""
        latest, earlier = sorted((self, other), key=lambda gap: gap.seconds)
        is_same_stop = earlier.seconds - latest.seconds < _LASTING_S
        return Gap(
            seconds=latest.seconds,
            since_s=latest.since_s,
            was_steady=latest.was_steady or (earlier.was_steady and is_same_stop),
            is_idle=self.is_idle and other.is_idle,
            has_resumed=self.has_resumed or other.has_resumed,
        )

    @property
    def has_stopped(self) -> bool:
        """True if steady traffic has stopped abruptly."""
        return self.was_steady and self.is_idle and self.seconds >= _LASTING_S


class Flow:
    """The latest run of polls in each of which an edge had a successful call. Times are monotonic."""

    __slots__ = ("_began_at", "_calls", "_ended_at", "_has_resumed", "_is_stream")

    def __init__(self) -> None:
        self._began_at = self._ended_at = 0.0
        self._calls = 0
        self._is_stream = self._has_resumed = False

    def add(self, counts: Counts, began_at: float, ended_at: float) -> None:
        """Record a poll for which `has_success` is true."""
        if began_at != self._ended_at:
            self._has_resumed = began_at - self._ended_at >= _LASTING_S / 2 and self._was_steady(began_at)
            self._began_at, self._calls = began_at, 0
        self._ended_at, self._is_stream = ended_at, bool(counts.bytes_received)
        self._calls += counts.requests

    def gap(self, now: float, unix_offset_s: float, *, is_idle: bool) -> Gap:
        """Return the gap at `now`, which is the end of the latest poll."""
        if now == self._ended_at:
            return Gap(has_resumed=self._has_resumed and now - self._began_at < _RESUMED_S)
        since_s = self._ended_at + unix_offset_s
        return Gap(seconds=now - self._ended_at, since_s=since_s, was_steady=self._was_steady(now), is_idle=is_idle)

    def _was_steady(self, now: float) -> bool:
        lasted_s = self._ended_at - self._began_at
        if lasted_s < _STEADY_S:
            return False
        # The calls on a TCP connection cannot be counted.
        return self._is_stream or self._calls / lasted_s * min(now - self._ended_at, _STEADY_S) >= _MISSED_CALLS_MIN


def has_success(protocol: str, counts: Counts) -> bool:
    """Return whether a call has succeeded. A denied TCP connection looks like any other, but receives nothing."""
    if protocol != "http":
        return counts.bytes_received > 0
    return counts.requests > counts.failed + max(counts.refused, counts.denied)
