"""The sections of a snapshot. `mesh.state.snapshot` writes and reads them."""

import msgspec

from mesh.model.autopilot import AutopilotConfig
from mesh.model.catalog import Node, Service, VirtualIp
from mesh.model.check import Check, ServiceHealth
from mesh.model.config.config_entry import ConfigEntry
from mesh.model.coordinate import NodeCoordinate
from mesh.model.intentions.intention import Intention, IntentionAction
from mesh.model.intentions.pairs import PairRow
from mesh.model.kv import KvEntry
from mesh.model.prepared_query import PreparedQuery
from mesh.model.remote.peering import Peering, PeeringSecrets
from mesh.model.remote.remotes import ImportedService, RemoteCluster
from mesh.model.remote.replication import Replica, ReplicationState
from mesh.model.security.acl import AclMode, AclRow, AclSource
from mesh.model.security.admissions import AdmissionEntry
from mesh.model.security.agent_tls import AgentKey, AgentTls
from mesh.model.security.ca import CaConfig, CaRoot
from mesh.model.session import LockDelay, Session
from mesh.state.tables.intentions import IntentionEntry
from mesh.state.watch import WatchKey


class Header(msgspec.Struct, frozen=True, tag=True):
    """The first section of a snapshot: each table's last Raft index, and cluster-wide settings such as autopilot."""

    nodes: int
    services: int
    checks: int
    extinction: int
    kv: int
    config: int
    config_kinds: dict[str, int]
    intentions: int
    roots: int
    cluster_id: str
    virtual_ips: int = 0
    virtual_network: str = ""
    virtual_ip_last: int = 0
    autopilot: AutopilotConfig = AutopilotConfig()
    sessions: int = 0
    session_extinction: int = 0
    prepared_queries: int = 0
    coordinates: int = 0
    ca_config: CaConfig = CaConfig()
    formats: int = 0
    acl: int = 0
    acl_mode: AclMode = AclMode()
    acl_bootstrap: int = 0
    acl_rights: int = 0
    acl_told: int = -1  # the last replicable ACL change; -1 if the snapshot does not record it
    acl_source: AclSource = AclSource()
    intention_default: IntentionAction = "allow"
    intention_default_index: int = 0
    remote_clusters: int = 0
    imports: int = 0
    peerings: int = 0
    restore_id: str = ""


class NodeRows(msgspec.Struct, frozen=True, tag=True):
    """A snapshot section with catalog nodes.

    Each node comes with two Raft indexes: the last change to the node or its services, and the last to its checks.
    """

    rows: tuple[tuple[Node, int, int], ...]


class ServiceRows(msgspec.Struct, frozen=True, tag=True):
    rows: tuple[tuple[str, Service], ...]  # with the case-folded node name


class CheckRows(msgspec.Struct, frozen=True, tag=True):
    rows: tuple[Check, ...]


class GroupRows(msgspec.Struct, frozen=True, tag=True):
    rows: tuple[tuple[WatchKey, int], ...]


class KvRows(msgspec.Struct, frozen=True, tag=True):
    rows: tuple[KvEntry, ...]


class TombstoneRows(msgspec.Struct, frozen=True, tag=True):
    rows: tuple[tuple[str, int], ...]


class ConfigRows(msgspec.Struct, frozen=True, tag=True):
    rows: tuple[ConfigEntry, ...]


class IntentionRows(msgspec.Struct, frozen=True, tag=True):
    rows: tuple[Intention, ...]


class IntentionEntryRows(msgspec.Struct, frozen=True, tag=True):
    rows: tuple[tuple[str, IntentionEntry], ...]


class ReplicaRows(msgspec.Struct, frozen=True, tag=True):
    """A snapshot section with the primary datacenter's entries."""

    rows: tuple[Replica, ...]


class ReplicationRows(msgspec.Struct, frozen=True, tag=True):
    """A snapshot section with the state of replication, the keys of an incomplete batch, and overruled entries."""

    rows: tuple[ReplicationState, ...]
    pending: tuple[tuple[str, str], ...] = ()
    overruled: tuple[ConfigEntry, ...] = ()


class RootRows(msgspec.Struct, frozen=True, tag=True):
    rows: tuple[CaRoot, ...]


class VirtualIpRows(msgspec.Struct, frozen=True, tag=True):
    rows: tuple[VirtualIp, ...]
    departed: tuple[str, ...] = ()


class SessionRows(msgspec.Struct, frozen=True, tag=True):
    rows: tuple[Session, ...]


class SessionNodeRows(msgspec.Struct, frozen=True, tag=True):
    """A snapshot section with the Raft index of each node's last session change, by case-folded node name."""

    rows: tuple[tuple[str, int], ...]


class PreparedQueryRows(msgspec.Struct, frozen=True, tag=True):
    rows: tuple[PreparedQuery, ...]


class CoordinateRows(msgspec.Struct, frozen=True, tag=True):
    rows: tuple[NodeCoordinate, ...]


class LockDelayRows(msgspec.Struct, frozen=True, tag=True):
    rows: tuple[LockDelay, ...]


class AclRows(msgspec.Struct, frozen=True, tag=True):
    """A snapshot section with ACL objects. If `are_copies` is true, they came from another datacenter."""

    rows: tuple[AclRow, ...]
    are_copies: bool = False


class RestorationRows(msgspec.Struct, frozen=True, tag=True):
    """A snapshot section with the chunks of a backup that was being restored when the snapshot was taken."""

    rows: tuple[bytes, ...]
    restore_id: str
    last_index: int


class AgentTlsRows(msgspec.Struct, frozen=True, tag=True):
    """A snapshot section with the agent CA, including its private key. Backups omit this section."""

    rows: tuple[AgentTls, ...]


class AgentKeyRows(msgspec.Struct, frozen=True, tag=True):
    """A snapshot section with the public key of each node's latest agent certificate. Backups omit this section."""

    rows: tuple[AgentKey, ...]


class AdmissionRows(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A snapshot section with entries of the admission list, and the list's index. Backups omit this section."""

    rows: tuple[AdmissionEntry, ...]
    index: int


class SealedRows(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A section of backups with the encrypted `mesh.state.backups.sealed.Membership`. It is no part of the state."""

    rows: tuple[bytes, ...]


class RemoteClusterRows(msgspec.Struct, frozen=True, tag=True):
    rows: tuple[RemoteCluster, ...]


class ImportRows(msgspec.Struct, frozen=True, tag=True):
    """A snapshot section with imported services and their instances. A large service is in several rows."""

    rows: tuple[tuple[ImportedService, tuple[ServiceHealth, ...]], ...]


class PeeringRows(msgspec.Struct, frozen=True, tag=True):
    rows: tuple[tuple[Peering, PeeringSecrets], ...]


class LabelCallerRows(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    rows: tuple[tuple[str, dict[str, tuple[str, ...]]], ...]


class PairRows(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    rows: tuple[PairRow, ...]


class WithdrawnPairRows(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    rows: tuple[tuple[str, str], ...]


class DeletionRows(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A snapshot section with `mesh.state.tables.deletions`."""

    rows: tuple[tuple[str, bool], ...]
    gaps: int


class End(msgspec.Struct, frozen=True, tag=True):
    frames: int
    digest: bytes


Frame = (
    Header
    | NodeRows
    | ServiceRows
    | CheckRows
    | GroupRows
    | KvRows
    | TombstoneRows
    | ConfigRows
    | IntentionRows
    | IntentionEntryRows
    | ReplicaRows
    | ReplicationRows
    | RootRows
    | VirtualIpRows
    | SessionRows
    | SessionNodeRows
    | LockDelayRows
    | PreparedQueryRows
    | CoordinateRows
    | RestorationRows
    | AgentTlsRows
    | AgentKeyRows
    | AdmissionRows
    | SealedRows
    | AclRows
    | RemoteClusterRows
    | ImportRows
    | PeeringRows
    | PairRows
    | LabelCallerRows
    | WithdrawnPairRows
    | DeletionRows
    | End
)
