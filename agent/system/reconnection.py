"""The order in which an agent of a large cluster returns to the servers after an outage.

Its subscription stream goes first, and waits in a server's queue (`agent.common.rpc.intake`). Long polls and periodic
syncs wait until that stream has resumed, so the server's pace applies to them too. Writes and the requests of API
callers never wait here.

An agent tries another server after 5 s if this one is still starting, and otherwise after at most 35 s. Once admitted,
it presents a digest of each result, and receives only those that differ. Its calls then go to the same server.
"""

import math
from collections.abc import Callable
from typing import Final

import trio

SMALL_CLUSTER_MAX: Final = 128  # servers can serve this many agents concurrently
HOLD_S: Final = 60.0  # the stream may need the result of a poll, such as a new CA root


class Reconnection:
    """A hold on an agent's background calls. It has no effect until `cluster_size` is set and reports a large one."""

    def __init__(self) -> None:
        self.cluster_size: Callable[[], int] = lambda: 1
        self._until = -math.inf
        self._released = trio.Event()

    @property
    def is_paced(self) -> bool:
        """True if the cluster is so large that its agents must take turns."""
        return self.cluster_size() > SMALL_CLUSTER_MAX

    def is_held(self) -> bool:
        """Return whether background calls should wait."""
        return trio.current_time() < self._until

    def hold(self) -> None:
        """Make background calls wait, because the agent has no stream."""
        if self.is_paced:
            self._until = trio.current_time() + HOLD_S

    def release(self) -> None:
        """Let background calls continue."""
        self._until = -math.inf
        self._released.set()
        self._released = trio.Event()

    async def wait(self) -> None:
        """Wait until a background call may start. A further `hold` does not extend this wait."""
        if self.is_held():
            with trio.move_on_at(self._until):
                await self._released.wait()
