"""Adoption of proxy workers that are already running, after an agent restart or a lost control connection."""

import logging
from collections.abc import Sequence
from pathlib import Path

import trio

from agent.dataplane.control import Drain
from agent.dataplane.tls.host_certificates import HostSecret
from agent.host.workers.configurator import Configurator
from agent.host.workers.control_client import connect
from agent.host.workers.drainer import Drainer
from agent.host.workers.grants import Grants
from agent.host.workers.place import FoundWorker, Worker, WorkerSlot, query_worker
from agent.host.workers.process import WorkerDirectory
from agent.host.workers.socket_table import SocketTable
from agent.host.workers.usage import ServiceUsage
from agent.system.worker_code import own_build, worker_code
from mesh.errors import Unreachable

_LOG = logging.getLogger("mesh.supervisor")


class Adoption:
    """The component that finds running workers by their control sockets and assigns them to slots."""

    def __init__(
        self,
        directory: WorkerDirectory,
        places: Sequence[WorkerSlot],
        sockets: SocketTable,
        configurator: Configurator,
        drainer: Drainer,
        usage: ServiceUsage,
        host_secret: HostSecret,
    ) -> None:
        self._directory = directory
        self._places = places
        self._sockets = sockets
        self._configurator = configurator
        self._drainer = drainer
        self._usage = usage
        self._host_secret = host_secret

    async def take_over(self, nursery: trio.Nursery) -> None:
        """Adopt the proxy workers that a previous agent left running, and delete the control sockets of dead ones."""
        found: list[FoundWorker] = []
        seen: set[int] = set()
        paths = self._directory.sockets()
        own = own_build(await trio.to_thread.run_sync(worker_code) if paths else "")
        for path in paths:
            one = await self._probe_socket(path, nursery)
            if one is None:
                continue
            self._host_secret.adopt(one.pong.host_secret)
            sockets = one.identities()
            is_current = one.is_usable and one.pong.package_version == own.code
            if not is_current:
                one.worker.pong, one.worker.upgraded_to = one.pong, own
            if sockets & seen or (one.pong.draining and not sockets):
                one.close_sockets()
                if one.pong.draining:
                    await self._drainer.adopt(one.worker)
                else:
                    _LOG.info("proxy worker process %d already has a replacement; draining it", one.worker.pid)
                    await self._drainer.drain(one.worker)
            elif not one.worker.serving:
                await one.worker.drain(Drain(deadline_s=0.0))
                one.close()
            else:
                if one.pong.draining:
                    await self._drainer.extend(one.worker)
                seen |= sockets
                found.append(one)
        found.reverse()  # the oldest workers get the first slots
        for place, one in zip(self._places, found, strict=False):
            self._sockets.put(place.number, one.sockets)
            place.path = one.worker.path
            self._configurator.version = max(self._configurator.version, one.pong.config_version)
            if one.worker.upgraded_to is None:
                place.worker = one.worker
                _LOG.info(
                    "adopted the running proxy worker process %d, which has configuration version %d",
                    one.pong.pid,
                    one.pong.config_version,
                )
            else:
                place.predecessor = one.worker
                _LOG.info(
                    "proxy worker process %d has a different build or other OTEL variables and will be replaced",
                    one.pong.pid,
                )
        for one in found[len(self._places) :]:
            _LOG.info(
                "draining proxy worker process %d: more workers are running than proxy_workers allows", one.worker.pid
            )
            one.close_sockets()  # close these first, or new connections would hang in their backlog
            await self._drainer.drain(one.worker)

    async def reconnect(self, place: WorkerSlot, nursery: trio.Nursery) -> Worker | None:
        """Reconnect to the last worker of the slot `place`, in case only its control connection was lost.

        Returns the worker, or None if it cannot be used again. A worker that does not reply is killed.
        """
        path, place.path = place.path, None
        if path is None or place.predecessor is not None:
            return None
        one = await self._probe_socket(path, nursery)
        if one is None:
            return None
        one.close_sockets()
        if not one.is_usable:
            one.close()
            return None
        return one.worker

    async def _probe_socket(self, path: Path, nursery: trio.Nursery) -> FoundWorker | None:
        try:
            client = await connect(path)
        except Unreachable:
            self._directory.forget(path)
            return None
        await nursery.start(client.run)
        found = await query_worker(path, client)
        if found is not None:
            found.worker.grants = Grants(path, self._directory.data_dir)
            await nursery.start(self._usage.follow, client)
        return found
