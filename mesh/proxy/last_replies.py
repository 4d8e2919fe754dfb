"""Detection of a server that has announced a pause instead of responding, without knowing its protocol.

A broker with a memory alarm tells each publisher that it is blocked, and then ignores it. The server has sent the last
bytes, as on an idle connection. But many conversations always come to rest on the same short reply, such as an
acknowledgement. If one rests on a reply of another size, and no other makes progress, its client is still waiting.
"""

from typing import Final

from mesh.proxy.stalls import STALL_S

_USUAL_SHARE: Final = 0.8  # of the samples
_SAMPLES_MIN: Final = 5  # one connection gives so many in a minute
_SAMPLES_MAX: Final = 128  # the latest


class LastReplies:
    """The sizes of the last replies on the connections to one service, sampled at reports."""

    def __init__(self) -> None:
        self._sizes: list[int] = []
        self._usual = 0  # unless the sizes vary
        self._usual_at = 0.0

    def learn(self, sizes: list[int]) -> None:
        """Record the replies that clients were content with, because they have gone on to further exchanges."""
        samples = self._sizes = (self._sizes + sizes)[-_SAMPLES_MAX:]
        median = sorted(samples)[len(samples) // 2]
        self._usual = median if samples.count(median) >= max(_SAMPLES_MIN, _USUAL_SHARE * len(samples)) else 0

    def rests_on(self, size: int, at: float) -> None:
        """Record a connection's last reply, which arrived at the time `at`."""
        if size == self._usual:
            self._usual_at = max(self._usual_at, at)

    def is_notice(self, size: int, now: float) -> bool:
        """Return whether a last reply is unlike the others, and the service has sent no usual one for long."""
        return self._usual not in (0, size) and now - self._usual_at >= STALL_S
