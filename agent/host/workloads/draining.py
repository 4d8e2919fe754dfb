"""The waits before a workload gets its stop signal, and the workers' reports on the calls that they hold."""

import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final, NoReturn

import trio

from agent.common.definitions import SIDECAR_SUFFIX
from agent.host.workers.views import WorkerViews
from agent.host.workloads.driver import RESTART_POLL_S, Driver
from agent.host.workloads.enrollments import Callers
from agent.host.workloads.host_view import AgentView
from agent.system.error_isolation import is_backing_off
from mesh.errors import Unreachable
from mesh.proxy.sidecar_config import LOCAL_APPLICATION
from mesh.workloads.lifecycle.host_workloads import HostWorkloads

DRAIN_S_MAX: Final = 8.0  # less than the 10 s after which Docker kills a container
QUIET_S: Final = 1.0  # without new calls, if some callers cannot confirm that they have moved
DRAIN_POLL_S: Final = 0.1
LAST_CALLS_S: Final = 0.4  # for the requests in flight at the last instance, whose new calls are held meanwhile
_LAST_CONNECTIONS_S: Final = 0.15  # for a login that has just begun; a busy connection may never end
_LAST_POLL_S: Final = 0.03
WORKERS_S: Final = 2.0  # for the workers to begin a hold; usually they need milliseconds
_REPORTS_PER_S: Final = 100  # of all holds
_READING: Final = "reading its held calls"


class Drains:
    def __init__(
        self, core: HostWorkloads, host: AgentView, driver: Driver, views: WorkerViews, callers: Callers
    ) -> None:
        self._core = core
        self._host = host
        self._driver = driver
        self._views = views
        self._callers = callers
        self._delivered = trio.Event()
        host.sidecars.deliveries.add(self._receive_delivery)

    def _receive_delivery(self) -> None:
        self._delivered.set()
        self._delivered = trio.Event()

    async def drain(self, workload_id: str) -> None:
        """Make a workload the last resort until its next run, and wait for the callers that can move. Raises NotFound.

        Hold the calls of the others. An idle TCP connection delays nothing, because a pool may keep it forever.
        """
        core, can_move = self._core, partial(self._host.has_alternative, workload_id)
        drained_at = core.receive_drain(workload_id)
        await self._driver.apply(workload_id)
        if not core.holds.of(workload_id) and can_move():
            if not self._host.has_only_neighbours(workload_id):
                await self._move_callers(workload_id + SIDECAR_SUFFIX, can_move)
            if can_move():  # otherwise the other instances have stopped meanwhile
                return
        core.receive_stop(workload_id, drained_at, trio.current_time())
        self._driver.flush()
        if core.holds.of(workload_id):
            self._host.records.save_instances()
            with trio.move_on_after(WORKERS_S):
                await self._read_reports(workload_id)
                await self._wait_for_hold(workload_id)
            with suppress(Unreachable):
                await wait_for_last_calls(self._views, workload_id + SIDECAR_SUFFIX)

    async def _wait_for_hold(self, workload_id: str) -> None:
        """Wait until the workers hold a workload's calls, or until that hold has ended."""
        while self._core.holds.of(workload_id) and (config := self._host.config(workload_id)) and config.hold is None:
            with trio.move_on_after(RESTART_POLL_S):  # a delivery also waits for the workers of other groups
                await self._delivered.wait()

    async def _move_callers(self, proxy_id: str, can_move: Callable[[], bool]) -> None:
        with trio.move_on_after(DRAIN_S_MAX) as limit, suppress(Unreachable):  # without a worker, there are no calls
            if await self._callers.announce():
                quiet_s = DRAIN_POLL_S if await self._callers.wait_for_callers() else QUIET_S
            else:  # other hosts keep calling, so a longer wait would not help
                quiet_s, limit.deadline = DRAIN_POLL_S, trio.current_time() + QUIET_S
            await wait_until_idle(self._views, proxy_id, quiet_s, can_move)

    async def follow_holds(self) -> NoReturn:
        """Poll the workers about each hold. A busy worker must not delay `Driver.follow_restarts`."""
        while True:
            await self._driver.wait_for_holds(_REPORTS_PER_S)
            for instance, _ in self._core.instances.holding():
                if not is_backing_off(f"workload {instance.workload_id}", _READING):
                    with self._driver.isolate(instance.workload_id, _READING):
                        await self._read_reports(instance.workload_id)

    async def _read_reports(self, workload_id: str) -> None:
        reports = await self._views.hold_reports(workload_id + SIDECAR_SUFFIX)
        if config := self._host.config(workload_id):
            self._core.holds.receive_reports(workload_id, reports, config, trio.current_time())
            self._driver.flush()


async def wait_until_idle(views: WorkerViews, proxy_id: str, quiet_s: float, can_move: Callable[[], bool]) -> None:
    """Wait until a sidecar has no call in flight and has had no new one for `quiet_s`. Raises Unreachable."""
    counted, quiet_at = -1, math.inf
    while can_move():
        calls, requests, connections = await _activity(views, proxy_id)
        if calls != counted:
            counted, quiet_at = calls, trio.current_time() + quiet_s
        if trio.current_time() >= quiet_at and not (requests or connections):
            return
        await trio.sleep(max(DRAIN_POLL_S, min(QUIET_S / 4, quiet_at - trio.current_time())))


async def wait_for_last_calls(views: WorkerViews, proxy_id: str) -> None:
    """Give the calls that began just before a hold a moment to finish. Raises Unreachable."""
    connections_end_at = trio.current_time() + _LAST_CONNECTIONS_S
    with trio.move_on_after(LAST_CALLS_S):
        while True:
            _, requests, connections = await _activity(views, proxy_id)
            if not (requests or (connections and trio.current_time() < connections_end_at)):
                return
            await trio.sleep(_LAST_POLL_S)


async def _activity(views: WorkerViews, proxy_id: str) -> tuple[int, int, int]:
    """Return the numbers of all inbound calls so far, of requests in flight, and of busy TCP connections."""
    workers = await views.describe(proxy_id)
    inbound = [listener for worker in workers for listener in worker.listeners if listener.direction == "inbound"]
    targets = [target for worker in workers for target in worker.targets if target.target == LOCAL_APPLICATION]
    return (
        sum(listener.requests for listener in inbound),
        sum(target.requests + target.pending for target in targets),
        sum(listener.busy_connections for listener in inbound),
    )
