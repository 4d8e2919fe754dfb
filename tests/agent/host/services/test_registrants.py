"""A token that has registered a service registers it again after a reboot without a server, within its limits."""

import random
from contextlib import asynccontextmanager

import pytest
import trio

from agent.cluster.acl.client_resolver import ClientResolver
from agent.cluster.acl.offline import OfflineResolver
from agent.cluster.acl.resolver import ServerResolver
from agent.cluster.state.stored_inputs import StoredInputs
from agent.common.rpc.calls import ConfirmTokensCall
from agent.host.services.registrants import Registrants
from agent.system.cluster_time import ClusterTime
from agent.system.journal import Journal
from agent.system.server_contact import ServerContact
from mesh.errors import PermissionDenied, UnknownToken, Unreachable
from mesh.model.catalog import Service
from mesh.model.command import AclDelete, AclModeSet, AclSet
from mesh.model.security.acl import AclMode, AclPolicy, AclToken, Grants, Rule
from mesh.model.security.ca import LEAF_LIFETIME_S, CaRoot
from tests.support.state.state_backend import MemoryBackend

SECRET = "the-secret-of-cart"


def policy(level):
    return AclSet(AclPolicy("all", "all", rules=(Rule("service", "", is_prefix=True, level=level),)))


class World:
    """A server that can be down, and one client's disk."""

    has_server = True

    def __init__(self, folder):
        self.backend, self.is_up, self.now_s, self.folder = MemoryBackend(), True, 1000.0, folder
        self._resolver = ServerResolver(self.backend.fsm.store, "dc1", ClusterTime(lambda: self.now_s), None)

    async def _connect(self):
        if not self.is_up:
            await trio.sleep(7)
            raise Unreachable("no known servers")

    async def read(self, query, options):
        await self._connect()
        return await self.backend.read(query, options)

    async def ask(self, call):
        await self._connect()
        if isinstance(call, ConfirmTokensCall):
            return self._resolver.confirm(call.digests)
        return await self._resolver.answer(call)

    @asynccontextmanager
    async def client(self, down_policy="extend-cache"):
        contact, rng = ServerContact(lambda: self.is_up), random.Random(1)
        stored = StoredInputs(contact, Journal(self.folder / "registrants", b"host"))
        self.registrants = Registrants(self, stored, lambda: self.now_s, is_enabled=down_policy != "deny")
        await self.registrants.load()
        usual = ClientResolver(self, rng, data_dir=str(self.folder), down_policy=down_policy)
        self.resolver = OfflineResolver(usual, self.registrants.fallback())
        async with trio.open_nursery() as nursery:
            for task in (contact.run, usual.run, lambda: self.registrants.run(rng)):
                nursery.start_soon(task)
            yield
            await trio.sleep(5)
            nursery.cancel_scope.cancel()

    async def register(self, name="cart"):
        (self.resolver.known(SECRET) or await self.resolver.authorizer(SECRET)).require("service", "write", name)
        self.registrants.add(SECRET, [Service(name, name)])

    async def first_run(self, **fields):
        token = AclToken("cart", SECRET, grants=Grants(("all",)), **fields)
        for command in (AclModeSet(AclMode("deny", "deny")), policy("write"), AclSet(token)):
            await self.backend.apply(command)
        async with self.client():
            await self.register()

    async def must_fail(self, error, name="cart"):
        with pytest.raises(error):
            await self.register(name)


@pytest.fixture
def world(tmp_path):
    return World(tmp_path)


@pytest.mark.parametrize("outage_s", [0, 3600, 14 * 86400])
async def test_only_a_known_service_registers_and_only_within_the_outage_tolerance(autojump_clock, world, outage_s):
    required = dict.fromkeys(CaRoot.__struct_fields__[: -len(CaRoot.__struct_defaults__)], "")
    world.backend.fsm.store.roots.rows = (CaRoot(**required | {"active": True, "outage_s": outage_s}),)
    await world.first_run()
    assert SECRET.encode() not in b"".join(Journal(world.folder / "registrants", b"host").read().values())
    world.is_up = False
    world.now_s += (outage_s or LEAF_LIFETIME_S) - 1
    async with world.client():
        await world.register()
        await world.must_fail(Unreachable, "payments")
        world.now_s += 1
        await world.must_fail(Unreachable)


@pytest.mark.parametrize(
    ("change", "error"), [(AclDelete("token", ("cart",)), Unreachable), (policy("read"), PermissionDenied)]
)
async def test_a_change_of_acls_reaches_a_token_that_is_not_in_use(autojump_clock, world, change, error):
    await world.first_run()
    async with world.client():
        await trio.sleep(5)
        await world.backend.apply(change)
    world.is_up = False
    async with world.client():
        await world.must_fail(error)


async def test_a_token_expires_during_an_outage_with_or_without_a_reboot(autojump_clock, world):
    await world.first_run(expires_at_s=2000.0)
    async with world.client():
        await world.register()
        world.is_up, world.now_s = False, 2000.0
        await world.must_fail(UnknownToken)
    async with world.client():
        await world.must_fail(UnknownToken)


async def test_the_down_policy_deny_deletes_the_stored_tokens(autojump_clock, world):
    await world.first_run()
    world.is_up = False
    async with world.client("deny"):
        await world.must_fail(Unreachable)
    assert not (world.folder / "registrants").exists()
