"""The background tasks that watch all connections of one server, instead of one task per connection."""

import trio

from agent.common.http.arrivals import IdlePoller
from agent.common.http.deadlines import Deadlines
from agent.common.http.departures import Departures


class Watchers:
    """A server's watchers for new requests, deadlines and disconnects. Call `run`, then `close`."""

    def __init__(self) -> None:
        self.arrivals = IdlePoller()
        self.deadlines = Deadlines()
        self.departures = Departures()

    async def run(self) -> None:
        """Run all watchers until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.arrivals.run)
            nursery.start_soon(self.deadlines.run)
            nursery.start_soon(self.departures.run)

    def close(self) -> None:
        """Close the pollers. Call it after all connections have ended."""
        self.arrivals.close()
        self.departures.close()
