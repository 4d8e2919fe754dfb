"""Finding the cluster: addresses given, and the peers of the last run."""

import socket
from functools import partial
from itertools import islice

import pytest
import trio

from agent.cluster.gossip.driver import GossipDriver
from agent.cluster.gossip.join import Joining, retry_join, without_own
from agent.cluster.gossip.last_run import PEERS_MAX, LastRun, peers_to_save, retry_delays
from mesh.errors import ConfigError
from mesh.gossip.config import LAN
from mesh.gossip.events import UserEventReceived
from tests.support.agents.clusters import until, world
from tests.support.agents.flaky_servers import member
from tests.support.agents.gossip_agents import gossip_driver
from tests.support.host.deadlines import DEADLINE_S
from tests.support.host.loopback import free_ports


def address_of(gossip: GossipDriver) -> str:
    return "{}:{}".format(*gossip.address)


def test_an_agent_does_not_join_its_own_address():
    own = (("10.0.0.1", 8301), ("0.0.0.0", 8301))
    given = ("10.0.0.1", "10.0.0.1:8301", "10.0.0.2", "10.0.0.1:9999", "not an address:x")
    assert without_own(given, own, default_port=8301) == ("10.0.0.2", "10.0.0.1:9999", "not an address:x")


async def test_joining_is_retried_until_a_peer_responds(caplog):
    async with world(expect=1) as cluster:
        lonely = (await cluster.start_client("c1")).cluster.gossip
        cluster.agents.clear()
        (port,) = free_ports(1)
        address = f"127.0.0.1:{port}"
        addresses = [address]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(retry_join, lonely, addresses, interval_s=0.02, attempts_max=0))
            await until(lambda: "join failed" in caplog.text)
            assert address in caplog.text
            addresses.append(address_of((await cluster.start_client("c2")).cluster.gossip))
        assert len(lonely.members()) == 2


async def test_an_address_that_leads_to_the_agent_itself_does_not_count_as_a_join(caplog):
    async with world(expect=1) as cluster:
        alone = (await cluster.start_client("c1")).cluster.gossip
        cluster.agents.clear()
        addresses, found_itself = [address_of(alone)], []  # a name that others will have later
        assert await alone.join(addresses) == 0
        async with trio.open_nursery() as nursery:
            again = partial(retry_join, alone, addresses, interval_s=0.02, attempts_max=0)
            nursery.start_soon(partial(again, on_nobody_else=lambda: found_itself.append(True)))
            await until(lambda: found_itself)
            addresses.append(address_of((await cluster.start_client("c2")).cluster.gossip))
        assert len(alone.members()) == 2


async def test_an_agent_configured_to_join_only_itself_does_not_retry(nursery):
    async with world(expect=1) as cluster:
        alone = (await cluster.start_client("c1")).cluster.gossip
        own = (address_of(alone),)
        for at_start, again in ((own, ()), ((), own), ((), ())):
            last_run = LastRun(alone, "", "local", ())
            joining = Joining(alone, last_run, at_start=at_start, again=again, interval_s=1.0, attempts_max=0)
            assert joining.may_find_others == bool(at_start or again)
            await joining.start(nursery)
            await until(lambda joining=joining: not joining.may_find_others)
            assert joining.is_done
        nursery.cancel_scope.cancel()


async def test_a_leaving_agent_stops_joining():
    async with world(expect=1) as cluster:
        lonely = (await cluster.start_client("c1")).cluster.gossip
        joining = Joining(
            lonely,
            LastRun(lonely, "", "local", ()),
            at_start=(),
            again=("127.0.0.1:1",),
            interval_s=0.01,
            attempts_max=0,
        )
        with trio.fail_after(DEADLINE_S):
            async with trio.open_nursery() as searches:
                await joining.start(searches)
                joining.stop_looking()


async def test_joining_stops_after_the_maximum_attempts():
    async with world(expect=1) as cluster:
        lonely = (await cluster.start_client("c1")).cluster.gossip
        with pytest.raises(ConfigError, match=r"retry_join: .* 2 attempts"):
            await retry_join(lonely, ("127.0.0.1:1",), interval_s=0.01, attempts_max=2)


async def test_a_restarted_agent_finds_its_peers_and_receives_only_new_events(tmp_path, nursery):
    received = {"a": [], "b": []}

    def driver(name):
        return gossip_driver(
            name,
            on_event=lambda event: received[name].append(event.name) if isinstance(event, UserEventReceived) else None,
        )

    other, first = driver("a"), driver("b")
    await nursery.start(other.run)
    async with trio.open_nursery() as life:
        last_run = LastRun(first, str(tmp_path), "local", ())
        await life.start(first.run)
        await first.join([address_of(other)])
        other.fire_event("old", b"")
        await until(lambda: received["b"] == ["old"])
        await life.start(last_run.run)
        life.cancel_scope.cancel()
    other.fire_event("while it was away", b"")
    second = driver("b")
    last_run = LastRun(second, str(tmp_path), "local", (second.address,))
    assert address_of(other) in last_run.peers
    await nursery.start(second.run)
    await last_run.rejoin(interval_s=0.05)
    await until(lambda: received["b"] == ["old", "while it was away"])
    assert {member.name for member in second.members()} == {"a", "b"}
    async with trio.open_nursery() as life:
        await life.start(last_run.run)
        last_run.record_leave()
        life.cancel_scope.cancel()
    assert LastRun(driver("b"), str(tmp_path), "local", ()).peers == ()
    assert LastRun(driver("b"), str(tmp_path), "local", (), rejoins=True).peers == (address_of(other),)


@pytest.mark.parametrize("has_start_join", [False, True])
async def test_saved_peers_are_joined_even_if_another_agent_came_first_but_not_after_start_join(
    nursery, tmp_path, monkeypatch, has_start_join
):
    server, restarted, other = map(gossip_driver, ("server", "restarted", "other"))
    await nursery.start(server.run)
    (tmp_path / "serf").mkdir()
    (tmp_path / "serf/local.snapshot").write_text(f"alive: server {address_of(server)}\n")
    last_run = LastRun(restarted, str(tmp_path), "local", ())
    await nursery.start(restarted.run)
    await nursery.start(other.run)
    await other.join([address_of(restarted)])
    await until(lambda: len(restarted.members()) == 2)
    at_start = [address_of(other)] if has_start_join else []
    joining = Joining(restarted, last_run, at_start=at_start, again=(), interval_s=0.05, attempts_max=0)
    monkeypatch.setattr(last_run, "run", trio.lowlevel.checkpoint)  # so that all tasks end
    async with trio.open_nursery() as tasks:
        await joining.start(tasks)
    assert ("server" in {member.name for member in restarted.members()}) != has_start_join


async def test_a_rejoin_skips_the_peers_that_it_has_learned_of(nursery, monkeypatch):
    monkeypatch.setattr("agent.cluster.gossip.driver._REJOIN_STAGGER_S", DEADLINE_S)
    restarted, first, second, apart = drivers = [
        gossip_driver(name, config=LAN) for name in ("restarted", "first", "second", "apart")
    ]
    for driver in drivers:
        await nursery.start(driver.run)
    await first.join([address_of(second)])
    assert await restarted.rejoin([address_of(peer) for peer in (first, second, apart)]) == 2
    assert len(restarted.members()) == 4


async def test_a_rejoin_is_announced_while_other_peers_are_still_tried(nursery):
    restarted, peer = (gossip_driver(name, config=LAN) for name in ("restarted", "peer"))
    for driver in (restarted, peer):
        await nursery.start(driver.run)
    before = restarted.clocks()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        async with trio.open_nursery() as joining:
            joining.start_soon(restarted.rejoin, [address_of(peer), f"127.0.0.1:{silent.getsockname()[1]}"])
            await until(lambda: restarted.clocks() != before and peer.clocks() == restarted.clocks())
            assert joining.child_tasks
            joining.cancel_scope.cancel()


def test_each_agent_of_a_large_pool_saves_other_peers():
    members = [member(f"n{number:04}") for number in range(2000)]
    saved = [[peer.name for peer in peers_to_save(members, name, ())] for name in ("n0000", "n1003")]
    assert [names[0] for names in saved] == ["n0001", "n1004"]
    assert all(PEERS_MAX / 2 < len(set(names)) <= PEERS_MAX for names in saved)
    assert not set(saved[0]) & set(saved[1])
    assert [peer.name for peer in peers_to_save(members[:3], "n0001", ())] == ["n0002", "n0000", "n0001"]


def test_agents_that_start_together_need_not_wait_a_whole_interval_for_each_other() -> None:
    assert list(islice(retry_delays(30.0), 7)) == [1.0, 2.0, 4.0, 8.0, 16.0, 30.0, 30.0]
    assert list(islice(retry_delays(0.5), 2)) == [0.5, 0.5]
