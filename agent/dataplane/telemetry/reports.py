"""A worker's traffic reports. The counters of departed listeners and targets stay until the agent has read them."""

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from agent.dataplane.downstream.builder import Acceptor, by_protocol
from agent.dataplane.telemetry.traffic_metrics import count_calls, take_instances, targets_in_use, targets_of
from mesh.traffic_metrics.counts import NONE_STALLED
from mesh.traffic_metrics.instances import InstanceMetrics, InstanceSum
from mesh.traffic_metrics.memory import Counted, ServiceRoutes
from mesh.traffic_metrics.routes import RouteCounts

ROWS_MAX: Final = 4096  # of each kind; only an agent changes the configuration, and it reads them every 10 s


class TrafficCounters:
    """The source of the reports. A job, a subset or an instance can come and go between two of them."""

    def __init__(self) -> None:
        self._calls: dict[tuple[int, str, str], Counted] = {}
        self._instances: list[InstanceMetrics] = []
        self._routes: list[tuple[str, tuple[RouteCounts, ...]]] = []

    def keep(self, acceptor: Acceptor) -> None:
        """Store the counters of a listener that may be gone by the next report."""
        halves = by_protocol((acceptor,))
        for row in count_calls(halves):
            if len(self._calls) < ROWS_MAX or row.key in self._calls:
                self._calls[row.key] = replace(row, open=0, stalled=NONE_STALLED)
        self._keep_instances(take_instances(targets_of(halves)))
        if len(self._routes) < ROWS_MAX:
            self._routes += [routes for routes in _take_routes((acceptor,)) if routes[1]]

    def _keep_instances(self, rows: Iterable[InstanceMetrics]) -> None:
        if len(self._instances) < ROWS_MAX:
            self._instances += [replace(row, stalls={}) for row in rows if row.succeeded or row.failures]

    def calls(self, acceptors: list[Acceptor]) -> tuple[Counted, ...]:
        """Return the counters since the worker started. Those that can no longer change are in it for the last time."""
        rows, self._calls = self._calls, {}
        rows.update({row.key: row for row in count_calls(by_protocol(acceptors))})
        lists = [acceptor.router.departed for acceptor in acceptors if acceptor.router.departed]
        in_use = {target for acceptor in (acceptors if lists else []) for target in targets_in_use(acceptor)}
        for departed in lists:
            self._keep_instances(take_instances([target for target in departed if target not in in_use]))
            departed[:] = [target for target in departed if target in in_use]
        return tuple(rows.values())

    def take_instances(self, acceptors: list[Acceptor]) -> tuple[InstanceMetrics, ...]:
        """Return the attempts at each endpoint since the last call, and the endpoints that are ejected now."""
        total, departed, self._instances = InstanceSum(), self._instances, []
        total.add([*take_instances(targets_of(by_protocol(acceptors))), *departed])
        return total.total()

    def take_routes(self, acceptors: list[Acceptor]) -> ServiceRoutes:
        """Return the requests to each application since the last call, by route."""
        departed, self._routes = self._routes, []
        return (*_take_routes(acceptors), *departed)


def _take_routes(acceptors: Iterable[Acceptor]) -> list[tuple[str, tuple[RouteCounts, ...]]]:
    stats = [acceptor.stats for acceptor in acceptors]
    return [(one.service_name, one.routes.take()) for one in stats if one.routes is not None]
