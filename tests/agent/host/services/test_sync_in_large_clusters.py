"""Anti-entropy in a large cluster, where a full sync compares a digest first and waits for the agent's turn."""

import pytest
import trio

from agent.common.definitions import service_definition
from agent.host.services.local_state import LocalState
from agent.host.services.synchronizer import SERVER_APPEARED_STAGGER_S, Synchronizer
from agent.system.reconnection import HOLD_S, Reconnection
from agent.system.runtime import Runtime
from mesh.errors import Unreachable
from mesh.model.catalog import Node
from mesh.model.command import Deregister
from mesh.model.query import GetNodeServices, ListNodeChecks
from mesh.state import queries
from mesh.state.anti_entropy import catalog_digest
from tests.support.state.state_backend import MemoryBackend

NODE = Node("n", "10.0.0.1")
INTERVAL_S = 120  # the longest between two full syncs


class Agent:
    def __init__(self) -> None:
        runtime, self.backend, self.reconnection = Runtime(seed=3), MemoryBackend(), Reconnection()
        self.reconnection.cluster_size = lambda: 5000
        self.state, self.respond, self.digests = LocalState("n", runtime), self.digest, 0
        self.synchronizer = Synchronizer(
            self.state, self.backend, runtime, node=lambda: NODE, reconnection=self.reconnection, ask_digest=self.ask
        )

    def digest(self) -> bytes:
        return catalog_digest(
            *(queries.run(self.backend.fsm.store, kind("n")).value for kind in (GetNodeServices, ListNodeChecks))
        )

    async def ask(self, _) -> bytes:
        self.digests += 1
        return self.respond()

    def has(self, service: str) -> bool:
        return ("n", service) in self.backend.fsm.store.catalog.services

    async def add(self, service: str) -> None:
        await self.state.add_service(service_definition({"Name": service}))


async def synced(nursery: trio.Nursery) -> Agent:
    agent = Agent()
    await agent.add("web")
    await nursery.start(agent.synchronizer.run)
    await trio.sleep(20)
    return agent


async def test_an_unchanged_catalog_is_compared_as_often_as_before_but_not_read_again(autojump_clock, nursery):
    agent = await synced(nursery)
    reads = len(agent.backend.options)
    agent.synchronizer.server_appeared()
    await trio.sleep(5 * INTERVAL_S)
    assert (len(agent.backend.options), agent.digests >= 5) == (reads, True)


@pytest.mark.parametrize("respond", [None, bytes], ids=["current", "lagging"])
async def test_a_deletion_is_repaired_by_the_next_full_sync_with_any_server(autojump_clock, nursery, respond):
    agent = await synced(nursery)
    agent.respond = respond or agent.digest
    await agent.backend.apply(Deregister("n", service_id="web"))
    await trio.sleep(INTERVAL_S)
    assert agent.has("web")


@pytest.mark.parametrize("reason", ["own write", "revocation"])
async def test_an_equal_digest_is_not_believed_after_a_known_change(autojump_clock, nursery, reason):
    agent = await synced(nursery)
    outdated = agent.digest()
    agent.respond = lambda: outdated
    await agent.backend.apply(Deregister("n", service_id="web"))
    if reason == "own write":
        await agent.add("db")
    else:
        agent.synchronizer.catalog_changed()
    await trio.sleep(INTERVAL_S)
    assert agent.has("web")


async def test_a_full_sync_waits_for_the_agents_turn_but_not_forever(autojump_clock, nursery):
    agent = await synced(nursery)
    agent.reconnection.hold()
    agent.synchronizer.server_appeared()
    await trio.sleep(HOLD_S - 1)
    assert agent.digests == 0
    await agent.reconnection.wait()
    await trio.sleep(SERVER_APPEARED_STAGGER_S)
    assert agent.digests == 1


async def test_a_failed_write_is_retried_without_waiting_for_the_agents_turn(autojump_clock, nursery):
    agent = await synced(nursery)
    agent.reconnection.hold()
    agent.backend.failure = Unreachable("the server is down")
    await agent.add("db")
    await trio.sleep(0.1)
    agent.backend.failure = None
    await trio.sleep(1)
    assert agent.has("db")


async def test_a_postponed_full_sync_does_not_delay_a_change(autojump_clock, nursery):
    agent = await synced(nursery)
    agent.reconnection.hold()
    agent.synchronizer.server_appeared()
    await trio.sleep(HOLD_S / 2)
    await agent.add("db")
    await trio.sleep(0.001)
    assert agent.has("db")


async def test_a_postponed_full_sync_does_not_count_as_a_success(autojump_clock, nursery):
    agent = await synced(nursery)
    agent.respond, agent.backend.failure = bytes, Unreachable("the server is down")
    await trio.sleep(INTERVAL_S)
    agent.reconnection.hold()
    await trio.sleep(HOLD_S / 2)
    assert agent.synchronizer.failures
    agent.backend.failure = None
    await trio.sleep(HOLD_S)
    assert not agent.synchronizer.failures


async def test_a_service_that_was_first_written_in_a_full_sync_returns_after_a_deletion(autojump_clock, nursery):
    agent = await synced(nursery)
    agent.backend.failure = Unreachable("the server is down")
    for service in ("cache", "db"):  # the second waits for the full sync that follows the failure
        await agent.add(service)
        await trio.testing.wait_all_tasks_blocked()
    agent.backend.failure = None
    await trio.sleep(10)
    assert agent.has("db")
    await agent.backend.apply(Deregister("n", service_id="db"))
    await trio.sleep(INTERVAL_S)
    assert agent.has("db")
