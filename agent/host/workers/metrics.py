"""Collection of the metrics of all proxy workers."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain

import trio

from agent.dataplane.control import Count, CountReply
from agent.host.workers.external_traffic import ExternalTraffic
from agent.host.workers.istio_series import IstioSeries
from agent.host.workers.metrics_reader import MetricsReader
from agent.host.workers.place import HUNG_S, Worker
from agent.host.workers.series import WorkerStatistics
from agent.system.tasks.subscribers import Subscribers
from mesh.errors import LimitExceeded, Unreachable
from mesh.traffic_metrics.memory import Shown


class WorkerMetrics:
    """The sum of the workers' metrics, including the final counters of workers that have exited."""

    def __init__(self) -> None:
        self.restarts = Subscribers[[]]()  # notified when a worker is lost or fails to start, but not for a replacement
        self.counts = Subscribers[[int, Shown]]()  # they get a process ID, and each result of `count`
        self._statistics = WorkerStatistics()
        self._istio = IstioSeries()
        self._counting = trio.Lock()  # only one thread may use these two at a time

    async def collect(self, workers: Iterable[Worker], starts: int, replaced: Sequence[Worker] = ()) -> Iterator[str]:
        """Return the merged metrics as pieces of Prometheus text. Raises Unreachable if no worker responds."""
        serving: list[MetricsReader] = []
        of_replaced: list[MetricsReader] = []
        failures: list[LimitExceeded | Unreachable] = []

        async def ask(worker: Worker) -> None:
            try:
                await worker.statistics()
                serving.append(worker.metrics)
                await self._add_istio(worker.metrics)
            except (LimitExceeded, Unreachable) as error:
                failures.append(error)

        async def ask_replaced(worker: Worker) -> None:
            with suppress(LimitExceeded, Unreachable):
                await worker.statistics()
                of_replaced.append(worker.metrics)
                await self.retire(worker.metrics)

        async with trio.open_nursery() as nursery:
            for worker in workers:
                nursery.start_soon(ask, worker)
            for worker in replaced:
                nursery.start_soon(ask_replaced, worker)
        if failures and not serving:
            raise failures[0]
        if not serving:
            return iter(())
        async with self._counting:
            of_replaced += [reader for reader in serving if reader.retired]  # since this scrape began
            current = [reader.latest for reader in serving if not reader.retired]
            former = [reader.latest for reader in of_replaced]
            merged = partial(self._statistics.merged, current, former, is_partial=bool(failures))
            totals = await trio.to_thread.run_sync(merged)
        totals.scalars |= {"mesh_worker_starts": {(): starts}, "mesh_workers": {(): len(serving)}}
        return totals.text()

    async def count(self, worker: Worker, *, only_recent: bool = False) -> None:
        """Pass a worker's traffic counters to `counts`. Some are in only one reply, so this waits for a late one."""
        if not worker.has_metrics:
            return
        with suppress(LimitExceeded, Unreachable):
            async with worker.counting:
                reply = await worker.client.call(Count(only_recent=only_recent), timeout_s=HUNG_S)
                if isinstance(reply, CountReply):
                    self.counts.tell(worker.pid, reply.shown)

    async def _add_istio(self, reader: MetricsReader) -> None:
        """Add the increases of Istio's metrics that a worker has reported."""
        increases, reader.istio = reader.istio, []
        if increases:
            with trio.CancelScope(shield=True):
                async with self._counting:
                    await trio.to_thread.run_sync(self._istio.add, increases, trio.current_time())

    async def istio_text(self, workers: Sequence[Worker], envoys: ExternalTraffic) -> Iterator[str]:
        """Return Istio's metrics as pieces of Prometheus text, with the workers' counts up to the last `collect`."""
        with trio.CancelScope(shield=True):
            async with self._counting:
                await trio.to_thread.run_sync(self._istio.add, envoys.istio.take(), trio.current_time())
                configs = [worker.config.sidecars for worker in workers if worker.config is not None]
                if len(configs) == len(workers):
                    self._istio.keep({proxy.istio_metrics for proxy in chain(envoys.sidecars(), *configs)})
                text = self._istio.lines()
        return text

    async def retire(self, reader: MetricsReader) -> None:
        """Store what an exited or replaced worker has counted since the last call, so that it can exit at any time."""
        await self._add_istio(reader)
        with trio.CancelScope(shield=True):
            async with self._counting:
                former, reader.retired = reader.retired, reader.latest
                if reader.retired is not former:
                    await trio.to_thread.run_sync(self._statistics.retire, reader.retired, former)
