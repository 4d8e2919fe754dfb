"""Collection of the metrics of all proxy workers."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import chain

import trio

from agent.dataplane.control import Count, CountReply
from agent.host.workers.external_traffic import ExternalTraffic
from agent.host.workers.istio_series import IstioSeries
from agent.host.workers.place import HUNG_S, Worker
from agent.system.subscribers import Subscribers
from mesh.errors import LimitExceeded, Unreachable
from mesh.traffic_metrics.memory import Shown

# Aggregation of the workers' metrics: samples are summed, and counters never decrease.
SAMPLES_KEPT_MAX = 50_000  # samples of exited workers; above this, those that no live worker reports are dropped
_LATEST = ("envoy_server_live", "envoy_server_uptime")  # merged by maximum: a sum would be meaningless
# The gauges of a replaced worker that count. Its view of the endpoints' health is outdated.
_OF_REPLACED = (
    "_cx_active", "_rq_active", "_pending_active", "_connections_active", "_connections_open", "_allocated",
    "_heap_size",
)  # fmt: skip


class WorkerMetrics:
    """The sum of the workers' metrics, including the final counters of workers that have exited."""

    def __init__(self) -> None:
        self.restarts = Subscribers[[]]()  # notified when a worker is lost or fails to start, but not for a replacement
        self.counts = Subscribers[[int, Shown]]()  # they get a process ID, and each result of `count`
        self._statistics = WorkerStatistics()
        self._istio = IstioSeries()
        self._counting = trio.Lock()  # only one thread may use these two at a time

    async def collect(self, workers: Iterable[Worker], starts: int, replaced: Sequence[Worker] = ()) -> str:
        """Return the merged metrics as Prometheus text, or "" without workers. Raises Unreachable if none responds."""
        texts: dict[int, str] = {}
        of_replaced: list[str] = []
        failures: list[LimitExceeded | Unreachable] = []

        async def ask(worker: Worker) -> None:
            try:
                texts[worker.pid] = await worker.statistics()
                await self.add_istio(worker)
            except (LimitExceeded, Unreachable) as error:
                failures.append(error)

        async def ask_replaced(worker: Worker) -> None:
            with suppress(LimitExceeded, Unreachable):
                of_replaced.append(await worker.statistics())
                await self.retire_increase(worker)

        async with trio.open_nursery() as nursery:
            for worker in workers:
                nursery.start_soon(ask, worker)
            for worker in replaced:
                nursery.start_soon(ask_replaced, worker)
        if failures and not texts:
            raise failures[0]
        if not texts:
            return ""
        own = f"# TYPE mesh_worker_starts counter\nmesh_worker_starts {starts}\n"
        own += f"# TYPE mesh_workers gauge\nmesh_workers {len(texts)}\n"
        async with self._counting:  # with thousands of upstreams, the text has tens of megabytes
            return await trio.to_thread.run_sync(self._statistics.merged, texts.values(), of_replaced) + own

    async def count(self, worker: Worker) -> None:
        """Pass a worker's traffic counters to `counts`. Some are in only one reply, so this waits for a late one."""
        with suppress(LimitExceeded, Unreachable):
            async with worker.counting:
                reply = await worker.client.call(Count(), timeout_s=HUNG_S)
                if isinstance(reply, CountReply):
                    self.counts.tell(worker.pid, reply.shown)

    async def add_istio(self, worker: Worker) -> None:
        """Add the increases of Istio's metrics that a worker has reported."""
        increases, worker.istio = worker.istio, []
        if increases:
            with trio.CancelScope(shield=True):
                async with self._counting:
                    await trio.to_thread.run_sync(self._istio.add, increases, trio.current_time())

    async def istio_text(self, workers: Sequence[Worker], envoys: ExternalTraffic) -> str:
        """Return Istio's metrics as Prometheus text, with the workers' counts up to the last `collect`."""
        with trio.CancelScope(shield=True):
            async with self._counting:
                await trio.to_thread.run_sync(self._istio.add, envoys.istio.take(), trio.current_time())
                configs = [worker.config.sidecars for worker in workers if worker.config is not None]
                if len(configs) == len(workers):
                    self._istio.keep({proxy.istio_metrics for proxy in chain(envoys.sidecars(), *configs)})
                text = await trio.to_thread.run_sync("".join, self._istio.lines())
        return text

    async def retire_increase(self, worker: Worker) -> None:
        """Store what a replaced worker has counted since the last call, so that it can exit at any time."""
        await self.add_istio(worker)
        with trio.CancelScope(shield=True):
            async with self._counting:
                former, worker.retired_statistics = worker.retired_statistics, worker.last_statistics
                if worker.retired_statistics is not former:
                    await trio.to_thread.run_sync(self._statistics.retire, worker.retired_statistics, former)

    async def retire(self, statistics: str) -> None:
        """Store the final counters of a worker that has exited."""
        if statistics:
            async with self._counting:
                await trio.to_thread.run_sync(self._statistics.retire, statistics)


class WorkerStatistics:
    """An aggregator that sums the metrics of all proxy workers, including the final counters of exited workers.

    Prometheus treats a decrease as a counter reset and counts the whole value again. A worker's last reported counters
    therefore stay in the sum after it exits.
    """

    def __init__(self) -> None:
        self._gone: dict[str, float] = {}
        self._counters: dict[str, str] = {}  # the kinds of the plain counter families in `_gone`

    def retire(self, text: str, former: str = "") -> None:
        """Keep the counters in `text`, an exited worker's last Prometheus metrics, so that the sums never decrease.

        `former` is the text of an earlier call for the same worker.
        """
        kinds, samples = _parse(text)
        _, before = _parse(former)
        self._counters |= {family: kind for family, kind in kinds.items() if kind == "counter"}
        for name, value in samples.items():
            if kinds.get(_family(name), "counter") != "gauge":
                self._gone[name] = self._gone.get(name, 0.0) + max(0.0, value - before.get(name, 0.0))

    def merged(self, texts: Iterable[str], of_replaced: Iterable[str] = ()) -> str:
        """Merge the workers' Prometheus texts into one. Return "" if there are no samples.

        The counters in the texts `of_replaced` workers must have been passed to `retire`.
        """
        kinds = dict(self._counters)
        totals: dict[str, float] = {}
        for text in texts:
            shown, samples = _parse(text)
            kinds |= shown
            for name, value in samples.items():
                total = totals.get(name, 0.0)
                totals[name] = max(total, value) if name.startswith(_LATEST) else total + value
        for text in of_replaced:
            shown, samples = _parse(text)
            kinds = shown | kinds
            for name, value in samples.items():
                if shown.get(_family(name)) != "gauge":
                    totals.setdefault(name, 0.0)
                elif _family(name).endswith(_OF_REPLACED):
                    totals[name] = totals.get(name, 0.0) + value
        if not totals:
            return ""
        if missing := [name for name in self._gone if name not in totals and _family(name) in self._counters]:
            # A worker reports some counters only after their first event. Their labels show what is still served.
            served = {name.partition("{")[2] for name in totals}
            totals |= {name: 0.0 for name in missing if name.partition("{")[2] in served}
        if len(self._gone) > SAMPLES_KEPT_MAX:
            self._gone = {name: value for name, value in self._gone.items() if name in totals}
        for name, value in self._gone.items():
            # Omit listeners that are no longer served, as a single worker would.
            if name in totals:
                totals[name] += value
        families: dict[str, list[str]] = {}
        for name, value in totals.items():
            families.setdefault(_family_of(name, kinds), []).append(f"{name} {value:.15g}")
        lines: list[str] = []
        for family in sorted(families):
            lines += [f"# TYPE {family} {kinds.get(family, 'untyped')}", *families[family]]
        return "\n".join(lines) + "\n"


def _parse(text: str) -> tuple[dict[str, str], dict[str, float]]:
    kinds: dict[str, str] = {}
    samples: dict[str, float] = {}
    for line in text.splitlines():
        if line.startswith("# TYPE "):
            _, _, family, kind = line.split(" ", 3)
            kinds[family] = kind
        elif line and not line.startswith("#"):
            name, _, value = line.rpartition(" ")
            samples[name] = float(value)
    return kinds, samples


def _family(name: str) -> str:
    return name.partition("{")[0]


def _family_of(name: str, kinds: dict[str, str]) -> str:
    family = _family(name)
    for suffix in ("_bucket", "_sum", "_count"):
        if kinds.get(family.removesuffix(suffix)) == "histogram":
            return family.removesuffix(suffix)
    return family
