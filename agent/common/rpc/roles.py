"""Authorization of RPC calls by the role in the caller's certificate. ACL tokens are checked later."""

from agent.common.rpc.caller import Caller
from agent.common.rpc.calls import (
    BootstrapCall,
    Call,
    ConfirmCall,
    ElsewhereCall,
    FederateCall,
    JoinCall,
    JoinCheckCall,
    LeaderCall,
    LinkCall,
    MeetCall,
    RejoinCall,
    TrustCall,
)
from mesh.errors import Code, Refused


def require_role(call: Call[object], caller: Caller, *, datacenter: str, is_closed: bool) -> None:
    """Raise Refused unless the role and datacenter in the caller's certificate allow this call.

    `datacenter` is this server's datacenter. `is_closed` is True if the cluster requires mTLS. Only servers may forward
    calls, because a forwarding server is trusted to have checked the original caller.
    """
    if caller.role in ("unknown", "outsider"):
        needs_certificate = is_closed or caller.role == "outsider" or isinstance(call, RejoinCall)
        if needs_certificate and not is_self_authenticating(call):
            raise Refused(
                "this cluster accepts calls only from agents with a certificate, and this agent presented none: "
                "admit it with `mesh join-token create`",
                code=Code.NEEDS_CERTIFICATE,
            )
        return
    name = f"{caller.node or 'this agent'} of datacenter {caller.datacenter}"
    if caller.datacenter != datacenter:
        passes_on = isinstance(call, ElsewhereCall) and call.forwarded
        introduces = isinstance(call, MeetCall) and call.datacenter == caller.datacenter and not call.forwarded
        if not (caller.role == "server" and (passes_on or introduces)):
            raise Refused(f"{name} must send requests to this datacenter through its own servers")
        return
    is_forwarded = isinstance(call, LeaderCall | ElsewhereCall) and call.forwarded
    for_servers = is_forwarded or isinstance(call, BootstrapCall | ConfirmCall | MeetCall)
    if caller.role == "client" and for_servers:
        raise Refused(f"{name} is not a server, and {type(call).__name__} is for servers only")


def is_self_authenticating(call: Call[object]) -> bool:
    """Return whether a caller without a certificate may make this call even when mTLS is required.

    The call's handler checks any credentials that the call itself contains.
    """
    match call:
        case TrustCall() | LinkCall():
            return True
        case JoinCall() | JoinCheckCall() | FederateCall():
            return not call.forwarded
        case MeetCall():
            return bool(call.proof) and not call.forwarded
    return False
