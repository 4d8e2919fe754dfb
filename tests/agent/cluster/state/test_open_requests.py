"""Open requests under a simulated clock, with the real resolver and state."""

import pytest
import trio
import trio.testing

from agent.cluster.acl.resolver import ServerResolver
from agent.cluster.state.guard import AuthorizerLookup
from agent.cluster.state.open_requests import OpenRequests
from agent.common.rpc.calls import Principal, ResolvedToken, ResolveTokenCall
from agent.system.cluster_time import ClusterTime
from mesh.acl.usage import Usage
from mesh.errors import MeshError, UnknownToken
from mesh.model.command import AclDelete, AclModeSet, AclSet
from mesh.model.security.acl import AclMode, AclToken
from mesh.state.store import Store

WAIT_S = 300.0


class Server:
    """The ACL state of a server, and blocking reads that wait for `news`."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery, self._store = nursery, Store()
        self._resolver = ServerResolver(self._store, "dc1", ClusterTime(trio.current_time), self._ask)
        self._judge = AuthorizerLookup(self._resolver, Usage())
        self.requests = OpenRequests(self._judge)
        self.news = trio.Event()
        self.waits: list[float] = []
        self.results: list[object] = []
        nursery.start_soon(self.requests.run)
        self.apply(AclModeSet(AclMode("deny", "deny")))

    async def _ask(self, call: ResolveTokenCall) -> ResolvedToken:
        raise UnknownToken  # the leader has the same state

    def apply(self, command: AclSet | AclDelete | AclModeSet) -> None:
        self._store.acl.apply(command, self._store.acl.index + 1, set())
        self.requests.acls_changed()

    async def open(self, secret: str, count: int = 1, expires_at_s: float = 0.0) -> None:
        async def read(wait_s: float) -> str:
            await self._judge.authorizer(Principal(secret))
            self.waits.append(wait_s)
            with trio.move_on_after(wait_s):
                await self.news.wait()
            return "data"

        async def request() -> None:
            try:
                self.results.append(await self.requests.block(secret, WAIT_S, read))
            except MeshError as error:
                self.results.append(type(error))

        self.apply(AclSet(AclToken(accessor=f"of-{secret}", secret=secret, expires_at_s=expires_at_s)))
        for _ in range(count):
            self._nursery.start_soon(request)
        await trio.testing.wait_all_tasks_blocked()


@pytest.fixture
async def server(nursery) -> Server:
    return Server(nursery)


async def test_a_deleted_token_ends_its_requests_within_a_second_and_wakes_no_others(server, autojump_clock):
    await server.open("stays", count=1000)
    await server.open("goes", count=3)
    server.apply(AclDelete("token", ("of-goes",)))
    await trio.sleep(1)
    assert server.results == [UnknownToken] * 3
    assert len(server.waits) == 1003
    assert len(server.requests) == 1000


async def test_a_request_whose_permissions_change_waits_only_for_its_remaining_time(server, autojump_clock):
    await server.open("secret")
    await trio.sleep(100)
    server.apply(AclModeSet(AclMode("deny", "allow")))
    await trio.sleep(WAIT_S - 100 + 1)
    assert server.waits == [WAIT_S, WAIT_S - 100]
    assert server.results == ["data"]
    assert not len(server.requests)


async def test_a_token_that_expired_without_a_leader_to_delete_it_gets_nothing_at_the_next_wake_up(
    server, autojump_clock
):
    await server.open("secret", expires_at_s=trio.current_time() + 10)
    await trio.sleep(100)
    server.news.set()
    await trio.sleep(1)
    assert server.results == [UnknownToken]
