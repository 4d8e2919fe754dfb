"""All workers of a host: one group for the sidecars, and one for each gateway.

Each group has its own supervisor, and so its own sockets, configuration and shared memory. Every launch starts a new
program that has no key yet, so no worker inherits the keys of another group or of the agent.
"""

from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain
from pathlib import Path

import trio

from agent.common.telemetry.openmetrics import Example
from agent.dataplane.tls.host_certificates import HostSecret
from agent.host.workers.drainer import BeforeDrain
from agent.host.workers.external_traffic import ExternalTraffic
from agent.host.workers.metrics import WorkerMetrics
from agent.host.workers.place import Worker
from agent.host.workers.process import stored_groups
from agent.host.workers.silent_peers import SilentPeerReports
from agent.host.workers.supervisor import WorkerSupervisor
from agent.system.netns.client import BrokerClient
from agent.system.runtime import Runtime


class HostWorkers:
    """The supervisors of a host's workers, and the queries that span all of them.

    The arguments are those of `WorkerSupervisor`. The user of a supervisor also runs it.
    """

    def __init__(
        self,
        *,
        runtime: Runtime,
        data_dir: Path | None,
        exit_with_agent: bool,
        workers: int,
        drain_time_s: float,
        clock_ahead_s: Callable[[], float],
        broker: BrokerClient | None,
        before_drain: BeforeDrain | None,
        scales: bool = False,
        has_drain_time: bool = False,
    ) -> None:
        self._data_dir = data_dir
        self.metrics = WorkerMetrics()
        self.restarts = self.metrics.restarts
        self.silent_peers = SilentPeerReports()
        self._supervisor = partial(
            WorkerSupervisor,
            runtime=runtime,
            data_dir=data_dir,
            exit_with_agent=exit_with_agent,
            workers=workers,
            drain_time_s=drain_time_s,
            clock_ahead_s=clock_ahead_s,
            metrics=self.metrics,
            silent_peers=self.silent_peers,
            before_drain=before_drain,
            host_secret=HostSecret(),
            scales=scales,
            has_drain_time=has_drain_time,
        )
        self.sidecars = self._supervisor(broker=broker)
        self._gateways: dict[WorkerSupervisor, str] = {}  # the service ID of each
        self.unclaimed = set(self.stored_groups())  # until they have a supervisor, or are known to get none
        self._former_starts = 0  # of the groups that were removed

    def stored_groups(self) -> list[str]:
        """Return the groups whose workers an earlier agent may have left running."""
        return stored_groups(self._data_dir)

    def add(self, group: str, gateway_id: str) -> WorkerSupervisor:
        """Return a new supervisor for the workers of a gateway. Raises ConfigError if it has no directory."""
        self.unclaimed.discard(group)
        supervisor = self._supervisor(group=group)
        self._gateways[supervisor] = gateway_id
        return supervisor

    def remove(self, supervisor: WorkerSupervisor) -> None:
        """Forget a gateway's supervisor that has stopped."""
        supervisor.close()
        del self._gateways[supervisor]
        self._former_starts += supervisor.starts

    def by_gateway(self) -> Iterator[tuple[str, Worker]]:
        """Yield each connected worker with the ID of its gateway, which is empty for the sidecars' workers."""
        for supervisor, gateway_id in ((self.sidecars, ""), *self._gateways.items()):
            yield from ((gateway_id, worker) for worker in supervisor.workers)

    @property
    def workers(self) -> tuple[Worker, ...]:
        """The workers that are currently connected."""
        return tuple(worker for _, worker in self.by_gateway())

    def outgoing_by_gateway(self) -> Iterator[tuple[str, Worker]]:
        """Yield each worker that is being replaced, retained or draining, like `by_gateway`."""
        for supervisor, gateway_id in ((self.sidecars, ""), *self._gateways.items()):
            yield from ((gateway_id, worker) for worker in supervisor.outgoing)

    @property
    def replaced(self) -> tuple[Worker, ...]:
        """The replaced workers that still have connections."""
        return tuple(worker for one in (self.sidecars, *self._gateways) for worker in one.replaced)

    @property
    def has_adopted(self) -> bool:
        """True once every group has finished its search for a previous agent's workers."""
        return not self.unclaimed and all(one.has_adopted for one in (self.sidecars, *self._gateways))

    @property
    def is_complete(self) -> bool:
        """True if `workers` has every worker that accepts connections."""
        return all(one.is_complete for one in (self.sidecars, *self._gateways))

    async def stats(self, envoys: ExternalTraffic | None = None) -> Iterator[str]:
        """Return the workers' Prometheus text in pieces, and with `envoys` also Istio's metrics. Raises Unreachable."""
        starts = self._former_starts + sum(one.starts for one in (self.sidecars, *self._gateways))
        text = await self.metrics.collect(self.workers, starts, self.replaced)
        return text if envoys is None else chain(text, await self.metrics.istio_text(self.workers, envoys))

    def examples(self) -> dict[str, Example]:
        """Return the OpenMetrics exemplars (sample traces) from the last `stats` call, by histogram bucket."""
        return {name: example for worker in self.workers for name, example in worker.metrics.examples.items()}

    async def replace_workers(self) -> int:
        """Replace the workers of every group, and return their number. See `WorkerSupervisor.replace_workers`."""
        busy = [one for one in (self.sidecars, *self._gateways) if one.workers]
        return sum([await supervisor.replace_workers() for supervisor in busy or (self.sidecars,)])

    async def stop(self, *, drain: bool, as_replaced: bool = False) -> None:
        """Stop every supervisor. See `WorkerSupervisor.stop`."""
        async with trio.open_nursery() as nursery:
            for supervisor in (self.sidecars, *self._gateways):
                nursery.start_soon(partial(supervisor.stop, drain=drain, as_replaced=as_replaced))

    def close(self) -> None:
        """Close every supervisor. See `WorkerSupervisor.close`."""
        for supervisor in (self.sidecars, *self._gateways):
            supervisor.close()


class WorkersWithTraffic:
    """A view of a host's workers that includes the replaced ones."""

    def __init__(self, host: HostWorkers) -> None:
        self._host = host

    @property
    def workers(self) -> tuple[Worker, ...]:
        return (*self._host.workers, *self._host.replaced)

    @property
    def is_complete(self) -> bool:
        return self._host.is_complete
