"""The agent's reaction to network namespaces that appear, disappear or are replaced."""

import logging
from collections.abc import Callable

import trio

from agent.netns.client import BrokerClient
from agent.netns.protocol import Added, Removed
from agent.workers.configurator import Configurator
from agent.workers.socket_table import SocketTable
from mesh.errors import Unreachable

_LOG = logging.getLogger("mesh.supervisor")


class NamespaceFollower:
    """The task that keeps the listening sockets in step with the broker. `reconfigure` requests a `configure`."""

    def __init__(
        self, broker: BrokerClient, sockets: SocketTable, configurator: Configurator, reconfigure: Callable[[], None]
    ) -> None:
        self._broker = broker
        self._sockets = sockets
        self._configurator = configurator
        self._reconfigure = reconfigure
        self._added: set[str] = set()
        self._removed: set[str] = set()
        self._changed = trio.Event()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Follow the broker until cancelled. Start this after the sockets of running workers have been adopted."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self._broker.run, self._record_change)
            task_status.started()
            while True:
                await self._changed.wait()
                async with self._configurator.lock:
                    self._changed = trio.Event()
                    added, removed, self._added, self._removed = self._added, self._removed, set(), set()
                    await self._apply(added, removed)

    def _record_change(self, change: Added | Removed) -> None:
        (self._added if isinstance(change, Added) else self._removed).add(change.namespace)
        self._changed.set()

    async def _apply(self, added: set[str], removed: set[str]) -> None:
        stale = self._configurator.stale
        stale |= self._sockets.in_namespaces(removed)
        for key in self._sockets.in_namespaces(added) - stale:
            try:
                if not await self._sockets.offer(key):
                    stale.add(key)
            except Unreachable as error:
                _LOG.warning("cannot pass a listening socket of the network namespace %s on: %s", key.namespace, error)
        if stale or any(key.namespace in added for key in self._configurator.taken):
            self._reconfigure()
