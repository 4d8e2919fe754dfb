"""Rollout of a configuration to all proxy worker processes.

One worker gets the configuration first, so that a bad configuration does not reach the other workers.
"""

import logging
from collections.abc import Sequence

import trio

from agent.host.workers.place import Worker, WorkerSlot
from agent.host.workers.socket_table import SocketTable
from mesh.errors import Refused, Unreachable
from mesh.proxy.sidecar_config import WorkerConfig

_LOG = logging.getLogger("mesh.supervisor")

Placed = tuple[WorkerSlot, Worker]


async def configure_worker(place: WorkerSlot, worker: Worker, config: WorkerConfig, sockets: SocketTable) -> None:
    """Apply the configuration to one worker. Raises Refused if the worker rejects it.

    Raises Unreachable if the worker does not respond. Its state is then unknown, so it is replaced.
    """
    try:
        reason = await worker.configure(config, sockets, place.number)
    except Unreachable as error:
        place.give_up(worker, str(error))
        raise
    if reason:
        raise Refused(reason)


async def roll_out(
    config: WorkerConfig, workers: Sequence[Placed], sockets: SocketTable, accepted: list[Placed]
) -> None:
    """Apply `config` to one proxy worker, then to all others. Append each worker that applied it to `accepted`.

    Raises Refused if any worker rejects the configuration. Raises Unreachable if the first worker does not reply, and
    neither does a second one. If a later worker dies, its replacement gets the configuration.
    """
    rest = await _configure_first_worker(config, workers, sockets, accepted)
    rejections: list[Refused] = []

    async def convince_other(place: WorkerSlot, worker: Worker) -> None:
        try:
            await configure_worker(place, worker, config, sockets)
        except Refused as error:
            rejections.append(error)
        except Unreachable as error:
            if not worker.is_released:
                _LOG.warning("cannot configure a proxy worker: %s; its replacement will get the configuration", error)
        else:
            accepted.append((place, worker))

    async with trio.open_nursery() as nursery:
        for place, worker in rest:
            nursery.start_soon(convince_other, place, worker)
    if rejections:
        raise rejections[0]


async def _configure_first_worker(
    config: WorkerConfig, workers: Sequence[Placed], sockets: SocketTable, accepted: list[Placed]
) -> Sequence[Placed]:
    """Apply `config` to the first proxy worker as a trial, and return the workers that still need it.

    If that worker dies, the second one is tried, in case the configuration was not the cause. Raises Refused if the
    configuration is rejected, and Unreachable if no worker that was tried replies.
    """
    for number, (place, worker) in enumerate(workers[:2]):
        try:
            await configure_worker(place, worker, config, sockets)
        except Unreachable as error:
            if number or len(workers) == 1 or worker.is_released:
                raise
            _LOG.warning("cannot configure a proxy worker: %s; trying another worker", error)
            continue
        accepted.append((place, worker))
        return workers[number + 1 :]
    raise Unreachable("no worker is ready")
