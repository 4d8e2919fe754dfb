"""The ACL permissions that each type of RPC call to a server requires."""

from collections.abc import Callable, Mapping
from typing import Any, Final

from agent.common.rpc.calls import (
    AclCopyCall,
    AclNewsCall,
    AddAdmission,
    AdoptNamesCall,
    AgentTlsAction,
    AgentTlsCall,
    ApproveHost,
    ArchiveCall,
    BootstrapCall,
    Call,
    ClaimNamesCall,
    ConfigureCaCall,
    ConfirmCall,
    ConfirmTokensCall,
    CreateJoinToken,
    DeleteGatewayTokenCall,
    DeletePeeringCall,
    DiagnosticsCall,
    EdgesGatherCall,
    EdgesPollCall,
    ElsewhereCall,
    EndAdmission,
    EntryBatchCall,
    EstablishCall,
    EventCall,
    FederateCall,
    FirstTokenCall,
    GatewayTokenCall,
    GenerateTokenCall,
    GrantNamesCall,
    HostTokenCall,
    ImportIntermediateCall,
    InviteCall,
    JoinCall,
    JoinCheckCall,
    JournalCall,
    KeyringCall,
    LearnCall,
    LinkCall,
    LinkRelayCall,
    ListAdmissions,
    ListPairsCall,
    ListServers,
    LoginCall,
    LoginStateCall,
    LogoutCall,
    MeetCall,
    MembersCall,
    NameUseCall,
    NodeDigestCall,
    OidcCallbackCall,
    OidcMethodsCall,
    OidcUrlCall,
    OlderAgentsCall,
    OperatorCall,
    PlacesCall,
    PrivateKeyCall,
    PropagationCall,
    ProxyStatusCall,
    ReadIndexCall,
    RecoveryKeyCall,
    RejoinCall,
    ReleaseNamesCall,
    RemoveDatacenterCall,
    RemoveNodeCall,
    RenewSessionCall,
    ReplicationCall,
    ReportPairsCall,
    RequireTls,
    ResolveTokenCall,
    RetireRootsCall,
    RevocationNoticeCall,
    ServerSettingsCall,
    SetPrimaryCall,
    ShowAgentTls,
    SigningRequestCall,
    SignLeafCall,
    SignUserCall,
    StatusCall,
    StreamTimesCall,
    TrustCall,
    UsageGatherCall,
    UsageReportCall,
    WantImportsCall,
)
from mesh.acl.agents import AgentAuthorizer
from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.builtin import service_identity
from mesh.acl.commands import require_identity, require_session
from mesh.acl.entries import require_learning
from mesh.acl.identities import require_namespace
from mesh.ca.authority import requested_identity
from mesh.errors import PermissionDenied
from mesh.model.catalog import SIDECAR_KIND
from mesh.model.security.admissions import host_id
from mesh.model.security.agent_tls import AgentTls
from mesh.model.security.ca import OWN_KEY
from mesh.model.security.workload_identity import from_acl_name
from mesh.names import ServiceRef, fold
from mesh.state.store import Store
from mesh.subscriptions.propagation import require_writer


def require_call(store: Store, authorizer: AclAuthorizer, call: Call[Any]) -> None:
    """Raise PermissionDenied unless the caller may make this RPC call.

    Queries and write commands for the replicated state are not checked here, but in `agent.cluster.state.guard`.
    """
    _RULES[type(call)](store, authorizer, call)


def _allow_all(_: Store, __: AclAuthorizer, ___: object) -> None:
    pass


def _require_agent(_: Store, authorizer: AclAuthorizer, call: Call[object]) -> None:
    if not isinstance(authorizer, AgentAuthorizer):
        raise PermissionDenied(
            f"Permission denied: only agents may send the internal RPC request {type(call).__name__}"
        )


def _authorize_leaf(store: Store, authorizer: AclAuthorizer, call: SignLeafCall) -> None:
    identity, _ = requested_identity(call.csr_der)
    require_identity(store, authorizer, identity)
    require_namespace(
        authorizer, ServiceRef(identity.service or "", call.namespace, service_account=call.service_account)
    )


def _authorize_ca(_: Store, authorizer: AclAuthorizer, call: ConfigureCaCall) -> None:
    authorizer.require("operator", "write")
    if call.config.settings.get("PrivateKey", "") not in ("", OWN_KEY):
        authorizer.require("acl", "write")  # the holder of the CA's key can sign a certificate for any service


def _gateway_token(_: Store, authorizer: AclAuthorizer, call: GatewayTokenCall) -> None:
    authorizer.require("service", "write", call.scope.service)
    if call.scope.kind == SIDECAR_KIND:
        if not authorizer.actual.allows("mesh", "write"):
            # A service's own token lacks this, and so cannot exchange itself for a lasting one.
            authorizer.require("intention", "write", call.scope.service)
        for rule in service_identity(call.scope.service):  # the new token gets nothing that the caller lacks
            if not rule.is_prefix:
                authorizer.require(rule.resource, "write", rule.name)
            elif not authorizer.allows_all(rule.resource, "read"):
                raise authorizer.denial(rule.resource, "read", "")
        if name := call.scope.service_account:
            authorizer.require("service", "write", name)
            require_namespace(authorizer, from_acl_name(call.scope.service, name))


def _authorize_session(store: Store, authorizer: AclAuthorizer, call: RenewSessionCall) -> None:
    require_session(store, authorizer, call.session_id)


def _authorize_edges(_: Store, authorizer: AclAuthorizer, call: EdgesGatherCall) -> None:
    if call.outdated is not None:
        if call.outdated.close:
            authorizer.require("service", "write", call.outdated.service)
        if call.outdated.service and not (
            call.towards or call.signals or call.tap or call.proxies or call.flushes_pairs
        ):
            authorizer.require("service", "read", call.outdated.service)
            return
    if not authorizer.allows_all("service", "read"):
        raise authorizer.denial("service", "read", "")
    if call.tap is not None and not authorizer.allows_all("agent", "write"):  # as for a tap on a single agent
        raise authorizer.denial("agent", "write", "")


def _authorize_operator(_: Store, authorizer: AclAuthorizer, call: OperatorCall) -> None:
    authorizer.require("operator", "read" if isinstance(call.action, ListServers) else "write")


def _operator_write(_: Store, authorizer: AclAuthorizer, __: object) -> None:
    authorizer.require("operator", "write")


def _authorize_peering(_: Store, authorizer: AclAuthorizer, call: object) -> None:
    authorizer.require("peering", "read" if isinstance(call, StreamTimesCall) else "write")


def _authorize_diagnostics(_: Store, authorizer: AclAuthorizer, __: object) -> None:
    authorizer.require("operator", "read")


def _authorize_replication(_: Store, authorizer: AclAuthorizer, call: ReplicationCall) -> None:
    if call.action == "brief":
        return  # less than the status of ACL replication, which is public too
    is_resume = call.action in ("preview-resume", "resume")
    is_change = is_resume or call.action in ("enable", "disable")
    authorizer.require("operator", "write" if is_change or call.action == "preview" else "read")
    if is_change:  # it decides who writes every config entry and intention
        authorizer.require("mesh", "write")
        if not authorizer.allows_all("intention", "write"):
            raise authorizer.denial("intention", "write", "")
    if is_resume or call.drops_local:
        authorizer.require("acl", "write")


def _authorize_primary(_: Store, authorizer: AclAuthorizer, __: object) -> None:
    authorizer.require("operator", "write")
    authorizer.require("acl", "write")  # the primary's tokens become valid here


def _agent_tls(store: Store, authorizer: AclAuthorizer, call: AgentTlsCall) -> None:
    if call.action == EndAdmission(entry_id=host_id(call.asker.agent), is_leaving=True):
        return
    authorizer.require("operator", "read" if isinstance(call.action, ShowAgentTls | ListAdmissions) else "write")
    if _exposes_secrets(store.agent_tls, call.action):
        authorizer.require("acl", "write")


def _exposes_secrets(state: AgentTls, action: AgentTlsAction) -> bool:
    """Return True if an agent TLS action would let the caller add a server or take over a node, and so obtain secrets.

    Examples are making mTLS optional and creating a join token for a server. Such actions also require `acl:write`.
    """
    match action:
        case RequireTls():
            is_lifted = not action.required or False in (action.servers_by_token, action.clients_by_token)
            return is_lifted or action.host_tokens is not None
        case CreateJoinToken():
            # A client receives the gossip key, which is enough to add a server unless servers need a join token.
            return action.role == "server" or action.replaces or bool(action.services) or not state.guards_servers
        case ApproveHost() | AddAdmission():
            return action.role == "server" or not state.admission.gossip_key
    return False


def _authorize_usage(_: Store, authorizer: AclAuthorizer, __: object) -> None:
    authorizer.require("acl", "read")


def _acl_write(_: Store, authorizer: AclAuthorizer, __: object) -> None:
    authorizer.require("acl", "write")


def _authorize_event(_: Store, authorizer: AclAuthorizer, call: EventCall) -> None:
    authorizer.require("event", "write", call.name)


def _authorize_keyring(_: Store, authorizer: AclAuthorizer, call: KeyringCall) -> None:
    authorizer.require("keyring", "read" if call.action == "list-keys" else "write")


_RULES: Final[Mapping[type[object], Callable[[Store, AclAuthorizer, Any], None]]] = {
    AclCopyCall: _allow_all,
    AclNewsCall: _require_agent,  # agents may read all ACL data except secrets
    AgentTlsCall: _agent_tls,
    ArchiveCall: _acl_write,
    BootstrapCall: _allow_all,
    **dict.fromkeys((ClaimNamesCall, ReleaseNamesCall), _allow_all),  # the handlers require a host's token
    **dict.fromkeys((AdoptNamesCall, GrantNamesCall), _acl_write),
    NameUseCall: _require_agent,  # agents may read all that it reports on
    ConfigureCaCall: _authorize_ca,
    DeleteGatewayTokenCall: _require_agent,
    DiagnosticsCall: _authorize_diagnostics,
    EdgesGatherCall: _authorize_edges,
    EdgesPollCall: _require_agent,
    ConfirmTokensCall: _require_agent,  # agents may read all tokens, without their secrets
    ResolveTokenCall: _allow_all,  # the secret is the credential
    ElsewhereCall: _allow_all,  # authorized by the remote datacenter
    EntryBatchCall: _require_agent,  # agents may read all entries except private keys
    EventCall: _authorize_event,
    FederateCall: _allow_all,  # the handler checks the join token
    FirstTokenCall: _allow_all,  # only once; a reset needs a file on the leader's disk
    GatewayTokenCall: _gateway_token,
    HostTokenCall: _require_agent,
    # They reveal no key, and proxies never trust the external CA.
    **dict.fromkeys((ImportIntermediateCall, RetireRootsCall, SigningRequestCall), _operator_write),
    InviteCall: _acl_write,
    JoinCall: _allow_all,  # the handler checks the join token or key
    JoinCheckCall: _allow_all,  # the handler checks the join token
    JournalCall: _require_agent,  # the agent filters it for each caller
    KeyringCall: _authorize_keyring,
    LearnCall: lambda _store, authorizer, call: require_learning(authorizer, fold(call.scope)),
    ListPairsCall: _require_agent,  # the agent filters them for each caller
    ReportPairsCall: _require_agent,  # the handler checks the node and its services
    LinkCall: _allow_all,  # the handler checks the certificate
    LinkRelayCall: _allow_all,  # the handler requires a server's certificate
    MembersCall: _require_agent,  # the agent filters it for each caller
    MeetCall: _allow_all,  # see agent.common.rpc.roles
    LoginCall: _allow_all,  # the auth method authenticates the caller
    LoginStateCall: _require_agent,  # the handler checks that the agent runs the gateway
    LogoutCall: _allow_all,  # the secret is the credential
    **dict.fromkeys((OidcCallbackCall, OidcMethodsCall, OidcUrlCall), _allow_all),  # the steps of a login
    OlderAgentsCall: _require_agent,
    OperatorCall: _authorize_operator,
    **dict.fromkeys((DeletePeeringCall, EstablishCall, GenerateTokenCall, StreamTimesCall), _authorize_peering),
    PlacesCall: _allow_all,
    PrivateKeyCall: _allow_all,  # the handler authorizes both the agent and the token
    PropagationCall: lambda _store, authorizer, _call: require_writer(authorizer),
    ConfirmCall: _require_agent,
    ProxyStatusCall: _authorize_diagnostics,  # the handler filters the nodes and services
    NodeDigestCall: _require_agent,
    ReadIndexCall: _require_agent,
    RecoveryKeyCall: _acl_write,
    RejoinCall: _allow_all,  # the certificate is the credential; see agent.common.rpc.roles
    RevocationNoticeCall: _require_agent,  # the handler requires a server's certificate
    RemoveDatacenterCall: _operator_write,
    RemoveNodeCall: _operator_write,
    RenewSessionCall: _authorize_session,
    ReplicationCall: _authorize_replication,
    ServerSettingsCall: _allow_all,  # gossip publishes the same
    SetPrimaryCall: _authorize_primary,
    SignLeafCall: _authorize_leaf,
    SignUserCall: _allow_all,  # the secret is the credential
    StatusCall: _allow_all,
    TrustCall: _allow_all,
    UsageGatherCall: _authorize_usage,
    UsageReportCall: _require_agent,
    WantImportsCall: _require_agent,
}

RULED: Final = frozenset(_RULES)
"""The call types that have a rule. A call without one always fails."""
