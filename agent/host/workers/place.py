"""The agent's records of its proxy worker processes (`Worker`) and of their numbered slots (`WorkerSlot`)."""

import contextlib
import logging
import os
import socket
import time
from dataclasses import dataclass, field
from pathlib import Path

import trio
from msgspec.structs import replace

from agent.dataplane.control import (
    CONNECTIONS_PROTOCOL,
    METRICS_PROTOCOL,
    PROTOCOL,
    Ack,
    Adopt,
    Configure,
    Drain,
    Handover,
    HandoverReply,
    Nack,
    Ping,
    Pong,
    Reconfigure,
    Retain,
)
from agent.dataplane.descriptors import SOCKETS_PER_FRAME_MAX
from agent.dataplane.io.sockets import BACKLOG
from agent.host.workers.control_client import ControlClient
from agent.host.workers.grants import Grants
from agent.host.workers.metrics_reader import MetricsReader
from agent.host.workers.series import Series
from agent.host.workers.socket_table import SocketTable
from mesh.errors import LimitExceeded, Unreachable
from mesh.proxy.sidecar_config import ListenerKey, WorkerConfig
from mesh.proxy.workers.config_changes import difference, listener_changes
from mesh.proxy.workers.retention import Build, RetentionStatus
from mesh.proxy.workers.scaling import Report

_LOG = logging.getLogger("mesh.supervisor")

CALL_TIMEOUT_S = 5.0  # for calls whose failure does not affect the worker
HUNG_S = 20.0  # a worker that is silent for this long is replaced, unless it is starved (`mesh.progress`)
SIDECARS_AT_ONCE = 128
CONFIGURE_TIMEOUT_S = HUNG_S


@dataclass(eq=False)
class Worker:
    """The agent's record of one proxy worker process: its control connection, configuration and last metrics."""

    client: ControlClient
    path: Path
    held: set[ListenerKey] = field(default_factory=set)
    serving: bool = False  # it has a configuration
    config: WorkerConfig | None = None  # the last configuration that this agent sent
    metrics: MetricsReader = field(default_factory=MetricsReader)
    failure: str = ""  # why it is being replaced, if it has stopped responding
    is_released: bool = False  # left to the next agent, so a call that this agent's stop interrupts is no failure
    grants: Grants | None = None
    pong: Pong | None = None  # its latest status
    report: Report | None = None
    is_draining: bool = False  # so the end of its control connection is no failure
    is_retained: bool = False  # see `mesh.proxy.workers.retention`
    unconfirmed: Drain | Retain | None = None  # repeated on its next control connection
    drain_reason: str = ""  # of this agent's last `Drain`
    drains_until_s: float | None = None  # Unix time, if it is known
    upgraded_to: Build | None = None  # this agent's build, if the worker was found running another one
    counting: trio.Lock = field(default_factory=trio.Lock)  # keeps the replies to `Count` in order

    @property
    def build(self) -> Build | None:
        """The worker's code, or None if it has not responded yet."""
        return None if self.pong is None else self.pong.build

    @property
    def retention(self) -> RetentionStatus | None:
        return None if self.pong is None else self.pong.retention

    @property
    def connections(self) -> int:
        """The number of open connections at the latest ping."""
        return 0 if self.pong is None else self.pong.connections

    @property
    def has_metrics(self) -> bool:
        """False for a worker that is too old to be asked for metrics. It would disconnect if it had too many."""
        return self.pong is None or self.pong.protocol >= METRICS_PROTOCOL

    @property
    def pid(self) -> int:
        """The worker's process ID."""
        return self.client.pid

    async def configure(self, config: WorkerConfig, sockets: SocketTable, place: int) -> str:
        """Apply `config` to this worker process, first passing it any listening sockets that it lacks.

        Returns "" on success. If the worker rejects the configuration, it keeps its previous one and the reason is
        returned. Raises Unreachable if the worker does not reply; its state is then unknown.

        A new worker gets the configuration in parts, because applying thousands of sidecars in one call can exceed the
        timeout on a busy host.
        """
        parts = () if self.serving else range(SIDECARS_AT_ONCE, len(config.sidecars), SIDECARS_AT_ONCE)
        for end in parts:
            part = replace(config, sidecars=config.sidecars[:end])
            reason = await self._configure(part, sockets, place)
            if reason:
                return reason
        return await self._configure(config, sockets, place)

    async def _configure(self, config: WorkerConfig, sockets: SocketTable, place: int) -> str:
        former = self.config
        change = None if former is None else difference(former, config)
        step = listener_changes(former or WorkerConfig(0), config)
        missing = [key for key in step.opened if key not in self.held]
        own = sockets.of(place)
        for start in range(0, len(missing), SOCKETS_PER_FRAME_MAX):
            batch = tuple(missing[start : start + SOCKETS_PER_FRAME_MAX])
            given = [own[key] for key in batch]
            try:
                for sock in given:
                    sock.listen(BACKLOG)  # again, in case a configuration that was rolled back has shut it down
            except OSError as error:
                raise Unreachable(f"a socket for worker {self.pid} cannot listen again: {error.strerror}") from error
            if not isinstance(await self.client.call(Adopt(batch), timeout_s=HUNG_S, sockets=given), Ack):
                raise Unreachable(f"worker {self.pid} did not take over its listening sockets")
        if self.grants is not None:
            self.grants.extend((change or config).sidecars, config.netns_broker)
        request = Configure(config) if change is None else Reconfigure(change)
        reply = await self.client.call(request, timeout_s=CONFIGURE_TIMEOUT_S)
        match reply:
            case Ack():
                if former is None:
                    self.held.clear()  # the worker has closed the sockets that the configuration does not list
                self.held.difference_update(step.closed)
                self.held.update(step.opened)
                self.serving, self.config = True, config
                return ""
            case Nack(error=reason):
                self.config = None  # send the next configuration in full, in case the two sides disagree
                return reason or "no reason given"
        raise Unreachable(
            f"worker {self.pid} sent the unexpected reply {type(reply).__name__} to {type(request).__name__}"
        )

    async def drain(self, request: Drain) -> None:
        """Call `request_drain`, and disconnect."""
        await self.request_drain(request)
        self.client.close()

    async def stop_accepting(self, request: Drain | Retain) -> None:
        """Call `request_drain` after a last reading of the metrics, because an idle worker exits immediately."""
        if not self.failure:
            with contextlib.suppress(LimitExceeded, Unreachable):
                await self.statistics()
        await self.request_drain(request)

    async def request_drain(self, request: Drain | Retain) -> None:
        """Start draining the worker, and wait until it has closed its listeners or stopped responding.

        A failed worker that still does not respond is killed.
        """
        self.is_draining, self.unconfirmed = True, request
        if isinstance(request, Drain):
            self.drain_reason = request.reason
        try:
            await self.client.call(request, timeout_s=CALL_TIMEOUT_S)
        except Unreachable as error:
            if self.failure:
                self.kill(self.failure)
            else:
                _LOG.info("proxy worker process %d did not confirm that it is draining: %s", self.pid, error)
        else:
            self.unconfirmed = None
            if isinstance(request, Drain):
                self.store_deadline(request.deadline_s)
            # Replies are ordered, so the listeners are closed by the next one. An idle worker exits instead.
            with contextlib.suppress(Unreachable):
                if isinstance(pong := await self.client.call(Ping(), timeout_s=CALL_TIMEOUT_S), Pong):
                    self.pong = pong

    def store_deadline(self, left_s: float) -> None:
        """Record the end of a drain, which no worker reports.

        Later agents read it from the modification time of the control socket, which is deleted with the worker.
        """
        self.drains_until_s = time.time() + left_s
        with contextlib.suppress(OSError, OverflowError):  # the worker may have exited
            os.utime(self.path, (self.drains_until_s, self.drains_until_s))

    def load_deadline(self) -> None:
        """Read the end of a drain, if an earlier agent has stored it."""
        with contextlib.suppress(OSError):
            if (until_s := self.path.stat().st_mtime) > time.time():
                self.drains_until_s = until_s

    def kill(self, reason: str) -> None:
        """Kill the worker with all its connections, and log the reason."""
        _LOG.error("killing proxy worker process %d, unless it has exited: %s", self.pid, reason)
        self.client.kill()

    async def statistics(self) -> Series:
        """Read and return the worker's metrics. Raises Unreachable or LimitExceeded."""
        return await self.metrics.read(self.client, CALL_TIMEOUT_S) if self.has_metrics else Series()


@dataclass(eq=False)
class WorkerSlot:
    """A numbered slot for one proxy worker process. A replacement worker inherits the slot's listening sockets."""

    number: int
    worker: Worker | None = None
    predecessor: Worker | None = None  # an outdated, draining or failed worker that serves until `worker` is ready
    path: Path | None = None  # control socket of the slot's last worker
    last_metrics: MetricsReader | None = None  # of that worker
    is_extra: bool = False  # added to a group that already listens, and has not served yet

    @property
    def serves(self) -> bool:
        """True if a worker in this slot is serving traffic."""
        predecessor = self.predecessor
        if predecessor is not None and not predecessor.client.over.is_set():
            return True
        return self.worker is not None and self.worker.serving

    def give_up(self, worker: Worker, reason: str) -> None:
        """Stop relying on a worker that does not respond.

        If it has connections, it stays until its replacement serves, and is then drained or killed. Either way, it
        cannot keep accepting connections under outdated rules.
        """
        if worker.failure or worker.is_released or (worker.is_draining and worker.client.over.is_set()):
            return
        worker.failure = reason
        if self.worker is worker and worker.serving and self.predecessor is None:
            _LOG.warning("replacing proxy worker process %d: %s", worker.pid, reason)
            self.worker, self.predecessor = None, worker
        else:
            worker.kill(reason)


@dataclass(eq=False)
class FoundWorker:
    """A proxy worker process that was found already running, with its status and copies of its listening sockets."""

    worker: Worker
    pong: Pong
    sockets: dict[ListenerKey, socket.socket] = field(default_factory=dict)

    @property
    def is_usable(self) -> bool:
        """True if this agent can configure the worker: its protocol is new enough and it is not draining."""
        return self.pong.protocol >= PROTOCOL and not self.pong.draining

    def identities(self) -> set[int]:
        """Return the inodes of the worker's sockets. Copies of one socket have the same inode."""
        return {os.fstat(sock.fileno()).st_ino for sock in self.sockets.values()}

    def close(self) -> None:
        """Close the control connection and the agent's copies of the sockets."""
        self.close_sockets()
        self.worker.client.close()

    def close_sockets(self) -> None:
        """Close the agent's copies of the sockets."""
        for sock in self.sockets.values():
            sock.close()
        self.sockets.clear()


async def query_worker(path: Path, client: ControlClient) -> FoundWorker | None:
    """Ask a running proxy worker for its status and for copies of its listening sockets.

    Returns None if the worker's reply is not a status. Kills the worker and returns None if it does not reply, or if
    its protocol is too old for the enforcement of denies.
    """
    worker = Worker(client, path)
    try:
        pong = await client.call(Ping(keeps_replaced=True), timeout_s=HUNG_S)
        if not isinstance(pong, Pong):
            client.close()
            return None
        if pong.protocol < CONNECTIONS_PROTOCOL:
            _LOG.warning("killing proxy worker process %d: it is too old for this agent to enforce denies", worker.pid)
            client.kill()
            with trio.move_on_after(CALL_TIMEOUT_S):  # its successor binds the same addresses
                await client.wait_exit()
            return None
        found = FoundWorker(worker, pong)
        while True:
            reply, sockets = await client.call_for_sockets(Handover(len(found.sockets)), timeout_s=HUNG_S)
            if not isinstance(reply, HandoverReply):
                break
            found.sockets.update(zip(reply.keys, sockets, strict=True))
            if not reply.remaining or not reply.keys:
                break
    except Unreachable as error:
        _LOG.warning(
            "cannot query proxy worker process %d on its control socket %s: %s; killing it", worker.pid, path, error
        )
        client.kill()
        return None
    worker.held = set(found.sockets)
    worker.serving = pong.config_version >= 0
    return found
