"""Agents spread evenly over the servers, and few move when the servers change."""

from collections import Counter

from agent.cluster.gossip.servers import ServerMember
from agent.cluster.subscriptions.client import choose_server


def server(number: int) -> ServerMember:
    return ServerMember(f"s{number}", f"id-{number}", "dc1", ("10.0.0.1", number), 0, alive=True, left=False)


AGENTS = [f"agent-{number}" for number in range(3000)]


def test_each_server_gets_its_share_and_only_a_new_servers_share_moves():
    before = {agent: choose_server(agent, [server(n) for n in range(3)], {}).name for agent in AGENTS}
    after = {agent: choose_server(agent, [server(n) for n in range(4)], {}).name for agent in AGENTS}
    assert all(900 < count < 1100 for count in Counter(before.values()).values())
    assert {after[agent] for agent in AGENTS if after[agent] != before[agent]} == {"s3"}
    assert 650 < Counter(after.values())["s3"] < 850


def test_the_server_that_failed_last_is_the_last_choice():
    servers = [server(n) for n in range(3)]
    assert {choose_server(agent, servers, {"id-0": 5.0}).name for agent in AGENTS[:50]} == {"s1", "s2"}
    assert choose_server("agent", servers, {"id-0": 5.0, "id-1": 3.0, "id-2": 4.0}).name == "s1"
    assert choose_server("agent", [], {}) is None
