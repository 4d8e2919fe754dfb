"""/v1/operator/tls and /v1/operator/join-tokens: TLS between agents, and join tokens for new hosts."""

import re
from collections.abc import Awaitable, Callable
from typing import Annotated, Literal, NotRequired, TypedDict, cast

from agent.api.common import response_types
from agent.api.common.endpoints import Endpoints, route
from agent.api.common.json_forms import rfc3339
from agent.api.query_descriptions import FLAG
from agent.common.http.messages import ApiRequest, ApiResponse, json_response
from agent.common.http.permission import Precheck, by_servers
from agent.common.http.request import ResponseSpec
from agent.common.rpc.calls import (
    AgentTlsAction,
    AgentTlsReport,
    ApproveHost,
    CreateJoinToken,
    JoinTokenInfo,
    RenewServicesRoot,
    RequireTls,
    RevokeAgent,
    RevokeJoinToken,
    RotateAuthority,
    ShowAgentTls,
)
from mesh.acl.owners import checked_names
from mesh.errors import InvalidRequest
from mesh.model.security.agent_tls import AgentRole
from mesh.names import is_node_name
from mesh.parsing.strict_json import Fields

Operate = Callable[[str, AgentTlsAction], Awaitable[AgentTlsReport]]

TTL_S = {"client": 24 * 3600.0, "server": 3600.0}  # shorter for servers, whose token gives full control
TTL_S_MAX = 365 * 86400.0
NAMED_TTL_S_MAX = 10 * TTL_S_MAX
USES_MAX = 100_000
TlsState = Literal["plaintext", "tls", "mtls"]
_TLS_STATES: dict[str, TlsState] = {"plain": "plaintext", "encrypted": "tls", "certified": "mtls"}
_TLS_FIELDS = ("Required", "ServersByToken", "ClientsByToken", "HostTokens", "Force")
_APPROVAL_FIELDS = ("Node", "Role", "Key")
_TOKEN_FIELDS = ("Role", "TTL", "Uses", "Node", "Replace", "Services", "Internal")


class TlsMember(TypedDict):
    """An agent and its TLS state."""

    Node: str
    Datacenter: str
    Role: Annotated[str, "The agent's role"]
    Status: Annotated[str, "The gossip status"]
    TLS: Annotated[TlsState, "`plaintext`, `tls` (without a certificate from the cluster) or `mtls`"]
    Speaks: Annotated[Literal["plain", "encrypted", "certified"], "The older form of `TLS`"]


class WaitingHostRow(TypedDict):
    """A host that has asked to join, and needs an approval."""

    Node: str
    Role: Annotated[AgentRole, "The role that the agent asks for"]
    Key: Annotated[str, "The fingerprint of the agent's public key"]
    Address: Annotated[str, "The IP address that the request came from"]


class ApprovalRow(TypedDict):
    """An approval whose host has not joined yet."""

    Node: str
    Role: Annotated[AgentRole, "The role that the agent may ask for"]
    Key: Annotated[str, "The fingerprint of the agent's public key"]
    ExpirationTime: response_types.Time


class TlsStatus(TypedDict):
    """The status of TLS between agents."""

    HasCA: Annotated[bool, "True if the cluster has a CA for agents"]
    Authority: Annotated[bool, "The older name of `HasCA`"]
    Required: Annotated[bool, "True if agents must present a certificate"]
    ServersByToken: Annotated[bool, "True if the gossip key is not enough to get a server certificate"]
    ClientsByToken: Annotated[bool, "True if the gossip key is not enough to get a client certificate"]
    HostTokens: Annotated[bool, "True if each agent obtains an ACL token for root on its host"]
    GossipEncrypted: Annotated[bool, "True if gossip is encrypted"]
    GeneratedGossipKey: Annotated[bool, "True if the cluster has generated its gossip key, which admits no server"]
    AdmitsByAddress: Annotated[bool, "True unless an operator has required join tokens or the gossip key"]
    Waiting: Annotated[list[WaitingHostRow], "The hosts that wait for an approval"]
    Approvals: Annotated[list[ApprovalRow], "The approvals whose hosts have not joined yet"]
    MembersToUpgrade: Annotated[list[str], "The members that keep the cluster open until they are upgraded or removed"]
    Open: Annotated[str, "A warning if agents can join without a certificate, otherwise empty"]
    Members: Annotated[list[TlsMember], "The agents and their TLS state"]
    Revoked: Annotated[list[str], "The nodes whose certificates are revoked"]
    SignedByActiveCA: Annotated[list[str], "Compromised nodes with service certificates from the active CA"]
    SignedByOldCA: Annotated[list[str], "Compromised nodes with service certificates from a trusted old CA"]
    KnowsGossipKey: Annotated[list[str], "Compromised nodes with a gossip key that is in use"]
    RevocationGaps: Annotated[list[str], "The reasons why proxies may accept the certificates of a revoked name"]
    RevokedInUse: Annotated[list[str], "Always empty"]
    OutageWarnings: Annotated[list[str], "The agents and peers that ignore revocations or the outage tolerance"]
    Datacenters: Annotated[list[str], "The other datacenters that the CA for agents knows"]
    Roots: Annotated[list[str], "The root certificates of the CA for agents, in PEM; the first is the active one"]


class JoinTokenRow(TypedDict):
    """A join token, which lets new hosts join the cluster."""

    ID: str
    Role: Annotated[AgentRole, "The role that a joining agent gets"]
    Node: Annotated[str, "The node name or pattern that may use the token"]
    Replace: Annotated[bool, "True if the token may replace an existing node"]
    Services: Annotated[list[str], "The names and patterns that each host is granted"]
    UsesLeft: Annotated[int, "The number of remaining uses"]
    Admitted: Annotated[list[str], "The nodes that have used the token, or `*` for more than 256"]
    CreateTime: NotRequired[Annotated[response_types.Time, "The creation time"]]
    LastUseTime: NotRequired[Annotated[response_types.Time, "The time of the latest use"]]
    ExpirationTime: response_types.Time
    Token: Annotated[str, "The full join token; returned only on creation"]


class AgentTlsApi(Endpoints):
    """The agent TLS and join token endpoints. All of them forward to the leader."""

    def __init__(self, operate: Operate) -> None:
        """Create the endpoints. `operate(token, action)` runs an action on the leader with the caller's ACL token."""
        self._operate = operate

    @route("GET /v1/operator/tls", "Read the TLS status of agents", by_servers("operator", "read"), answer=TlsStatus)
    async def _show(self, request: ApiRequest) -> ApiResponse:
        return json_response(_status(await self._operate(request.token, ShowAgentTls())))

    @route(
        "PUT /v1/operator/tls",
        "Set whether agents need certificates; `HostTokens` and lifting a requirement also need `acl:write`",
        by_servers("operator", "write"),
        precheck=Precheck.unnamed("operator"),
        body=_TLS_FIELDS,
        answer=TlsStatus,
    )
    async def _require(self, request: ApiRequest) -> ApiResponse:
        fields = Fields(request.json(), _TLS_FIELDS)
        if "Required" not in fields:
            raise InvalidRequest("The field Required is missing; set it to true or false")
        servers, clients, hosts = (
            fields.boolean(name) if name in fields else None
            for name in ("ServersByToken", "ClientsByToken", "HostTokens")
        )
        action = RequireTls(fields.boolean("Required"), servers, fields.boolean("Force"), clients, hosts)
        return json_response(_status(await self._operate(request.token, action)))

    @route(
        "PUT /v1/operator/tls/rotate",
        "Rotate the CA for agents, or the CA for services",
        by_servers("operator", "write"),
        query=("forget", "services", "self-signed"),
        parameters={
            "forget": (FLAG, "Stop trusting the previous CA once running agents have renewed; for a leaked key"),
            "services": (FLAG, "Rotate the CA for services instead of the CA for agents"),
            "self-signed": (
                FLAG,
                "With `services`: replace an external CA's intermediate certificate with a generated root",
            ),
        },
        answer=TlsStatus,
    )
    async def _rotate(self, request: ApiRequest) -> ApiResponse:
        of_services, forget = request.params.has("services"), request.params.has("forget")
        if of_services and forget:
            raise InvalidRequest("forget applies only to the CA for agents; for services, use /v1/connect/ca/retire")
        self_signed = request.params.has("self-signed")
        action = RenewServicesRoot(self_signed=self_signed) if of_services else RotateAuthority(forget=forget)
        return json_response(_status(await self._operate(request.token, action)))

    @route(
        "PUT /v1/operator/tls/revoke/:node",
        "Revoke the certificates, ACL tokens and admission of a node, and remove it from the catalog",
        by_servers("operator", "write"),
        query=("compromised", "keep-join-token"),
        parameters={
            "compromised": (
                FLAG,
                "End every admission entry that the node could use, and keep old roots until the CA is new",
            ),
            "keep-join-token": (FLAG, "No effect: only `compromised` ends a shared join token"),
        },
        answer=TlsStatus,
    )
    async def _revoke(self, request: ApiRequest) -> ApiResponse:
        node = request.capture("node", "Missing node name")
        compromised, keeps = request.params.has("compromised"), request.params.flag("keep-join-token")
        if compromised and keeps:
            raise InvalidRequest("A compromised node has its join token, so that token cannot be kept")
        action = RevokeAgent(node=node, compromised=compromised, keeps_admission=not compromised)
        return json_response(_status(await self._operate(request.token, action)))

    @route(
        "PUT /v1/operator/tls/approve",
        "Admit a host that waits to join; needs `acl:write` for a server, or if the gossip key is your own",
        by_servers("operator", "write"),
        precheck=Precheck.unnamed("operator"),
        body=_APPROVAL_FIELDS,
        answer=TlsStatus,
    )
    async def _approve(self, request: ApiRequest) -> ApiResponse:
        fields = Fields(request.json(), _APPROVAL_FIELDS)
        role = cast(AgentRole, fields.choice("Role", ("client", "server")) or "client")
        node, pin = fields.text("Node"), fields.text("Key")
        if not is_node_name(node) or not re.fullmatch(r"[\w-]{22}", pin, re.ASCII):
            raise InvalidRequest("Node must be a node name and Key its key's fingerprint, as `mesh check` shows them")
        return json_response(_status(await self._operate(request.token, ApproveHost(node=node, role=role, pin=pin))))

    @route(
        "GET /v1/operator/join-tokens", "List join tokens", by_servers("operator", "read"), answer=list[JoinTokenRow]
    )
    async def _tokens(self, request: ApiRequest) -> ApiResponse:
        report = await self._operate(request.token, ShowAgentTls())
        return json_response([_token(one) for one in report.tokens])

    @route(
        "PUT /v1/operator/join-tokens",
        "Create a join token; needs `acl:write` for a server, with `Replace` or `Services`, or if not secured",
        by_servers("operator", "write"),
        precheck=Precheck.unnamed("operator"),
        body=_TOKEN_FIELDS,
        answer=JoinTokenRow,
    )
    async def _create(self, request: ApiRequest) -> ApiResponse:
        fields = Fields(request.json(), _TOKEN_FIELDS)
        role = cast(AgentRole, fields.choice("Role", ("client", "server")) or "client")
        ttl_s = fields.duration_s("TTL") or TTL_S[role]
        node, replaces = fields.text("Node"), fields.boolean("Replace")
        if not 0 < ttl_s <= (NAMED_TTL_S_MAX if role == "client" and node.strip("*") else TTL_S_MAX):
            raise InvalidRequest(
                "The join token's TTL must be above 0 and at most 8760h (one year), or ten years for named clients"
            )
        uses = fields.integer("Uses", 1, low=1, high=USES_MAX)
        if replaces and not node:
            raise InvalidRequest(
                "Node must be set if Replace is true: give the name of the node to replace, or a pattern"
            )
        services = checked_names(fields.texts("Services"), patterns=True)
        action = CreateJoinToken(
            role, ttl_s, uses, node or "*", replaces, services=services, is_internal=fields.boolean("Internal")
        )
        report = await self._operate(request.token, action)
        made = next(one for one in report.tokens if f".{one.token_id}." in report.token)
        return json_response(_token(made, report.token))

    @route(
        "DELETE /v1/operator/join-tokens/:id",
        "Revoke a join token",
        by_servers("operator", "write"),
        parameters={"id": "The ID of the join token"},
        answer=bool,
        others=(ResponseSpec(404, when="Join token not found"),),
    )
    async def _delete(self, request: ApiRequest) -> ApiResponse:
        await self._operate(request.token, RevokeJoinToken(request.capture("id", "Missing token ID")))
        return json_response(value=True)


def _token(info: JoinTokenInfo, token: str = "") -> JoinTokenRow:
    row: JoinTokenRow = {
        "ID": info.token_id,
        "Role": info.role,
        "Node": info.node,
        "Replace": info.replaces,
        "Services": list(info.services),
        "UsesLeft": info.uses_left,
        "ExpirationTime": rfc3339(info.expires_at_s),
        "Admitted": list(info.admitted),
        "Token": token,
    }
    if info.created_at_s:
        row["CreateTime"] = rfc3339(info.created_at_s)
    if info.used_at_s:
        row["LastUseTime"] = rfc3339(info.used_at_s)
    return row


def unprotected_warning(report: AgentTlsReport) -> str:
    """Return a warning that the cluster is unprotected if agents need no TLS certificate.

    Return "" if they need one.
    """
    if report.required:
        return ""
    subject = "Anyone who reaches port 8300 of a server can read and change everything"
    return f"{subject}, because agents need no certificate. Run `mesh secure` or `mesh tls require`"


def _status(report: AgentTlsReport) -> TlsStatus:
    return {
        "HasCA": report.has_authority,
        "Authority": report.has_authority,
        "Required": report.required,
        "ServersByToken": report.servers_by_token,
        "ClientsByToken": report.clients_by_token,
        "HostTokens": report.host_tokens,
        "GossipEncrypted": report.gossip_encrypted,
        "GeneratedGossipKey": report.has_generated_key,
        "AdmitsByAddress": report.admits_by_address,
        "Waiting": [
            {"Node": host.node, "Role": host.role, "Key": host.pin, "Address": host.address} for host in report.waiting
        ],
        "Approvals": [
            {"Node": one.node, "Role": one.role, "Key": one.pin, "ExpirationTime": rfc3339(one.expires_at_s)}
            for one in report.approvals
        ],
        "MembersToUpgrade": list(report.members_to_upgrade),
        "Open": unprotected_warning(report),
        "Members": [
            {
                "Node": one.node,
                "Datacenter": one.datacenter,
                "Role": one.role,
                "Status": one.status,
                "TLS": _TLS_STATES[one.speaks],
                "Speaks": cast(Literal["plain", "encrypted", "certified"], one.speaks),
            }
            for one in report.members
        ],
        "Revoked": sorted(report.revoked),
        "SignedByActiveCA": sorted(report.signed_by_active_ca),
        "SignedByOldCA": sorted(report.signed_by_old_ca),
        "KnowsGossipKey": sorted(report.knows_gossip_key),
        "RevocationGaps": list(report.revocation_gaps),
        "RevokedInUse": [],
        "OutageWarnings": list(report.outage_warnings),
        "Datacenters": list(report.datacenters),
        "Roots": list(report.roots),
    }
