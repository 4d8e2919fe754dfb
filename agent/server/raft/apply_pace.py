"""The number of log entries that the driver applies in one step, chosen so that a step takes about 10 ms.

Entries differ in cost a hundredfold. A fixed count would let the replay of a log after a restart delay heartbeats.
"""

from typing import Final

STEP_S: Final = 0.01
_FIRST_COUNT: Final = 16


class ApplyPace:
    """The size of the next batch, `count`, which adapts to the time that earlier batches took."""

    def __init__(self, count_max: int) -> None:
        self._count_max = count_max
        self.count = min(_FIRST_COUNT, count_max)

    def note(self, applied: int, took_s: float) -> None:
        """Shrink the batch after a slow step, and double it after a fast one that was full."""
        if took_s > STEP_S:
            self.count = max(1, int(applied * STEP_S / took_s))
        elif applied >= self.count and took_s < STEP_S / 2:
            self.count = min(2 * self.count, self._count_max)
