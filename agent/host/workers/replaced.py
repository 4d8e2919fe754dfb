"""The workers that have been replaced, and still have connections.

The agent stays connected to each until it exits, to enforce denies on it and to count its traffic. That is a new
control connection, which ends the subscriptions of a serving worker.
"""

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final

import trio

from agent.dataplane.control import Drain, Ping, Pong
from agent.host.workers.control_client import ControlClient, connect
from agent.host.workers.metrics import WorkerMetrics
from agent.host.workers.place import CALL_TIMEOUT_S, HUNG_S, Worker
from agent.host.workers.silent_peers import SilentPeerReports
from agent.system.tasks.polling import poll_until
from mesh.errors import LimitExceeded, Unreachable
from mesh.proxy.workers.retention import DRAIN_S

_LOG = logging.getLogger("mesh.supervisor")

PING_INTERVAL_S: Final = 5.0
RECONNECT_S: Final = 0.2

Follow = Callable[..., Awaitable[None]]  # takes a worker and a `task_status`, and runs until its connection ends


class ReplacedWorkers:
    """The replaced workers of one group. `follow` is started for each of their control connections."""

    def __init__(
        self,
        metrics: WorkerMetrics,
        clock_ahead_s: Callable[[], float],
        follow: Follow,
        silent_peers: SilentPeerReports,
    ) -> None:
        self._silent_peers = silent_peers
        self._metrics = metrics
        self._clock_ahead_s = clock_ahead_s
        self._follow = follow
        self._workers: list[Worker] = []
        self._nursery: trio.Nursery | None = None

    @property
    def workers(self) -> tuple[Worker, ...]:
        return tuple(self._workers)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Watch the workers until cancelled, which leaves them to the next agent."""
        try:
            async with trio.open_nursery() as self._nursery:
                task_status.started()
                await trio.sleep_forever()
        finally:
            self._nursery = None

    async def add(self, worker: Worker) -> None:
        """Watch a worker that has stopped accepting, under a record of its own."""
        if self._nursery is not None:
            own = replace(worker, held=set(), config=None, failure="", is_draining=True)
            await self._nursery.start(self._keep, own)

    async def drain(self, worker: Worker, request: Drain) -> None:
        """Drain a watched worker. If its control connection is down, wait briefly for the request's repetition."""
        await worker.stop_accepting(request)
        with trio.move_on_after(CALL_TIMEOUT_S):
            await poll_until(lambda: worker.unconfirmed is None or worker not in self._workers)
            return
        _LOG.warning("the replaced proxy worker process %d has not confirmed that it is draining", worker.pid)

    async def _keep(self, worker: Worker, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with trio.open_nursery() as nursery:
            if not await self._connect(worker, nursery):
                task_status.started()
                return
            self._workers.append(worker)
            try:
                task_status.started()
                while True:
                    await self._watch(worker)
                    await trio.sleep(RECONNECT_S)
                    if not await self._connect(worker, nursery):
                        break
            finally:
                self._workers.remove(worker)
        if worker.retention is not None:
            _LOG.info("the replaced proxy worker process %d has exited", worker.pid)

    async def _connect(self, worker: Worker, nursery: trio.Nursery) -> bool:
        """Give a worker a new control connection, and return False if it has exited."""
        try:
            client = await connect(worker.path)
        except Unreachable:
            return False
        if client.pid != worker.pid:
            client.close()
            return False
        self._silent_peers.follow(client)
        await nursery.start(client.run)
        await self._ping(worker, client)  # without this first request, a retained worker of level 13 would drain
        worker.client = client  # from here on, other tasks send requests too
        await nursery.start(self._follow, worker)
        if worker.unconfirmed is not None:
            await worker.request_drain(worker.unconfirmed)
        return True

    async def _watch(self, worker: Worker) -> None:
        """Read a worker's status until its control connection ends, and its counters after each closed connection."""
        counted = -1
        while not worker.client.over.is_set():
            connections = worker.connections
            if connections != counted:
                with suppress(LimitExceeded, Unreachable):
                    await worker.statistics()
                    counted = connections
                    await self._metrics.retire(worker.metrics)
                await self._metrics.count(worker)
            with trio.move_on_after(PING_INTERVAL_S):
                await worker.client.over.wait()
            await self._ping(worker, worker.client)

    async def _ping(self, worker: Worker, client: ControlClient) -> None:
        """Update a worker's status. One that hangs is killed, because no deny could be enforced on it."""
        ping = Ping(clock_ahead_s=self._clock_ahead_s(), keeps_replaced=True, reports_silent_peers=True)
        try:
            pong = await client.call(ping, timeout_s=HUNG_S)
        except Unreachable as error:
            if not client.over.is_set():
                worker.kill(str(error))
            client.close()
            return
        if isinstance(pong, Pong):
            worker.pong = pong
            if worker.is_retained and pong.retention is not None and (reason := pong.retention.drain_reason):
                worker.is_retained = False
                worker.store_deadline(DRAIN_S)
                _LOG.warning("the replaced proxy worker process %d is draining: %s", worker.pid, reason)
