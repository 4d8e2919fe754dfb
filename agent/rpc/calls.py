"""The RPC requests that agents send to servers, and their responses.

Each request subclasses `Call` or `LeaderCall`, with its response type as the type argument. To add one, define it here
or in one of `call_modules`, and register its handler with `agent.state.backends.server.ServerBackend`.
"""

import functools
import operator
from typing import ClassVar, cast, get_args

import msgspec

from agent.rpc import call_modules as _call_modules  # noqa: F401 - adds their calls to CALLS
from agent.rpc.call import OWN as OWN
from agent.rpc.call import Call as Call
from agent.rpc.call import LeaderCall as LeaderCall
from agent.rpc.call import Principal as Principal
from agent.rpc.read_answer import Part
from agent.rpc.read_answer import ReadAnswer as ReadAnswer
from mesh.acl.usage import Note
from mesh.coordinate import Coordinate
from mesh.errors import ProtocolError
from mesh.gossip.internal_queries import KeyAction
from mesh.model.acl import AclKey, AclNews, AclSource, AclToken, Default, Rule
from mesh.model.agent_tls import AgentRole, AgentTrust
from mesh.model.ca import CaConfig, IssuedLeaf
from mesh.model.change import Journal
from mesh.model.command import Command, CommandResult
from mesh.model.intention import IntentionAction
from mesh.model.query import AnswerT, Query, ReadOptions
from mesh.model.session import Session
from mesh.wire import Codec, encode

RPC_TIMEOUT_S = 60.0  # Consul's limits.rpc_client_timeout


class ApplyCall(LeaderCall[CommandResult], frozen=True, tag="apply"):
    """A request to commit a command to the Raft log."""

    repeatable: ClassVar[bool] = False

    command: Command


class ReadCall(LeaderCall[ReadAnswer], frozen=True, tag="read"):
    """A request to run a read query on the replicated state. `options` holds the consistency and blocking settings."""

    query: Query
    options: ReadOptions
    part: Part | None = None  # None if the caller needs the whole result in one response


class SignLeafCall(LeaderCall[IssuedLeaf], frozen=True, tag="sign_leaf", omit_defaults=True):
    """A request to sign a CSR for a service's leaf certificate. An older server reads only the CSR."""

    csr_der: bytes
    namespace: str = ""
    service_account: str = ""
    with_dns_names: bool = False  # the names in the config entry of the gateway that the CSR is for


class ConfigureCaCall(LeaderCall[None], frozen=True, tag="configure_ca"):
    """A request to apply a CA configuration."""

    config: CaConfig


class RenewSessionCall(LeaderCall[Session | None], frozen=True, tag="renew_session"):
    """A request to reset a session's TTL."""

    session_id: str


class ResolvedToken(msgspec.Struct, frozen=True):
    """The accessor ID, rules and default policy of an ACL token. `index` is the state index at which they were read."""

    accessor: str
    rules: tuple[Rule, ...]
    default: Default
    index: int


class ResolveTokenCall(LeaderCall[ResolvedToken], frozen=True, tag="resolve_token"):
    """A request for the permissions of the ACL token with this secret.

    A follower whose ACL data is older than the index `at_index` leaves the request to the leader.
    """

    secret: str
    at_index: int = 0

    def __repr__(self) -> str:
        return "ResolveTokenCall(...)"


class AclNewsCall(LeaderCall[AclNews | None], frozen=True, tag="acl_news"):
    """A long poll for ACL replication. It asks for changes to global ACL data since `known`, the last replicated index.

    The server responds on a change, or with None after 10 seconds, or immediately if `at_once` is true. A full sync is
    sent in pages, and `after` is then the last key of the previous page.
    """

    wait_s: ClassVar[float] = 10.0  # short, so that the response also serves as a heartbeat

    known: AclSource
    after: AclKey | None = None
    at_once: bool = False


class AclCopyReport(msgspec.Struct, frozen=True):
    """The status of ACL replication.

    `datacenter` is the source datacenter, or "" if replication is off. The times of the last success and the last
    failure are Unix times, or 0 if there has been none.
    """

    datacenter: str = ""
    index: int = 0
    succeeded_at_s: float = 0.0
    failed_at_s: float = 0.0
    problem: str = ""


class AclCopyCall(LeaderCall[AclCopyReport], frozen=True, tag="acl_copy"):
    """A request for the ACL replication status."""


class FirstTokenCall(LeaderCall[AclToken], frozen=True, tag="first_token"):
    """A request to bootstrap ACLs with a first management token. If `secret` is empty, the server generates it."""

    repeatable: ClassVar[bool] = False

    secret: str = ""

    def __repr__(self) -> str:
        return "FirstTokenCall(...)"


class LoginCall(LeaderCall[AclToken], frozen=True, tag="login"):
    """A request to exchange an auth method's bearer token for a new ACL token, whose description includes `meta`."""

    repeatable: ClassVar[bool] = False

    method: str
    bearer: str
    meta: dict[str, str] = msgspec.field(default_factory=dict)

    def __repr__(self) -> str:
        return f"LoginCall(method={self.method!r})"


class LogoutCall(LeaderCall[bool], frozen=True, tag="logout"):
    """A request to log out by deleting the ACL token with this secret. The token must have been created by a login."""

    repeatable: ClassVar[bool] = False

    secret: str

    def __repr__(self) -> str:
        return "LogoutCall(...)"


class StatusAnswer(msgspec.Struct, frozen=True):
    """The `host:port` addresses of the Raft leader ("" if unknown) and of the voters, and the known datacenters."""

    leader: str
    peers: tuple[str, ...]
    datacenters: tuple[str, ...] = ()


class StatusCall(Call[StatusAnswer], frozen=True, tag="status"):
    """A request for the leader, the voters and the known datacenters."""


class BootstrapAnswer(msgspec.Struct, frozen=True):
    """A server's bootstrap status.

    `candidates` holds the sorted node IDs of the servers with which it would bootstrap a cluster. It is empty until all
    expected servers have appeared.
    """

    has_state: bool
    candidates: tuple[str, ...] = ()


class BootstrapCall(Call[BootstrapAnswer], frozen=True, tag="bootstrap"):
    """A request that asks a server whether it has Raft state, and with which servers it would form a cluster."""


class ServerSettings(msgspec.Struct, frozen=True):
    """A server's node ID and the default intention policy in its configuration, which is None if it sets no policy."""

    node_id: str
    intention_policy: IntentionAction | None = None


class ServerSettingsCall(Call[ServerSettings], frozen=True, tag="server_settings"):
    """A request for a server's default intention policy. Gossip publishes it too, but is not protected by mTLS."""


class ListServers(msgspec.Struct, frozen=True, tag="list_servers"):
    """An operator action that lists the Raft servers. If `stale` is true, any server responds, without health data."""

    stale: bool = False


class RemoveServer(msgspec.Struct, frozen=True, tag="remove_server"):
    """An operator action that removes the Raft server with ID `node_id`, or at `address` if no ID is given."""

    node_id: str = ""
    address: str = ""


class TransferLeadership(msgspec.Struct, frozen=True, tag="transfer_leadership"):
    """An operator action that transfers leadership to `node_id`, or to the most up-to-date server if it is empty."""

    node_id: str = ""


OperatorAction = ListServers | RemoveServer | TransferLeadership


class ServerReport(msgspec.Struct, frozen=True, kw_only=True):
    """The status of one Raft server."""

    node_id: str
    name: str
    address: str
    gossip_status: str  # alive, failed, left or none
    version: str
    is_leader: bool
    is_voter: bool
    is_healthy: bool
    stable_since_s: float  # the Unix time of the last health change
    last_contact_s: float
    last_term: int
    last_index: int
    is_replica: bool = False


class ServersReport(msgspec.Struct, frozen=True):
    """The status of each Raft server, the log `index` of that membership, and how many servers can fail safely."""

    index: int
    servers: tuple[ServerReport, ...]
    failure_tolerance: int


class OperatorCall(LeaderCall[ServersReport], frozen=True, tag="operator"):
    """A request that the leader list or remove Raft servers or transfer leadership, and return the servers' status."""

    repeatable: ClassVar[bool] = False

    action: OperatorAction

    @property
    def suits_any_server(self) -> bool:
        """True if the action only lists the servers and accepts stale data, so that it does not need the leader."""
        return isinstance(self.action, ListServers) and self.action.stale


class ArchivePart(msgspec.Struct, frozen=True):
    """One part of a snapshot download. `size` is the whole archive's size in bytes, and `index` its Raft index."""

    archive_id: str
    index: int
    size: int
    data: bytes


class ArchiveCall(LeaderCall[ArchivePart], frozen=True, tag="archive"):
    """A request for the part of the snapshot archive `archive_id` that starts at byte `offset`.

    If `archive_id` is empty, the leader (or any server, if `stale` is true) takes a new snapshot first.
    """

    repeatable: ClassVar[bool] = False
    held: ClassVar[bool] = False

    archive_id: str = ""
    offset: int = 0
    stale: bool = False

    @property
    def suits_any_server(self) -> bool:
        """True if the caller accepts a stale snapshot, which any server can take."""
        return self.stale


class ElsewhereCall(Call[bytes], frozen=True, tag="elsewhere"):
    """A request to run the encoded call `body` in a remote datacenter. One that is `forwarded` goes to no third."""

    datacenter: str
    body: bytes
    forwarded: bool = False


class EventCall(Call[None], frozen=True, tag="event"):
    """A request to broadcast a user event in this datacenter."""

    repeatable: ClassVar[bool] = False

    name: str
    payload: bytes


class KeyringReport(msgspec.Struct, frozen=True):
    """The gossip encryption keys of one pool, in base64, each with the number of members that have it.

    `texts` maps node names to the messages that those members returned.
    """

    is_wan: bool
    datacenter: str
    members: int = 0
    keys: dict[str, int] = {}
    primary_keys: dict[str, int] = {}
    texts: dict[str, str] = {}
    problem: str = ""

    def __repr__(self) -> str:  # omits the keys
        return f"KeyringReport({self.datacenter!r}, is_wan={self.is_wan}, problem={self.problem!r})"


class KeyringCall(Call[tuple[KeyringReport, ...]], frozen=True, tag="keyring"):
    """A request to list or change the gossip keys of all pools, or only the local LAN pool if `here_only` is true."""

    action: KeyAction
    key: bytes = b""
    relay_factor: int = 0
    here_only: bool = False
    skips_failed: bool = False  # leave out the datacenters whose servers have all failed

    def __repr__(self) -> str:  # omits the key
        return f"KeyringCall({self.action!r})"


class JoinAnswer(msgspec.Struct, frozen=True):
    """The response to a JoinCall, with the agent's certificate chain, leaf first.

    `proof` shows that the server also has the gossip key. If the agent used a join token, `gossip_keys` holds the
    gossip encryption keys, and `seeds` holds the gossip addresses through which it can join.
    """

    certificate_pem: str
    trust: AgentTrust
    proof: bytes = b""
    gossip_keys: tuple[bytes, ...] = ()
    seeds: tuple[str, ...] = ()

    def __repr__(self) -> str:  # omits the keys
        return f"JoinAnswer(seeds={self.seeds})"


class JoinCall(LeaderCall[JoinAnswer], frozen=True, tag="join"):
    """An agent's request for its own certificate. It needs no client certificate, even when mTLS is required.

    The agent authenticates with a join token (`token_id`, `secret`), with proof that it has the gossip key
    (`key_proof`), or with an earlier and possibly expired certificate for the same key (`certificate_pem`).
    """

    csr_der: bytes
    node: str
    role: AgentRole
    certificate_pem: str = ""
    token_id: str = ""
    secret: str = ""
    key_proof: bytes = b""

    def __repr__(self) -> str:
        return f"JoinCall(node={self.node!r}, role={self.role!r})"


class TrustCall(Call[AgentTrust], frozen=True, tag="trust"):
    """A long poll for the agent CA roots, revocations and other settings that determine which agents are trusted.

    The server responds when the settings are newer than the state index `known_index`, or after 60 seconds. A server
    with very many agents waits longer, but at most `hold_s`.
    """

    wait_s: ClassVar[float] = 60.0

    known_index: int = 0
    cluster_id: str = ""
    hold_s: float = 60.0


class MeetAnswer(msgspec.Struct, frozen=True):
    """The response to a MeetCall: the responder's agent CA roots, and whether it already had the caller's roots."""

    roots: tuple[str, ...]
    knows_caller: bool


class MeetCall(LeaderCall[MeetAnswer], frozen=True, tag="meet"):
    """A request from the leader of another datacenter to exchange the root certificates of the two agent CAs.

    `knows_called` is True if the caller already has the receiving datacenter's roots. `proof` shows that the caller has
    the WAN gossip key.
    """

    datacenter: str
    roots: tuple[str, ...]
    knows_called: bool
    proof: bytes = b""


class ShowAgentTls(msgspec.Struct, frozen=True, tag="show"):
    """An action that only reads the status of TLS between agents and changes nothing."""


class RequireTls(msgspec.Struct, frozen=True, tag="require"):
    """An action that starts or stops requiring mTLS between agents.

    If `servers_by_token` is true, the gossip key is not enough to get a server certificate; None keeps the current
    setting. If `force` is true, the change is applied even if some agents still use plaintext.
    """

    required: bool
    servers_by_token: bool | None = None
    force: bool = False


class RevokeAgent(msgspec.Struct, frozen=True, tag="revoke"):
    """An action that revokes the certificates of the agent on `node`, and removes the node from the catalog.

    With `compromised`, old roots cannot be retired until the service CA has another key.
    """

    node: str
    compromised: bool = False


class RotateAuthority(msgspec.Struct, frozen=True, tag="rotate"):
    """An action that rotates the root of the CA that signs agent certificates.

    If `forget` is true, the old root is distrusted immediately. Use that if its key was compromised.
    """

    forget: bool = False


class RenewServicesRoot(msgspec.Struct, frozen=True, tag="renew_services"):
    """An action that rotates the root of the CA that signs service certificates.

    This is needed because the old root's key may have been sent in plaintext before the servers used TLS. With
    `self_signed`, the new root may replace an external CA's intermediate certificate.
    """

    self_signed: bool = False


class CreateJoinToken(msgspec.Struct, frozen=True, tag="create_token"):
    """An action that creates a join token, with which nodes whose names match the pattern `node` can get a certificate.

    If `replaces` is true, the token also lets a node take a name that is already in use.
    """

    role: AgentRole
    ttl_s: float
    uses: int
    node: str = "*"
    replaces: bool = False


class RevokeJoinToken(msgspec.Struct, frozen=True, tag="revoke_token"):
    """An action that revokes a join token, so that agents can no longer use it to get a certificate."""

    token_id: str


AgentTlsAction = (
    ShowAgentTls | RequireTls | RevokeAgent | RotateAuthority | RenewServicesRoot | CreateJoinToken | RevokeJoinToken
)


class AgentTlsMember(msgspec.Struct, frozen=True):
    """One agent's TLS status, as published in gossip.

    The field `speaks` is "plain" (no TLS), "encrypted" (self-signed certificate) or "certified" (signed by the CA).
    """

    node: str
    datacenter: str
    role: str
    status: str
    speaks: str


class JoinTokenInfo(msgspec.Struct, frozen=True):
    """A join token without its secret."""

    token_id: str
    role: AgentRole
    expires_at_s: float
    uses_left: int
    node: str
    replaces: bool = False


class AgentTlsReport(msgspec.Struct, frozen=True, kw_only=True):
    """The status of TLS between agents. The secret `token` is set only when a join token has just been created."""

    has_authority: bool
    required: bool
    servers_by_token: bool
    gossip_encrypted: bool
    members: tuple[AgentTlsMember, ...]
    tokens: tuple[JoinTokenInfo, ...]
    revoked: dict[str, float]
    datacenters: tuple[str, ...]
    token: str = ""
    roots: tuple[str, ...] = ()

    def __repr__(self) -> str:  # omits the token
        return f"AgentTlsReport(required={self.required}, members={self.members})"


class AgentTlsCall(LeaderCall[AgentTlsReport], frozen=True, tag="agent_tls"):
    """A request that the leader show or change the settings for TLS between agents, and return an AgentTlsReport."""

    repeatable: ClassVar[bool] = False

    action: AgentTlsAction


class UsageReportCall(LeaderCall[None], frozen=True, tag="usage_report"):
    """An agent's report of the ACL permissions that tokens used while ACLs were in `warn` mode (not yet enforced)."""

    held: ClassVar[bool] = False

    node: str
    notes: tuple[Note, ...]


class UsageGatherCall(LeaderCall[tuple[Note, ...]], frozen=True, tag="usage_gather"):
    """A request for the ACL permissions that tokens used in ACL mode `warn`, as reported by all agents."""


class Place(msgspec.Struct, frozen=True):
    """A server in the WAN pool and its network coordinate."""

    datacenter: str
    node: str
    coordinate: Coordinate


class PlacesCall(Call[tuple[Place, ...]], frozen=True, tag="places"):
    """A request for the network coordinates of each datacenter's servers."""


class JournalCall(LeaderCall[Journal], frozen=True, tag="journal"):
    """A request for a server's list of recent state changes. If `of_leader` is true, only the leader may respond."""

    of_leader: bool = False

    @property
    def suits_any_server(self) -> bool:
        return not self.of_leader


def _kinds(base: type[Call[object]]) -> dict[type[Call[object]], object]:
    """Map every concrete subclass of `base` to its response type."""
    found: dict[type[Call[object]], object] = {}
    for kind in base.__subclasses__():
        if kind.__struct_config__.tag is None:
            found |= _kinds(kind)
        else:
            found[kind] = get_args(kind.__orig_bases__[0])[0]  # type: ignore[attr-defined]  # Python 3.12 has a function for it
    return found


_KINDS = _kinds(Call)
_ANSWERS: dict[type[Call[object]], Codec[object]] = {kind: Codec(answer) for kind, answer in _KINDS.items()}

_NOTHING = encode(None)

CALLS: Codec[Call[object]] = Codec(functools.reduce(operator.or_, _KINDS))


def is_done_once(body: bytes) -> bool:
    """Return whether the encoded call `body` is unsafe to retry. A stopping server lets such calls finish.

    Always returns False for long polls.
    """
    try:
        call = CALLS.decode(body)
    except ProtocolError:
        return False  # the call will be rejected anyway
    if isinstance(call, ElsewhereCall):
        return is_done_once(call.body)
    return not call.repeatable and not call.wait_s


def encode_result(call: Call[AnswerT], answer: AnswerT) -> bytes:
    """Encode `answer` as the response to `call`. Raises LimitExceeded if the encoded response exceeds 64 MiB."""
    return _ANSWERS[type(call)].encode(answer)


def decode_result(call: Call[AnswerT], data: bytes) -> AnswerT:
    """Decode `data` as the response to `call`. Raises ProtocolError if it is invalid or has the wrong type."""
    if _KINDS[type(call)] is type(None):
        data = _NOTHING  # some servers send an empty body for None
    return cast(AnswerT, _ANSWERS[type(call)].decode(data))
