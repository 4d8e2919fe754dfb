"""The calls that need a server's own API while ACLs are off, because each gives control of the whole cluster."""

from agent.common.rpc.caller import Caller
from agent.common.rpc.calls import (
    AgentTlsCall,
    ApplyCall,
    ArchiveCall,
    Call,
    ConfigureCaCall,
    ImportIntermediateCall,
    LeaderCall,
    RenewServicesRoot,
    RetireRootsCall,
    RotateAuthority,
    SigningRequestCall,
)
from mesh.errors import Code, PermissionDenied
from mesh.model.command import AclModeSet, RestoreChunk, RestoreEnd


def is_from_server(call: Call[object], caller: Caller, datacenter: str) -> bool:
    """Return whether a server of this datacenter forwards a request that its own API has received.

    Servers have no certificates just after the first election. `require_role` rejects that once they are required.
    """
    is_server = caller.role == "unknown" or (caller.role == "server" and caller.datacenter == datacenter)
    return is_server and isinstance(call, LeaderCall) and call.forwarded and not call.asker.agent


def deny_if_server_only(call: Call[object], datacenter: str) -> None:
    """Raise PermissionDenied for a call that clients and other datacenters may make only with an ACL token."""
    if action := _action_of(call):
        raise PermissionDenied(
            f"Permission denied: while ACLs are off, {action} needs the API of a server of {datacenter}. Run the "
            "command on a server, or turn on ACLs there with `mesh secure`, and use a token",
            code=Code.SERVER_ONLY,
        )


def _action_of(call: Call[object]) -> str:
    match call:
        case ApplyCall(command=RestoreChunk() | RestoreEnd()) | ArchiveCall():  # a restore's preview saves one
            return "saving or restoring a snapshot"
        case ApplyCall(command=AclModeSet()):
            return "changing the ACL mode"
        case ConfigureCaCall() | SigningRequestCall() | ImportIntermediateCall() | RetireRootsCall():
            return "changing the CA"
        case AgentTlsCall(action=RotateAuthority() | RenewServicesRoot()):
            return "changing the CA"
    return ""
