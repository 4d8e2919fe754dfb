"""Real agents' cluster parts in one process, each on a host of its own. Needs root and iproute2.

On loopback, every agent is on its server's machine, which admits it. Here each host is a network namespace with a
private address, and the thread enters that namespace for every step of the host's tasks.
"""

import logging
import os
import shutil
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from contextvars import ContextVar
from pathlib import Path
from unittest.mock import patch

import trio
from msgspec.structs import replace

from agent.cli.setup.restore import RestoreSource, restore_agent
from agent.cluster.ca.agent_certificate import load_identity
from agent.cluster.client import ClientCluster
from agent.cluster.gossip.join import Joining, lan_joining
from agent.cluster.joining import joined_by_token
from agent.common.config import PORT_OFF, AgentConfig, node_id, prepare_data_dir
from agent.common.config.values import Ports
from agent.common.rpc.calls import AgentTlsAction, AgentTlsCall, AgentTlsReport, Call
from agent.common.telemetry import Metrics
from agent.server.opening import open_server
from agent.server.server import ServerCluster
from mesh.errors import ConfigError, NoLeader, OutcomeUnknown, Unreachable
from mesh.gossip.config import GossipConfig
from mesh.model.autopilot import AutopilotConfig
from mesh.model.command import Applied, Command
from mesh.model.security.agent_tls import AgentTrust
from mesh.raft.config import RaftConfig
from tests.support.agents.clusters import ShiftedRuntime
from tests.support.host.deadlines import DEADLINE_S
from tests.support.host.namespaces import Host, hosts, ip

# Slower than those of `clusters`, so that five idle agents need little CPU time.
GOSSIP = GossipConfig(
    probe_interval_s=0.4,
    probe_timeout_s=0.3,
    suspicion_multiplier=2,
    suspicion_max_multiplier=2,
    gossip_interval_s=0.1,
    gossip_to_the_dead_s=1.0,
    dead_reclaim_s=1.0,
    push_pull_interval_s=2.0,
    stream_timeout_s=2.0,
    reconnect_interval_s=1.0,
    broadcast_timeout_s=1.0,
    leave_propagate_s=0.2,
)
RAFT = RaftConfig(heartbeat_interval_s=0.15, election_timeout_s=0.8, lease_s=0.6, retransmit_s=0.3)
POLL_S = 0.05
LINES_SHOWN = 60

_MACHINE: ContextVar[Machine | None] = ContextVar("machine", default=None)


def _settings(trust: AgentTrust) -> AgentTrust:
    return replace(trust, index=0)  # a change of the index alone wakes no agent


class Machine:
    """A host, with its disk and the settings of its usual command."""

    def __init__(self, site: Site, name: str, host: Host, namespace: int, settings: dict[str, object]) -> None:
        self.name, self.settings, self.namespace = name, settings, namespace
        self.address = self.first_address = host.address
        self.data_dir = site.folder / name
        self.cluster: ServerCluster | ClientCluster | None = None
        self.log: list[str] = []  # since the latest start
        self._site, self._host = site, host
        self._scope, self._ended = trio.CancelScope(), trio.Event()
        self._ended.set()
        self._joining: Joining
        self._config: AgentConfig

    def __repr__(self) -> str:
        return self.name

    @property
    def is_server(self) -> bool:
        return bool(self.settings.get("server"))

    @property
    def is_certified(self) -> bool:
        return self.cluster is not None and self.cluster.port.shown.is_certified

    @property
    def has_saved_certificate(self) -> bool:
        saved, port = load_identity(self._config.identity_folder), self.cluster.port
        return (saved.chain_pem, _settings(saved.trust)) == (port.shown.chain_pem, _settings(port.trust))

    def living(self) -> dict[str, str]:
        """Return the address of each member that this agent counts as alive."""
        return (
            {one.name: one.address for one in self.cluster.members() if one.status == "alive"} if self.cluster else {}
        )

    @asynccontextmanager
    async def entered(self) -> AsyncIterator[None]:
        """Run this task, and those that it starts, on this host."""
        token = _MACHINE.set(self)
        try:
            await trio.lowlevel.checkpoint()
            yield
        finally:
            _MACHINE.reset(token)

    async def start(self, **once: object) -> None:
        """Start the agent with its usual settings, and these further ones. It joins in the background."""
        assert self._ended.is_set()
        self.log, self._scope, self._ended = [], trio.CancelScope(), trio.Event()
        self._config = self._configured(once)
        self._site.nursery.start_soon(self._run)
        await trio.lowlevel.checkpoint()

    async def restore(self, backup: RestoreSource) -> None:
        """Fill the empty data directory as `mesh agent -restore` does before the start."""

        def run() -> None:
            with self._host.entered(), patch("agent.cli.setup.restore.Runtime", self._runtime):
                restore_agent(self._configured({}), backup, None)

        await trio.to_thread.run_sync(run)

    def _runtime(self) -> ShiftedRuntime:
        return ShiftedRuntime(lambda: self._site.clock_shift_s)

    def _configured(self, once: dict[str, object]) -> AgentConfig:
        defaults = {
            "node_name": self.name,
            "data_dir": str(self.data_dir),
            "advertise_address": self.address,
            "ports": Ports(serf_wan=PORT_OFF, grpc_tls=PORT_OFF),
            "gossip_lan": GOSSIP,
            "retry_interval_s": 1.0,
            "autopilot": AutopilotConfig(server_stabilization_time_s=0.0),
        }
        return AgentConfig(**defaults | self.settings | once)

    async def _run(self) -> None:
        with self._scope:
            async with self.entered():
                try:
                    await self._serve()
                except* ConfigError as group:
                    logging.getLogger("mesh").error("mesh agent: %s", group.exceptions[0])
        self.cluster = None
        self._ended.set()

    async def _serve(self) -> None:
        """Start the cluster parts in the order of `agent.app`."""
        runtime = self._runtime()
        prepare_data_dir(self._config)
        own_id, metrics = node_id(self._config, runtime.new_uuid), Metrics(runtime.unix_time_s)
        config = await joined_by_token(self._config, runtime)
        if config.server:
            cluster = await open_server(config, runtime, metrics, node_id=own_id, raft=RAFT)
        else:
            cluster = ClientCluster(config, runtime, metrics, node_id=own_id)
        joining = self._joining = lan_joining(config, cluster.gossip, cluster.is_cut_off, cluster.seeds)
        cluster.look_first(lambda: joining.may_find_others)
        async with trio.open_nursery() as nursery:
            await nursery.start(cluster.run)
            self.cluster = cluster
            await joining.start(nursery)

    async def kill(self) -> None:
        """Stop the agent as a power cut does."""
        self._scope.cancel()
        await self._ended.wait()

    async def shut_down(self) -> None:
        """Stop the agent as its host's shutdown does: a client leaves, and a server stays a voter."""
        async with self.entered():
            if not self.is_server:
                self._joining.stop_looking()
                await self.cluster.leave()
            await self.cluster.retire()
        await self.kill()

    def wipe(self) -> None:
        assert self._ended.is_set()
        shutil.rmtree(self.data_dir)

    def move(self) -> None:
        """Give the host its second address, or its first one again."""
        network, _, number = self.first_address.rpartition(".")
        new = f"{network}.{int(number) + 100}" if self.address == self.first_address else self.first_address
        with self._host.entered():
            ip("address flush dev eth0", f"address add {new}/24 dev eth0")
        self.address = new

    async def ask[T](self, call: Call[T]) -> T:
        """Send an operator's request through this agent. A busy machine elects leaders, so it may be sent twice."""
        return await self.call(lambda backend: backend.ask(call))

    async def operate(self, action: AgentTlsAction) -> AgentTlsReport:
        return await self.ask(AgentTlsCall(action))

    async def write(self, command: Command) -> None:
        result = await self.call(lambda backend: backend.apply(command))
        assert isinstance(result, Applied), result
        assert result.ok

    async def call(self, send: Callable) -> object:
        with trio.fail_after(DEADLINE_S):
            async with self.entered():
                while True:
                    try:
                        return await send(self.cluster.backend.on_behalf(self._site.acl_token))
                    except OutcomeUnknown, NoLeader, Unreachable:
                        await trio.sleep(POLL_S)


class Site(trio.abc.Instrument):
    """The machines of one test, on one link and with one wall clock."""

    def __init__(self, folder: Path, nursery: trio.Nursery, unused: list[tuple[Host, int]]) -> None:
        self.folder, self.nursery = folder, nursery
        self.clock_shift_s = 0.0
        self.acl_token = ""  # the operator's
        self.log: list[str] = []
        (_, self._own_namespace), *self._unused = unused
        self._entered: Machine | None = None

    def add(self, name: str, **settings: object) -> Machine:
        """Return a new machine, whose agent is not started yet."""
        return Machine(self, name, *self._unused.pop(0), settings)

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        if (machine := task.context.get(_MACHINE)) is not self._entered:
            os.setns(machine.namespace if machine else self._own_namespace, os.CLONE_NEWNET)
            self._entered = machine


class _Logs(logging.Handler):
    """A handler that passes each line to the machine whose task has logged it."""

    def __init__(self, lines: list[str]) -> None:
        super().__init__()
        self._lines = lines

    def emit(self, record: logging.LogRecord) -> None:
        if machine := _MACHINE.get():
            machine.log.append(record.getMessage())
        self._lines.append(f"{record.relativeCreated / 1000:.2f} {machine or 'test'}: {self.format(record)}")


@contextmanager
def _logging_to(site: Site) -> Iterator[None]:
    logger, handler = logging.getLogger("mesh"), _Logs(site.log)
    level, propagates, path = logger.level, logger.propagate, site.folder / "agents.log"
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    logger.propagate = False
    try:
        yield
    except BaseException as error:
        error.add_note("\n".join((f"The end of {path}:", *site.log[-LINES_SHOWN:])))
        raise
    finally:
        path.write_text("\n".join(site.log))
        logger.removeHandler(handler)
        logger.setLevel(level)
        logger.propagate = propagates


async def wait_for(problem: Callable[[], object]) -> None:
    """Poll until a function no longer reports a problem, or fail with the last one."""
    deadline = trio.current_time() + DEADLINE_S
    while found := problem():
        assert trio.current_time() < deadline, found
        await trio.sleep(POLL_S)


def unsettled(members: list[Machine]) -> str:
    """Return why these machines are not yet one healthy cluster in which all servers vote, or ""."""
    addresses = {one.name: one.address for one in members}
    for one in members:
        if not one.is_certified or not one.cluster.port.is_closed or not one.cluster.has_leader():
            return f"{one} is no member of a closed cluster with a leader"
        if one.living() != addresses:
            return f"{one} counts {one.living()} as alive"
    servers = [one.cluster for one in members if one.is_server]
    voters = {one.cluster.node_id: f"{one.address}:8300" for one in members if one.is_server}
    leader = next((server for server in servers if server.leadership.is_leader), None)
    if leader is None or not all(peer.is_counted for peer in leader.raft.status.peers.values()):
        return "not all servers count toward a majority"
    if other := [server.raft.status.voters for server in servers if server.raft.status.voters != voters]:
        return f"the voters are {other[0]} instead of {voters}"
    for one in members:
        if _settings(one.cluster.port.trust) != _settings(leader.port.trust) or not one.has_saved_certificate:
            return f"{one} has not stored its certificate and the current roots"
    return ""


@asynccontextmanager
async def site(folder: Path, count: int) -> AsyncIterator[Site]:
    """Yield room for so many machines. The test's own task runs on one more host of their link."""
    with hosts(count + 1) as made, ExitStack() as stack:
        files = [stack.enter_context(open(f"/run/netns/{host.namespace}")) for host in made]
        stack.enter_context(made[0].entered())
        async with trio.open_nursery() as nursery:
            result = Site(folder, nursery, [(host, file.fileno()) for host, file in zip(made, files, strict=True)])
            trio.lowlevel.add_instrument(result)
            stack.callback(trio.lowlevel.remove_instrument, result)
            stack.enter_context(_logging_to(result))
            yield result
            nursery.cancel_scope.cancel()
