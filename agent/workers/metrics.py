"""Collection of the metrics of all proxy workers."""

from collections.abc import Iterable

import trio

from agent.system.subscribers import Subscribers
from agent.workers.place import Worker
from agent.workers.statistics import WorkerStatistics
from mesh.errors import LimitExceeded, Unreachable


class WorkerMetrics:
    """The sum of the workers' metrics, including the final counters of workers that have exited."""

    def __init__(self) -> None:
        self.restarts = Subscribers[[]]()  # notified when a worker is lost or fails to start, but not for a replacement
        self._statistics = WorkerStatistics()
        self._counting = trio.Lock()  # only one thread may use `_statistics` at a time

    async def collect(self, workers: Iterable[Worker], starts: int) -> str:
        """Return the merged metrics as Prometheus text, or "" without workers. Raises Unreachable if none responds."""
        texts: dict[int, str] = {}
        failures: list[LimitExceeded | Unreachable] = []

        async def ask(worker: Worker) -> None:
            try:
                texts[worker.pid] = await worker.statistics()
            except (LimitExceeded, Unreachable) as error:
                failures.append(error)

        async with trio.open_nursery() as nursery:
            for worker in workers:
                nursery.start_soon(ask, worker)
        if failures and not texts:
            raise failures[0]
        if not texts:
            return ""
        own = f"# TYPE mesh_worker_starts counter\nmesh_worker_starts {starts}\n"
        own += f"# TYPE mesh_workers gauge\nmesh_workers {len(texts)}\n"
        async with self._counting:  # with thousands of upstreams, the text has tens of megabytes
            return await trio.to_thread.run_sync(self._statistics.merged, texts.values()) + own

    async def retire(self, statistics: str) -> None:
        """Store the final counters of a worker that has exited."""
        if statistics:
            async with self._counting:
                await trio.to_thread.run_sync(self._statistics.retire, statistics)
