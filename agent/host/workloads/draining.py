"""The waits before a workload gets its stop signal."""

import math
from collections.abc import Callable
from typing import Final

import trio

from agent.host.workers.views import WorkerViews
from mesh.proxy.sidecar_config import LOCAL_APPLICATION

DRAIN_S_MAX: Final = 8.0  # less than the 10 s after which Docker kills a container
QUIET_S: Final = 1.0  # without new calls, if some callers cannot confirm that they have moved
DRAIN_POLL_S: Final = 0.1
LAST_CALLS_S: Final = 0.4  # for the requests in flight at the last instance, whose new calls are held meanwhile
_LAST_CONNECTIONS_S: Final = 0.15  # for a login that has just begun; a busy connection may never end
_LAST_POLL_S: Final = 0.03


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
