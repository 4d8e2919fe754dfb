"""Who has which rights, on every agent of a cluster, from the moment that something changes."""

import random

import pytest
import trio

from agent.cluster.acl.client_resolver import ClientResolver
from agent.cluster.acl.resolver import ServerResolver
from agent.cluster.state.guard import AuthorizerLookup, Principal
from agent.common.rpc.caller import UNKNOWN, Caller
from agent.common.rpc.calls import CALLS, ApplyCall, ArchiveCall, Call, ReadCall, ResolvedToken, ResolveTokenCall
from agent.system.cluster_time import ClusterTime
from mesh.acl.authorizer import ALLOW_ALL, AclAuthorizer
from mesh.acl.usage import Usage
from mesh.errors import NoLeader, PermissionDenied, UnknownToken, Unreachable
from mesh.model.command import AclDelete, AclModeSet, AclSet, KvSet
from mesh.model.query import IndexedResult, ListAcl, ReadMeta, ReadOptions
from mesh.model.security.acl import AclMode, AclPolicy, AclToken, Grants, Rule
from mesh.state.store import Store
from tests.support.agents.clusters import Running, World, three_servers, until, world

READ = Rule("key", "a", is_prefix=True, level="read")


async def deny(cluster: World) -> Running:
    leader = await cluster.wait_for_leader()
    await until(lambda: leader.cluster.store.formats)
    await leader.write(AclModeSet(AclMode("deny", "deny")))
    return leader


async def authorizer_of(agent: Running, secret: str) -> AclAuthorizer:
    return await agent.cluster.authorizers.authorizer(Principal(secret))


async def is_known(agent: Running, secret: str) -> bool:
    try:
        return bool(await authorizer_of(agent, secret))
    except UnknownToken:
        return False


@pytest.mark.slow
async def test_every_agent_accepts_a_new_token_and_denies_a_revoked_one_immediately():
    async with three_servers() as cluster:
        clients = [await cluster.start_client(name) for name in ("c1", "c2")]
        assert await authorizer_of(clients[0], "nobody") is ALLOW_ALL
        leader = await deny(cluster)
        agents = [*cluster.servers(), *clients]
        await until(lambda: all(one.cluster.authorizers.known(Principal("x")) is not ALLOW_ALL for one in agents))
        await leader.write(AclSet(AclPolicy("p", "p", rules=(READ,))))
        for number in range(20):
            token = AclToken(f"a{number}", f"s{number}", grants=Grants(("p",)))
            await leader.write(AclSet(token))
            for agent in agents:
                assert (await authorizer_of(agent, token.secret)).allows("key", "read", "ab")
                assert not (await authorizer_of(agent, token.secret)).allows("key", "write", "ab")
        kept = [await authorizer_of(agent, "s1") for agent in agents]
        await leader.write(AclSet(AclPolicy("other", "other")))
        assert [await authorizer_of(agent, "s1") for agent in agents] == kept  # the same objects

        await leader.write(AclSet(AclPolicy("p", "p", rules=(READ._replace(level="write"),))))
        with trio.fail_after(5):
            for agent in agents:
                while not (await authorizer_of(agent, "s1")).allows("key", "write", "a"):
                    await trio.sleep(0.01)
        await leader.write(AclDelete("token", ("a1",)))
        with trio.fail_after(5):
            for agent in agents:
                while await is_known(agent, "s1"):
                    await trio.sleep(0.01)


async def test_a_token_expires_and_the_leader_removes_it():
    async with three_servers() as cluster:
        leader = await deny(cluster)
        with pytest.raises(UnknownToken, match="must be bootstrapped"):
            await authorizer_of(leader, "nobody")
        now = leader.cluster.time.unix_time_s()
        await leader.write(AclSet(AclToken("a", "short", expires_at_s=now + 0.3)), AclSet(AclToken("b", "long")))
        await until(lambda: all(("token", "a") not in one.cluster.store.acl.rows for one in cluster.servers()))
        assert leader.cluster.time.unix_time_s() >= now + 0.3
        for server in cluster.servers():
            with pytest.raises(UnknownToken, match="ACL not found"):
                await authorizer_of(server, "short")
        await until(lambda: leader.cluster.store.acl.token_of("long"))
        await until(lambda: leader.cluster.store.acl.token_of("anonymous"))  # the leader writes what is built in


@pytest.mark.parametrize("caller", [Caller("client", "c1", "dc1"), UNKNOWN])
async def test_an_agent_gets_no_tokens_from_a_cluster_in_warn_mode(caller):
    async with world(expect=1) as cluster:
        server = await cluster.start_server("s1")
        await cluster.wait_for_leader()
        await until(lambda: server.cluster.store.formats)
        await server.write(AclSet(AclToken("a", "easy-to-find")), AclModeSet(AclMode("warn", "deny")))

        async def ask(call: Call[object]) -> bytes:
            return await server.backend.handle(CALLS.encode(call), caller)

        await ask(ApplyCall(KvSet("k")))
        assert b"easy-to-find" not in await ask(ReadCall(ListAcl("token"), ReadOptions()))
        for command in (AclSet(AclToken("b", "mine")), AclModeSet(AclMode("off", "deny"))):
            with pytest.raises(PermissionDenied):
                await ask(ApplyCall(command))
        with pytest.raises(PermissionDenied):
            await ask(ArchiveCall())


class Servers:
    """Those of a client, as far as it asks them about tokens."""

    def __init__(self, mode: str) -> None:
        self.mode = AclMode(mode, "deny", create_index=5, modify_index=5)
        self.index = 5
        self.known = {"anonymous": (), "s": (READ,)}
        self.asked: list[str] = []
        self.is_away = False
        self.has_server = True
        self.changed = trio.Event()

    async def read(self, query: object, options: object) -> IndexedResult[AclMode]:
        if self.is_away:
            raise Unreachable("no server")
        while options.min_index >= self.index:
            await self.changed.wait()
            if self.is_away:
                raise Unreachable("no server")
        return IndexedResult(self.mode, ReadMeta(self.index))

    async def ask(self, call: object) -> ResolvedToken:
        await trio.lowlevel.checkpoint()
        if self.is_away:
            raise Unreachable("no server")
        self.asked.append(call.secret)
        if call.secret not in self.known:
            raise UnknownToken
        return ResolvedToken("a", self.known[call.secret], "deny", self.index)

    def change(self) -> None:
        self.index += 1
        self.tell()

    def tell(self) -> None:
        self.changed.set()
        self.changed = trio.Event()


async def wait(event: object = None) -> None:
    await trio.testing.wait_all_tasks_blocked()


@pytest.mark.parametrize(("down_policy", "goes_on"), [("extend-cache", True), ("allow", True), ("deny", False)])
async def test_without_servers_cached_tokens_work_and_unknown_ones_do_not(
    autojump_clock, nursery, tmp_path, down_policy, goes_on
):
    servers = Servers("deny")
    resolver = ClientResolver(servers, random.Random(1), data_dir=str(tmp_path), down_policy=down_policy)
    await nursery.start(resolver.run)
    await wait()
    assert (await resolver.authorizer("s")).allows("key", "read", "a")
    servers.is_away = True
    servers.tell()
    await wait()
    with pytest.raises(Unreachable):
        await resolver.authorizer("unknown")
    if goes_on:
        assert (await resolver.authorizer("s")).allows("key", "read", "a")
        assert not resolver.known("").allows("key", "read", "a")
    else:
        with pytest.raises(Unreachable):
            await resolver.authorizer("s")

    # the next process on this host is as closed before it has found a server
    restarted = ClientResolver(servers, random.Random(1), data_dir=str(tmp_path), down_policy=down_policy)
    assert restarted.mode == "deny"
    assert restarted.known("s") is None


async def test_concurrent_callers_with_one_new_token_cause_one_lookup(autojump_clock, nursery):
    servers = Servers("deny")
    resolver = ClientResolver(servers, random.Random(1), data_dir="", down_policy="extend-cache")
    await nursery.start(resolver.run)
    await wait()
    async with trio.open_nursery() as crowd:
        for _ in range(20):
            crowd.start_soon(resolver.authorizer, "s")
    assert servers.asked == ["anonymous", "s"]
    servers.change()
    await wait()
    assert resolver.known("s") is None
    await resolver.authorizer("s")
    assert servers.asked == ["anonymous", "s", "anonymous", "s"]


async def test_requests_to_a_new_host_wait_until_it_knows_the_acl_mode(autojump_clock, nursery, tmp_path):
    servers = Servers("deny")
    servers.is_away = True
    resolver = ClientResolver(servers, random.Random(1), data_dir=str(tmp_path), down_policy="extend-cache")
    judge = AuthorizerLookup(resolver, Usage())
    await nursery.start(resolver.run)
    with pytest.raises(Unreachable, match="which ACL mode the cluster uses"):
        await judge.authorizer(Principal(""))
    assert judge.known(Principal("")) is None
    servers.is_away = False
    assert not (await judge.authorizer(Principal(""))).allows("key", "read", "a")


async def test_a_host_that_was_down_when_acls_were_enabled_learns_the_mode_before_serving(
    autojump_clock, nursery, tmp_path
):
    (tmp_path / "acl-mode.json").write_text('{"Mode": "off"}')
    for is_away in (False, True):
        servers = Servers("deny")
        servers.is_away = is_away
        resolver = ClientResolver(servers, random.Random(1), data_dir=str(tmp_path), down_policy="extend-cache")
        judge = AuthorizerLookup(resolver, Usage())
        assert judge.known(Principal("")) is None
        await nursery.start(resolver.run)
        assert (await judge.authorizer(Principal(""))).allows("key", "read", "a") == is_away
        (tmp_path / "acl-mode.json").write_text('{"Mode": "off"}')


async def test_no_request_is_authorized_against_acls_when_there_is_no_server(autojump_clock, nursery):
    servers = Servers("deny")
    servers.is_away, servers.has_server = True, False
    resolver = ClientResolver(servers, random.Random(1), data_dir="", down_policy="extend-cache")
    await nursery.start(resolver.run)
    assert await AuthorizerLookup(resolver, Usage()).authorizer(Principal("")) is ALLOW_ALL
    servers.is_away = False
    await trio.sleep(10)
    assert resolver.mode == "deny"


async def test_a_host_that_is_denied_admission_serves_only_its_diagnosis(autojump_clock, nursery):
    servers = Servers("deny")
    servers.is_away = True
    resolver = ClientResolver(
        servers, random.Random(1), data_dir="", down_policy="extend-cache", is_denied_admission=lambda: True
    )
    await nursery.start(resolver.run)
    await trio.sleep(60)
    authorizer = await AuthorizerLookup(resolver, Usage()).authorizer(Principal(""))
    authorizer.require("agent", "read", "here")
    authorizer.require("node", "read", "server")
    for needed in (("service", "write", "web"), ("agent", "write", "here"), ("operator", "write")):
        with pytest.raises(Unreachable, match="have not admitted this agent"):
            authorizer.require(*needed)
    assert resolver.mode == "deny"


async def test_no_token_is_reported_as_unknown_before_the_cluster_is_bootstrapped():
    first = AclMode("deny", "deny")
    resolver = ServerResolver(Store(), "dc1", ClusterTime(lambda: 0.0), None, first=first)
    with pytest.raises(NoLeader):
        await resolver.answer(ResolveTokenCall("root"))


def test_a_damaged_mode_file_means_the_strictest_mode(tmp_path):
    (tmp_path / "acl-mode.json").write_bytes(b"\0")
    assert ClientResolver(None, random.Random(1), data_dir=str(tmp_path), down_policy="deny").mode == "deny"
