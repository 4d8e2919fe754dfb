"""Calls between agents: each with every permission alone, and by agents for themselves."""

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from agent.cluster.state import permissions
from agent.common.rpc.calls import (
    _KINDS,
    AgentTlsCall,
    ApplyCall,
    ArchiveCall,
    BootstrapCall,
    ConfigureCaCall,
    ConfirmTokensCall,
    CreateJoinToken,
    DeleteGatewayTokenCall,
    EdgesGatherCall,
    EdgesPollCall,
    ElsewhereCall,
    EventCall,
    GatewayTokenCall,
    HostTokenCall,
    ImportIntermediateCall,
    KeyringCall,
    ListPairsCall,
    ListServers,
    MembersCall,
    OperatorCall,
    PlacesCall,
    ReadCall,
    RecoveryKeyCall,
    RemoveServer,
    RenewSessionCall,
    ReportPairsCall,
    RequireTls,
    RetireRootsCall,
    ServerSettingsCall,
    ShowAgentTls,
    SigningRequestCall,
    SignLeafCall,
    StatusCall,
    TrustCall,
    UsageGatherCall,
    UsageReportCall,
)
from mesh.acl.agents import agent_authorizer
from mesh.acl.authorizer import RESOURCES, AclAuthorizer, Rule
from mesh.acl.builtin import service_identity
from mesh.ca.leaf import create_csr
from mesh.errors import PermissionDenied
from mesh.model.catalog import Node
from mesh.model.command import Register, SessionCreate
from mesh.model.security.acl import GatewayScope
from mesh.model.security.agent_tls import AgentTls
from mesh.model.security.ca import OWN_KEY, CaConfig
from mesh.model.session import Session
from mesh.names import parse_spiffe_id
from mesh.state.store import Store

EVERYBODY = {(resource, level) for resource in RESOURCES for level in ("read", "write")}
READS_OPERATOR = {("operator", "read"), ("operator", "write")}


def leaf_of(path: str) -> SignLeafCall:
    key = ec.generate_private_key(ec.SECP256R1())
    return SignLeafCall(create_csr(key, parse_spiffe_id(f"spiffe://x.consul/{path}")))


CALLS = [
    (AgentTlsCall(ShowAgentTls()), READS_OPERATOR, True),
    (AgentTlsCall(CreateJoinToken("client", 60, 1)), {("operator", "write")}, False),
    (AgentTlsCall(CreateJoinToken("server", 60, 1)), set(), False),  # takes acl:write, too
    (AgentTlsCall(CreateJoinToken("client", 60, 1, "n1", replaces=True)), set(), False),
    (AgentTlsCall(RequireTls(required=True, servers_by_token=True)), {("operator", "write")}, False),
    (AgentTlsCall(RequireTls(required=True, servers_by_token=False)), set(), False),
    (AgentTlsCall(RequireTls(required=False)), set(), False),
    (ConfigureCaCall(CaConfig(settings={"PrivateKey": "a key"})), set(), False),
    (ConfigureCaCall(CaConfig(settings={"PrivateKey": OWN_KEY})), {("operator", "write")}, False),
    (SigningRequestCall(), {("operator", "write")}, False),
    (ImportIntermediateCall(""), {("operator", "write")}, False),
    (RetireRootsCall(), {("operator", "write")}, False),
    (ArchiveCall(), {("acl", "write")}, False),
    (RecoveryKeyCall(action="read"), {("acl", "write")}, False),
    (BootstrapCall(), EVERYBODY, True),
    (ConfigureCaCall(CaConfig()), {("operator", "write")}, False),
    (EdgesGatherCall(1.0), {("service", "read"), ("service", "write")}, True),
    (EdgesPollCall("n1"), set(), True),
    (ElsewhereCall("dc2", b""), EVERYBODY, True),
    (EventCall("e", b""), {("event", "write")}, False),
    (GatewayTokenCall(GatewayScope("n1", "edge", "api-gateway")), {("service", "write")}, False),
    (GatewayTokenCall(GatewayScope("n1", "web", "connect-proxy")), set(), False),  # takes mesh:write, too
    (DeleteGatewayTokenCall("a secret"), set(), True),
    (HostTokenCall(node="n1"), set(), True),
    (AgentTlsCall(RequireTls(required=True, host_tokens=True)), set(), False),
    (KeyringCall("list-keys"), {("keyring", "read"), ("keyring", "write")}, False),
    (KeyringCall("install-key"), {("keyring", "write")}, False),
    (OperatorCall(ListServers()), READS_OPERATOR, True),
    (OperatorCall(RemoveServer("s")), {("operator", "write")}, False),
    (MembersCall(), set(), True),
    (PlacesCall(), EVERYBODY, True),
    (RenewSessionCall("s1"), {("session", "write")}, True),
    (leaf_of("ns/default/dc/dc1/svc/web"), {("service", "write")}, False),
    (leaf_of("agent/client/dc/dc1/id/n1"), {("node", "write")}, True),
    (leaf_of("agent/server/dc/dc1"), {("acl", "write")}, False),
    (ServerSettingsCall(), EVERYBODY, True),
    (ConfirmTokensCall(digests=()), set(), True),
    (ListPairsCall(days=1), set(), True),
    (ReportPairsCall(node="n1", calls=()), set(), True),
    (StatusCall(), EVERYBODY, True),
    (TrustCall(), EVERYBODY, True),
    (UsageGatherCall(), {("acl", "read"), ("acl", "write")}, True),
    (UsageReportCall("n1", ()), set(), True),
]


def test_every_call_has_an_acl_rule():
    judged_by_what_they_carry = {ApplyCall, ReadCall}
    assert _KINDS.keys() - judged_by_what_they_carry == permissions.RULED


@pytest.mark.parametrize(("call", "opened_by", "for_agents"), CALLS, ids=lambda one: type(one).__name__)
def test_each_call_needs_the_documented_permission(call, opened_by, for_agents):
    store = Store()
    store.agent_tls = AgentTls(required=True, servers_by_token=True)
    store.apply(1, Register(Node("n1", "10.0.0.1")), set())
    store.apply(2, SessionCreate(Session("s1", "n1")), set())

    def may(authorizer: AclAuthorizer) -> bool:
        try:
            permissions.require_call(store, authorizer, call)
        except PermissionDenied:
            return False
        return True

    one_right = {right: AclAuthorizer([Rule(right[0], "", is_prefix=True, level=right[1])]) for right in EVERYBODY}
    assert {right for right, authorizer in one_right.items() if may(authorizer)} == opened_by
    assert may(agent_authorizer("n1")) == for_agents


@pytest.mark.parametrize("state", [AgentTls(), AgentTls(required=True), AgentTls(servers_by_token=True)])
def test_a_join_token_needs_acl_write_while_the_gossip_key_can_add_a_server(state):
    store, call = Store(), AgentTlsCall(CreateJoinToken("client", 60, 1))
    store.agent_tls = state
    operator, acl = (Rule(resource, "", is_prefix=False, level="write") for resource in ("operator", "acl"))
    with pytest.raises(PermissionDenied, match="acl:write"):
        permissions.require_call(store, AclAuthorizer([operator]), call)
    permissions.require_call(store, AclAuthorizer([operator, acl]), call)


@pytest.mark.parametrize("missing", range(5))
def test_a_service_token_needs_mesh_write_and_every_permission_that_it_grants(missing):
    rules = [Rule("mesh", "", is_prefix=True, level="write"), *service_identity("web")]
    call = GatewayTokenCall(GatewayScope("n1", "web", "connect-proxy"))
    permissions.require_call(Store(), AclAuthorizer(rules), call)
    del rules[missing]
    with pytest.raises(PermissionDenied):
        permissions.require_call(Store(), AclAuthorizer(rules), call)


@pytest.mark.parametrize("denied", ["/ns/prod/sa/billing", "billing"])
def test_a_service_token_gets_only_a_namespace_and_account_that_the_caller_may_use(denied):
    rules = [Rule(resource, "", is_prefix=True, level="write") for resource in ("mesh", "service", "node")]
    call = GatewayTokenCall(GatewayScope("n1", "web", "connect-proxy", "/ns/prod/sa/billing"))
    permissions.require_call(Store(), AclAuthorizer(rules), call)
    with pytest.raises(PermissionDenied):
        permissions.require_call(Store(), AclAuthorizer([*rules, Rule("service", denied, False, "deny")]), call)
