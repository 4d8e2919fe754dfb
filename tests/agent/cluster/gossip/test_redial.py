"""An agent that is cut off keeps dialling, long after gossip has forgotten the other members."""

import random
from dataclasses import replace

import pytest
import trio

from agent.cluster.gossip.driver import GossipDriver
from agent.cluster.gossip.join import lan_joining, wan_joining
from agent.common.config import AgentConfig
from mesh.gossip.config import LAN
from tests.support.host.loopback import loopback_address

pytestmark = pytest.mark.slow

GOSSIP = replace(LAN, reconnect_timeout_s=10.0, tombstone_timeout_s=10.0, reap_interval_s=5.0, gossip_interval_s=1.0)
FORGOTTEN_S = 70.0
SOON_S = 5.0


class Agent:
    """A member with a fixed address. Its name starts with s if it is a server."""

    def __init__(self, nursery, name, folder="", datacenter="dc1", address=""):
        self._nursery = nursery
        self.address = address or loopback_address()
        self._config = AgentConfig(
            node_name=name, data_dir=str(folder), datacenter=datacenter, advertise_address=self.address
        )

    async def start(self, *, dials=True, seeds=(), is_wan=False):
        config, own = self._config, (self.address, 8301)
        name = config.node_name
        tags = {"role": "consul" if name.startswith("s") else "node", "dc": config.datacenter}
        self.gossip = GossipDriver(
            name=name, bind=own, advertise=own, tags=tags, config=GOSSIP, rng=random.Random(name), on_event=id
        )
        joining = (
            wan_joining(config, self.gossip) if is_wan else lan_joining(config, self.gossip, self._lacks_server, seeds)
        )

        async def run(task_status):
            async with trio.open_nursery() as self._tasks:
                await self._tasks.start(self.gossip.run)
                if dials:
                    await joining.start(self._tasks)
                task_status.started()

        await self._nursery.start(run)
        return self

    def _lacks_server(self):
        return not any(name.startswith("s") for name in self.others())

    def others(self):
        return {member.name for member in self.gossip.members() if member.status == "alive"} - {self._config.node_name}

    async def join(self, *others):
        await self.gossip.join([other.address for other in others])
        await trio.sleep(2 * SOON_S)

    async def stop(self, seconds=FORGOTTEN_S):
        self._tasks.cancel_scope.cancel()
        await trio.sleep(seconds)


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_client_among_other_clients_finds_its_forgotten_server(autojump_clock, nursery, tmp_path, restarts):
    server, other = [await Agent(nursery, name).start(dials=False) for name in ("s1", "c2")]
    client = await Agent(nursery, "c1", tmp_path).start()
    await client.join(server, other)
    await server.stop()
    assert [member.name for member in client.gossip.members()] == ["c1", "c2"]
    if restarts:
        await client.stop(1)
        await client.start()
        await trio.sleep(2 * SOON_S)
    assert server.address in client.gossip.join_error
    await server.start(dials=False)
    await trio.sleep(SOON_S)
    assert (server.others(), client.gossip.join_error) == ({"c1", "c2"}, "")


async def test_a_client_that_has_saved_no_server_dials_its_seeds(autojump_clock, nursery):
    server = Agent(nursery, "s1")
    client = await Agent(nursery, "c1").start(seeds=[server.address])
    await trio.sleep(FORGOTTEN_S)
    await server.start(dials=False)
    await trio.sleep(SOON_S)
    assert client.others() == {"s1"}


@pytest.mark.parametrize(("stays", "leaves"), [("s1", "c1"), ("c1", "s1")])
@pytest.mark.parametrize("is_forced", [False, True])
async def test_a_member_that_left_is_not_brought_back(autojump_clock, nursery, tmp_path, stays, leaves, is_forced):
    gone = await Agent(nursery, leaves).start(dials=False)
    agent = await Agent(nursery, stays, tmp_path).start(seeds=[gone.address] if leaves == "s1" else ())
    await agent.join(gone)
    await (gone.stop(1) if is_forced else gone.gossip.leave())
    if is_forced:
        await agent.gossip.force_leave(leaves)
    await gone.stop()
    await gone.start(dials=False)
    await trio.sleep(FORGOTTEN_S)
    assert not gone.others()


@pytest.mark.parametrize(("name", "expected"), [("c1", {"c1"}), ("another", set())])
async def test_a_server_finds_its_client_but_no_other_host_at_that_address(
    autojump_clock, nursery, tmp_path, name, expected
):
    client, server = await Agent(nursery, "c1").start(dials=False), await Agent(nursery, "s1", tmp_path).start()
    await server.join(client)
    await client.stop()
    await Agent(nursery, name, address=client.address).start(dials=False)
    await trio.sleep(30 + SOON_S)
    assert server.others() == expected


async def test_a_datacenter_finds_a_forgotten_one(autojump_clock, nursery):
    remote = await Agent(nursery, "s1.dc2", datacenter="dc2").start(dials=False)
    server, neighbour = (
        await Agent(nursery, "s1.dc1").start(is_wan=True),
        await Agent(nursery, "s2.dc1").start(dials=False),
    )
    await server.join(remote, neighbour)
    await remote.stop()
    assert len(server.gossip.members()) == 2
    await remote.start(dials=False)
    await trio.sleep(30 + SOON_S)
    assert remote.others() == {"s1.dc1", "s2.dc1"}
