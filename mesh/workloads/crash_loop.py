"""Crash loops. A restart policy replaces a crashed run so quickly that no check finds the container down."""

from typing import Final

import msgspec

CRASHES_MIN: Final = 3
STABLE_S: Final = 600.0  # without a crash, which ends a loop


class CrashLoop(msgspec.Struct, frozen=True, kw_only=True):
    """A container's crashes since it was last stable. `last_at` is a Unix time."""

    count: int = 0
    last_at: float = 0.0

    def after_crash(self, now: float) -> CrashLoop:
        return CrashLoop(count=self._count_at(now) + 1, last_at=now)

    def is_ongoing(self, now: float) -> bool:
        return self._count_at(now) >= CRASHES_MIN

    def _count_at(self, now: float) -> int:
        return self.count if abs(now - self.last_at) < STABLE_S else 0  # the clock may have been set back
