"""The connections that wait for a silent peer, until the agent finds that peer lost (`mesh.proxy.lost_peers`)."""

from typing import Final

from agent.dataplane.io.connection import Connection
from agent.dataplane.io.reactor import Reactor
from mesh.proxy.lost_peers import SilentPeer

PEERS_MAX: Final = 4096  # in one report


def review_silent_peers(reactor: Reactor, lost: tuple[SilentPeer, ...]) -> tuple[SilentPeer, ...]:
    """Close the connections to the `lost` peers that are still silent, and return the other silent peers."""
    if not reactor.has_silent_peers:
        return ()
    reactor.refresh()
    abandoned = frozenset(lost)
    waiting: set[SilentPeer] = set()
    for handler in reactor.handlers():
        if isinstance(handler, Connection) and not handler.closed:
            peer = handler.silent_peer()
            if peer is not None and peer in abandoned:
                handler.abandon_peer()
            elif peer is not None and len(waiting) < PEERS_MAX:
                waiting.add(peer)
            elif abandoned:
                handler.leave_lost_instance(abandoned)
    reactor.has_silent_peers = len(waiting) > 0
    return tuple(waiting)
