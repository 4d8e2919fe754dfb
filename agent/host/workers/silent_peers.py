"""Receives the silent peers that the proxy workers report, and returns the lost ones (`mesh.proxy.health.lost_peers`).

A worker repeats its report every second, so neither a report nor a decision needs a retry. A worker of level 13
reports nothing, and so never gets a request that it does not know.
"""

import logging
from collections.abc import Awaitable, Callable, Collection, Set
from functools import partial

import trio

from agent.dataplane.control import AbandonPeers, SilentPeers
from agent.host.workers.control_client import ControlClient
from agent.host.workers.place import CALL_TIMEOUT_S
from mesh.errors import LimitExceeded, Unreachable
from mesh.proxy.health.lost_peers import SilentPeer

_LOG = logging.getLogger("mesh.supervisor")


class SilentPeerReports:
    """The latest report of each of a host's workers."""

    def __init__(self) -> None:
        self._reports: dict[ControlClient, tuple[SilentPeer, ...]] = {}
        self._received = trio.Event()

    def follow(self, client: ControlClient) -> None:
        """Accept the reports on a control connection. They begin after a `Ping` with `reports_silent_peers`."""
        client.on_silent_peers = partial(self._receive, client)

    def _receive(self, client: ControlClient, report: SilentPeers) -> None:
        self._reports[client] = report.peers
        self._received.set()

    async def run(self, find_lost: Callable[[Collection[SilentPeer]], Awaitable[Set[SilentPeer]]]) -> None:
        """Decide on the reports until cancelled."""
        while True:
            await self._received.wait()
            reports, self._reports, self._received = self._reports, {}, trio.Event()
            lost = await find_lost({peer for peers in reports.values() for peer in peers})
            async with trio.open_nursery() as nursery:
                for client, peers in reports.items():
                    if own := tuple(peer for peer in peers if peer in lost):
                        nursery.start_soon(_abandon, client, own)


async def _abandon(client: ControlClient, peers: tuple[SilentPeer, ...]) -> None:
    try:
        await client.call(AbandonPeers(peers=peers), timeout_s=CALL_TIMEOUT_S)
    except (LimitExceeded, Unreachable) as error:
        _LOG.info("cannot report lost peers to proxy worker process %d: %s", client.pid, error)
