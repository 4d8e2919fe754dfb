"""The containers of the runtime `mesh`: enrolls each before its start, and drains it before its stop.

A container's life is that of its first process, so starts, stops and exits need no engine.
mesh/workloads/container_life.py has the phases.
"""

import logging
import os
import signal
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final
from weakref import WeakValueDictionary

import trio

from agent.common.http.api_basics import ApiError
from agent.root.agent_link import AgentLink, is_outage
from agent.root.capabilities import Capabilities
from agent.root.compose.guests import Guests
from agent.root.compose.project_keeper import ProjectKeeper
from agent.root.compose.project_store import ProjectStore
from agent.root.connectivity import Connectivity
from agent.root.container import RECORDS, Container, LateStart, Record, new_record, start_time
from agent.root.container_lives import TEXT_CHARACTERS_MAX, ContainerLives, Subject
from agent.root.container_monitor import ContainerMonitor
from agent.root.deferred_starts import (
    DEFERRAL,
    DeferredStart,
    deferred_start,
    deferred_starts,
    is_alive,
)
from agent.root.engine import Bundle, Engine, RuntimeState, decode, local_engines
from agent.root.engine_watcher import EngineWatcher
from agent.root.failed_calls import FailedCallReporter
from agent.root.label_effects import LabelEffects
from agent.root.label_keeper import LabelKeeper
from agent.root.late_starts import LateStarts
from agent.root.name_keeper import NameKeeper
from agent.root.source import PROCESS, TICK_S
from agent.root.source_ip_defaults import with_default_source_ip
from agent.system.error_isolation import (
    InternalFailure,
    Tasks,
    isolate,
    isolate_request,
    retry_on_error,
    start_retrying,
)
from agent.system.netns.broker import Broker
from agent.system.netns.requests import Request, RequestHandler
from agent.system.tasks.ticks import poll_on_ticks
from mesh.errors import Code, MeshError, ProtocolError, Refused, Unreachable
from mesh.workloads.bypasses import bypass_problem
from mesh.workloads.container_life import Cause, Phase, Start
from mesh.workloads.labels import (
    SERVICE,
    name_conflict,
)

_LOG = logging.getLogger("mesh.workloads")

LINGER_S: Final = 2.0  # for the sidecar to read what an exited container has sent, and for its logged packets
START_S: Final = 295.0  # mesh-runtime waits for 300 s
_REPLY_S: Final = 5.0
_RESUME_RETRY_S: Final = 0.5
_MANY_STARTS: Final = 8
_TIMED_OUT: Final = "its enrollment timed out; see `journalctl -u mesh`"


class Containers:
    """The containers of Docker and rootful Podman. Each has a task in `nursery`."""

    def __init__(
        self,
        nursery: trio.Nursery,
        broker: Broker,
        agent: AgentLink,
        effects: LabelEffects,
        reporter: FailedCallReporter,
    ) -> None:
        self._nursery = nursery
        self._broker = broker
        self._agent = agent
        self._engines = {engine.name: engine for engine in local_engines()}
        self._running: dict[str, Container] = {}
        self._starting: set[Container] = set()
        self._registered = 0  # counts successes
        self._resuming: set[str] = set()
        self._locks: WeakValueDictionary[str, trio.Lock] = WeakValueDictionary()  # for a container's enrollments
        self._reporter = reporter
        self._lives = ContainerLives(agent)
        docker, projects = self._engines["Docker"], ProjectStore(agent)
        self._store = projects
        self._repaired: object = None  # the inputs at the latest repair
        self._late = LateStarts(nursery, projects, docker, self._running, self._admit_late)
        self._guests = Guests(projects, agent, docker, self._running, self._late)
        self._connectivity = Connectivity(agent, self._running, self._guests)
        self._monitor = ContainerMonitor(agent, self._lives, self._connectivity)
        self._names = NameKeeper(agent, self._engines, self._running, projects)
        self._labels = LabelKeeper(effects, docker, self._present, projects)
        self._projects = ProjectKeeper(projects, agent, docker, effects, self._names, self._running)

    @property
    def commands(self) -> Mapping[str, RequestHandler]:
        """The requests of runtime.c, mesh-containers.service and `mesh compose add`."""
        own = {"start-container": self._start, "signal-container": self._signal, "drain-containers": self._drain_all}
        return {
            **own,
            "apply-project": self._projects.apply_command,
            **Capabilities(self._agent, self._engines["Docker"]).commands,
        }

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Adopt the containers of the previous process, and follow the engines."""
        self._lives.load()
        RECORDS.mkdir(0o700, exist_ok=True)
        for path in RECORDS.glob("*.json"):  # without a checkpoint, so the broker's first client finds them all
            self._adopt(path)
        task_status.started()
        async with trio.open_nursery() as nursery:
            tasks: Tasks = {
                "undoing the labels of removed projects": self._labels.undo_removed_projects,
                "following Compose projects": self._projects.run,
                "following containers without a sidecar": partial(self._guests.run, self._connectivity.wake),
            }
            start_retrying(nursery, PROCESS, tasks)
            for engine in self._engines.values():
                nursery.start_soon(retry_on_error, PROCESS, f"following {engine.name}", self._watch, engine)

    def _adopt(self, path: Path) -> None:
        """Take over the container of a record. After an internal error, it keeps its rules and its registration."""
        if path.stem in self._running:  # it has restarted since that error
            return
        with isolate(f"container {path.stem[:12]}", "adopting it", partial(self._adopt, path)) as attempt:
            record = None
            try:
                record = decode(path.read_bytes(), Record)
                attempt.subject = f"container {record.name}"
                self._agent.retain(record.workload_id)
                self._open(record)
            except MeshError, OSError:  # it has exited
                path.unlink(missing_ok=True)
                if record is not None:
                    self._agent.remove(record.workload_id)
                    self._broker.remove(record.namespace)

    def _open(self, record: Record) -> None:
        record.labels = with_default_source_ip(record.labels)  # an old record has only the container's own label
        container = Container(record)
        try:
            self._broker.add(container.namespace, container.network.descriptor)
            self._track(container)
        except BaseException:
            container.close()
            raise

    async def _watch(self, engine: Engine) -> None:
        await EngineWatcher(engine, self._agent, self._lives, self._running, self._guests.wake).run()

    def needs_repair(self) -> bool:
        return (
            self._inputs() != self._repaired
            or any(deferred_starts())
            or any(map(self._lives.failed, self._engines))
            # Egress rules also follow the host's resolvers.
            or not all(own.egress.is_direct and own.names.is_intact() for own in self._running.values())
        )

    def _inputs(self) -> object:
        """Return a value that changes with each input of the containers' rules and names."""
        return (
            (self._agent.is_connected, self._agent.changed, *self._agent.statuses.values()),
            self._agent.unused_names.version(),
            [engine.changes for engine in self._engines.values()],
            [*self._store.records.values()],
            [(own.stored, own.assigned, own.listening, own.reach) for own in self._running.values()],
        )

    async def repair(self) -> None:
        self._repaired = self._inputs()
        self._connectivity.wake()
        self._names.wake()
        for start in deferred_starts():
            if self._agent.is_connected and start.state.id not in self._resuming:
                self._resuming.add(start.state.id)
                self._nursery.start_soon(self._resume, start)
        for engine in self._engines:
            for container_id in self._lives.failed(engine):
                with self._lives.changing(container_id) as life:
                    if life.phase is Phase.DEFERRED and not is_alive(int(life.run.partition("-")[0])):
                        life.exit(life.run)

    def _present(self) -> tuple[Container, ...]:
        return *self._running.values(), *self._starting

    # ---- starts

    async def _start(self, request: Request) -> None:
        await self._admit(decode("".join(request.arguments), RuntimeState))

    async def _resume(self, start: DeferredStart) -> None:
        """Make one attempt to end a deferral. `repair` makes the next one."""
        container_id = start.state.id
        with isolate(f"container {container_id[:12]}", "continuing its deferred start") as attempt:
            try:
                await self._end_deferral(start)
            except (MeshError, OSError) as error:
                _LOG.warning("cannot continue the deferred start of the container %s: %s", container_id[:12], error)
        await trio.sleep_until(max(attempt.retry_at, trio.current_time() + _RESUME_RETRY_S))
        self._resuming.remove(container_id)

    async def _end_deferral(self, start: DeferredStart) -> None:
        try:
            await self._admit(start.state, is_deferred=True)
        except Refused as error:
            if self._lives[start.state.id].has_failed:
                await start.reject(f"Mesh: {str(error)[:TEXT_CHARACTERS_MAX]}")
            if isinstance(error.__cause__, InternalFailure):
                await trio.sleep_until(error.__cause__.retry_at)
        else:
            await start.resume()

    async def _admit(self, state: RuntimeState, *, is_deferred: bool = False) -> None:
        """Return when a container's first process may run. Raises Refused, or OSError if that process has exited."""
        deadline = trio.current_time() + START_S - _REPLY_S
        async with self._locks.setdefault(state.id, trio.Lock()):
            run = f"{state.pid}-{start_time(state.pid)}"
            with self._lives.changing(state.id) as life:
                is_new = life.begin_start(run, is_deferred=is_deferred)
            container = await self._attempt(state, deadline) if is_new else self._running[state.id]
        with isolate(container.subject, "connecting it with its neighbours"):  # its own tasks repeat that
            await self._connectivity.join(container, deadline)

    async def _admit_late(self, state: RuntimeState, late: LateStart) -> None:
        """Enroll a container whose program already runs. Raises MeshError or OSError."""
        docker, bundle, deadline = self._engines["Docker"], state.read_bundle(), trio.current_time() + START_S
        details = await docker.describe(state, bundle.hosts_file())
        record = await new_record(docker, state, bundle, details, self._agent.virtual_network)
        record.late, container = late, Container(record)
        container.is_held = True
        with trio.move_on_at(deadline) as limit:
            await self._enroll(container, bundle)
        if limit.cancelled_caught:
            raise Unreachable(_TIMED_OUT)
        with isolate(container.subject, "connecting it with its neighbours"):
            await self._connectivity.join(container, deadline)
        container.is_held = False
        with suppress(MeshError, OSError):  # it has exited, or else its own task repeats that
            await container.set_rules(self._agent.virtual_network)

    async def _attempt(self, state: RuntimeState, deadline: float) -> Container:
        """Enroll a container, or record the failure and raise Refused."""
        engine, deferred = self._engines[state.engine], deferred_start(state.id)
        name, service, start = state.id[:12], "", Start.JOB
        try:
            with trio.move_on_at(deadline), isolate_request(f"container {name}", "enrolling it") as attempt:
                bundle = state.read_bundle()
                details = await engine.describe(state, bundle.hosts_file())
                name, service = details.name.lstrip("/") or name, (details.config.labels or {}).get(SERVICE, "")
                start, attempt.subject = details.start, f"container {name}"
                record = await new_record(engine, state, bundle, details, self._agent.virtual_network)
                service = record.labels.service
                if deferred:
                    record.deferral, record.has_missed_checks = (deferred.since, time.time()), True
                start = Start.JOB if record.labels.is_one_off else start
                await self._enroll(container := Container(record), bundle)
                return container
            raise Unreachable(_TIMED_OUT)
        except (MeshError, OSError) as error:
            with self._lives.changing(state.id, Subject(engine=engine.name, name=name, service=service)) as life:
                if is_alive(state.pid):
                    life.fail(str(error) or repr(error), _cause_of(error), start, trio.current_time())
                else:
                    life.cancel_start()
            outcome = DEFERRAL if life.phase is Phase.DEFERRED else f"cannot enroll the container {name}"
            raise Refused(f"{outcome}: {error}") from error

    async def _enroll(self, container: Container, bundle: Bundle) -> None:
        self._running.pop(container.record.id, None)  # an earlier run, whose task only cleans up now
        try:
            self._require_own_network(container, bundle)
            labels = container.record.labels
            others = [other.record.labels for other in self._present()]
            if conflict := name_conflict(
                labels, (other for other in others if other.is_automatic or labels.is_automatic)
            ):
                raise Refused(conflict)
            self._starting.add(container)
            container.set_interfaces(tuple(sorted(container.network.interfaces())))
            container.scan()
            await container.set_rules(self._agent.virtual_network)
            if container.is_held:
                with suppress(OSError):  # without ctnetlink, its very first attempts may be refused
                    container.network.forget_attempts()
            self._broker.add(container.namespace, container.network.descriptor)
            await self._register(container)
            problem = bypass_problem(container.record.bypasses, labels.meta, is_container=True)
            if problem and container.egress.mode == "enforce" and not container.record.late:  # which gets a warning
                raise Refused(problem)
            await container.set_rules(self._agent.virtual_network)
            await self._names.write(container)  # this also updates its project's record
            await self._labels.prepare(labels)
            container.record.virtual_network = container.virtual_network  # the first enrollment reveals it
            container.note_signal("")
            self._track(container)
        except BaseException:
            self._agent.remove(container.workload_id)
            self._broker.remove(container.namespace)
            container.close()
            raise
        finally:
            self._starting.discard(container)
        _LOG.info("container %s joined the mesh as %s", container.record.name, container.workload_id)

    async def _register(self, container: Container) -> None:
        """Enroll a container. Repeat that while the agent is busy with others, and once in a burst of starts."""
        for attempt in count():
            before = self._registered
            try:
                container.follow_egress(await self._agent.enroll(container.workload_id, container.spec()))
                break
            except MeshError:
                is_burst = not attempt and self._agent.is_connected and len(self._starting) >= _MANY_STARTS
                if self._registered == before and not is_burst:
                    raise
        self._registered += 1

    def _require_own_network(self, container: Container, bundle: Bundle) -> None:
        inode = container.network.inode
        if inode == os.stat("/proc/self/ns/net").st_ino:
            raise Refused("with `network_mode: host`, every process of the host would have its identity; remove that")
        if bundle.network_path.startswith("/proc/") or any(
            inode == other.network.inode for other in self._running.values()
        ):
            raise Refused(
                "it shares the network of another container, and so its identity; "
                "give only that container the runtime and the labels, or remove `network_mode`"
            )

    # ---- stops

    async def _signal(self, request: Request) -> None:
        if len(request.arguments) < 2:
            raise ProtocolError("the request is incomplete")
        if (container := self._running.get(request.arguments[0])) is None:
            return
        container.note_signal(request.arguments[1])
        if request.arguments[1] == str(signal.SIGKILL.value):
            if self._lives[container.record.id].phase is Phase.DRAINED:  # it may have been serving until now
                await self._agent.drain(container.workload_id)
        elif container.is_stopped_by(request.arguments[1]):
            await self._drain(container, request.arguments[1])

    async def _drain_all(self, _request: Request) -> None:
        async with trio.open_nursery() as nursery:
            for container in self._running.values():
                nursery.start_soon(self._drain, container, container.record.stop_signal or "TERM")

    async def _drain(self, container: Container, signal_name: str) -> None:
        if self._lives[container.record.id].phase is Phase.RUNNING:
            # An OSError means that it has exited. No error may prevent its drain, or that of the others.
            with isolate(container.subject, "reporting its stop"), suppress(OSError):
                container.begin_stop(signal_name)
                self._monitor.publish(container)
            await self._agent.drain(container.workload_id)
            self._watch_successor(container)
            with self._lives.changing(container.record.id) as life:
                life.drain(container.run, trio.current_time())

    def _watch_successor(self, container: Container) -> None:
        if container.is_stopping and container.record.labels.ports:
            self._agent.watch_successor(container.workload_id, partial(self._has_pending_start, container))

    async def _has_pending_start(self, stopped: Container) -> bool:
        is_starting = any(container.service == stopped.service for container in self._starting)
        engine = self._engines[stopped.record.engine]
        return is_starting or await engine.has_pending(stopped.service, stopped.config.labels or {})

    # ---- one container

    def _track(self, container: Container) -> None:
        container.logs_refusals = self._reporter.is_supported
        self._monitor.publish(container)
        self._running[container.record.id] = container
        with self._lives.changing(container.record.id) as life:
            life.admit(container.run)
        self._nursery.start_soon(self._follow, container)

    async def _follow(self, container: Container) -> None:
        async with trio.open_nursery() as nursery:
            report = partial(self._reporter.follow, container.network, container.service)
            nursery.start_soon(retry_on_error, container.subject, "counting its failed calls", report)
            await self._serve_until_exit(container)
            await trio.sleep(LINGER_S)
            nursery.cancel_scope.cancel()
        self._broker.remove(container.namespace)

    async def _serve_until_exit(self, container: Container) -> None:
        record, engine = container.record, self._engines[container.record.engine]
        async with trio.open_nursery() as nursery:
            tasks: Tasks = {
                "checking its rules": partial(self._monitor.check_often, container),
                "updating its names": partial(self._names.follow, container),
                "inspecting it": partial(self._monitor.inspect_on_events, container, engine),
                "running its HEALTHCHECK": partial(self._monitor.check_readiness, container, engine),
                "applying its labels": partial(self._labels.apply, container, self._running),
            }
            start_retrying(nursery, container.subject, tasks)
            nursery.start_soon(self._connectivity.follow_rules, container)
            if record.labels.is_automatic or record.labels.ports:
                nursery.start_soon(self._connectivity.follow_listeners, container)
            if record.late:
                nursery.start_soon(self._cancel_on_leaving, record.late, nursery.cancel_scope)
            await trio.lowlevel.wait_readable(container.process)
            nursery.cancel_scope.cancel()
        if record.late and self._late.has_left(record.late):
            await retry_on_error(container.subject, "releasing it", self._release, container)
        await retry_on_error(container.subject, "removing it", self._remove, container)
        container.close()

    async def _cancel_on_leaving(self, late: LateStart, scope: trio.CancelScope) -> None:
        await poll_on_ticks(partial(self._late.has_left, late), TICK_S)
        scope.cancel()

    async def _release(self, container: Container) -> None:
        """Leave a running container as it would be without Mesh."""
        await container.network.remove_rules()
        with suppress(MeshError, OSError):  # it has exited
            container.network.unroute_virtual_ips()
            container.note_signal("KILL")  # so that its exit is no crash
            await container.names.write({}, container.virtual_network)

    async def _remove(self, container: Container) -> None:
        record = container.record
        with self._lives.changing(record.id) as life:
            life.exit(container.run)
        if self._running.get(record.id) is container:
            del self._running[record.id]
            self._connectivity.wake()
            self._agent.remove(container.workload_id)
            self._watch_successor(container)
            (RECORDS / f"{record.id}.json").unlink(missing_ok=True)
            _LOG.info("container %s has %s", record.name, "left the mesh" if record.late else "exited")


def _cause_of(error: MeshError | OSError) -> Cause:
    lacks_server = isinstance(error.__cause__, ApiError) and error.__cause__.code in (Code.NO_SERVERS, Code.NO_LEADER)
    if isinstance(error, Unreachable) or lacks_server:
        return Cause.UNREACHABLE
    return Cause.UNAVAILABLE if is_outage(error) or isinstance(error, InternalFailure) else Cause.DENIED
