"""The worker supervisor: keeps the data plane's worker processes running and sends them their configuration.

Workers keep serving when the agent exits, and the next agent adopts them. They stop on a graceful leave, or when an
agent of another build has started and configured replacements. In dev mode they exit with the agent.

Each worker occupies a slot (`WorkerSlot`), and the agent keeps copies of each slot's listening sockets
(`socket_table`). A replacement worker gets the same sockets, so connections in the backlog are not affected.

This module keeps a worker in each slot, and `scaler` decides which slots exist. `adoption`, `configurator`, `drainer`,
`replaced` and `metrics` do the rest.
"""

import logging
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio

from agent.dataplane.control import Drain, Ping, Pong
from agent.dataplane.tls.host_certificates import HostSecret
from agent.dataplane.tls.tickets import TicketSecret
from agent.host.workers.adoption import Adoption
from agent.host.workers.configurator import BrokerNotReady, Configurator
from agent.host.workers.control_client import ControlClient
from agent.host.workers.drainer import BeforeDrain, Drainer
from agent.host.workers.enforcer import Enforcer
from agent.host.workers.grants import Grants
from agent.host.workers.metrics import WorkerMetrics
from agent.host.workers.place import CONFIGURE_TIMEOUT_S, HUNG_S, Worker, WorkerSlot
from agent.host.workers.process import WorkerDirectory, WorkerStarter
from agent.host.workers.relay import Handler, relay_requests
from agent.host.workers.replaced import ReplacedWorkers
from agent.host.workers.rollout import configure_worker
from agent.host.workers.scaler import Scaler
from agent.host.workers.silent_peers import SilentPeerReports
from agent.host.workers.socket_table import SocketTable
from agent.host.workers.usage import ServiceUsage
from agent.system.netns.client import BrokerClient
from agent.system.netns.protocol import Added, Removed
from agent.system.progress import move_on_unless_starved, timeout_steps
from agent.system.runtime import Runtime
from agent.system.tasks.backoff import Backoff
from agent.system.tasks.subscribers import Subscribers
from agent.system.tasks.ticks import next_multiple
from mesh.errors import Refused, Unreachable
from mesh.proxy.sidecar_config import ListenerKey, WorkerConfig
from mesh.proxy.workers.scaling import Load

_LOG = logging.getLogger("mesh.supervisor")

PING_INTERVAL_S = 5.0
FILES_INTERVAL_S = 5.0
PING_TIMEOUT_S = HUNG_S
RESTART_S_MIN = 0.1
RESTART_S_MAX = 30.0
STEADY_S = 10.0  # a worker that ran this long resets the restart backoff
FAILURES_MAX = 3  # consecutive failures before a slot's sockets are closed
DRAIN_TIMEOUT_S = 40.0  # for a graceful leave
DRAIN_IDLE_S = 1.0
# On a leave, outbound listeners stay for local applications; a busy host needs this long to start an agent.
OUTBOUND_S = 30.0
REPLACED_TIMEOUT_S = 600.0  # default drain time of a replaced worker, as in Envoy
QUEUE_S = 10.0  # how long connections may wait in the backlog for a new agent's first configuration
BROKER_WAIT_S = 10.0  # an additional worker waits for a broker that restarts
UNSUPERVISED_MIN = 2  # the workers that a stopping agent leaves, if it may run as many
STOP_PATIENCE_S = 2.0  # wait for restarting workers on stop, because only the agent holds their sockets


class WorkerSupervisor:
    """The component that starts, configures and restarts an agent's proxy worker processes.

    Start `run` in a task before calling the other methods.
    """

    def __init__(
        self,
        *,
        runtime: Runtime,
        data_dir: Path | None,
        exit_with_agent: bool = False,
        workers: int = 1,
        drain_time_s: float = REPLACED_TIMEOUT_S,
        clock_ahead_s: Callable[[], float] = float,
        group: str = "",
        metrics: WorkerMetrics | None = None,
        silent_peers: SilentPeerReports | None = None,
        broker: BrokerClient | None = None,
        before_drain: BeforeDrain | None = None,
        host_secret: HostSecret | None = None,
        scales: bool = False,
        has_drain_time: bool = False,
    ) -> None:
        """Create the supervisor. Raises ConfigError if the directory for the control sockets cannot be created.

        If `data_dir` is None, workers exit with the agent, because no later agent could find them. `drain_time_s` is
        the longest time that a replaced worker may drain. `clock_ahead_s` is a function that returns how many seconds
        the servers' clock is ahead of this host's; the workers receive this offset with each ping. `group` is as in
        `WorkerDirectory`. The supervisors of a host share their `metrics` and `silent_peers`. `broker` provides the
        sockets of other network namespaces, and the supervisor runs it.
        With `scales`, `workers` is the maximum, and the number follows the load.
        With `has_drain_time`, `drain_time_s` also applies to the workers that an upgrade replaces.
        """
        self._clock_ahead_s = clock_ahead_s
        self._tickets = TicketSecret()
        self._directory = WorkerDirectory(data_dir, group)
        self._exit_with_agent = exit_with_agent or data_dir is None
        self._starter = WorkerStarter(self._directory, exit_with_agent=self._exit_with_agent)
        self._rng = runtime.random_source("supervisor")
        self._places = [WorkerSlot(number) for number in range(workers)]
        self._sockets = SocketTable(workers, broker)
        self._broker = broker
        self.usage = ServiceUsage()
        self._metrics = metrics or WorkerMetrics()
        self._enforcer = Enforcer(clock_ahead_s)
        self._silent_peers = silent_peers or SilentPeerReports()
        self._replaced = ReplacedWorkers(self._metrics, clock_ahead_s, self._enforcer.follow, self._silent_peers)
        self._drainer = Drainer(
            drain_time_s, self._metrics, before_drain, replaced=self._replaced, has_drain_time=has_drain_time
        )
        self._host_secret = host_secret or HostSecret()
        self._configurator = Configurator(self._places, self._sockets, self._drainer, broker.path if broker else "")
        self._adoption = Adoption(
            self._directory,
            self._places,
            self._sockets,
            self._configurator,
            self._drainer,
            self.usage,
            self._host_secret,
        )
        self._scaler = Scaler(
            self._places, self._sockets, self._configurator, self._drainer, scales=scales, group=group
        )
        self._ready = trio.Event()  # set and replaced whenever a worker becomes configurable
        self._wanted = trio.Event()
        self._replacing = trio.Lock()
        self._looked = trio.Event()  # set once the search for running workers has finished
        self._stopping = False
        self._is_draining = False
        self._scope = trio.CancelScope()
        self._nursery: trio.Nursery | None = None
        self._starts = 0
        self._subscribers = Subscribers[[]]()
        self._on_unknown_key: Callable[[], None] = lambda: None
        self.filter_requests: Handler | None = None  # set before `run`, if the workers' filters send requests

    # -- public interface

    @property
    def running(self) -> bool:
        """True if the agent is connected to any proxy worker process, even an outdated or replaced one."""
        return self._has_placed_worker or bool(self.replaced)

    @property
    def _has_placed_worker(self) -> bool:
        return any(place.worker is not None or place.predecessor is not None for place in self._places)

    @property
    def is_complete(self) -> bool:
        """True unless a worker that accepts connections may be missing from `workers`, as during an adoption."""
        return self._looked.is_set() and all(place.predecessor is None for place in self._places)

    @property
    def fresh(self) -> bool:
        """True if the supervisor has finished looking for a previous agent's workers and no worker serves traffic."""
        return self._looked.is_set() and not any(place.serves for place in self._places)

    @property
    def is_accepting(self) -> bool:
        """True if every slot that has sockets also has a working worker with a configuration."""
        workers = [place.worker for place in self._places if self._sockets.of(place.number)]
        return bool(workers) and all(worker is not None and worker.serving and not worker.failure for worker in workers)

    def listens(self, port: int) -> bool:
        """Return True if this agent holds a listening socket on this port for one of its proxy workers."""
        return self._sockets.has_port(port)

    @property
    def workers(self) -> tuple[Worker, ...]:
        """The workers that are currently connected, in slot order."""
        return tuple(place.worker for place in self._places if place.worker is not None)

    @property
    def replaced(self) -> tuple[Worker, ...]:
        """The workers that no longer accept connections, but still have some."""
        return self._replaced.workers

    @property
    def outgoing(self) -> tuple[Worker, ...]:
        """The running workers that are not in `workers`: those being replaced, retained or draining."""
        predecessors = (place.predecessor for place in self._places if place.predecessor is not None)
        running = (worker for worker in predecessors if not worker.client.over.is_set())
        by_path = {worker.path: worker for worker in (*running, *self._drainer.in_handover, *self._replaced.workers)}
        return tuple(by_path.values())

    @property
    def has_adopted(self) -> bool:
        """True once the search for a previous agent's workers has finished."""
        return self._looked.is_set()

    @property
    def pid(self) -> int:
        """The process ID of the first worker, or 0 if there is none."""
        workers = self.workers
        return workers[0].pid if workers else 0

    @property
    def starts(self) -> int:
        """The number of workers that this supervisor has started."""
        return self._starts

    def subscribe(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Register a callback, and return a function that unsubscribes it.

        The callback runs when a proxy worker becomes ready for a configuration, when the search for a previous agent's
        workers ends, when a slot has no worker and there is no configuration to start one with, and when a listener's
        network namespace appears or disappears.
        """
        return self._subscribers.add(callback)

    def tell_unknown_keys(self, callback: Callable[[], None]) -> None:
        """Set the callback that runs a few seconds after a worker sees a JWT signed with an unknown key."""
        self._on_unknown_key = callback

    async def configure(self, config: WorkerConfig) -> Mapping[ListenerKey, str]:
        """Apply `config` to all proxy workers under a new version number, starting the workers if necessary.

        Replaced workers have closed the connections that it denies when this returns.
        Workers that start later get the configuration before they accept connections. A listener whose address another
        program uses is skipped; the return value maps each skipped listener to its error message.

        Raises Refused if any worker rejects the configuration, after rolling the other workers back. Raises Unreachable
        if no worker responds in time.
        """
        if not self._wanted.is_set():
            self._wanted.set()
            self._wake_waiters()
        try:
            await self._wait_ready()
            async with self._configurator.lock:
                taken = await self._configurator.configure(config)
        except Unreachable:
            await self._enforcer.apply(config)  # a deny must not wait for a worker that fails to start
            raise
        await self._enforcer.apply(config)
        return taken

    async def replace_workers(self) -> int:
        """Replace the workers one by one without dropping connections, and return how many were replaced.

        The old workers finish their open connections for up to `proxy_drain_time`, and so do those that upgrades have
        retained. Raises Refused if the workers are not configured yet or a new worker rejects the configuration. Raises
        Unreachable if a new worker does not start.
        """
        count = await self._replace_serving()
        await self._drainer.end_retention("the operator has replaced the workers")
        return count

    async def _replace_serving(self) -> int:
        async with self._replacing:
            replaced = [(place, place.worker) for place in self._places if place.worker is not None]
            successors = await self._successors(len(replaced))
            try:
                for place, worker in replaced:
                    await self._replace(place, worker, successors.pop())
            finally:
                for unused in successors:
                    unused.client.kill()
        return len(replaced)

    async def stats(self) -> str:
        """Return all workers' merged metrics as Prometheus text, or "" without workers. Raises Unreachable."""
        return "".join(await self._metrics.collect(self.workers, self._starts, self.replaced))

    async def dismiss(self) -> None:
        """Drain the workers for good, including those of a previous agent, and stop. Their counters are kept."""
        await self._looked.wait()
        self._scaler.stop()
        self._stopping = True
        async with self._configurator.lock, trio.open_nursery() as nursery:
            self._sockets.close_all()
            for place in self._places:
                for worker in filter(None, (place.worker, place.predecessor)):
                    nursery.start_soon(partial(self._drainer.drain, worker, may_retain=False))
        await self._drainer.end_retention("its gateway was removed")
        await self.stop(drain=True)
        self._directory.discard()

    async def stop(self, *, drain: bool, as_replaced: bool = False) -> None:
        """Stop supervising the proxy workers. They keep serving, unless `drain` is true or the agent is in dev mode.

        In those two cases, the workers finish their open connections, inbound first, and exit within 40 s. This method
        returns as soon as they have stopped accepting inbound connections. With `as_replaced`, they drain like
        replaced workers instead.
        """
        ends_workers = drain or self._exit_with_agent
        accepted = self._configurator.accepted
        if not ends_workers and self._nursery is not None and accepted is not None and accepted.sidecars:
            self._scaler.grow("the agent is stopping, and cannot replace a worker that crashes", UNSUPERVISED_MIN)
        self._scaler.stop()
        self._stopping = True
        if ends_workers:
            self._is_draining = True
            self._sockets.close_all()  # otherwise new connections would hang in the backlog of these copies
            # No later agent can find dev mode workers, so they would only block its ports.
            outbound_s = 0.0 if self._exit_with_agent else OUTBOUND_S
            request = (
                self._drainer.unattended_request
                if as_replaced
                else Drain(deadline_s=DRAIN_TIMEOUT_S, idle_s=DRAIN_IDLE_S, outbound_s=outbound_s)
            )
            async with trio.open_nursery() as nursery:
                for place in self._places:
                    for worker in (place.worker, place.predecessor):
                        if worker is not None:
                            nursery.start_soon(worker.drain, request)
                nursery.start_soon(self._drainer.end_retention, "its agent is leaving", request)
        elif accepted is not None and self._nursery is not None:
            with trio.move_on_after(STOP_PATIENCE_S):
                while any(place.worker is None for place in self._places):
                    await self._ready.wait()
        with trio.move_on_after(CONFIGURE_TIMEOUT_S):  # a worker that is joining may have connections already
            while any(place.is_extra and self._sockets.of(place.number) for place in self._places):
                await self._ready.wait()
        for worker in (*self.workers, *self.replaced):
            worker.is_released = True
        self._scope.cancel()
        self.close()

    def close(self) -> None:
        """Release the listening sockets and a temporary directory. `stop` does that too, unless it is cancelled."""
        self._sockets.close_all()
        self._directory.remove()

    def _wake_waiters(self) -> None:
        self._ready.set()
        self._ready = trio.Event()

    async def _wait_ready(self) -> None:
        with move_on_unless_starved(CONFIGURE_TIMEOUT_S):
            while not self.workers:
                await self._ready.wait()
            return
        raise Unreachable(f"no worker was ready within {CONFIGURE_TIMEOUT_S:g} s")

    # -- worker lifecycle

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Adopt a previous agent's proxy workers, then keep the workers running until cancelled or stopped.

        New workers are started only after the first call of `configure`, unless there is a broker.
        """
        with trio.CancelScope() as self._scope:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                task_status.started()
                try:
                    await nursery.start(self._replaced.run)
                    await self._adoption.take_over(nursery)
                    self._scaler.begin()
                    if self._broker is not None:
                        notify = self._subscribers.tell
                        await nursery.start(
                            NamespaceFollower(self._broker, self._sockets, self._configurator, notify).run
                        )
                        if not self._has_placed_worker:
                            self._wanted.set()  # otherwise the first pod's start would wait for a worker's
                    self._wake_waiters()
                    self._looked.set()
                    self.usage.is_complete = True
                    self._subscribers.tell()
                    async with trio.open_nursery() as places:
                        places.start_soon(self._keep_files)
                        await self._scaler.run(lambda one: places.start_soon(self._keep, one, nursery), self._replacing)
                finally:
                    self._nursery = None
                    for place in self._places:
                        for worker in (place.worker, place.predecessor):
                            if worker is not None:
                                worker.client.close()
                        place.worker = place.predecessor = None
                    self._scaler.reset()
                    self._sockets.close_all()  # the next agent gets copies from the workers

    async def _keep_files(self) -> None:
        """Periodically rotate the workers' log, and replace the workers if they lack a socket file or their helper.

        Replacing them creates new socket files. Without one, the agent would not find its worker after a restart.
        """
        while True:
            try:
                if self._directory.is_log_full:
                    await trio.to_thread.run_sync(self._directory.trim_log)
            except OSError as error:
                _LOG.warning("cannot rotate the worker log: %s", error)
            if self._configurator.accepted is not None and (damage := self._damage()):
                _LOG.warning("%s; replacing the workers", damage)
                try:
                    await self._replace_serving()
                except (Refused, Unreachable) as error:
                    _LOG.warning("cannot replace the proxy workers: %s", error)
            await trio.sleep_until(next_multiple(FILES_INTERVAL_S))

    def _damage(self) -> str:
        if any(worker.pong and worker.pong.has_lost_helper for worker in self.workers):
            return "the helper process of the proxy workers has exited"
        if not all(worker.path.exists() for worker in self.workers):
            return f"proxy worker control sockets in {self._directory.path} were deleted"
        return ""

    async def _keep(self, place: WorkerSlot, nursery: trio.Nursery) -> None:
        """Keep a proxy worker process running in the slot `place`, restarting it with backoff when it exits."""
        backoff = Backoff(RESTART_S_MIN, RESTART_S_MAX, self._rng, steady_s=STEADY_S)
        while not self._stopping or (place.is_extra and not backoff.failures):
            worker = place.worker or await self._adoption.reconnect(place, nursery)
            if worker is None and place.last_metrics is not None:
                await self._metrics.retire(place.last_metrics)
            place.last_metrics = None
            if worker is None and self._configurator.accepted is None:
                self._subscribers.tell()
                await self._wait_wanted(place)
            started = trio.current_time()
            try:
                await self._run_worker(place, worker or await self._start(nursery))
            except Unreachable as error:
                _LOG.error("%s", error)
            if place not in self._places:
                return
            pause_s = backoff.fail(started)
            if backoff.failures >= FAILURES_MAX:
                self._sockets.close_place(place.number)
                await self._drainer.drain_failed(place)
            if not self._stopping:
                self._metrics.restarts.tell()
                _LOG.warning(
                    "proxy worker %d of %d is down; reconnecting or restarting in %.1f s",
                    place.number + 1,
                    self._sockets.places_used,
                    pause_s,
                )
                if backoff.failures >= FAILURES_MAX - 1:  # before the slot's sockets are closed
                    self._scaler.grow("a worker fails repeatedly")
            await trio.sleep(pause_s)

    async def _wait_wanted(self, place: WorkerSlot) -> None:
        """Wait for the first call of `configure`.

        If no worker serves in the slot `place` after 10 s, close the listening sockets that the slot inherited from an
        earlier worker. Clients then fail over instead of waiting in the backlog.
        """
        while not self._wanted.is_set():
            has_queue = self._sockets.of(place.number) and not place.serves
            with move_on_unless_starved(QUEUE_S, os.getpid()) if has_queue else trio.move_on_after(QUEUE_S) as waiting:
                await self._ready.wait()
            if waiting.cancelled_caught and not self._wanted.is_set() and not place.serves:
                self._sockets.close_place(place.number)

    async def _run_worker(self, place: WorkerSlot, worker: Worker) -> None:
        """Put `worker` in the slot `place` and monitor it until its control connection closes.

        If the worker is replaced in the meantime, monitor its replacement instead.
        """
        try:
            if place.worker is not worker:
                await self._introduce_with_retries(place, worker)
            while place.worker is not None:
                watched = place.worker
                try:
                    await self._watch(watched)
                except Unreachable as error:
                    if place.worker is not watched or self._stopping:
                        pass  # this agent drained the worker, and closed the connection during a ping
                    elif watched.client.over.is_set():
                        raise
                    elif self._configurator.accepted is None:
                        watched.kill(f"{error}, and this agent has no configuration for a replacement yet")
                    else:
                        place.give_up(watched, str(error))
                if place.worker is watched:
                    return
        finally:
            if place.is_extra:  # it has not joined the others, and must not keep sockets on which nobody accepts
                worker.client.kill()
                self._sockets.close_place(place.number)
                self._wake_waiters()
            last, place.worker = place.worker or worker, None
            if place.predecessor is None or not place.predecessor.failure:  # otherwise the drainer takes its metrics
                place.last_metrics = last.metrics
            for one in {last, worker} - {place.predecessor}:
                one.client.close()

    async def _introduce_with_retries(self, place: WorkerSlot, worker: Worker) -> None:
        for step_s in timeout_steps(BROKER_WAIT_S):
            if self._stopping:
                break
            try:
                return await self._introduce(place, worker)
            except BrokerNotReady as error:
                _LOG.debug("%s; retrying", error)
            await trio.sleep(step_s)
        return await self._introduce(place, worker)

    async def _introduce(self, place: WorkerSlot, worker: Worker) -> None:
        """Apply the current configuration to a new proxy worker, then let it take over its share of the traffic."""
        async with self._configurator.lock:
            await self._configurator.catch_up(place, worker)
            if self._is_draining:  # `stop` has drained the others already
                await self._drainer.drain(worker)
                return
            place.worker, place.path = worker, worker.path
            self._wake_waiters()
        self._subscribers.tell()

    async def _start(self, nursery: trio.Nursery) -> Worker:
        path, client = await self._starter.start(nursery)
        self._starts += 1
        nursery.start_soon(client.run)
        nursery.start_soon(self.usage.follow, client)
        self._relay(client)
        _LOG.info("started worker %d", client.pid)
        with suppress(Unreachable):  # its first configuration reports the failure
            await client.call(
                Ping(clock_ahead_s=self._clock_ahead_s(), host_secret=self._host_secret.value), timeout_s=PING_TIMEOUT_S
            )
        return Worker(client, path, grants=Grants(path, self._directory.data_dir))

    def _relay(self, client: ControlClient) -> None:
        if self.filter_requests is not None and self._nursery is not None:
            self._nursery.start_soon(relay_requests, client, self.filter_requests)

    async def _watch(self, worker: Worker) -> None:
        """Ping the worker until it fails or its connection closes. Raises Unreachable if it does not respond."""
        self._relay(worker.client)  # for an adopted worker
        self._sockets.steer(to_one=False)  # as a worker does when it is disconnected; the scaler then steers again
        self._silent_peers.follow(worker.client)
        worker.client.on_load = partial(self._scaler.receive, worker)
        self._scaler.receive(worker, Load())  # its silence counts from here
        while not worker.failure:
            if worker.grants is not None:
                worker.grants.flush()
            ping = Ping(
                clock_ahead_s=self._clock_ahead_s(),
                ticket_secret=self._tickets.current(trio.current_time()),
                reports_load=self._scaler.is_enabled,
                reports_silent_peers=True,
                host_secret=self._host_secret.value,
            )
            pong = await worker.client.call(ping, timeout_s=PING_TIMEOUT_S)
            if isinstance(pong, Pong):
                if pong.sandbox_gaps and worker.pong is None:
                    _LOG.warning("proxy workers are not fully confined: %s", pong.sandbox_gaps)
                worker.pong = pong
                if pong.met_unknown_key:
                    self._on_unknown_key()
            with trio.move_on_at(next_multiple(PING_INTERVAL_S)):
                await worker.client.over.wait()
                return

    async def _successors(self, count: int) -> list[Worker]:
        """Start and return `count` replacement workers. They are forked together, so that they share memory.

        Raises Refused if there is no configuration yet, and Unreachable if a worker does not start.
        """
        if self._configurator.accepted is None or self._nursery is None:
            raise Refused("this agent has not configured its workers yet; try again in a moment")
        successors: list[Worker] = []
        failures: list[Unreachable] = []

        async def start(lives_in: trio.Nursery) -> None:
            try:
                successors.append(await self._start(lives_in))
            except Unreachable as error:
                failures.append(error)

        async with trio.open_nursery() as starts:
            for _ in range(count):
                starts.start_soon(start, self._nursery)
        if failures:
            for successor in successors:
                successor.client.kill()
            raise failures[0]
        return successors

    async def _replace(self, place: WorkerSlot, worker: Worker, successor: Worker) -> None:
        try:
            async with self._configurator.lock:
                if place.worker is not worker or self._configurator.accepted is None:
                    raise Unreachable(f"worker {worker.pid} exited before it could be replaced; it is being restarted")
                await configure_worker(place, successor, self._configurator.accepted, self._sockets)
                place.worker, place.path = successor, successor.path
        finally:
            if place.worker is not successor:
                successor.client.kill()
        await self._drainer.drain(worker)


class NamespaceFollower:
    """The task that keeps the listening sockets in step with the broker. `reconfigure` requests a `configure`."""

    def __init__(
        self, broker: BrokerClient, sockets: SocketTable, configurator: Configurator, reconfigure: Callable[[], None]
    ) -> None:
        self._broker = broker
        self._sockets = sockets
        self._configurator = configurator
        self._reconfigure = reconfigure
        self._added: set[str] = set()
        self._removed: set[str] = set()
        self._changed = trio.Event()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Follow the broker until cancelled. Start this after the sockets of running workers have been adopted."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self._broker.run, self._record_change)
            task_status.started()
            while True:
                await self._changed.wait()
                async with self._configurator.lock:
                    self._changed = trio.Event()
                    added, removed, self._added, self._removed = self._added, self._removed, set(), set()
                    await self._apply(added, removed)

    def _record_change(self, change: Added | Removed) -> None:
        (self._added if isinstance(change, Added) else self._removed).add(change.namespace)
        self._changed.set()

    async def _apply(self, added: set[str], removed: set[str]) -> None:
        stale = self._configurator.stale
        stale |= self._sockets.in_namespaces(removed)
        for key in self._sockets.in_namespaces(added) - stale:
            try:
                if not await self._sockets.offer(key):
                    stale.add(key)
            except Unreachable as error:
                _LOG.warning("cannot pass a listening socket of the network namespace %s on: %s", key.namespace, error)
        if stale or any(key.namespace in added for key in self._configurator.taken):
            self._reconfigure()
