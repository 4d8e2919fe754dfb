"""The write commands of the Raft log, and their results.

A command is self-contained. The server that proposes it fills in all timestamps, UUIDs and keys, so that every server
applies it with the same effect. The result of a conditional command is in `Applied.ok`.
"""

import msgspec

from mesh.model.autopilot import AutopilotConfig
from mesh.model.catalog import VIRTUAL_NETWORK, Node, Service
from mesh.model.check import Check
from mesh.model.config.config_entry import ConfigEntry
from mesh.model.coordinate import NodeCoordinate
from mesh.model.intentions.intention import Intention, IntentionAction
from mesh.model.intentions.pairs import Pair
from mesh.model.prepared_query import PreparedQuery
from mesh.model.remote.peering import Peering, PeeringSecrets
from mesh.model.remote.remotes import ImportChange, Origin, RemoteCluster
from mesh.model.remote.replication import Primary, ReplicationMode
from mesh.model.security.acl import AclKey, AclKind, AclMode, AclRow, AclSource, AclToken
from mesh.model.security.admissions import AdmissionEntry
from mesh.model.security.agent_tls import AgentKey, AgentTls
from mesh.model.security.ca import CaConfig, CaRoot
from mesh.model.session import Session
from mesh.model.transaction import Operation, TransactionAnswer
from mesh.wire import Codec


class Register(msgspec.Struct, frozen=True, tag=True):
    """A command to create or update a node, and optionally a service and checks on it.

    If `skip_node_update` is true and the node exists, the node itself is left unchanged.
    """

    node: Node
    service: Service | None = None
    checks: tuple[Check, ...] = ()
    skip_node_update: bool = False


class Deregister(msgspec.Struct, frozen=True, tag=True):
    """A command to remove a service, a check or a node from the catalog.

    If `service_id` is set, it removes that service and its checks. Otherwise it removes the check `check_id`. If both
    are empty, it removes the whole node.
    """

    node: str
    service_id: str = ""
    check_id: str = ""


class KvSet(msgspec.Struct, frozen=True, tag=True):
    """A command to write a KV key.

    If `cas_index` is set, the write succeeds only if the key has that modify index. A `cas_index` of 0 requires that
    the key does not exist.
    """

    key: str
    value: bytes = b""
    flags: int = 0
    cas_index: int | None = None


class KvDelete(msgspec.Struct, frozen=True, tag=True):
    """A command to delete a KV key. If `recurse` is true, it deletes all keys that start with `key`.

    `cas_index` is a check-and-set index, and cannot be combined with `recurse`.
    """

    key: str
    recurse: bool = False
    cas_index: int | None = None


class KvLock(msgspec.Struct, frozen=True, tag=True):
    """A command to acquire a key's lock for a session and write the key. It fails if the lock is unavailable."""

    key: str
    session: str
    value: bytes = b""
    flags: int = 0


class KvUnlock(msgspec.Struct, frozen=True, tag=True):
    """A command to write a key and release its lock. It fails unless the session holds the lock."""

    key: str
    session: str
    value: bytes = b""
    flags: int = 0


class SessionCreate(msgspec.Struct, frozen=True, tag=True):
    """A command to create a session.

    It is rejected if the session ID is in use, the node does not exist, or one of the session's health checks is
    missing or critical.
    """

    session: Session


class SessionDestroy(msgspec.Struct, frozen=True, tag=True):
    """A command to destroy a session and release its locks. A missing session is not an error."""

    session_id: str


class LockDelaysEnd(msgspec.Struct, frozen=True, tag=True):
    """A command to end expired lock delays, so that their KV keys can be locked again.

    Each item of `delays` is a KV key and the Raft index at which its lock delay began.
    """

    delays: tuple[tuple[str, int], ...]


class ConfigEntrySet(msgspec.Struct, frozen=True, tag=True):
    """A command to write a config entry, with an optional check-and-set index.

    For a service-intentions entry, `at_s` is the Unix time to record as the creation or update time of its intentions.
    """

    entry: ConfigEntry
    cas_index: int | None = None
    at_s: float = 0.0


class ConfigEntryDelete(msgspec.Struct, frozen=True, tag=True):
    """A command to delete a config entry. It succeeds unless the entry exists and check-and-set fails."""

    kind: str
    name: str
    cas_index: int | None = None


class EntriesApply(msgspec.Struct, frozen=True, tag=True):
    """A command to write and delete several config entries atomically.

    `written` holds entries to write, and `packed` holds more of them in compressed form. `deleted` holds the kind and
    name of each entry to delete. `at_s` is the Unix time to record on intentions. If `cas_index` is set, every affected
    entry must have that modify index. `owner` is the owner in whose name they change (see
    `mesh.model.config.ownership`).
    """

    written: tuple[ConfigEntry, ...] = ()
    deleted: tuple[tuple[str, str], ...] = ()
    at_s: float = 0.0
    packed: bytes = b""
    cas_index: int | None = None
    owner: str = ""


class ReplicationSet(msgspec.Struct, frozen=True, tag=True):
    """A command to start or stop replicating the primary's entries. Stopping makes replicated entries local."""

    mode: ReplicationMode


class EntriesReplicate(msgspec.Struct, frozen=True, tag=True):
    """A command to store changes of the primary's entries. It fails unless `set_index` is that of the stored state.

    The changes take effect together with the next command that `is_complete`. `bootstrapped` has the keys of
    `config_entries.bootstrap`, which give way to the primary's entries in a new datacenter. `denies_by_default` is true
    if the primary's default intention policy is deny.
    """

    set_index: int
    primary: Primary
    packed: bytes = b""
    deleted: tuple[tuple[str, str], ...] = ()
    is_complete: bool = False
    bootstrapped: tuple[tuple[str, str], ...] = ()
    denies_by_default: bool = False


class IntentionUpsert(msgspec.Struct, frozen=True, tag=True):
    """A command to create or replace the intention for one source and destination."""

    intention: Intention


class IntentionDelete(msgspec.Struct, frozen=True, tag=True):
    """A command to delete an intention. It succeeds even if the intention does not exist.

    With `removes_user`, the source is a user that is being removed, and a restore does not bring the intention back.
    """

    source: str
    destination: str
    removes_user: bool = False


class LabelCallersSet(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A command to replace the callers that the `mesh.allow` labels of one host list for a service.

    With `keeps_intentions`, those of the former callers stay for the service's next host. `at_s` is the Unix time.
    `sites` replaces the host names of `mesh.expose`, as `https://NAME`. `withdrawn` has the callers and sites that
    the labels must not add again, as far as the host knows. Servers from an older backup may not know them.
    """

    node: str
    service: str
    callers: tuple[str, ...] = ()
    keeps_intentions: bool = False
    at_s: float = 0.0
    sites: tuple[str, ...] | None = None
    withdrawn: tuple[str, ...] = ()


class PreparedQuerySet(msgspec.Struct, frozen=True, tag=True):
    """A command to create a prepared query or, if `must_exist` is true, to update an existing one.

    It is rejected if the query is bound to a session that does not exist.
    """

    query: PreparedQuery
    must_exist: bool = False


class PreparedQueryDelete(msgspec.Struct, frozen=True, tag=True):
    """A command to delete a prepared query. As in Consul, it is rejected if the query does not exist."""

    query_id: str


class CaRootsSet(msgspec.Struct, frozen=True, tag=True):
    """A command to replace the service CA's roots. If `config` is set, it also replaces the CA configuration.

    Exactly one root must be active. `cas_index` must be the Raft index of the last CA change, or 0 if there is no CA
    yet. Otherwise the command fails.
    """

    cluster_id: str
    roots: tuple[CaRoot, ...]
    cas_index: int
    config: CaConfig | None = None


class TombstonesReap(msgspec.Struct, frozen=True, tag=True):
    """A command to remove the tombstones of KV keys that were deleted at or before the Raft index `index`."""

    index: int


class VirtualIpsBegin(msgspec.Struct, frozen=True, tag=True):
    """A command to start assigning virtual IPs from `network` to all mesh services, existing ones first.

    It is a log entry so that servers restored from different snapshots assign the same addresses. Changing the network
    reassigns all addresses.
    """

    network: str = VIRTUAL_NETWORK


class VirtualIpsAssign(msgspec.Struct, frozen=True, tag=True):
    """A command to replace the virtual IPs that an operator has manually assigned to a service.

    If another service has one of these manual addresses, that service loses it. The command fails and changes nothing
    if the service is not in the mesh.
    """

    service: str
    addresses: tuple[str, ...]


class IntentionDefaultSet(msgspec.Struct, frozen=True, tag=True):
    """A command to set the cluster's default policy for calls that match no intention. Only the leader writes it."""

    policy: IntentionAction


class AutopilotSet(msgspec.Struct, frozen=True, tag=True):
    """A command to replace the autopilot settings, with an optional check-and-set index."""

    config: AutopilotConfig
    cas_index: int | None = None


class AgentTlsSet(msgspec.Struct, frozen=True, tag=True):
    """A command to replace the agent CA's state if its modify index equals `cas_index`."""

    value: AgentTls
    cas_index: int


class AgentKeySet(msgspec.Struct, frozen=True, tag=True):
    """A command to record the public key of a node's latest agent certificate.

    `now_s` is the leader's Unix time. Records of certificates that expired before then are removed.
    """

    key: AgentKey
    now_s: float


class AdmissionsChange(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A command to end the admission entries with the IDs in `end`, and to store those in `put`.

    The list's index must equal `cas_index`. `now_s` is the leader's Unix time, by which expired entries are removed.
    """

    put: tuple[AdmissionEntry, ...] = ()
    end: tuple[str, ...] = ()
    now_s: float
    cas_index: int


class AclSet(msgspec.Struct, frozen=True, tag=True):
    """A command to create or replace an ACL object, such as a policy, role or token.

    Policy names and role names must be unique. For a token, `life_s` is the lifetime in seconds, from which the leader
    computes the token's timestamps with its own clock. If `cas_index` is set, the object must have that modify index.
    """

    row: AclRow
    life_s: float = 0.0  # never written to the log
    cas_index: int | None = None


class AclDelete(msgspec.Struct, frozen=True, tag=True):
    """A command to delete ACL objects by ID.

    Deleting an auth method also deletes its binding rules and tokens. The result is False if none of the objects
    existed.
    """

    kind: AclKind
    keys: tuple[str, ...]


class AclModeSet(msgspec.Struct, frozen=True, tag=True):
    """A command to set the ACL enforcement mode, with an optional check-and-set index."""

    mode: AclMode
    cas_index: int | None = None


class AclBootstrap(msgspec.Struct, frozen=True, tag=True):
    """A command to bootstrap the ACL system by creating the initial management token.

    `cas_index` must be the Raft index of the previous bootstrap, or 0 if there was none. Otherwise the command fails.
    """

    token: AclToken
    cas_index: int = 0


class AclCopy(msgspec.Struct, frozen=True, tag=True):
    """A command to apply ACL changes replicated from another datacenter.

    `rows` holds the ACL objects to store, and `gone` the keys of the objects to delete.
    """

    source: AclSource
    rows: tuple[AclRow, ...] = ()
    gone: tuple[AclKey, ...] = ()


class FormatsBegin(msgspec.Struct, frozen=True, tag=True):
    """A command to enable newer Raft log and snapshot formats by raising the cluster's format level.

    The leader writes it once all servers support `level` (see `mesh.model.formats`).
    """

    level: int


class Transaction(msgspec.Struct, frozen=True, tag=True):
    """A command to apply several operations in order. Either all of them take effect or none does."""

    operations: tuple[Operation, ...]


class RestoreChunk(msgspec.Struct, frozen=True, tag=True):
    """A command that carries one piece of a zlib-compressed snapshot (`mesh.state.snapshot`) to restore.

    A chunk at `offset` 0 starts a restore and cancels any other restore in progress. `is_exact` only makes the
    servers reject the restore while one of them runs `PREVIOUS`, which would merge rules instead of replacing them.
    """

    restore_id: str
    offset: int
    data: bytes
    is_exact: bool = False


class RestoreEnd(msgspec.Struct, frozen=True, tag=True):  # positional: the recorders of releases build it so
    """A command to finish a snapshot restore after all chunks, `size` bytes in total, are in the Raft log.

    The snapshot replaces the state. The restored objects get this command's Raft index as their modify index. With
    `reverts_access`, credentials are rewound too (`mesh.state.backups.outlasting`). The leader sets `operator` to the
    accessor ID of the caller's token, which always stays.
    """

    restore_id: str
    size: int
    with_report: bool = False
    reverts_access: bool = False
    operator: str = ""


class AuditReport(msgspec.Struct, frozen=True, tag=True):
    """A log entry in which a server publishes its checksum of a range of applied entries.

    Servers compare these checksums to detect diverging state. The range ends at `last_index`. `voters` is the number of
    voting servers, which determines the majority. The entry does not change the state.
    """

    last_index: int
    checksum: int
    server_id: str
    voters: int


class CoordinatesUpdate(msgspec.Struct, frozen=True, tag=True):
    """A command to update network coordinates. Nodes that are not in the catalog are skipped."""

    rows: tuple[NodeCoordinate, ...]


class PairsRecord(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A command to store the pairs that a node has observed, each with the day of its last call."""

    node: str
    calls: tuple[tuple[Pair, int], ...]


class PairsExpire(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A command to delete the pairs that had no call since `first_day`."""

    first_day: int


class RemoteClusterSet(msgspec.Struct, frozen=True, tag=True):
    """A command to store the trust bundle and the gateways of another datacenter or of a peer."""

    cluster: RemoteCluster


class RemoteClusterDelete(msgspec.Struct, frozen=True, tag=True):
    """A command to delete a remote cluster and all services that were imported from it."""

    origin: Origin


class ImportsApply(msgspec.Struct, frozen=True, tag=True):
    """A command to change services that are imported from a remote cluster. Each service has at most one change."""

    origin: Origin
    changes: tuple[ImportChange, ...]


class PeeringSet(msgspec.Struct, frozen=True, tag=True):
    """A command to store a peering if its modify index is `cas_index`, which is 0 for a new one.

    `secrets` and `cluster` replace the stored secrets and the peer's remote cluster, unless they are None.
    """

    peering: Peering
    cas_index: int
    secrets: PeeringSecrets | None = None
    cluster: RemoteCluster | None = None


class PeeringDelete(msgspec.Struct, frozen=True, tag=True):
    """A command to delete a peering and all that was imported through it, if its modify index is `cas_index`."""

    name: str
    cas_index: int


Change = (
    Register
    | Deregister
    | KvSet
    | KvDelete
    | KvLock
    | KvUnlock
    | SessionCreate
    | SessionDestroy
    | LockDelaysEnd
    | ConfigEntrySet
    | ConfigEntryDelete
    | EntriesApply
    | ReplicationSet
    | EntriesReplicate
    | IntentionUpsert
    | IntentionDelete
    | LabelCallersSet
    | PreparedQuerySet
    | PreparedQueryDelete
    | CaRootsSet
    | TombstonesReap
    | VirtualIpsBegin
    | VirtualIpsAssign
    | AutopilotSet
    | CoordinatesUpdate
    | RestoreChunk
    | FormatsBegin
    | AgentTlsSet
    | AgentKeySet
    | AdmissionsChange
    | AclSet
    | AclDelete
    | AclModeSet
    | AclBootstrap
    | AclCopy
    | IntentionDefaultSet
    | RemoteClusterSet
    | RemoteClusterDelete
    | ImportsApply
    | PeeringSet
    | PeeringDelete
    | PairsRecord
    | PairsExpire
)
Command = Change | Transaction | RestoreEnd | AuditReport


class RestoreReport(msgspec.Struct, frozen=True, kw_only=True):
    """The access that a restore has brought back, the credentials that stay deleted, and the later ones that stay."""

    returned: tuple[str, ...]
    withheld: tuple[str, ...]
    kept: tuple[str, ...] = ()


class Applied(msgspec.Struct, frozen=True, tag=True):
    """The result of a valid command that was applied at the Raft index `index`.

    `ok` is False if the command had a condition, such as check-and-set, that was not met.
    """

    index: int
    ok: bool = True
    transaction: TransactionAnswer | None = None  # set for a Transaction
    restore: RestoreReport | msgspec.UnsetType = msgspec.UNSET  # set for a RestoreEnd `with_report`


class Rejected(msgspec.Struct, frozen=True, tag=True):
    """The result of a command that every server rejected as invalid. `reason` is the error message for the caller."""

    index: int
    reason: str
    code: str = ""  # a `mesh.errors.Code`


CommandResult = Applied | Rejected

COMMAND_CODEC: Codec[Command] = Codec(Command)
RESULT_CODEC: Codec[CommandResult] = Codec(CommandResult)
