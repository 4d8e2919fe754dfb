"""Raft drivers in one process, on a network in memory."""

from __future__ import annotations

import random
import struct
import threading
from collections.abc import Callable, Iterable

import trio

from agent.server.raft.driver import RaftDriver
from agent.server.raft.store import RaftStore
from mesh.errors import NotLeader, StorageFailed
from mesh.raft.config import RaftConfig
from mesh.raft.messages import decode_message
from mesh.raft.ready import LeadershipChanged, SlowApply

CONFIG = RaftConfig.consul_default()


class History:
    """A state machine that remembers what it was given, in order."""

    def __init__(self) -> None:
        self.applied: list[tuple[int, bytes]] = []
        self.restored_at = 0
        self.may_finish = threading.Event()
        """What a slow command waits for."""

    def apply(self, index: int, data: bytes) -> object:
        if data != b"slow":
            return self._apply(index, data)

        def work() -> Callable[[], object]:
            assert self.may_finish.wait(30)
            return lambda: self._apply(index, data)

        return SlowApply(work)

    def _apply(self, index: int, data: bytes) -> int:
        assert not self.applied or index > self.applied[-1][0]
        self.applied.append((index, data))
        return len(self.applied)

    def snapshot(self) -> Callable[[], Iterable[bytes]]:
        frozen = tuple(self.applied)

        def chunks() -> Iterable[bytes]:
            for index, data in frozen:
                yield struct.pack(">Q", index) + data

        return chunks

    def restore(self, index: int, chunks: Iterable[bytes]) -> Callable[[], None]:
        applied = [(struct.unpack(">Q", chunk[:8])[0], chunk[8:]) for chunk in chunks]

        def replace() -> None:
            self.applied, self.restored_at = applied, index

        return replace

    @property
    def data(self) -> list[bytes]:
        return [data for _, data in self.applied]


class Cluster:
    """Servers that can be started, killed and cut off."""

    def __init__(self, nursery: trio.Nursery, make_store: Callable[[str], RaftStore], config: RaftConfig = CONFIG):
        self.nursery = nursery
        self.make_store = make_store
        self.config = config
        self.drivers: dict[str, RaftDriver] = {}
        self.histories: dict[str, History] = {}
        self.stores: dict[str, RaftStore] = {}
        self.scopes: dict[str, trio.CancelScope] = {}
        self.ended: dict[str, trio.Event] = {}
        self.failures: dict[str, BaseException] = {}
        self.cut_off: set[str] = set()
        self.lost: type | None = None
        self.events: list[tuple[str, LeadershipChanged]] = []

    async def start(self, node_id: str) -> RaftDriver:
        store = self.make_store(node_id)
        history = History()

        def send(peer_id: str, message: bytes) -> None:
            self.nursery.start_soon(self._deliver, node_id, peer_id, message)

        driver = RaftDriver(
            node_id=node_id,
            config=self.config,
            store=store,
            state_machine=history,
            send=send,
            rng=random.Random(node_id),
            on_leadership=lambda changed: self.events.append((node_id, changed)),
            name_of=str,
            on_loaded=lambda _: None,
        )
        self.ended[node_id] = trio.Event()
        self.stores[node_id] = store
        await self.nursery.start(self._run, node_id, driver, store)
        self.drivers[node_id], self.histories[node_id] = driver, history
        return driver

    async def _run(
        self, node_id: str, driver: RaftDriver, store: RaftStore, task_status: trio.TaskStatus[None]
    ) -> None:
        try:
            with trio.CancelScope() as scope:
                self.scopes[node_id] = scope
                await driver.run(task_status)
        except (StorageFailed, AssertionError) as error:
            self.failures[node_id] = error
        finally:
            self.drivers.pop(node_id, None)
            store.close()
            self.ended[node_id].set()

    async def _deliver(self, sender_id: str, peer_id: str, message: bytes) -> None:
        await trio.sleep(0.001)
        if sender_id in self.cut_off or peer_id in self.cut_off:
            return
        if self.lost is not None and isinstance(decode_message(message), self.lost):
            return
        driver = self.drivers.get(peer_id)
        if driver is not None:
            driver.receive_message(sender_id, message)

    async def kill(self, node_id: str) -> None:
        self.scopes[node_id].cancel()
        await self.ended[node_id].wait()

    async def leader(self) -> str:
        """The one that can serve; waits for it."""
        while True:
            for node_id, driver in self.drivers.items():
                if node_id not in self.cut_off and driver.lease_valid():
                    return node_id
            await trio.sleep(0.05)

    async def propose(self, data: bytes) -> object:
        """Through whoever leads, as an RPC client would."""
        while True:
            try:
                return await self.drivers[await self.leader()].propose(data)
            except NotLeader:
                await trio.sleep(0.05)


async def three(cluster: Cluster) -> None:
    voters = {name: f"127.0.0.1:{port}" for port, name in enumerate(("a", "b", "c"), 1)}
    for node_id in voters:
        await cluster.start(node_id)
    assert cluster.drivers["a"].bootstrap(voters)
