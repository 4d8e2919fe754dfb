"""Enforcement of the current rules on replaced workers, which accept no configuration.

The agent reads a worker's connections page by page, and responds to each page with those to close
(`mesh.proxyconfig.access.reauthorization`). It does so when it first has both the worker and a configuration, after a
change that concerns the worker's listeners, and when the worker reports a new call. Otherwise it does nothing.
"""

import logging
import time
import weakref
from collections.abc import Callable

import trio

from agent.dataplane.control import Ack, CloseConnections, ConnectionsReply, ListConnections
from agent.host.workers.place import HUNG_S, Worker
from mesh.errors import Unreachable
from mesh.proxy.sidecar_config import WorkerConfig
lazy from mesh.proxyconfig.access.reauthorization import Reauthorization  # only an upgrade replaces workers

_LOG = logging.getLogger("mesh.supervisor")

REST_FACTOR = 4  # reviews for new calls take at most a fifth of the time


class Enforcer:
    """The component that reviews the replaced workers of one group. `clock_ahead_s` is as in `WorkerSupervisor`."""

    def __init__(self, clock_ahead_s: Callable[[], float]) -> None:
        self._clock_ahead_s = clock_ahead_s
        self._config: WorkerConfig | None = None
        self._reviewers: set[_Reviewer] = set()
        self._interrupted: weakref.WeakSet[Worker] = weakref.WeakSet()  # the end of a connection cut their last review

    async def apply(self, config: WorkerConfig) -> None:
        """Enforce `config` on all replaced workers. Return when each has closed what it denies, or was killed."""
        self._config = config
        async with trio.open_nursery() as nursery:
            for reviewer in self._reviewers:
                nursery.start_soon(reviewer.review)

    async def follow(self, worker: Worker, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Enforce the rules on a draining worker until its control connection closes."""
        reviewer = _Reviewer(
            worker, self._interrupted, lambda: self._config, lambda: time.time() + self._clock_ahead_s()
        )
        self._reviewers.add(reviewer)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(reviewer.follow_new_calls)
                task_status.started()
                await worker.client.over.wait()
                nursery.cancel_scope.cancel()
        finally:
            self._reviewers.discard(reviewer)


class _Reviewer:
    """The reviews of one worker, one at a time."""

    def __init__(
        self,
        worker: Worker,
        interrupted: weakref.WeakSet[Worker],
        config: Callable[[], WorkerConfig | None],
        now_s: Callable[[], float],
    ) -> None:
        self._worker = worker
        self._interrupted = interrupted
        self._config = config
        self._now_s = now_s
        self._core = Reauthorization()
        self._lock = trio.Lock()
        self._is_due = True  # whatever the configuration is
        self._admitted = trio.Event()
        worker.client.on_admitted = self._note_admitted

    def _note_admitted(self) -> None:
        self._is_due = True
        self._admitted.set()

    async def follow_new_calls(self) -> None:
        while True:
            self._admitted, began = trio.Event(), trio.current_time()
            await self.review()
            await trio.sleep(REST_FACTOR * (trio.current_time() - began))
            await self._admitted.wait()

    async def review(self) -> None:
        """Review the worker if that is needed. If the review fails, kill it, so that no denied connection stays."""
        async with self._lock:
            worker, client, config = self._worker, self._worker.client, self._config()
            if config is None or client.over.is_set():
                return
            try:
                if self._is_due or self._core.is_affected_by(config):
                    await self._read_pages(config)
                    self._interrupted.discard(worker)
            except Unreachable as error:
                if client.over.is_set() and worker not in self._interrupted:
                    self._interrupted.add(worker)  # it has exited, or is reviewed again after a reconnect
                elif not worker.is_released:
                    worker.kill(f"it was replaced, and the current rules cannot be enforced on it: {error}")
            except Exception as error:  # a bug, which must not stop the agent at each start
                _LOG.exception("cannot review the connections of the replaced proxy worker process %d", worker.pid)
                worker.kill(f"it was replaced, and the current rules cannot be enforced on it: {error!r}")
            except trio.Cancelled:
                self._note_admitted()  # `follow_new_calls` repeats it
                raise

    async def _read_pages(self, config: WorkerConfig) -> None:
        client, claims = self._worker.client, self._core.begin(config)
        self._is_due, continues, has_more = False, False, True
        while has_more:
            reply = await client.call(ListConnections(continues=continues, claims=claims), timeout_s=HUNG_S)
            if not isinstance(reply, ConnectionsReply):
                raise Unreachable(f"it sent the unexpected reply {type(reply).__name__} to ListConnections")
            closures = self._core.decide(reply.page, self._now_s())
            if not isinstance(await client.call(CloseConnections(closures=closures), timeout_s=HUNG_S), Ack):
                raise Unreachable("it did not confirm CloseConnections")
            continues, has_more = True, reply.page.has_more
        self._core.end()
