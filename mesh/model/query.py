"""The read queries on the replicated state. Each query is a struct, so it can be sent to a server over RPC."""

from collections.abc import Sequence
from typing import Final, Literal, cast

import msgspec

from mesh.model.autopilot import AutopilotConfig
from mesh.model.catalog import AddressedService, AddressHolder, Node, NodeServices, ServiceNode, VirtualIp
from mesh.model.check import Check, NodeHealth, ServiceHealth
from mesh.model.config.config_entry import ConfigEntry
from mesh.model.coordinate import NodeCoordinate
from mesh.model.intentions.intention import Intention, IntentionAction
from mesh.model.kv import KvEntry, Lock
from mesh.model.prepared_query import PreparedQuery
from mesh.model.remote.peering import PeeringReport
from mesh.model.remote.remotes import ImportedService, Origin, RemoteCluster
from mesh.model.security.acl import AclKind, AclMode, AclRow, AclToken
from mesh.model.security.ca import CaConfig, CaRoots
from mesh.model.security.users import UserLogin
from mesh.model.session import Session
from mesh.model.summary import CatalogSummary
from mesh.model.transaction import Operation, TransactionAnswer
from mesh.wire import Codec

Consistency = Literal["default", "consistent", "stale"]


class ReadQuery[QueryResultT_co](msgspec.Struct, frozen=True):
    """The base class of read queries. Its type parameter is the type of the query's result."""


class ListNodes(ReadQuery[tuple[Node, ...]], frozen=True, tag=True):
    """A query for the nodes whose metadata contains all key/value pairs in `meta`, sorted by name."""

    meta: dict[str, str] = {}
    near: str = ""


class ListServices(ReadQuery[dict[str, tuple[str, ...]]], frozen=True, tag=True):
    """A query for all service names, each with the sorted union of its instances' tags.

    It omits the sidecars of `mesh.model.hidden_sidecars`.
    """

    node_meta: dict[str, str] = {}


class ListServiceNodes(ReadQuery[tuple[ServiceNode, ...]], frozen=True, tag=True):
    """A query for a service's instances and their nodes.

    If `connect` is true, it returns the service's sidecars, Connect-native instances and terminating gateways instead.
    """

    service: str
    tags: tuple[str, ...] = ()
    node_meta: dict[str, str] = {}
    connect: bool = False
    near: str = ""


class GetNodeServices(ReadQuery[NodeServices | None], frozen=True, tag=True):
    """A query for a node and its services."""

    node: str


class ListNodeChecks(ReadQuery[tuple[Check, ...]], frozen=True, tag=True):
    """A query for all checks on a node."""

    node: str


class ListServiceChecks(ReadQuery[tuple[Check, ...]], frozen=True, tag=True):
    """A query for the checks of all instances of a service."""

    service: str
    node_meta: dict[str, str] = {}
    near: str = ""


class ListChecksInState(ReadQuery[tuple[Check, ...]], frozen=True, tag=True):
    """A query for the checks with a given status."""

    state: str  # a status or "any"; other values match nothing
    node_meta: dict[str, str] = {}
    near: str = ""


class ListServiceHealth(ReadQuery[tuple[ServiceHealth, ...]], frozen=True, tag=True):
    """A query for a service's instances with their checks, sorted by node and service ID.

    If `passing_only` is true, it returns only the instances whose checks are all passing. With `or_unmeshed`, a Connect
    query also returns the Kubernetes endpoints without a proxy, unless only proxies outside Kubernetes serve the name.
    """

    service: str
    tags: tuple[str, ...] = ()
    node_meta: dict[str, str] = {}
    passing_only: bool = False
    connect: bool = False
    near: str = ""
    or_unmeshed: bool = False


class ListNodeHealth(ReadQuery[tuple[NodeHealth, ...]], frozen=True, tag=True):
    """A query for nodes with their services and checks, sorted by name. If `node` is set, only for that node.

    With the case-folded names `ruled_by`, the result need not have more than the terminating gateways, and the sidecars
    to whose ports the rules of one of these services apply.
    """

    node: str = ""
    ruled_by: tuple[str, ...] = ()


class GetCatalogSummary(ReadQuery[CatalogSummary], frozen=True, tag=True):
    """A query for a summary of each service and the number of nodes in each health status."""


class ListCoordinates(ReadQuery[tuple[NodeCoordinate, ...]], frozen=True, tag=True):
    """A query for the network coordinates of nodes, sorted by name. If `node` is set, only for that node."""

    node: str = ""


class OrderByDistance(ReadQuery[tuple[str, ...]], frozen=True, tag=True):
    """A query that sorts the node names in `nodes` by estimated round-trip time from the node `near`.

    Nodes without a network coordinate come last, in their original order.
    """

    nodes: tuple[str, ...]
    near: str


class GetKv(ReadQuery[KvEntry | None], frozen=True, tag=True):
    """A query for one KV entry."""

    key: str


class ListKv(ReadQuery[tuple[KvEntry, ...]], frozen=True, tag=True):
    """A query for the KV entries under a prefix, sorted by key."""

    prefix: str


class ListKvKeys(ReadQuery[tuple[str, ...]], frozen=True, tag=True):
    """A query for the KV keys under a prefix, without their values.

    If `separator` is set, each key is cut after the first separator that follows the prefix, and duplicates are
    removed.
    """

    prefix: str
    separator: str = ""


class GetSession(ReadQuery[Session | None], frozen=True, tag=True):
    """A query for one session."""

    session_id: str


class ListSessions(ReadQuery[tuple[Session, ...]], frozen=True, tag=True):
    """A query for all sessions, or those of one `node`, sorted by ID."""

    node: str = ""


class ListLocks(ReadQuery[tuple[Lock, ...]], frozen=True, tag=True):
    """A query for all held locks, sorted by session and key."""


class ReadTransaction(ReadQuery[TransactionAnswer], frozen=True, tag=True):
    """A query that runs read-only transaction operations on one consistent state. It never blocks."""

    operations: tuple[Operation, ...]


class ListIntentions(ReadQuery[tuple[Intention, ...]], frozen=True, kw_only=True, tag=True, omit_defaults=True):
    """A query for all intentions, sorted by descending precedence, then source, then destination."""

    as_written: bool = False  # in a secondary datacenter: not as the primary's restrictions change them
    of_primary: bool = False  # instead, the primary's intentions if they restrict this datacenter's
    without_plain: bool = False  # it may omit those that were written in this datacenter and have no permissions


class GetIntention(ReadQuery[Intention | None], frozen=True, tag=True):
    """A query for the intention with exactly this source and destination."""

    source: str
    destination: str


class GetLabelSites(ReadQuery[dict[str, bool]], frozen=True, kw_only=True, tag=True):
    """A query for whether each site from the labels of the service `name` is still published."""

    name: str


class MatchIntentions(ReadQuery[tuple[Intention, ...]], frozen=True, tag=True):
    """A query for the intentions that apply to the service `name`, highest precedence first.

    `by` is the side to match: source or destination. Intentions with `*` on that side are included.
    """

    by: Literal["source", "destination"]
    name: str


class GetConfigEntry(ReadQuery[ConfigEntry | None], frozen=True, tag=True):
    """A query for one config entry."""

    kind: str
    name: str


class ListConfigEntries(ReadQuery[tuple[ConfigEntry, ...]], frozen=True, tag=True, omit_defaults=True):
    """A query for the config entries of one kind, sorted by name."""

    kind: str
    kinds: tuple[str, ...] = ()  # instead, those of several kinds


class ListScopedEntries(ReadQuery[tuple[ConfigEntry, ...]], frozen=True, tag=True):
    """A query for the config entries and resources in one scope, sorted by kind and name.

    See `mesh.model.config.scopes`.
    """

    scope: str


class ListOverriddenEntries(
    ReadQuery[tuple[ConfigEntry, ...]], frozen=True, kw_only=True, tag=True, omit_defaults=True
):
    """A query for the primary's entries that local ones override, without intentions.

    With `proposed`, which are encoded `ENTRIES`, it instead returns those that would lift a restriction of the primary.
    They have no body, and the reason is their metadata `OVERRULED_KEY`.
    """

    proposed: bytes = b""


ENTRIES: Final[Codec[tuple[ConfigEntry, ...]]] = Codec(tuple[ConfigEntry, ...])


class GetCaRoots(ReadQuery[CaRoots], frozen=True, tag=True):
    """A query for the CA roots, without private keys."""


class GetCaConfig(ReadQuery[CaConfig], frozen=True, tag=True):
    """A query for the CA configuration, without private keys."""


class ListVirtualIps(ReadQuery[tuple[VirtualIp, ...]], frozen=True, tag=True):
    """A query for the virtual IPs of all mesh services, sorted by service name.

    With `with_addresses`, the rows are of type `AddressedService`. Otherwise `with_departed` adds the services that
    have left the mesh.
    """

    with_addresses: bool = False
    with_departed: bool = False


class ListVirtualNetworks(ReadQuery[tuple[str, ...]], frozen=True, tag=True):
    """A query for the range of virtual IPs. The result is empty until a leader has set it."""


class GetVirtualIp(ReadQuery[VirtualIp | None], frozen=True, tag=True):
    """A query for the virtual IP of one service."""

    service: str


class FindAddress(ReadQuery[AddressHolder | None], frozen=True, tag=True):
    """A query for the node or service that has an IP address. Nodes take precedence."""

    address: str


class GetPreparedQuery(ReadQuery[PreparedQuery | None], frozen=True, tag=True):
    """A query for one prepared query by ID."""

    query_id: str


class ListPreparedQueries(ReadQuery[tuple[PreparedQuery, ...]], frozen=True, tag=True):
    """A query for all prepared queries, sorted by ID."""


class ResolvePreparedQuery(ReadQuery[PreparedQuery | None], frozen=True, tag=True):
    """A query that looks up a prepared query by ID or name.

    If there is no exact match, it returns the template with the longest matching name prefix, with its variables filled
    in.
    """

    name: str


class GetAutopilotConfig(ReadQuery[AutopilotConfig], frozen=True, tag=True):
    """A query for the autopilot settings. It returns the defaults until a leader has stored settings."""


class ListAcl(ReadQuery[tuple[AclRow, ...]], frozen=True, tag=True):
    """A query for the ACL objects of one kind, such as policies, sorted by ID.

    If `key` is set, it returns only the object with that ID or name.
    """

    kind: AclKind
    key: str = ""


class FindAclToken(ReadQuery[AclToken | None], frozen=True, tag=True):
    """A query for the ACL token with a given secret."""

    secret: str

    def __repr__(self) -> str:
        return "FindAclToken(...)"


class ListUserLogins(ReadQuery[tuple[UserLogin, ...]], frozen=True, tag=True):
    """A query for the ACL tokens of users, sorted by accessor ID."""


class GetAclMode(ReadQuery[AclMode], frozen=True, tag=True):
    """A query for the cluster's ACL mode (off, warn or deny) and default policy.

    As a blocking query, it also returns after any change that could affect an existing token's permissions.
    """


class GetIntentionDefault(ReadQuery[IntentionAction | None], frozen=True, tag=True):
    """A query for the default intention policy. The result is None while a new cluster is being set up."""


class ListMeshGateways(ReadQuery[tuple[ServiceHealth, ...]], frozen=True, tag=True):
    """A query for this datacenter's mesh gateways, sorted by node and service ID."""


class ListRemoteClusters(ReadQuery[tuple[RemoteCluster, ...]], frozen=True, tag=True):
    """A query for the other datacenters and the peers, sorted by origin."""


class ListImportedServices(ReadQuery[tuple[ImportedService, ...]], frozen=True, tag=True):
    """A query for the services that peers export to this cluster, sorted by peer and name, without their indexes."""

    peer: str = ""  # empty: all peers


class ListImportedHealth(ReadQuery[tuple[ServiceHealth, ...]], frozen=True, tag=True):
    """A query for the last known instances of a remote cluster's service, sorted by node and service ID.

    With `connect` these are the instances that sidecars can call, and otherwise the applications, which only peers
    send. A datacenter's service is imported while this query is watched, so its first result may be empty.
    """

    origin: Origin
    service: str
    connect: bool = True


class ListPeerings(ReadQuery[tuple[PeeringReport, ...]], frozen=True, tag=True):
    """A query for the cluster peerings, sorted by name."""

    name: str = ""  # empty: all


CatalogQuery = (
    ListNodes
    | ListServices
    | ListServiceNodes
    | GetNodeServices
    | ListNodeChecks
    | ListServiceChecks
    | ListChecksInState
    | ListServiceHealth
    | ListNodeHealth
)


class ReadPeer(ReadQuery[object], frozen=True, tag=True):
    """A catalog query about the services that a peer exports to this cluster. An unknown peer has none."""

    peer: str
    query: CatalogQuery


def of_peer[QueryResultT](peer: str, query: ReadQuery[QueryResultT]) -> ReadQuery[QueryResultT]:
    """Return a catalog query for a peer's services, or the query itself if `peer` is empty."""
    return cast(ReadQuery[QueryResultT], ReadPeer(peer, cast(CatalogQuery, query))) if peer else query


Query = (
    CatalogQuery
    | GetCatalogSummary
    | ListCoordinates
    | OrderByDistance
    | GetKv
    | ListKv
    | ListKvKeys
    | GetSession
    | ListSessions
    | ListLocks
    | ReadTransaction
    | ListIntentions
    | GetIntention
    | GetLabelSites
    | MatchIntentions
    | GetConfigEntry
    | ListConfigEntries
    | ListScopedEntries
    | ListOverriddenEntries
    | GetCaRoots
    | GetCaConfig
    | ListVirtualIps
    | ListVirtualNetworks
    | GetVirtualIp
    | FindAddress
    | GetPreparedQuery
    | ListPreparedQueries
    | ResolvePreparedQuery
    | GetAutopilotConfig
    | ListAcl
    | FindAclToken
    | GetAclMode
    | GetIntentionDefault
    | ListMeshGateways
    | ListRemoteClusters
    | ListUserLogins
    | ListImportedServices
    | ListImportedHealth
    | ListPeerings
    | ReadPeer
)

_RESULT_CODECS: dict[type[object], Codec[object]] = {
    ListNodes: Codec(tuple[Node, ...]),
    ListServices: Codec(dict[str, tuple[str, ...]]),
    ListServiceNodes: Codec(tuple[ServiceNode, ...]),
    GetNodeServices: Codec(NodeServices | None),
    ListNodeChecks: Codec(tuple[Check, ...]),
    ListServiceChecks: Codec(tuple[Check, ...]),
    ListChecksInState: Codec(tuple[Check, ...]),
    ListServiceHealth: Codec(tuple[ServiceHealth, ...]),
    ListNodeHealth: Codec(tuple[NodeHealth, ...]),
    GetCatalogSummary: Codec(CatalogSummary),
    ListCoordinates: Codec(tuple[NodeCoordinate, ...]),
    OrderByDistance: Codec(tuple[str, ...]),
    GetKv: Codec(KvEntry | None),
    ListKv: Codec(tuple[KvEntry, ...]),
    ListKvKeys: Codec(tuple[str, ...]),
    GetSession: Codec(Session | None),
    ListSessions: Codec(tuple[Session, ...]),
    ListLocks: Codec(tuple[Lock, ...]),
    ReadTransaction: Codec(TransactionAnswer),
    ListIntentions: Codec(tuple[Intention, ...]),
    GetIntention: Codec(Intention | None),
    GetLabelSites: Codec(dict[str, bool]),
    MatchIntentions: Codec(tuple[Intention, ...]),
    GetConfigEntry: Codec(ConfigEntry | None),
    ListConfigEntries: Codec(tuple[ConfigEntry, ...]),
    ListScopedEntries: Codec(tuple[ConfigEntry, ...]),
    ListOverriddenEntries: Codec(tuple[ConfigEntry, ...]),
    GetCaRoots: Codec(CaRoots),
    GetCaConfig: Codec(CaConfig),
    ListVirtualNetworks: Codec(tuple[str, ...]),
    ListVirtualIps: Codec(tuple[VirtualIp, ...]),
    GetVirtualIp: Codec(VirtualIp | None),
    FindAddress: Codec(AddressHolder | None),
    GetPreparedQuery: Codec(PreparedQuery | None),
    ListPreparedQueries: Codec(tuple[PreparedQuery, ...]),
    ResolvePreparedQuery: Codec(PreparedQuery | None),
    GetAutopilotConfig: Codec(AutopilotConfig),
    ListAcl: Codec(tuple[AclRow, ...]),
    FindAclToken: Codec(AclToken | None),
    GetAclMode: Codec(AclMode),
    GetIntentionDefault: Codec(IntentionAction | None),
    ListMeshGateways: Codec(tuple[ServiceHealth, ...]),
    ListUserLogins: Codec(tuple[UserLogin, ...]),
    ListRemoteClusters: Codec(tuple[RemoteCluster, ...]),
    ListImportedServices: Codec(tuple[ImportedService, ...]),
    ListPeerings: Codec(tuple[PeeringReport, ...]),
    ListImportedHealth: Codec(tuple[ServiceHealth, ...]),
}
_ADDRESSED_SERVICES: Codec[tuple[AddressedService, ...]] = Codec(tuple[AddressedService, ...])


def result_codec[QueryResultT](query: ReadQuery[QueryResultT]) -> Codec[QueryResultT]:
    """Return the codec for sending the query's result over RPC."""
    if isinstance(query, ReadPeer):
        return cast(Codec[QueryResultT], _RESULT_CODECS[type(query.query)])
    if isinstance(query, ListVirtualIps) and query.with_addresses:
        return cast(Codec[QueryResultT], _ADDRESSED_SERVICES)
    return cast(Codec[QueryResultT], _RESULT_CODECS[type(query)])


class ReadOptions(msgspec.Struct, frozen=True):
    """The consistency and blocking options of a read.

    If `min_index` is above 0, the read blocks until the result's index exceeds it, for at most `wait_s` plus jitter.
    """

    min_index: int = 0
    wait_s: float = 300.0
    consistency: Consistency = "default"
    max_stale_s: float | None = None


class StandingRead(ReadOptions, frozen=True):
    """The options of a read that the agent repeats for as long as it needs the result. They never leave the agent.

    A client serves such a read from a subscription, and only the first is certain to see all committed writes.
    `for_sidecars` allows a result without the fields that sidecars ignore.
    """

    for_sidecars: bool = False


class ReadMeta(msgspec.Struct, frozen=True):
    """The metadata of a read's result: its Raft index (at least 1) and how stale it may be.

    `last_contact_s` is the time since the server's last contact with the leader, and is 0 on the leader. `is_less` is
    true if ACLs removed something from the result. `applied_index` is the last log entry that a follower had applied,
    and 0 from a leader.
    """

    index: int
    known_leader: bool = True
    last_contact_s: float = 0.0
    is_less: bool = False
    applied_index: int = 0


class IndexedResult[QueryResultT](msgspec.Struct, frozen=True):
    """The result of a read, with its index and staleness."""

    value: QueryResultT
    meta: ReadMeta


def tag_filter(tags: Sequence[str], wanted: Sequence[str]) -> bool:
    """Return whether `tags` contains every wanted tag. As in Consul, case is ignored."""
    have = {tag.lower() for tag in tags}
    return all(tag.lower() in have for tag in wanted)
