"""Reports the hosts that gossip declares failed to the proxy workers, which probe their connections to them.

A report closes nothing by itself, because a host's workers keep serving while its agent is down.
"""

import logging
from collections.abc import Callable, Iterable

import trio

from agent.dataplane.control import ProbeHosts
from agent.host.workers.place import CALL_TIMEOUT_S, Worker
from mesh.errors import LimitExceeded, Unreachable

_LOG = logging.getLogger("mesh.supervisor")

ADDRESSES_MAX = 4096  # in one report; connections to further hosts fail by their own timeout
REPORT_INTERVAL_S = 0.5  # a partition fails many hosts, and each report makes a worker look at all its connections


class FailedHosts:
    """A queue of failed hosts' addresses. `workers` returns the current workers."""

    def __init__(self, workers: Callable[[], Iterable[Worker]]) -> None:
        self._workers = workers
        self._hosts: set[tuple[str, str]] = set()
        self._added = trio.Event()

    def add(self, address: str, node: str = "") -> None:
        """Schedule a report of the host with this IP address and node name."""
        if len(self._hosts) < ADDRESSES_MAX:
            self._hosts.add((address, node))
            self._added.set()

    async def run(self) -> None:
        """Send reports until cancelled."""
        while True:
            await self._added.wait()
            self._added = trio.Event()
            addresses, nodes = zip(*sorted(self._hosts), strict=True)
            request = ProbeHosts(addresses=addresses, nodes=nodes)
            self._hosts.clear()
            async with trio.open_nursery() as nursery:
                for worker in self._workers():
                    nursery.start_soon(_report, worker, request)
            await trio.sleep(REPORT_INTERVAL_S)


async def _report(worker: Worker, request: ProbeHosts) -> None:
    try:
        await worker.client.call(request, timeout_s=CALL_TIMEOUT_S)
    except (LimitExceeded, Unreachable) as error:
        _LOG.info("cannot report failed hosts to proxy worker process %d: %s", worker.pid, error)
