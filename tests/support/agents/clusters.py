"""Clusters of real agents' cluster parts in one process, on loopback, with fast timing."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from agent.cluster.client import ClientCluster
from agent.common.config import PORT_OFF, AgentConfig
from agent.common.config.values import Performance, Ports
from agent.common.telemetry import Metrics
from agent.server.opening import open_server
from agent.server.server import ServerCluster
from agent.system.runtime import Runtime
from mesh.errors import NoLeader, OutcomeUnknown, Unreachable
from mesh.gossip.config import TEST, GossipConfig
from mesh.model.autopilot import AutopilotConfig
from mesh.model.command import Applied, Command
from mesh.raft.config import RaftConfig
from tests.support.host.deadlines import DEADLINE_S

# All servers share a process, which may get a tenth of a processor: whoever leads should still be heard in time.
RAFT = RaftConfig(heartbeat_interval_s=0.05, election_timeout_s=0.6, lease_s=0.45, retransmit_s=0.15)


async def until(condition: Callable[[], object], *, timeout_s: float = DEADLINE_S) -> None:
    """Poll until the condition holds, by Trio's clock."""
    with trio.fail_after(timeout_s):
        while not condition():
            await trio.sleep(0.01)


class ShiftedRuntime(Runtime):
    """A runtime whose wall clock a test can step."""

    def __init__(self, shift_s: Callable[[], float]) -> None:
        super().__init__()
        self._shift_s = shift_s

    def unix_time_s(self) -> float:
        return super().unix_time_s() + self._shift_s()


class Running:
    """One agent that can be stopped as if its host had lost power, or asked to leave."""

    def __init__(self, cluster: ServerCluster | ClientCluster, scope: trio.CancelScope, ended: trio.Event) -> None:
        self.cluster = cluster
        self.backend = cluster.backend
        self._scope = scope
        self.ended = ended

    async def write(self, *commands: Command) -> bool:
        """Whether the last one did what it says. A busy machine elects leaders in between: each may be done twice."""
        done = False
        with trio.fail_after(DEADLINE_S * len(commands)):
            for command in commands:
                done = await self._write(command)
        return done

    async def _write(self, command: Command) -> bool:
        while True:
            try:
                result = await self.backend.apply(command)
            except OutcomeUnknown, NoLeader, Unreachable:
                await trio.sleep(0.05)
            else:
                assert isinstance(result, Applied), result
                return result.ok

    async def kill(self) -> None:
        self._scope.cancel()
        await self.ended.wait()

    async def leave(self) -> None:
        await self.cluster.leave()
        await self.kill()


class World:
    """The agents of one test.

    A cluster closes during its first second, in which these tests already kill agents and send raw calls. It therefore
    stays open, unless a test of admission sets `closes`.
    """

    def __init__(
        self, nursery: trio.Nursery, expect: int, gossip: GossipConfig = TEST, *, closes: bool = False
    ) -> None:
        self._closes = closes
        self._gossip = gossip
        self._nursery = nursery
        self._expect = expect
        self.look_first: Callable[[], bool] = lambda: False  # what the next server is told: see ServerCluster
        self.agents: dict[str, Running] = {}
        self.clock_shifts_s: dict[str, float] = {}  # by agent name

    async def start_server(
        self,
        name: str,
        data_dir: Path | str = "",
        *,
        expect: int | None = None,
        wan_port: int = PORT_OFF,
        datacenter: str = "dc1",
        primary: str = "",
        node_id: str = "",
        rpc_port: int = 0,
        peering_port: int = 0,
        **settings: object,
    ) -> Running:
        config = AgentConfig(
            node_name=name,
            datacenter=datacenter,
            primary_datacenter=primary,
            gossip_wan=TEST,
            server=True,
            bootstrap_expect=self._expect if expect is None else expect,
            data_dir=str(data_dir),
            bind_address="127.0.0.1",
            advertise_address="127.0.0.1",
            ports=Ports(serf_lan=0, serf_wan=wan_port, server=rpc_port, grpc_tls=peering_port),
            performance=Performance(),
            autopilot=AutopilotConfig(server_stabilization_time_s=0.0),
            **{"open_admission": not self._closes} | settings,
        )
        runtime = ShiftedRuntime(lambda: self.clock_shifts_s.get(name, 0.0))
        cluster = await open_server(
            config,
            runtime,
            Metrics(runtime.unix_time_s),
            node_id=node_id or f"id-{name}",
            gossip=self._gossip,
            raft=RAFT,
        )
        cluster.look_first(self.look_first)
        return await self._start(name, cluster, cluster.run)

    async def start_client(self, name: str, data_dir: Path | str = "", **settings: object) -> Running:
        config = AgentConfig(
            node_name=name,
            data_dir=str(data_dir),
            bind_address="127.0.0.1",
            advertise_address="127.0.0.1",
            ports=Ports(serf_lan=0),
            **settings,
        )
        runtime = ShiftedRuntime(lambda: self.clock_shifts_s.get(name, 0.0))
        cluster = ClientCluster(
            config, runtime, Metrics(runtime.unix_time_s), node_id=f"id-{name}", gossip=self._gossip
        )
        return await self._start(name, cluster, cluster.run)

    async def _start(
        self, name: str, cluster: ServerCluster | ClientCluster, run: Callable[..., Awaitable[None]]
    ) -> Running:
        scope, ended = trio.CancelScope(), trio.Event()

        async def task(*, task_status: trio.TaskStatus[None]) -> None:
            with scope:
                await run(task_status=task_status)
            ended.set()

        await self._nursery.start(task)
        others = [
            "{}:{}".format(*agent.cluster.gossip.address) for other, agent in self.agents.items() if other != name
        ]
        agent = self.agents[name] = Running(cluster, scope, ended)
        if others:
            await cluster.gossip.join(others)
        return agent

    def servers(self) -> list[Running]:
        return [
            one for one in self.agents.values() if isinstance(one.cluster, ServerCluster) and not one.ended.is_set()
        ]

    def leader(self) -> Running | None:
        leaders = [one for one in self.servers() if one.cluster.leadership.is_leader]
        return max(leaders, key=lambda one: one.cluster.leadership.term, default=None)

    async def wait_for_leader(self) -> Running:
        await until(lambda: self.leader() is not None and self.leader().cluster.raft.lease_valid())
        return self.leader()

    async def wait_for_voters(self) -> None:
        """Wait until every running server can vote and knows that exactly the running servers are the voters.

        Only then is it safe to kill one. The leader reports a change of voters before the others have stored it.
        """

        def agreed() -> bool:
            leader, running = self.leader(), {one.cluster.node_id for one in self.servers()}
            return (
                leader is not None
                and all(peer.is_counted for peer in leader.cluster.raft.status.peers.values())
                and all(one.cluster.raft.status.voters.keys() == running for one in self.servers())
            )

        await until(agreed)

    def followers(self) -> list[Running]:
        return [one for one in self.servers() if not one.cluster.leadership.is_leader]


@asynccontextmanager
async def world(expect: int = 3, gossip: GossipConfig = TEST, *, closes: bool = False) -> AsyncIterator[World]:
    async with trio.open_nursery() as nursery:
        yield World(nursery, expect, gossip, closes=closes)
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def three_servers(gossip: GossipConfig = TEST) -> AsyncIterator[World]:
    async with world(gossip=gossip) as made:
        for name in ("s1", "s2", "s3"):
            await made.start_server(name)
        await made.wait_for_voters()
        await made.wait_for_leader()
        yield made
