"""The ACL permissions that each type of RPC call to a server requires."""

from collections.abc import Callable, Mapping
from typing import Any, Final

from agent.rpc.calls import (
    AclCopyCall,
    AclNewsCall,
    AgentTlsAction,
    AgentTlsCall,
    ArchiveCall,
    BootstrapCall,
    Call,
    ConfigureCaCall,
    CreateJoinToken,
    DeleteGatewayTokenCall,
    DeletePeeringCall,
    DiagnosticsCall,
    EdgesGatherCall,
    EdgesPollCall,
    ElsewhereCall,
    EntryBatchCall,
    EstablishCall,
    EventCall,
    FirstTokenCall,
    GatewayTokenCall,
    GenerateTokenCall,
    ImportIntermediateCall,
    JoinCall,
    JournalCall,
    KeyringCall,
    ListServers,
    LoginCall,
    LogoutCall,
    MeetCall,
    OperatorCall,
    PlacesCall,
    PrivateKeyCall,
    ProxyStatusCall,
    ReadIndexCall,
    RemoveDatacenterCall,
    RenewSessionCall,
    ReplicationCall,
    RequireTls,
    ResolveTokenCall,
    RetireRootsCall,
    ServerSettingsCall,
    ShowAgentTls,
    SigningRequestCall,
    SignLeafCall,
    StatusCall,
    StreamTimesCall,
    TrustCall,
    UsageGatherCall,
    UsageReportCall,
    WantImportsCall,
)
from mesh.acl.agents import AgentAuthorizer
from mesh.acl.commands import require_identity, require_session
from mesh.acl.identities import require_namespace
from mesh.acl.rights import AclAuthorizer
from mesh.ca.authority import requested_identity
from mesh.errors import PermissionDenied
from mesh.model.agent_tls import AgentTls
from mesh.model.ca import OWN_KEY
from mesh.names import ServiceRef
from mesh.state.store import Store


def require_call(store: Store, rights: AclAuthorizer, call: Call[Any]) -> None:
    """Raise PermissionDenied unless the caller may make this RPC call.

    Queries and write commands for the replicated state are not checked here, but in `agent.state.guard`.
    """
    _RULES[type(call)](store, rights, call)


def _anybody(_: Store, __: AclAuthorizer, ___: object) -> None:
    pass


def _agent(_: Store, authorizer: AclAuthorizer, call: Call[object]) -> None:
    if not isinstance(authorizer, AgentAuthorizer):
        raise PermissionDenied(
            f"Permission denied: only agents may send the internal RPC request {type(call).__name__}"
        )


def _leaf(store: Store, authorizer: AclAuthorizer, call: SignLeafCall) -> None:
    identity, _ = requested_identity(call.csr_der)
    require_identity(store, authorizer, identity)
    require_namespace(
        authorizer, ServiceRef(identity.service or "", call.namespace, service_account=call.service_account)
    )


def _ca(_: Store, authorizer: AclAuthorizer, call: ConfigureCaCall) -> None:
    authorizer.require("operator", "write")
    if call.config.settings.get("PrivateKey", "") not in ("", OWN_KEY):
        authorizer.require("acl", "write")  # the holder of the CA's key can sign a certificate for any service


def _gateway_token(_: Store, authorizer: AclAuthorizer, call: GatewayTokenCall) -> None:
    authorizer.require("service", "write", call.scope.service)


def _session(store: Store, authorizer: AclAuthorizer, call: RenewSessionCall) -> None:
    require_session(store, authorizer, call.session_id)


def _edges(_: Store, authorizer: AclAuthorizer, call: EdgesGatherCall) -> None:
    if not authorizer.allows_all("service", "read"):
        raise authorizer.denial("service", "read", "")
    if call.tap is not None and not authorizer.allows_all("agent", "write"):  # as for a tap on a single agent
        raise authorizer.denial("agent", "write", "")


def _operator(_: Store, authorizer: AclAuthorizer, call: OperatorCall) -> None:
    authorizer.require("operator", "read" if isinstance(call.action, ListServers) else "write")


def _operator_write(_: Store, authorizer: AclAuthorizer, __: object) -> None:
    authorizer.require("operator", "write")


def _peering(_: Store, authorizer: AclAuthorizer, call: object) -> None:
    authorizer.require("peering", "read" if isinstance(call, StreamTimesCall) else "write")


def _diagnostics(_: Store, authorizer: AclAuthorizer, __: object) -> None:
    authorizer.require("operator", "read")


def _replication(_: Store, authorizer: AclAuthorizer, call: ReplicationCall) -> None:
    if call.action == "brief":
        return  # less than the status of ACL replication, which is public too
    is_resume = call.action in ("preview-resume", "resume")
    is_change = is_resume or call.action in ("enable", "disable")
    authorizer.require("operator", "write" if is_change or call.action == "preview" else "read")
    if is_change:  # it decides who writes every config entry and intention
        authorizer.require("mesh", "write")
        if not authorizer.allows_all("intention", "write"):
            raise authorizer.denial("intention", "write", "")
    if is_resume:
        authorizer.require("acl", "write")


def _agent_tls(store: Store, authorizer: AclAuthorizer, call: AgentTlsCall) -> None:
    authorizer.require("operator", "read" if isinstance(call.action, ShowAgentTls) else "write")
    if _exposes_secrets(store.agent_tls, call.action):
        authorizer.require("acl", "write")


def _exposes_secrets(state: AgentTls, action: AgentTlsAction) -> bool:
    """Return True if an agent TLS action would let the caller add a server or take over a node, and so obtain secrets.

    Examples are making mTLS optional and creating a join token for a server. Such actions also require `acl:write`.
    """
    match action:
        case RequireTls():
            return not action.required or action.servers_by_token is False
        case CreateJoinToken():
            # A client receives the gossip key, which is enough to add a server unless servers need a join token.
            return action.role == "server" or action.replaces or not state.guards_servers
    return False


def _usage(_: Store, authorizer: AclAuthorizer, __: object) -> None:
    authorizer.require("acl", "read")


def _archive(_: Store, authorizer: AclAuthorizer, __: object) -> None:
    authorizer.require("acl", "write")


def _event(_: Store, authorizer: AclAuthorizer, call: EventCall) -> None:
    authorizer.require("event", "write", call.name)


def _keyring(_: Store, authorizer: AclAuthorizer, call: KeyringCall) -> None:
    authorizer.require("keyring", "read" if call.action == "list-keys" else "write")


_RULES: Final[Mapping[type[object], Callable[[Store, AclAuthorizer, Any], None]]] = {
    AclCopyCall: _anybody,
    AclNewsCall: _agent,  # agents may read all ACL data except secrets
    AgentTlsCall: _agent_tls,
    ArchiveCall: _archive,
    BootstrapCall: _anybody,
    ConfigureCaCall: _ca,
    DeleteGatewayTokenCall: _agent,
    DiagnosticsCall: _diagnostics,
    EdgesGatherCall: _edges,
    EdgesPollCall: _agent,
    ResolveTokenCall: _anybody,  # the secret is the credential
    ElsewhereCall: _anybody,  # authorized by the remote datacenter
    EntryBatchCall: _agent,  # agents may read all entries except private keys
    EventCall: _event,
    FirstTokenCall: _anybody,  # only once; a reset needs a file on the leader's disk
    GatewayTokenCall: _gateway_token,
    # They reveal no key, and proxies never trust the external CA.
    **dict.fromkeys((ImportIntermediateCall, RetireRootsCall, SigningRequestCall), _operator_write),
    JoinCall: _anybody,  # the handler checks the join token or key
    JournalCall: _agent,  # the agent filters it for each caller
    KeyringCall: _keyring,
    MeetCall: _anybody,  # see agent.rpc.roles
    LoginCall: _anybody,  # the auth method authenticates the caller
    LogoutCall: _anybody,  # the secret is the credential
    OperatorCall: _operator,
    **dict.fromkeys((DeletePeeringCall, EstablishCall, GenerateTokenCall, StreamTimesCall), _peering),
    PlacesCall: _anybody,
    PrivateKeyCall: _anybody,  # the handler authorizes both the agent and the token
    ProxyStatusCall: _diagnostics,  # the handler filters the nodes and services
    ReadIndexCall: _agent,
    RemoveDatacenterCall: _operator_write,
    RenewSessionCall: _session,
    ReplicationCall: _replication,
    ServerSettingsCall: _anybody,  # gossip publishes the same
    SignLeafCall: _leaf,
    StatusCall: _anybody,
    TrustCall: _anybody,
    UsageGatherCall: _usage,
    UsageReportCall: _agent,
    WantImportsCall: _agent,
}

RULED: Final = frozenset(_RULES)
"""The call types that have a rule. A call without one always fails."""
