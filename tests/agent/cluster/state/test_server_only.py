"""Without ACLs, snapshots and changes of the CA or the ACL mode need a server's own API."""

import pytest
from msgspec.structs import replace

from agent.common.rpc.caller import UNKNOWN, Caller
from agent.common.rpc.calls import (
    CALLS,
    AgentTlsCall,
    ApplyCall,
    ArchiveCall,
    ConfigureCaCall,
    ElsewhereCall,
    ImportIntermediateCall,
    Principal,
    RenewServicesRoot,
    RetireRootsCall,
    RotateAuthority,
    SigningRequestCall,
)
from mesh.errors import Code, PermissionDenied
from mesh.model.command import AclModeSet, AclSet, KvSet, RestoreChunk, RestoreEnd
from mesh.model.security.acl import GLOBAL_MANAGEMENT, AclMode, AclToken, Grants
from mesh.model.security.ca import CaConfig
from tests.support.agents.clusters import three_servers, until, world

SERVER_ONLY = (
    ArchiveCall(),
    ArchiveCall(stale=True),
    *map(ApplyCall, (RestoreChunk("r", 0, b""), RestoreEnd("r", 0), AclModeSet(AclMode("deny")))),
    ConfigureCaCall(CaConfig()),
    SigningRequestCall(),
    ImportIntermediateCall(""),
    RetireRootsCall(),
    *map(AgentTlsCall, (RotateAuthority(), RenewServicesRoot())),
)


async def test_a_client_needs_acls_and_a_token():
    async with world(expect=1) as cluster:
        server, client = await cluster.start_server("s1"), await cluster.start_client("c1")
        await until(lambda: client.cluster.port.shown.is_certified)
        for call in SERVER_ONLY:
            with pytest.raises(PermissionDenied, match="needs the API of a server of dc1") as raised:
                await client.backend.on_behalf("any").ask(call)
            assert raised.value.code == Code.SERVER_ONLY
        assert (await client.backend.apply(KvSet("k"))).ok

        await server.write(AclSet(AclToken("a", "secret", grants=Grants((GLOBAL_MANAGEMENT,)))))
        await server.write(AclModeSet(AclMode("warn")))
        await until(lambda: server.cluster.store.acl.token_of("anonymous"))  # written with the built-in policies
        assert (await client.backend.on_behalf("secret").ask(ArchiveCall())).data


async def test_no_other_server_passes_on_such_a_call():
    async with world(expect=1) as cluster:
        server = await cluster.start_server("s1")
        await cluster.wait_for_leader()
        of_client = replace(ArchiveCall(), forwarded=True).said_by(Principal("", agent="c1"))
        remote = ElsewhereCall("dc1", CALLS.encode(ArchiveCall()), forwarded=True)
        for call, caller in ((of_client, Caller("server", "s2", "dc1")), (of_client, UNKNOWN), (remote, UNKNOWN)):
            with pytest.raises(PermissionDenied, match="saving or restoring a snapshot"):
                await server.backend.handle(CALLS.encode(call), caller)


@pytest.mark.slow
async def test_a_followers_own_api_reaches_the_leader():
    async with three_servers() as cluster:
        assert (await cluster.followers()[0].backend.on_behalf("").apply(AclModeSet(AclMode("warn")))).ok
