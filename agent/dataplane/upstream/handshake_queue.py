"""The limit on concurrent TLS handshakes with one endpoint.

A server's handshake timeout begins when it accepts a connection. The rest of a burst therefore waits here, unconnected.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

HANDSHAKES_MAX: Final = 256  # about a second of work, and enough for 1,000 a second over a round trip of 100 ms


class HandshakeQueue:
    """The connections that wait for their turn, oldest first. The worker's capacity limits their number."""

    __slots__ = ("_running", "waiting")

    def __init__(self) -> None:
        self._running = 0
        self.waiting: dict[object, Callable[[], None]] = OrderedDict()  # a plain dict is slow to find its first item

    def take_turn(self) -> bool:
        """Count a handshake if it may begin now. Otherwise return False, and the connection enters `waiting`."""
        if self._running >= HANDSHAKES_MAX:
            return False
        self._running += 1
        return True

    def leave(self, connection: object) -> None:
        """Remove a connection. If it has had its turn, start the next one."""
        if not self.waiting:
            self._running -= 1
        elif self.waiting.pop(connection, None) is None:
            self.waiting.pop(next(iter(self.waiting)))()
