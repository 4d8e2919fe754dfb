"""What a server that is in no cluster yet says that it waits for."""

import random
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from agent.cluster.gossip.servers import CLUSTER_TAG, ServerList, server_tags
from agent.common.config import AgentConfig
from agent.server.bootstrap import PATIENCE_S, Bootstrapper
from mesh.errors import Unreachable
from mesh.gossip.events import MemberJoined
from mesh.gossip.members import Member


def server(name: str, expect: int, cluster: str = "") -> MemberJoined:
    tags = server_tags(datacenter="dc1", node_id=name, rpc_port=8300, expect=expect, build="1")
    tags |= {CLUSTER_TAG: cluster} if cluster else {}
    return MemberJoined(Member(name, "10.0.0.1", 8301, tags, "alive", 1, 5, 2, 2, 5, 4))


async def unreachable(*_arguments: object, **_options: object) -> bytes:
    raise Unreachable("these servers exist only in gossip")


@pytest.mark.parametrize(
    ("expect", "others", "said"),
    [
        (0, [], "for a new cluster, set bootstrap_expect"),
        (3, [server("s2", 3)], "waiting for 3 servers (bootstrap_expect), found 2: s1, s2"),
        (0, [server("s2", 3)], ""),  # that one says what is missing
        (3, [server("s2", 3, "cluster")], ""),  # whose leader takes this one in
    ],
)
async def test_a_server_without_a_cluster_eventually_logs_what_is_missing(
    autojump_clock: trio.testing.MockClock,
    caplog: pytest.LogCaptureFixture,
    expect: int,
    others: list[MemberJoined],
    said: str,
) -> None:
    servers, nobody = ServerList("dc1", random.Random(1)), SimpleNamespace(has_state=lambda: False)
    pool, config = SimpleNamespace(call=unreachable), AgentConfig(node_name="s1", bootstrap_expect=expect)
    for one in (server("s1", expect), *others):
        servers.handle_event(one)
    with trio.move_on_after(PATIENCE_S - 1):
        await Bootstrapper(nobody, servers, pool, config, node_id="s1").run()
    assert not caplog.messages
    with trio.move_on_after(3 * PATIENCE_S):
        await Bootstrapper(nobody, servers, pool, config, node_id="s1").run()
    assert [said in text for text in caplog.messages] == [True] * bool(said)
