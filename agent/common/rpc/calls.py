"""The RPC requests that agents send to servers, and their responses.

Each request subclasses `Call` or `LeaderCall`, with its response type as the type argument. To add one, define it here
and register its handler with `agent.server.state.backend.ServerBackend`.
"""

import functools
import operator
from contextvars import ContextVar
from types import get_original_bases
from typing import ClassVar, Final, Literal, Self, cast, get_args

import msgspec
from msgspec.structs import replace

from mesh.acl.usage import UsageRecord
from mesh.agent_levels import OlderAgents
from mesh.authz.edges import ObservedListener
from mesh.ca.admission import Place
from mesh.errors import ProtocolError
from mesh.gossip.coordinate import Coordinate
from mesh.gossip.events import UserEventReceived
from mesh.gossip.internal_queries import KeyAction
from mesh.gossip.links import Heartbeat
from mesh.gossip.members import Member
from mesh.jwt.proxy_keys import ProxyKeys, ProxyKeysRequest
from mesh.model.change import Journal
from mesh.model.command import Command, CommandResult
from mesh.model.config.config_entry import ConfigEntry
from mesh.model.intentions.intention import IntentionAction
from mesh.model.intentions.pairs import Pair, PairRow
from mesh.model.internal_errors import InternalError
from mesh.model.query import IndexedResult, Query, ReadMeta, ReadOptions, ReadQuery, result_codec
from mesh.model.remote.replication import Batch, Cursor, Override, Overruled, PlannedChange, ReplicationMode
from mesh.model.security.acl import (
    AclKey,
    AclSource,
    AclToken,
    AclUpdates,
    Default,
    GatewayScope,
    Invitation,
    Registrants,
    Rule,
)
from mesh.model.security.admissions import AdmissionEntry
from mesh.model.security.agent_tls import AgentRole, AgentTrust, Approval, RecoveryKey
from mesh.model.security.ca import CaConfig, IssuedLeaf
from mesh.model.session import Session
from mesh.oidc.shared import LeaderRequest, LoginReply
from mesh.proxy.telemetry.tap import Tapped, TapRequest
from mesh.proxy.telemetry.target_report import TargetReport
from mesh.proxy.workers.outdated import NodeOutdated, OutdatedRequest
from mesh.proxy.workers.sync_status import NodeProxies, ProxySync
from mesh.rules.traffic.credentials import CredentialRef
from mesh.subscriptions.messages import ProxyFault
from mesh.subscriptions.propagation import WAIT_S_MAX, Propagation
from mesh.traffic_metrics.report import MetricsRequest, TrafficMetrics
from mesh.wire import Codec, encode

RPC_TIMEOUT_S = 60.0  # Consul's limits.rpc_client_timeout


class Origin(msgspec.Struct, frozen=True, array_like=True):
    """The HTTP request behind a read: the agent that received it, the client's address, and the route.

    Servers use it to tell an agent's callers apart for overload protection. It grants no permission.
    """

    node: str = ""
    address: str = ""
    request: str = ""


ORIGIN: Final[ContextVar[Origin | msgspec.UnsetType]] = ContextVar("origin", default=msgspec.UNSET)
"""The HTTP request that the current task serves, if any."""
IS_PROBE: Final = ContextVar("is_probe", default=False)
"""True while the task serves a request that its command can do without. ACL mode `warn` does not record that."""


class Principal(msgspec.Struct, frozen=True):
    """The principal on whose behalf an agent makes an RPC call.

    - `token` is the caller's ACL token secret, or "" for an anonymous caller. It is None if the agent acts for itself.
    - `agent` is filled in by the receiving server, also with a `token`. It is the calling agent's node name, or "" if
      the caller is a server.
    - `prepared` is the ID of a prepared query whose stored token authorizes the results.
    - `origin` is set on reads that an agent makes for an HTTP request.
    """

    token: str | None = None
    agent: str = ""
    prepared: str = ""
    origin: Origin | msgspec.UnsetType = msgspec.UNSET
    is_probe: bool | msgspec.UnsetType = msgspec.UNSET  # see IS_PROBE

    def __repr__(self) -> str:  # omits the secret
        return f"Principal(has_token={bool(self.token)}, agent={self.agent!r}, prepared={self.prepared!r})"


OWN: Final = Principal()
"""The principal of a server that acts for itself."""


class Call[QueryResultT_co](msgspec.Struct, frozen=True, kw_only=True):
    """The base class of RPC requests. Any server can handle a plain Call. The type argument is the response's type."""

    repeatable: ClassVar[bool] = True  # safe to retry if the response was lost
    wait_s: ClassVar[float] = 0.0  # how long the server may hold the call open

    speaker: Principal | msgspec.UnsetType = msgspec.UNSET  # UNSET means OWN

    def said_by(self, speaker: Principal) -> Self:
        """Return a copy of the call with `speaker` as its principal."""
        if speaker.token is not None and IS_PROBE.get():
            speaker = replace(speaker, is_probe=True)
        return replace(self, speaker=msgspec.UNSET if speaker == OWN else speaker)

    @property
    def asker(self) -> Principal:
        """The principal on whose behalf the call is made. If the call names none, the sending agent acts for itself."""
        return OWN if isinstance(self.speaker, msgspec.UnsetType) else self.speaker


class LeaderCall[QueryResultT_co](Call[QueryResultT_co], frozen=True, kw_only=True):
    """The base class of RPC requests that the Raft leader handles.

    A server sets the `forwarded` field when it forwards the request to the leader, so that it is not forwarded again.
    """

    held: ClassVar[bool] = True  # wait while there is no leader; if False, the caller retries

    forwarded: bool = False

    @property
    def suits_any_server(self) -> bool:
        """True if any server may handle this request, although requests of its type normally go to the leader."""
        return False


# ---- writes and reads


class ApplyCall(LeaderCall[CommandResult], frozen=True, tag="apply"):
    """A request to commit a command to the Raft log."""

    repeatable: ClassVar[bool] = False

    command: Command


class Part(msgspec.Struct, frozen=True, array_like=True):
    """A position in a list that a server holds. Without `result_id`, it stands for the start of a new result.

    The ID is a random secret, which a server reveals only to callers that were authorized for exactly these rows.

    At the start, a reader that stores the list sets `known` to the version that it has, which may be empty
    (`agent.common.rpc.list_changes`).
    """

    result_id: bytes = b""
    start: int = 0
    known: bytes | None = None


class ReadResponse(msgspec.Struct, frozen=True, omit_defaults=True):
    """The response to a ReadCall. `value` is the query's result, in bytes because its type depends on the query.

    For a list that is sent in parts, `value` holds the rows of the requested part, and `rest` names the next part.
    With `kept`, it holds the rows between so many at the start and at the end of the version that the reader knows.
    """

    value: bytes
    meta: ReadMeta
    rest: Part | None = None
    version: bytes = b""  # of the whole list
    kept: tuple[int, int] | None = None


_FIRST_PART: Final = Part()


class ReadCall(LeaderCall[ReadResponse], frozen=True, tag="read"):
    """A request to run a read query on the replicated state. `options` holds the consistency and blocking settings."""

    query: Query
    options: ReadOptions
    part: Part = _FIRST_PART


class ReadIndexCall(LeaderCall[int], frozen=True, tag="read_index"):
    """A request for a log index that includes every write committed so far."""

    held: ClassVar[bool] = False


class NodeDigestCall(Call[bytes], frozen=True, kw_only=True, tag="node_digest"):
    """A request for the `catalog_digest` of the caller's node. It is empty if the server's state may be outdated."""

    node: str


class JournalCall(LeaderCall[Journal], frozen=True, tag="journal"):
    """A request for a server's list of recent state changes. If `of_leader` is true, only the leader may respond."""

    of_leader: bool = False

    @property
    def suits_any_server(self) -> bool:
        return not self.of_leader


class RenewSessionCall(LeaderCall[Session | None], frozen=True, tag="renew_session"):
    """A request to reset a session's TTL."""

    session_id: str


# ---- the service CA, and the credentials of proxies


class SignLeafCall(LeaderCall[IssuedLeaf], frozen=True, tag="sign_leaf", omit_defaults=True):
    """A request to sign a CSR for a service's leaf certificate."""

    csr_der: bytes
    namespace: str = ""
    service_account: str = ""
    with_dns_names: bool = False  # the names in the config entry of the gateway that the CSR is for
    server: str = ""  # the node name of a server that asks for itself; ignored from other agents
    registrants: Registrants | None = None  # without a `namespace`, the leader takes that from their grants


class SignUserCall(LeaderCall[IssuedLeaf], frozen=True, kw_only=True, tag="sign_user"):
    """A request to sign a CSR for the user whose ACL token has this secret."""

    csr_der: bytes
    secret: str

    def __repr__(self) -> str:
        return "SignUserCall(...)"


class ConfigureCaCall(LeaderCall[None], frozen=True, tag="configure_ca"):
    """A request to apply a CA configuration."""

    config: CaConfig


class SigningRequestCall(LeaderCall[str], frozen=True, tag="ca_request"):
    """A request for a new CA key and its CSR. With `replaces`, it may discard the key of a pending request."""

    repeatable: ClassVar[bool] = False

    subject: str = ""
    replaces: bool = False


class ImportIntermediateCall(LeaderCall[dict[str, str]], frozen=True, tag="ca_import"):
    """A request to sign under the certificate chain for the pending key, once all proxies trust that key.

    The result has the reason for each node that is not ready, and is empty once the change is made.
    """

    chain_pem: str
    force: bool = False


class RetireRootsCall(LeaderCall[dict[str, str]], frozen=True, tag="ca_retire"):
    """A request to stop trusting the old roots, once no proxy needs them.

    The result has the reason for each node that needs or still trusts them.
    """

    force: bool = False


class PrivateKeyCall(LeaderCall[ConfigEntry], frozen=True, tag="private_key"):
    """A request for the entry that `ref` names, with its key. Its token is the one that registered the proxy."""

    ref: CredentialRef
    node: str
    proxy_id: str


class LoginStateCall(LeaderCall[LoginReply], frozen=True, kw_only=True, tag="login_state"):
    """A request of a gateway's worker for the state that it shares with the gateway's other workers."""

    node: str
    proxy_id: str
    request: LeaderRequest


class GatewayTokenCall(LeaderCall[str], frozen=True, tag="gateway_token"):
    """A request for the secret of a gateway's own ACL token. Its token is the one that registers the gateway.

    `current` is the secret that the gateway has, or "". For a sidecar's scope, the token gets the service's identity.
    """

    repeatable: ClassVar[bool] = False

    scope: GatewayScope
    current: str = ""

    def __repr__(self) -> str:  # omits the secret
        return f"GatewayTokenCall({self.scope!r})"


class ClaimNamesCall(LeaderCall[tuple[str, ...]], frozen=True, kw_only=True, tag="claim_names"):
    """A request, with a host's own token, to own these names. The response has those that are new to the host."""

    names: tuple[str, ...]
    dry_run: bool = False
    projects: dict[str, str] = {}  # this and the next field update those of `AclOwner`
    upstreams: dict[str, tuple[str, ...]] = {}


class ReleaseNamesCall(LeaderCall[tuple[str, ...]], frozen=True, kw_only=True, tag="release_names"):
    """A request, with a host's own token, to undo its claims. The response has the names that the host keeps."""

    repeatable: ClassVar[bool] = False  # a retry would report an interrupted call as complete

    names: tuple[str, ...]


class GrantNamesCall(LeaderCall[None], frozen=True, kw_only=True, tag="grant_names"):
    """An operator's request to grant names and patterns to a node, or to revoke them."""

    repeatable: ClassVar[bool] = False

    node: str
    names: tuple[str, ...]
    revokes: bool = False
    project: str = ""  # the Compose project that gets the names on that node


class AdoptNamesCall(LeaderCall[dict[str, tuple[str, ...]]], frozen=True, kw_only=True, tag="adopt_names"):
    """An operator's request to grant each node the names that it runs. The response has the new ones, by node.

    With `confines`, the tokens that the shared credential can have created then work only for their hosts' names.
    """

    confines: bool = False


class NameUseCall(LeaderCall[dict[str, str]], frozen=True, kw_only=True, tag="name_use"):
    """A remote leader's request for the reason why each of these names is not free. Free names are left out."""

    names: tuple[str, ...]


class DeleteGatewayTokenCall(LeaderCall[None], frozen=True, tag="delete_gateway_token"):
    """A request to delete a gateway's own ACL token."""

    secret: str

    def __repr__(self) -> str:
        return "DeleteGatewayTokenCall()"


# ---- ACLs


class HostTokenCall(LeaderCall[str], frozen=True, kw_only=True, tag="host_token"):
    """An agent's request for the secret of its host's ACL token. `current` is the secret that it has, or ""."""

    repeatable: ClassVar[bool] = False

    node: str
    current: str = ""

    def __repr__(self) -> str:  # omits the secret
        return f"HostTokenCall({self.node!r})"


class ResolvedToken(msgspec.Struct, frozen=True):
    """The accessor ID, rules and default policy of an ACL token. `index` is the state index at which they were read."""

    accessor: str
    rules: tuple[Rule, ...]
    default: Default
    index: int
    addresses: tuple[str, ...] = ()
    host: str = ""
    user: str = ""


class ResolveTokenCall(LeaderCall[ResolvedToken], frozen=True, tag="resolve_token"):
    """A request for the permissions of the ACL token with this secret.

    A follower whose ACL data is older than the index `at_index` leaves the request to the leader.
    """

    secret: str
    at_index: int = 0

    def __repr__(self) -> str:
        return "ResolveTokenCall(...)"


class ConfirmedToken(msgspec.Struct, frozen=True, kw_only=True):
    """A token's permissions, with the Unix times of its expiry (0 for none) and of the outage tolerance's end."""

    token: ResolvedToken
    expires_at_s: float
    tolerated_until_s: float


class ConfirmTokensCall(LeaderCall[dict[bytes, ConfirmedToken]], frozen=True, kw_only=True, tag="confirm_tokens"):
    """An agent's request for the valid tokens among those whose secrets have these digests."""

    digests: tuple[bytes, ...]


class AclNewsCall(LeaderCall[AclUpdates | None], frozen=True, tag="acl_news"):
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
    needs_user: bool = False  # it comes from the users' port
    public_key: bytes = b""  # of an invited user

    def __repr__(self) -> str:
        return f"LoginCall(method={self.method!r})"


class InviteCall(LeaderCall[tuple[str, str]], frozen=True, kw_only=True, tag="invite"):
    """A request for an invitation that works once within `ttl_s`. The result is its accessor ID and its code."""

    repeatable: ClassVar[bool] = False

    invitation: Invitation
    description: str
    ttl_s: float


class OidcUrlCall(LeaderCall[str], frozen=True, tag="oidc_url"):
    """A request for the URL at which a user logs in with an `oidc` auth method."""

    method: str
    redirect_uri: str
    client_nonce: str = ""
    meta: dict[str, str] = msgspec.field(default_factory=dict)

    def __repr__(self) -> str:
        return f"OidcUrlCall(method={self.method!r})"


class OidcCallbackCall(LeaderCall[AclToken], frozen=True, tag="oidc_callback"):
    """A request to exchange the parameters of a provider's callback for a new ACL token."""

    repeatable: ClassVar[bool] = False

    method: str
    state: str
    code: str
    client_nonce: str = ""
    issuer: str = ""
    client_address: str = ""
    needs_user: bool = False

    def __repr__(self) -> str:
        return f"OidcCallbackCall(method={self.method!r})"


class OidcMethodsCall(LeaderCall[dict[str, str]], frozen=True, tag="oidc_methods"):
    """A request for the display names of the `oidc` auth methods that work in this datacenter, by method name."""


class LogoutCall(LeaderCall[bool], frozen=True, tag="logout"):
    """A request to log out by deleting the ACL token with this secret. The token must have been created by a login."""

    repeatable: ClassVar[bool] = False

    secret: str

    def __repr__(self) -> str:
        return "LogoutCall(...)"


class UsageReportCall(LeaderCall[None], frozen=True, tag="usage_report"):
    """An agent's report of the ACL permissions that tokens used while ACLs were in `warn` mode (not yet enforced)."""

    held: ClassVar[bool] = False

    node: str
    notes: tuple[UsageRecord, ...]


class UsageGatherCall(LeaderCall[tuple[UsageRecord, ...]], frozen=True, tag="usage_gather"):
    """A request for the ACL permissions that tokens used in ACL mode `warn`, as reported by all agents."""


# ---- servers


class StatusResponse(msgspec.Struct, frozen=True):
    """The `host:port` addresses of the Raft leader ("" if unknown) and of the voters, and the known datacenters."""

    leader: str
    peers: tuple[str, ...]
    datacenters: tuple[str, ...] = ()


class StatusCall(Call[StatusResponse], frozen=True, tag="status"):
    """A request for the leader, the voters and the known datacenters."""


class BootstrapResponse(msgspec.Struct, frozen=True):
    """A server's bootstrap status.

    `candidates` holds the sorted node IDs of the servers with which it would bootstrap a cluster. It is empty until all
    expected servers have appeared. A server that `awaits_cluster` knows of an existing one, and founds no other.
    """

    has_state: bool
    candidates: tuple[str, ...] = ()
    awaits_cluster: bool = False


class BootstrapCall(Call[BootstrapResponse], frozen=True, tag="bootstrap"):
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

    If `archive_id` is empty, the leader (or any server, if `stale` is true) takes a new snapshot first. With
    `encrypts`, it encrypts the archive if an operator has a recovery key.
    """

    repeatable: ClassVar[bool] = False
    held: ClassVar[bool] = False

    archive_id: str = ""
    offset: int = 0
    stale: bool = False
    encrypts: bool = False

    @property
    def suits_any_server(self) -> bool:
        """True if the caller accepts a stale snapshot, which any server can take."""
        return self.stale


class BackupCopyStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The results of a server's copy command. `file` is empty until the first success since the server's start."""

    succeeded_at_s: float = 0.0
    file: str = ""
    error: str = ""


class BackupStatus(msgspec.Struct, frozen=True):
    """A server's backup schedule and its latest results.

    `file` is the newest backup in the directory `path`. Times are Unix times, or 0 for never. `error` is the reason
    for the latest failure, or "" if the server has recovered since.
    """

    path: str
    interval_s: float
    retain: int
    file: str = ""
    succeeded_at_s: float = 0.0
    failed_at_s: float = 0.0
    error: str = ""
    key_state: str = ""  # of the recovery key: none, unconfirmed or confirmed
    copy: BackupCopyStatus | None = None  # None without a copy command


class RecoveryKeyCall(LeaderCall[RecoveryKey], frozen=True, kw_only=True, tag="recovery_key"):
    """An operator's request to read or change the recovery key. With `stale`, reading it needs no leader."""

    repeatable: ClassVar[bool] = False

    action: Literal["read", "create", "confirm", "rotate", "adopt"]
    stale: bool = False
    secret: str = ""  # the key to adopt

    def __repr__(self) -> str:  # omits the secret
        return f"RecoveryKeyCall(action={self.action!r})"

    @property
    def suits_any_server(self) -> bool:
        return self.stale and self.action == "read"


class RevocationNoticeCall(Call[bool], frozen=True, kw_only=True, tag="revocation_notice"):
    """The leader's revocations and the names of its `servers`. The response is true if the recipient is revoked."""

    trust: AgentTrust
    servers: tuple[str, ...]


class ThrottledCaller(msgspec.Struct, frozen=True):
    """A caller whose reads of the kind `query` exceeded its share `count` times, most recently `age_s` seconds ago."""

    accessor: str
    node: str
    address: str
    query: str
    count: int
    age_s: float


class OverloadStatus(msgspec.Struct, frozen=True):
    """An agent's setting of `limits.overload_protection`, and the callers that it throttled recently."""

    mode: str = ""
    is_contended: bool = False
    callers: tuple[ThrottledCaller, ...] = ()


class ServerDiagnostics(msgspec.Struct, frozen=True):
    """The report of one server. `error` is set, and the rest is empty, if the server could not be queried.

    `streams` has the result of `SubscriptionServer.stream_ages_s` if the call asks for it.
    """

    node: str
    is_leader: bool = False
    backups: BackupStatus | None = None
    error: str = ""
    overload: OverloadStatus = OverloadStatus()
    streams: dict[str, float] | None = None


class DiagnosticsCall(Call[tuple[ServerDiagnostics, ...]], frozen=True, tag="diagnostics"):
    """A request for the reports of all live servers, or only of the called server if `here_only` is true."""

    here_only: bool = False
    with_streams: bool = False


# ---- gossip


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


# ---- TLS between agents


class JoinResponse(msgspec.Struct, frozen=True):
    """The response to a JoinCall, with the agent's certificate chain, leaf first.

    `proof` shows that the server also has the gossip key. If the agent used a join token, `gossip_keys` holds the
    gossip encryption keys, and `seeds` holds the gossip addresses through which it can join.
    `external_addresses` are the servers' RPC addresses for agents outside their network.
    """

    certificate_pem: str
    trust: AgentTrust
    proof: bytes = b""
    gossip_keys: tuple[bytes, ...] = ()
    seeds: tuple[str, ...] = ()
    external_addresses: tuple[str, ...] = ()
    notice: str = ""  # what this host or a later one will need to join, for the agent's log

    def __repr__(self) -> str:  # omits the keys
        return f"JoinResponse(seeds={self.seeds})"


class JoinCall(LeaderCall[JoinResponse], frozen=True, tag="join"):
    """An agent's request for its own certificate. It needs no client certificate, even when mTLS is required.

    The agent authenticates with a join token (`token_id`, `secret`), with proof that it has the gossip key
    (`key_proof`), or with an earlier and possibly expired certificate for the same key (`certificate_pem`). Any other
    needs another entry of the admission list, or a member's `voucher`. The receiving server sets `source` and `place`.
    """

    csr_der: bytes
    node: str
    role: AgentRole
    certificate_pem: str = ""
    token_id: str = ""
    secret: str = ""
    key_proof: bytes = b""
    voucher: bytes = b""
    source: str = ""
    place: Place = "elsewhere"

    def __repr__(self) -> str:
        return f"JoinCall(node={self.node!r}, role={self.role!r})"


class RejoinResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The response to a RejoinCall. `gossip_keys` has the operator's own key only for a host that was approved."""

    trust: AgentTrust
    is_encrypted: bool
    gossip_keys: tuple[bytes, ...]
    seeds: tuple[str, ...]

    def __repr__(self) -> str:  # omits the keys
        return f"RejoinResponse(seeds={self.seeds})"


class RejoinCall(Call[RejoinResponse], frozen=True, kw_only=True, tag="rejoin"):
    """The request of an agent with a certificate for all that it needs to gossip. It works without a leader."""


class JoinCheck(msgspec.Struct, frozen=True):
    """The response to a JoinCheckCall: the cluster's time, and the host's TCP ports that the leader could not reach.

    The leader has also sent the token's ID to the host's UDP gossip port. For the other direction, the host sends the
    packet `ping` to `gossip_address`, which responds to it.
    """

    unix_time_s: float
    closed_ports: tuple[int, ...]
    gossip_address: tuple[str, int]
    ping: bytes
    settings: dict[str, object] = {}  # the leader's configuration keys that the host takes over
    is_linked: bool = False  # the host is outside the servers' network, and so needs no gossip port


class JoinCheckCall(LeaderCall[JoinCheck], frozen=True, tag="join_check"):
    """A request to test whether a host could join with a join token. It needs no client certificate.

    `credential` is the secret of an ACL token that the host is going to store, or "". `server_host` is the address that
    it has called.
    """

    node: str
    role: AgentRole
    address: str
    token_id: str
    secret: str
    credential: str = ""
    server_host: str = ""

    def __repr__(self) -> str:
        return f"JoinCheckCall(node={self.node!r}, role={self.role!r})"


class TrustCall(Call[AgentTrust], frozen=True, tag="trust"):
    """A long poll for the agent CA roots, revocations and other settings that determine which agents are trusted.

    The server responds when the settings are newer than the state index `known_index`, or after 60 seconds. A server
    with very many agents waits longer, but at most `hold_s`.

    The receiving server sets `is_anonymous`. Such a caller may get only the roots, and the revocation of its `node`.
    """

    wait_s: ClassVar[float] = 60.0

    known_index: int = 0
    cluster_id: str = ""
    hold_s: float = 60.0
    node: str = ""
    is_anonymous: bool = False


class RootExchangeResponse(msgspec.Struct, frozen=True):
    """The response to a MeetCall: the responder's agent CA roots, and whether it already had the caller's roots."""

    roots: tuple[str, ...]
    knows_caller: bool
    others: dict[str, tuple[str, ...]] = {}  # the roots of the other datacenters that the responder trusts


class MeetCall(LeaderCall[RootExchangeResponse], frozen=True, tag="meet"):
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
    clients_by_token: bool | None = None  # the same as `servers_by_token`, for a client certificate
    host_tokens: bool | None = None  # each agent obtains an ACL token for its host


class RevokeAgent(msgspec.Struct, frozen=True, kw_only=True, tag="revoke"):
    """An action that revokes the certificates of the agent on `node`, and removes the node from the catalog.

    It ends the node's own admission entries. With `compromised`, it ends every entry that the node could use, and old
    roots cannot be retired until the service CA has another key.
    """

    node: str
    compromised: bool = False
    keeps_admission: bool = False  # only a leader of `PREVIOUS` reads this; it keeps the node's join token


class RotateAuthority(msgspec.Struct, frozen=True, tag="rotate"):
    """An action that rotates the root of the CA that signs agent certificates.

    If `forget` is true, the old root is distrusted once the running agents have renewed. Use that if its key leaked.
    """

    forget: bool = False


class RenewServicesRoot(msgspec.Struct, frozen=True, kw_only=True, tag="renew_services"):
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
    services: tuple[str, ...] = ()  # the names and patterns that each host is granted
    is_internal: bool = False  # list the servers' own addresses, even if they have external ones


class RevokeJoinToken(msgspec.Struct, frozen=True, tag="revoke_token"):
    """An action that revokes a join token, so that agents can no longer use it to get a certificate."""

    token_id: str


class ApproveHost(msgspec.Struct, frozen=True, kw_only=True, tag="approve"):
    """An action that admits the host whose public key has the fingerprint `pin`."""

    node: str
    role: AgentRole
    pin: str


class ListAdmissions(msgspec.Struct, frozen=True, kw_only=True, tag="list_admissions"):
    """An action that reads the admission entries in effect, or only those that the member `usable_by` could use."""

    usable_by: str = ""


class AddAdmission(msgspec.Struct, frozen=True, kw_only=True, tag="add_admission"):
    """An action that admits a network, or without one the holders of the gossip key."""

    role: AgentRole
    network: str = ""


class EndAdmission(msgspec.Struct, frozen=True, kw_only=True, tag="end_admission"):
    """An action that ends an admission entry. An agent that `is_leaving` ends its own, and needs no permission."""

    entry_id: str
    is_leaving: bool = False


class WaitingHost(msgspec.Struct, frozen=True, kw_only=True):
    """A host that has asked to join from the IP address `address`, and needs an approval."""

    node: str
    role: AgentRole
    pin: str
    address: str


AgentTlsAction = (
    ShowAgentTls
    | ListAdmissions
    | AddAdmission
    | EndAdmission
    | ApproveHost
    | RequireTls
    | RevokeAgent
    | RotateAuthority
    | RenewServicesRoot
    | CreateJoinToken
    | RevokeJoinToken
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
    created_at_s: float = 0.0
    used_at_s: float = 0.0
    admitted: tuple[str, ...] = ()
    services: tuple[str, ...] = ()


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
    clients_by_token: bool = False
    host_tokens: bool = False
    # The compromised nodes, by what they can still use.
    signed_by_active_ca: tuple[str, ...] = ()
    signed_by_old_ca: tuple[str, ...] = ()
    knows_gossip_key: tuple[str, ...] = ()
    # The limits of the revocations of service certificates.
    revocation_gaps: tuple[str, ...] = ()
    outage_warnings: tuple[str, ...] = ()
    admits_by_address: bool = False
    has_generated_key: bool = False
    waiting: tuple[WaitingHost, ...] = ()
    approvals: tuple[Approval, ...] = ()  # the valid ones whose hosts have not joined yet
    members_to_upgrade: tuple[str, ...] = ()  # the cluster closes once there are none
    admissions: tuple[AdmissionEntry, ...] = ()  # only for `ListAdmissions`

    def __repr__(self) -> str:  # omits the token
        return f"AgentTlsReport(required={self.required}, members={self.members})"


class AgentTlsCall(LeaderCall[AgentTlsReport], frozen=True, tag="agent_tls"):
    """A request that the leader show or change the settings for TLS between agents, and return an AgentTlsReport."""

    repeatable: ClassVar[bool] = False

    action: AgentTlsAction


# ---- other datacenters


class ElsewhereCall(Call[bytes], frozen=True, tag="elsewhere"):
    """A request to run the encoded call `body` in a remote datacenter. One that is `forwarded` goes to no third."""

    datacenter: str
    body: bytes
    forwarded: bool = False


class ServerCoordinate(msgspec.Struct, frozen=True):
    """A server in the WAN pool and its network coordinate."""

    datacenter: str
    node: str
    coordinate: Coordinate


class PlacesCall(Call[tuple[ServerCoordinate, ...]], frozen=True, tag="places"):
    """A request for the network coordinates of each datacenter's servers."""


class OlderAgentsCall(Call[tuple[OlderAgents, ...]], frozen=True, kw_only=True, tag="older_agents"):
    """A request for the older agents that would receive a config entry, so that a dry run predicts a rejection."""


class LinkResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The response to a LinkCall. `servers` is empty if the caller's digest matches.

    A caller without a certificate for its name is no member, and gets only what it needs to request one.
    """

    is_member: bool
    has_leader: bool
    servers: tuple[Member, ...] = ()
    servers_digest: bytes = b""
    interval_s: float = 0.0
    member_count: int = 0
    events: tuple[UserEventReceived, ...] = ()
    server_run: str = ""  # identifies the server's process, which has received `event_count` user events
    event_count: int = 0


class LinkCall(Call[LinkResponse], frozen=True, kw_only=True, tag="link"):
    """A linked member's heartbeat, and a long poll for whatever has changed since its last response."""

    heartbeat: Heartbeat
    hold_s: float = 0.0
    servers_digest: bytes = b""
    server_run: str = ""
    event_count: int = 0


class LinkRelayCall(Call[None], frozen=True, kw_only=True, tag="link_relay"):
    """The heartbeats that the calling server has received."""

    heartbeats: tuple[Heartbeat, ...]


class MembersCall(Call[tuple[Member, ...]], frozen=True, kw_only=True, tag="members"):
    """A request for the members that a server knows, or only for the one with `name`."""

    only_linked: bool = False
    name: str = ""


class WantImportsCall(LeaderCall[None], frozen=True, tag="want_imports"):
    """A report of the remote services that a server's agents watch, each as a datacenter and a case-folded name."""

    services: tuple[tuple[str, str], ...]


class FederateResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The response to a FederateCall. A call without roots gets only the primary's name and time."""

    datacenter: str
    unix_time_s: float
    roots: tuple[str, ...] = ()
    gossip_keys: tuple[bytes, ...] = ()
    seeds: tuple[str, ...] = ()  # WAN gossip addresses
    was_primary: bool = False  # the responder has replicated the caller's cluster before it was promoted

    def __repr__(self) -> str:  # omits the keys
        return f"FederateResponse({self.datacenter!r})"


class FederateCall(LeaderCall[FederateResponse], frozen=True, kw_only=True, tag="federate"):
    """A request to become a secondary datacenter, by a join token. It needs no client certificate.

    `roots` are those of the caller's agent CA, and `address` is that of one of its servers.
    """

    datacenter: str
    token_id: str
    secret: str
    cluster_id: str = ""
    address: str = ""
    roots: tuple[str, ...] = ()

    def __repr__(self) -> str:  # omits the secret
        return f"FederateCall({self.datacenter!r})"


class SetPrimaryCall(LeaderCall[None], frozen=True, kw_only=True, tag="set_primary"):
    """An operator's request to name the primary datacenter for all servers, and to trust its agent CA's `roots`."""

    datacenter: str
    roots: tuple[str, ...] = ()


class RemoveDatacenterCall(LeaderCall[bool], frozen=True, tag="remove_datacenter"):
    """An operator's request to remove another datacenter. The result is false if it was unknown."""

    datacenter: str


class RemoveNodeCall(LeaderCall[bool], frozen=True, kw_only=True, tag="remove_node"):
    """An operator's request to remove a failed agent's node. The result is false if the leader has no such node."""

    node: str
    prune: bool = False


class EntryBatchCall(LeaderCall[Batch], frozen=True, tag="entry_batch"):
    """A secondary's long poll for the changes after `cursor`. Without one, `digests` has those of its replicas."""

    wait_s: ClassVar[float] = 2.0  # short, so that the response also serves as a heartbeat

    cursor: Cursor | None = None
    digests: tuple[bytes, ...] = ()
    with_defaults: bool = False  # include cluster-defaults (see `takes_defaults`)


class ReplicationReport(msgspec.Struct, frozen=True, kw_only=True):
    """The status of replication. `primary` is "" unless this is a secondary, and `problem` is "" while it works.

    `pause` is the reason why the replication of entries or of ACLs waits for an operator.
    """

    datacenter: str
    primary: str
    mode: ReplicationMode
    index: int = 0
    lag_s: float = 0.0
    succeeded_at_s: float = 0.0
    problem: str = ""
    entries: int = 0
    intention_default: IntentionAction | None = None
    primary_intention_default: IntentionAction | None = None
    overrides: tuple[Override, ...] = ()
    overruled: tuple[Overruled, ...] = ()
    changes: tuple[PlannedChange, ...] = ()
    pause: str = ""
    acl_changes: tuple[PlannedChange, ...] = ()
    last_change_index: int = 0  # for `brief`: the `index` at which a secondary has all entries of this datacenter


ReplicationAction = Literal["brief", "status", "preview", "enable", "disable", "preview-resume", "resume"]


class ReplicationCall(LeaderCall[ReplicationReport], frozen=True, kw_only=True, tag="replication"):
    """An operator's request. `brief` reports only the primary and the mode, and `preview` what `enable` would do."""

    action: ReplicationAction
    drops_identical: bool = False  # `enable` also deletes the overrides that equal the primary's entries
    drops_local: bool = False  # and all local entries, policies, roles and global tokens, as of a former primary


# ---- cluster peering, which the leader handles because it holds the streams


class GenerateTokenCall(LeaderCall[str], frozen=True, tag="peering_token"):
    """A request for a peering token."""

    repeatable: ClassVar[bool] = False

    name: str
    meta: dict[str, str] = msgspec.field(default_factory=dict)
    external_addresses: tuple[str, ...] = ()


class EstablishCall(LeaderCall[None], frozen=True, tag="peering_establish"):
    """A request to establish a peering with another cluster's token."""

    repeatable: ClassVar[bool] = False

    name: str
    token: str
    meta: dict[str, str] = msgspec.field(default_factory=dict)

    def __repr__(self) -> str:  # omits the token
        return f"EstablishCall({self.name!r})"


class DeletePeeringCall(LeaderCall[None], frozen=True, tag="peering_delete"):
    """A request to delete a peering, if it exists."""

    name: str


class StreamTimes(msgspec.Struct, frozen=True):
    """The Unix times of a stream's last heartbeat and its last updates, or None if there was none."""

    heartbeat_s: float | None = None
    received_s: float | None = None
    sent_s: float | None = None


class StreamTimesCall(LeaderCall[dict[str, StreamTimes]], frozen=True, tag="peering_times"):
    """A request for the times of each peering's latest stream."""

    held: ClassVar[bool] = False


# ---- traffic data and proxy status
#
# Each agent keeps a long poll open at the leader. When a client asks the leader for traffic data, the leader sends the
# query as the response to those polls and merges the agents' results.


class EdgesRequest(msgspec.Struct, frozen=True):
    """The leader's request for an agent's traffic data, sent as the response to the agent's long poll.

    `question` is the request's number. If it is 0, the leader needs nothing and the agent polls again.

    By default, the leader asks for the traffic of the last `since_s` seconds. If `towards` is set to a service name, it
    asks for the health and response statistics of that service's instances. If `signals` is set, it asks for traffic
    metrics. If `tap` is set, it asks for individual requests that have recently finished. If `proxies` is true, it
    asks for the sync state of the agent's proxies.
    """

    question: int
    since_s: float
    towards: str = ""
    signals: MetricsRequest | None = None
    tap: TapRequest | None = None
    proxies: bool = False
    outdated: OutdatedRequest | None = None
    flushes_pairs: bool = False  # it asks only that the agent send a `ReportPairsCall` with its new pairs
    proxy_keys: ProxyKeysRequest | None = None
    services: tuple[str, ...] = ()  # as in `EdgesGatherCall`


class EdgesPollCall(LeaderCall[EdgesRequest], frozen=True, tag="edges_poll"):
    """An agent's long poll for the leader's next traffic query. It also carries the results of the previous query.

    The field `answers` is the number of the previous query, or 0 if there was none. Depending on that query, the
    results are in `listeners` (observed traffic), `reports` (instance health), `signals` (traffic metrics), `tapped`
    (individual requests) or `proxies`. The module `agent.host.workers.edges` makes these calls.

    The leader holds the poll for `hold_s` seconds, but at most `wait_s`.
    """

    repeatable: ClassVar[bool] = False
    wait_s: ClassVar[float] = 600.0
    held: ClassVar[bool] = False

    node: str
    answers: int = 0
    listeners: tuple[ObservedListener, ...] = ()
    reports: tuple[TargetReport, ...] = ()
    signals: TrafficMetrics | None = None
    tapped: Tapped | None = None
    hold_s: float = 60.0
    proxies: tuple[ProxySync, ...] | None = None
    outdated: NodeOutdated | None = None
    is_partial: bool = False  # `listeners` lacks those of some workers
    errors: tuple[InternalError, ...] = ()  # together with `proxies`
    proxy_keys: tuple[ProxyKeys, ...] = ()


class EdgesGathered(msgspec.Struct, frozen=True):
    """The merged traffic data of the agents that responded, and the names of those that timed out."""

    listeners: tuple[ObservedListener, ...]
    answered: tuple[str, ...]
    missing: tuple[str, ...]
    reports: tuple[TargetReport, ...] = ()
    signals: TrafficMetrics | None = None
    tapped: tuple[Tapped, ...] = ()
    proxies: tuple[NodeProxies, ...] = ()
    outdated: tuple[NodeOutdated, ...] | None = None  # None if not requested
    proxy_keys: tuple[ProxyKeys, ...] = ()


class EdgesGatherCall(LeaderCall[EdgesGathered], frozen=True, tag="edges_gather"):
    """A request that the leader collect traffic data from all agents.

    By default, it asks for the traffic of the last `since_s` seconds. If `towards` is set to a service name, it asks
    for the health of that service's instances. If `tap` is set, it asks for recently finished requests. If `signals` is
    set, it asks for traffic metrics, which may be a few seconds old. If `proxies` is true, it asks for the sync state
    of all proxies. If `outdated` is set, it asks for the connections that use an old protocol or route.
    """

    since_s: float
    towards: str = ""
    signals: MetricsRequest | None = None
    tap: TapRequest | None = None
    proxies: bool = False
    outdated: OutdatedRequest | None = None
    flushes_pairs: bool = False  # as in `EdgesRequest`
    proxy_keys: ProxyKeysRequest | None = None  # only agents get the result
    services: tuple[str, ...] = ()  # case-folded; if there are any, the traffic to others may be omitted


class ReportPairsCall(LeaderCall[tuple[Pair, ...]], frozen=True, kw_only=True, tag="report_pairs"):
    """An agent's observed pairs, each with the day of its last call. The response has those that were rejected."""

    held: ClassVar[bool] = False

    node: str
    calls: tuple[tuple[Pair, int], ...]


class StoredPairs(msgspec.Struct, frozen=True, kw_only=True):
    """The stored pairs, and the quotas of `mesh.state.tables.pairs` that are used up."""

    rows: tuple[PairRow, ...]
    full: tuple[tuple[str, str], ...]
    withdrawn: tuple[Pair, ...] = ()  # those whose intention was deleted


class ListPairsCall(LeaderCall[StoredPairs], frozen=True, kw_only=True, tag="list_pairs"):
    """A request for the pairs with a call today or in the `days` before."""

    days: int
    observers: tuple[str, ...] = ()  # empty: all
    only_external: bool = False


class LearnCall(LeaderCall[None], frozen=True, kw_only=True, tag="learn"):
    """A request that learning for a scope end `duration_s` from now."""

    scope: str
    duration_s: float
    with_egress: bool = False
    keeps_end: bool = False  # if the scope is learning already


class ClusterProxies(msgspec.Struct, frozen=True):
    """The proxies by node, and the age in seconds of each live agent that gets no updates."""

    nodes: tuple[NodeProxies, ...]
    stale_agents: dict[str, float]
    is_filtered: bool = False


class ProxyStatusCall(LeaderCall[ClusterProxies], frozen=True, tag="proxy_status"):
    """A request for all proxies, or only for those that are not known to be synced."""

    only_unsynced: bool = False


class PropagationCall(Call[Propagation], frozen=True, kw_only=True, tag="propagation"):
    """A wait until the datacenter's proxies enforce every write committed so far."""

    wait_s: ClassVar[float] = WAIT_S_MAX

    timeout_s: float


class Confirmations(msgspec.Struct, frozen=True, kw_only=True):
    """The nodes that have confirmed a server's `mark`, each with the faults of its proxies."""

    mark: int = 0
    faults: dict[str, tuple[ProxyFault, ...]] = {}


class ConfirmCall(Call[Confirmations], frozen=True, kw_only=True, tag="confirm"):
    """A server's request that another ask its subscribers among `nodes`, or without `nodes` its own proxies.

    A repeated request has the `mark` of the previous response.
    """

    wait_s: ClassVar[float] = 30.0

    nodes: tuple[str, ...] = ()
    mark: int = 0


# ---- encoding


def _kinds(base: type[Call[object]]) -> dict[type[Call[object]], object]:
    """Map every concrete subclass of `base` to its response type."""
    found: dict[type[Call[object]], object] = {}
    for kind in base.__subclasses__():
        if kind.__struct_config__.tag is None:
            found |= _kinds(kind)
        else:
            found[kind] = get_args(get_original_bases(kind)[0])[0]
    return found


_KINDS = _kinds(Call)
_RESULT_CODECS: dict[type[Call[object]], Codec[object]] = {kind: Codec(response) for kind, response in _KINDS.items()}

_NOTHING = encode(None)

CALLS: Codec[Call[object]] = Codec(functools.reduce(operator.or_, _KINDS))


def is_unsafe_to_retry(body: bytes) -> bool:
    """Return whether the encoded call `body` is unsafe to retry. A stopping server lets such calls finish.

    Always returns False for long polls.
    """
    try:
        call = CALLS.decode(body)
    except ProtocolError:
        return False  # the call will be rejected anyway
    if isinstance(call, ElsewhereCall):
        return is_unsafe_to_retry(call.body)
    return not call.repeatable and not call.wait_s


def encode_result[QueryResultT](call: Call[QueryResultT], answer: QueryResultT) -> bytes:
    """Encode `answer` as the response to `call`. Raises LimitExceeded if the encoded response exceeds 64 MiB."""
    return _RESULT_CODECS[type(call)].encode(answer)


def decode_result[QueryResultT](call: Call[QueryResultT], data: bytes) -> QueryResultT:
    """Decode `data` as the response to `call`. Raises ProtocolError if it is invalid or has the wrong type."""
    if _KINDS[type(call)] is type(None):
        data = _NOTHING  # some servers send an empty body for None
    return cast(QueryResultT, _RESULT_CODECS[type(call)].decode(data))


_READ_RESPONSES: Final[Codec[ReadResponse]] = Codec(ReadResponse)


def encode_read[QueryResultT](
    query: ReadQuery[QueryResultT],
    options: ReadOptions,
    *,
    forwarded: bool,
    speaker: Principal = OWN,
    part: Part = _FIRST_PART,
) -> bytes:
    """Return the encoded RPC request (a ReadCall) that runs `query` on behalf of the principal `speaker`.

    The server may send a long list in parts. A request for a later part never blocks.
    """
    if part.result_id:
        options = ReadOptions(0, 0.0, options.consistency, options.max_stale_s)
    if speaker.token is not None and not speaker.origin:  # a forwarding server keeps the origin that it received
        speaker = replace(speaker, origin=ORIGIN.get())
    return CALLS.encode(ReadCall(cast(Query, query), options, part, forwarded=forwarded).said_by(speaker))


def encode_read_response[QueryResultT](query: ReadQuery[QueryResultT], answer: IndexedResult[QueryResultT]) -> bytes:
    """Encode the result of `query` as an RPC response. Raises LimitExceeded if it exceeds 64 MiB."""
    return encode(ReadResponse(result_codec(query).encode(answer.value), answer.meta))
