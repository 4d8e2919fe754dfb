"""Two nodes of one name in a pool of real gossip, on loopback."""

import trio
import trio.testing

from agent.cluster.gossip import name_conflicts
from agent.cluster.gossip.name_conflicts import NameConflicts
from tests.support.agents.clusters import until
from tests.support.agents.gossip_agents import gossip_driver


async def test_the_loser_of_a_name_conflict_logs_what_to_do(nursery, caplog, monkeypatch):
    monkeypatch.setattr(name_conflicts, "SETTLE_S", 0.1)
    watchers = []

    async def start(name, *peers):
        driver = gossip_driver(name, on_event=lambda event: conflicts.handle_event(event))
        conflicts = NameConflicts(driver)
        watchers.append(conflicts)
        await nursery.start(driver.run)
        nursery.start_soon(conflicts.run)
        if peers:
            await driver.join(["{}:{}".format(*peer.address) for peer in peers])
        return driver

    first = await start("web")
    others = [await start(name, first) for name in ("a", "b")]
    await until(lambda: len(others[0].members()) == len(first.members()) == 3)
    second = await start("web", *others)

    def errors():
        return [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]

    await until(errors)
    await trio.testing.wait_all_tasks_blocked()
    (text,) = errors()
    assert "called web, and 0 of 2 members map that name to this node" in text
    assert {member.port for member in others[0].members() if member.name == "web"} == {first.address[1]}
    assert [one.is_name_taken for one in watchers] == [False, False, False, True]
    assert second.address != first.address
