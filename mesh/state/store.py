"""The store: one server's copy of the replicated state, and the dispatch of commands to its tables."""

from collections.abc import Iterable
from typing import assert_never

from msgspec.structs import replace

from mesh.errors import Code, Refused, StorageFailed
from mesh.model.autopilot import AutopilotConfig
from mesh.model.check import CheckStatus
from mesh.model.command import (
    AclBootstrap,
    AclCopy,
    AclDelete,
    AclModeSet,
    AclSet,
    AdmissionsChange,
    AgentKeySet,
    AgentTlsSet,
    AutopilotSet,
    CaRootsSet,
    Change,
    ConfigEntryDelete,
    ConfigEntrySet,
    CoordinatesUpdate,
    Deregister,
    EntriesApply,
    EntriesReplicate,
    FormatsBegin,
    ImportsApply,
    IntentionDefaultSet,
    IntentionDelete,
    IntentionUpsert,
    KvDelete,
    KvLock,
    KvSet,
    KvUnlock,
    LabelCallersSet,
    LockDelaysEnd,
    PairsExpire,
    PairsRecord,
    PeeringDelete,
    PeeringSet,
    PreparedQueryDelete,
    PreparedQuerySet,
    Register,
    RemoteClusterDelete,
    RemoteClusterSet,
    ReplicationSet,
    RestoreChunk,
    SessionCreate,
    SessionDestroy,
    TombstonesReap,
    VirtualIpsAssign,
    VirtualIpsBegin,
)
from mesh.model.config.config_entry import CLUSTER_DEFAULTS, SERVICE_INTENTIONS, ConfigEntry
from mesh.model.config.ownership import SHARED_KEY, replicated_error, require_local, require_owner
from mesh.model.config.packed_entries import written_by
from mesh.model.formats import LEVEL, Level
from mesh.model.intentions.intention import Intention, IntentionAction
from mesh.model.remote.destinations import remote_label, split_label
from mesh.model.remote.remotes import Origin
from mesh.model.remote.replication import ReplicationState
from mesh.model.security.agent_tls import AgentTls
from mesh.model.security.ca import CaRoot
from mesh.model.session import Session
from mesh.names import fold
from mesh.state import label_callers
from mesh.state.backups.restoration import Restoration
from mesh.state.replication.change_log import ChangeLog
from mesh.state.replication.overruled_intentions import Rules, overruling_intentions
from mesh.state.replication.replicas import ReplicaTable
from mesh.state.summaries import Summaries
from mesh.state.tables.acl import AclTable
from mesh.state.tables.agent_keys import AgentKeyTable
from mesh.state.tables.catalog import Catalog
from mesh.state.tables.config import ROUTING_KINDS, ConfigTable, EntryKey
from mesh.state.tables.coordinates import CoordinateTable
from mesh.state.tables.deletions import DeletionTable, acl_key, grant_key, peering_key
from mesh.state.tables.intentions import IntentionTable, by_precedence
from mesh.state.tables.kv import KvTable
from mesh.state.tables.pairs import PairTable
from mesh.state.tables.peerings import PeeringTable
from mesh.state.tables.prepared_queries import PreparedQueryTable
from mesh.state.tables.remotes import RemoteTable
from mesh.state.tables.roots import RootsTable
from mesh.state.tables.sessions import SessionTable
from mesh.state.terminating import linked_name, possibly_relinked
from mesh.state.validation import require_config_entry, require_intention
from mesh.state.watch import AGENT_TLS, AUTOPILOT, FORMATS, INTENTION_DEFAULT, WatchKey, connect_key
lazy from mesh.state.migrations.defaults import complete_defaults, migrate_defaults, with_lower_case_keys
lazy from mesh.state.migrations.steps import migrate
lazy from mesh.state.replication.overruled_entries import overrule_entries, require_no_weaker
lazy from mesh.state.tables.admissions import AdmissionTable, first_admissions

ENTRY_CHANGES_MAX = 4096  # recent changes to keep; a secondary that missed more compares all entries
# In a secondary datacenter, these can change the primary's restrictions without changing a row of the tables.
_CHANGING_RESTRICTIONS = (EntriesReplicate, ReplicationSet, IntentionDefaultSet, FormatsBegin)


def _names_peers(entry: ConfigEntry) -> bool:
    """Return whether a service-intentions entry has a source in a cluster peer."""
    sources = entry.body.get("Sources")
    return isinstance(sources, list | tuple) and any(isinstance(one, dict) and one.get("Peer") for one in sources)


class Store:
    """The in-memory tables of the replicated state. Rows are immutable, so results stay valid after later writes."""

    def __init__(self) -> None:
        self.catalog = Catalog()
        self.kv = KvTable()
        self.sessions = SessionTable()
        self.config = ConfigTable()
        self.intentions = IntentionTable()
        self.intention_default: IntentionAction = "allow"
        self.intention_default_index = 0
        self.prepared_queries = PreparedQueryTable()
        self.coordinates = CoordinateTable()
        self.pairs = PairTable()
        self.roots = RootsTable()
        self.acl = AclTable()
        self.autopilot = AutopilotConfig()
        self.agent_tls = AgentTls()
        self.agent_keys = AgentKeyTable()
        self.admission_table: AdmissionTable | None = None  # until the first change; read `admissions`
        self.remotes = RemoteTable()
        self.peerings = PeeringTable()
        self.deletions = DeletionTable()
        self.replicas = ReplicaTable()
        self.restoration = Restoration()
        self.formats = 0  # the format level in effect; see mesh.model.formats
        self.restored_index = 0  # the index of the last restore applied here; not replicated
        self.restore_id = ""  # the unique ID of the last restore, by which secondary datacenters recognize one
        self.summaries = Summaries()  # a cache; not replicated
        self.entry_changes = ChangeLog[EntryKey](0, changes_max=ENTRY_CHANGES_MAX)  # not replicated
        self._overruling: Rules | None = None  # a cache

    @property
    def cluster_id(self) -> str:
        """The UUID in the cluster's trust domain. It is empty until the CA exists."""
        return self.roots.cluster_id

    @property
    def overruling(self) -> Rules:
        """The intentions that are in effect in place of a secondary datacenter's own, by destination and source."""
        if not self._is_restricted:
            return {}
        if self._overruling is None:
            default_allow = self.intention_default == "allow"
            self._overruling = overruling_intentions(self.intentions, self.replicas.rows, default_allow=default_allow)
        return self._overruling

    def primary_intentions(self) -> tuple[Intention, ...]:
        """Return all intentions of the primary, also the overridden ones, if they restrict this datacenter's."""
        replicas = self.replicas.rows.values() if self._is_restricted else ()
        return by_precedence(replace(rule, is_replicated=True) for replica in replicas for rule in replica.intentions)

    def signing_root(self) -> CaRoot | None:
        """Return the active root of the service CA with its private key, or None if there is no CA."""
        return self.roots.active() if self.roots.rows else None

    def apply(self, index: int, command: Change, changed: set[WatchKey]) -> bool:
        """Apply a Raft command, and add the watch keys of everything that it changes to the set `changed`.

        Return False if the command has a condition, such as check-and-set, that is not met, and True otherwise. Raises
        Refused, without changing anything, if the command is invalid in this state.
        """
        if self.restoration.size:
            self.restoration.expire(index)
        self.intentions.withdrawn.clear()
        overruling = self.overruling
        ok = self._apply(index, command, changed)
        if isinstance(command, Register | Deregister | SessionCreate | SessionDestroy):
            while self.sessions.rows and (orphans := self.sessions.orphans(self.catalog, changed)):
                for session in orphans:  # ending one can fail a session check that another depends on
                    self._end_session(session, index, changed)
        if self.coordinates.rows and isinstance(command, Register | Deregister):  # a node may be renamed
            self.coordinates.retain(self.catalog.nodes, index, changed)
        if index in (self.config.index, self.intentions.index):
            self._entries_changed(index, changed, is_local=not isinstance(command, EntriesReplicate))
            if self.formats >= Level.WITHDRAWN_PAIRS:
                self.pairs.withdraw(sorted(self.intentions.withdrawn))
        if self._is_restricted and (
            index in (self.config.index, self.intentions.index) or isinstance(command, _CHANGING_RESTRICTIONS)
        ):
            self._overrule(overruling, index, changed)
        if self.catalog.virtual_ips.network:
            self._settle_virtual_ips(index, changed)
        return ok

    def _overrule(self, before: Rules, index: int, changed: set[WatchKey]) -> None:
        """Put the primary's restrictions into effect over the local entries and intentions."""
        if not self.replicas.pending:
            overrule_entries(self.config, self.replicas, index, changed)
        self._overruling = None
        after = self.overruling
        keys = (key for key in before.keys() | after.keys() if before.get(key) != after.get(key))
        self.intentions.notify(keys, index, changed)

    def _entries_changed(self, index: int, changed: set[WatchKey], *, is_local: bool) -> None:
        """Record the changed entries for the secondaries, and restore the primary's where an override was deleted."""
        keys = sorted((key[1], key[2]) for key in changed if key[0] == "config")
        for key in keys:
            self.entry_changes.add(index, key)
        if is_local and self.replicas.state.is_enabled:
            self.replicas.merge(keys, self.config, self.intentions, index, changed, yields=self._yields)
        if is_local and CLUSTER_DEFAULTS in keys and self.formats >= Level.ONE_SET_OF_DEFAULTS:
            complete_defaults(self, index, changed)

    def _apply(self, index: int, command: Change, changed: set[WatchKey]) -> bool:
        match command:
            case Register():
                self.catalog.register(command, index, changed)
            case Deregister():
                self.catalog.deregister(command, index, changed)
            case KvSet():
                return self.kv.put(command, index, changed)
            case KvDelete():
                return self.kv.delete(command, index, changed)
            case KvLock():
                self._require_session(command.session)
                return self.kv.lock(command, index, changed)
            case KvUnlock():
                if not command.session:
                    raise Refused("missing session")
                return self.kv.unlock(command, index, changed)
            case SessionCreate():
                self.sessions.create(command.session, self.catalog, index, changed)
                self._update_session_checks(command.session, "passing", "in force", index, changed)
            case SessionDestroy():
                session = self.sessions.rows.get(command.session_id)
                if session is not None:
                    self._end_session(session, index, changed)
            case LockDelaysEnd():
                for key, began in command.delays:
                    self.kv.end_lock_delay(key, began)
            case ConfigEntrySet(entry):
                self._require_owner("", entry.kind, entry.name, entry)
                self.require_no_weaker((entry,))
                return self._set_config_entry(command, index, changed)
            case ConfigEntryDelete(kind, name):
                self._require_owner("", kind, name)
                if self.config.overruled.pop((kind, fold(name)), None):
                    return True
                require_local(self._entry_header(kind, name))
                return self._delete_config_entry(command, index, changed)
            case EntriesApply():
                return self._apply_entries(command, index, changed)
            case ReplicationSet() | EntriesReplicate():
                return self._replicate(command, index, changed)
            case IntentionUpsert():
                self._upsert_intention(command, index, changed)
            case IntentionDelete():
                self._delete_intention(command, index, changed)
            case LabelCallersSet():
                self._set_label_callers(command, index, changed)
            case IntentionDefaultSet(policy):
                self.intention_default, self.intention_default_index = policy, index
                changed.add(INTENTION_DEFAULT)
            case PreparedQuerySet(query, must_exist):
                if query.session:
                    self._require_session(query.session)
                self.prepared_queries.put(query, index, changed, must_exist=must_exist)
            case PreparedQueryDelete(query_id):
                self.prepared_queries.delete(query_id, index, changed)
            case CaRootsSet():
                return self.roots.put(command, index, changed)
            case TombstonesReap():
                self.kv.reap(command.index)
            case VirtualIpsBegin():
                self._begin_virtual_ips(command, index, changed)
            case VirtualIpsAssign():
                return self.catalog.virtual_ips.assign(command, index, changed)
            case AutopilotSet(config, cas_index):
                return self._set_autopilot(config, cas_index, index, changed)
            case AgentTlsSet() | AdmissionsChange() | AgentKeySet():
                return self._change_membership(command, index, changed)
            case CoordinatesUpdate(rows):
                self.coordinates.update(rows, self.catalog.nodes, index, changed)
            case PairsRecord():
                self.pairs.record(command.node, command.calls)
            case PairsExpire():
                self.pairs.expire(command.first_day)
            case RestoreChunk():
                self.restoration.take(command, index)
            case AclSet() | AclDelete() | AclModeSet() | AclBootstrap() | AclCopy():
                return self._change_acl(command, index, changed)
            case RemoteClusterSet() | RemoteClusterDelete() | ImportsApply():
                self.remotes.apply(command, index, changed)
            case PeeringSet() | PeeringDelete():
                return self._change_peering(command, index, changed)
            case FormatsBegin(level):
                self._begin_formats(level, index, changed)
            case _:
                assert_never(command)
        return True

    def _record_deletions(self, keys: Iterable[str]) -> None:
        if self.formats >= Level.EXACT_RESTORES:
            self.deletions.record(keys)

    def _change_acl(
        self, command: AclSet | AclDelete | AclModeSet | AclBootstrap | AclCopy, index: int, changed: set[WatchKey]
    ) -> bool:
        ok = self.acl.apply(command, index, changed)
        self._record_deletions(map(acl_key, self.acl.deleted))
        return ok

    def _change_peering(self, command: PeeringSet | PeeringDelete, index: int, changed: set[WatchKey]) -> bool:
        name = command.name if isinstance(command, PeeringDelete) else command.peering.name
        former = self.peerings.rows.get(name)
        ok = self.peerings.apply(command, self.remotes, index, changed)
        now = self.peerings.rows.get(name)
        if former and (now is None or now.has_ended or now.peering_id != former.peering_id):
            self._record_deletions([peering_key(former)])
        return ok

    def _require_session(self, session: str) -> None:
        if session not in self.sessions.rows:
            raise Refused(
                f'invalid session "{session}"' if session else "missing session",
                code=Code.INVALID_SESSION if session else Code.OTHER,
            )

    def replace(self, other: Store) -> None:
        """Install a snapshot by taking over the tables of `other`, which must not be used afterwards."""
        self.catalog = other.catalog
        self.kv = other.kv
        self.sessions = other.sessions
        self.config = other.config
        self.intentions = other.intentions
        self.intention_default = other.intention_default
        self.intention_default_index = other.intention_default_index
        self.prepared_queries = other.prepared_queries
        self.coordinates = other.coordinates
        self.pairs = other.pairs
        self.roots = other.roots
        self.acl = other.acl
        self.autopilot = other.autopilot
        self.agent_tls = other.agent_tls
        self.agent_keys = other.agent_keys
        self.admission_table = other.admission_table
        self.remotes = other.remotes
        self.peerings = other.peerings
        self.deletions = other.deletions
        self.replicas = other.replicas
        self.entry_changes = other.entry_changes
        self.restoration = other.restoration
        self.formats = other.formats
        self.restore_id = other.restore_id
        self._overruling = None

    def keep_replicas(self, current: ReplicaTable, index: int) -> None:
        """Carry replication over into this restored backup, which must not lift the primary's later denies."""
        if current.state.mode == "on" and (current.rows or current.state.primary.cluster_id):
            keys = (self.replicas.rows.keys() | self.replicas.pending | current.rows.keys()) - current.pending
            changed: set[WatchKey] = set()
            self.replicas = current
            current.merge(keys, self.config, self.intentions, index, changed, yields=self._yields)
            if self._is_restricted and not current.pending:
                overrule_entries(self.config, current, index, changed)
            if self.catalog.virtual_ips.network:
                self._settle_virtual_ips(index, changed)
        elif not self.replicas.state.is_enabled and current.state.set_index:
            self.replicas.state = current.state

    def _replicate(self, command: ReplicationSet | EntriesReplicate, index: int, changed: set[WatchKey]) -> bool:
        if isinstance(command, ReplicationSet) and not ReplicationState(command.mode).is_enabled:
            self.intentions.adopt_overruling(self.overruling.values(), index, changed)
            self._overruling = None
        ok = self.replicas.apply(command, self.config, self.intentions, index, changed, yields=self._yields)
        if self.replicas.state.denies_by_default and self.intention_default != "deny":
            self._apply(index, IntentionDefaultSet("deny"), changed)
        if not self.replicas.state.is_enabled and self.formats >= Level.ONE_SET_OF_DEFAULTS:
            migrate_defaults(self, index, changed)  # the former primary may not have migrated its entries
        return ok

    def _begin_virtual_ips(self, command: VirtualIpsBegin, index: int, changed: set[WatchKey]) -> None:
        self.catalog.begin_virtual_ips(command.network, index, changed)
        for kind, name in sorted(self.config.rows):
            if kind in ROUTING_KINDS:
                self._settle_virtual_ip(name, index, changed)
        for origin in sorted(one for one in self.remotes.services if one.peer):
            for name in sorted(self.remotes.services[origin]):
                self._settle_peer_ip(origin, name, index, changed)

    def _begin_formats(self, level: int, index: int, changed: set[WatchKey]) -> None:
        if level > LEVEL:
            # This version would drop unknown data and diverge from the other servers, so it must stop.
            raise StorageFailed(
                f"the cluster's log has entries of format level {level}, but this version of mesh supports only "
                f"level {LEVEL}: run the newer version that wrote this server's data directory"
            )
        if level > self.formats:
            migrate(self, self.formats, level, index, changed)
            self.formats = level
            changed.add(FORMATS)

    def _end_session(self, session: Session, index: int, changed: set[WatchKey]) -> None:
        self.sessions.remove(session, index, changed)
        self._update_session_checks(session, "critical", "is invalid", index, changed)
        self.kv.end_session(session, index, changed)
        self.prepared_queries.end_session(session.session_id, index, changed)

    def _update_session_checks(
        self, session: Session, status: CheckStatus, word: str, index: int, changed: set[WatchKey]
    ) -> None:
        """Set the status of the health checks that track this session by name, after it was created or has ended.

        The output of each check becomes `Session '<ID>' <word>`.
        """
        node = fold(session.node)
        for check in self.catalog.checks_following(node, session.name):
            output = f"Session '{session.session_id}' {word}"
            self.catalog.put_check(node, replace(check, status=status, output=output), index, changed)

    def _settle_virtual_ips(self, index: int, changed: set[WatchKey]) -> None:
        """Assign or release virtual IPs after deregistrations and config entry changes."""
        for key in sorted(changed):
            if key[0] == "connect":
                self._settle_virtual_ip(key[1], index, changed)
            elif key[0] == "config" and key[1] in ROUTING_KINDS:
                self._settle_virtual_ip(key[2], index, changed)
            elif key[0] == "imported" and key[2]:
                self._settle_peer_ip(Origin(peer=key[2]), key[3], index, changed)
        if self.formats >= Level.LINKED_VIRTUAL_IPS:
            for name in sorted(possibly_relinked(self.catalog, self.config, changed)):
                self._settle_virtual_ip(name, index, changed)
        if self.formats >= Level.ONE_SET_OF_DEFAULTS and self.catalog.indexes.services == index:
            self.catalog.settle_tags(sorted(key[1] for key in changed if key[0] == "connect"), index, changed)

    def _settle_peer_ip(self, origin: Origin, name: str, index: int, changed: set[WatchKey]) -> None:
        """Give a peer's service a virtual IP under its label while the peer exports it."""
        if self.remotes.imported(origin, name)[0] is None:
            self.catalog.virtual_ips.depart(remote_label(name, origin), index, changed)
        else:
            self.catalog.virtual_ips.arrive(remote_label(name, origin), index, changed)

    def _settle_virtual_ip(self, service: str, index: int, changed: set[WatchKey]) -> None:
        if connect_key(service) in self.catalog.indexes.of_group or self._is_imported(service):
            return
        name = self.config.routed_name(service)
        if not name and self.formats >= Level.LINKED_VIRTUAL_IPS:
            name = linked_name(self.catalog, self.config, service)
        if name:
            self.catalog.virtual_ips.arrive(name, index, changed)
        else:
            self.catalog.virtual_ips.depart(service, index, changed)

    def _is_imported(self, label: str) -> bool:
        name, origin = split_label(label)
        return bool(origin.peer) and self.remotes.imported(origin, name)[0] is not None

    def _set_autopilot(
        self, config: AutopilotConfig, cas_index: int | None, index: int, changed: set[WatchKey]
    ) -> bool:
        if cas_index is not None and cas_index != self.autopilot.modify_index:
            return False
        self.autopilot = replace(config, create_index=self.autopilot.create_index or index, modify_index=index)
        changed.add(AUTOPILOT)
        return True

    def _change_membership(
        self, command: AgentTlsSet | AdmissionsChange | AgentKeySet, index: int, changed: set[WatchKey]
    ) -> bool:
        match command:
            case AgentTlsSet():
                return self._set_agent_tls(command, index, changed)
            case AdmissionsChange():
                return self._change_admissions(command, index)
            case AgentKeySet():
                self.agent_keys.set(command)
                return True

    def _set_agent_tls(self, command: AgentTlsSet, index: int, changed: set[WatchKey]) -> bool:
        former = self.agent_tls
        if command.cas_index != former.modify_index:
            return False
        self.agent_tls = replace(command.value, create_index=former.create_index or index, modify_index=index)
        changed.add(AGENT_TLS)
        return True

    @property
    def admissions(self) -> AdmissionTable:
        """The admission list."""
        return self.admission_table or first_admissions(self.agent_tls)

    def _change_admissions(self, command: AdmissionsChange, index: int) -> bool:
        table, state = self.admissions, self.agent_tls
        if command.cas_index != table.index:
            return False
        table.apply(command, index)
        if self.admission_table is None:
            admission = replace(state.admission, approvals=(), open_until_s=0.0)
            self.admission_table, self.agent_tls = table, replace(state, join_tokens=(), admission=admission)
        return True

    def _apply_entries(self, command: EntriesApply, index: int, changed: set[WatchKey]) -> bool:
        """Write and delete several config entries atomically. Return False if check-and-set fails.

        Intentions are validated before any write, so that an invalid entry raises Refused without changing anything.
        """
        written = written_by(command)
        keys = (*((entry.kind, entry.name) for entry in written), *command.deleted)
        if command.cas_index is not None and any(self._entry_index(*key) != command.cas_index for key in keys):
            return False
        for entry in written:
            record = self.intentions.entries.get(fold(entry.name)) if entry.kind == SERVICE_INTENTIONS else None
            if record is not None and not record.is_override and self._shares_intentions and SHARED_KEY in entry.meta:
                require_owner(command.owner, None, entry)  # the destination has only single intentions
            else:
                self._require_owner(command.owner, entry.kind, entry.name, entry)
        self.require_no_weaker(written)
        overruled = {(kind, fold(name)) for kind, name in command.deleted} & self.config.overruled.keys()
        deleted = [(kind, name) for kind, name in command.deleted if (kind, fold(name)) not in overruled]
        for kind, name in deleted:
            self._require_owner(command.owner, kind, name)
            require_local(self._entry_header(kind, name))
        rules = [entry for entry in written if entry.kind == SERVICE_INTENTIONS]
        for entry in rules:
            self._require_known_peers(entry)
            require_config_entry(entry, tokens=self.formats >= Level.INTENTION_JWTS)
        self.config.put_all(
            [self._respelled(entry) for entry in written if entry.kind != SERVICE_INTENTIONS],
            [key for key in deleted if key[0] != SERVICE_INTENTIONS],
            index,
            changed,
        )
        for key in overruled:
            del self.config.overruled[key]
        is_manifest = not command.owner and self.formats >= Level.LABEL_CALLERS
        for kind, name in command.deleted:
            if kind == SERVICE_INTENTIONS:
                self.intentions.delete_entry(name, None, index, changed, is_manifest=is_manifest)
        for entry in rules:
            self._set_config_entry(ConfigEntrySet(entry, at_s=command.at_s), index, changed, is_manifest=is_manifest)
        return True

    def _require_owner(self, writer: str, kind: str, name: str, written: ConfigEntry | None = None) -> None:
        """Raise Refused if an entry has another owner than `writer`."""
        if self.formats >= Level.ENTRY_OWNERS:
            require_owner(writer, self._entry_header(kind, name), written)

    def require_no_weaker(self, entries: Iterable[ConfigEntry]) -> None:
        """Raise Refused if one of these local entries would lift a restriction of the primary datacenter."""
        if self._is_restricted:
            require_no_weaker(entries, self.config, self.replicas)

    @property
    def _is_restricted(self) -> bool:
        """True in a secondary datacenter in which the primary's restrictions win."""
        return self.replicas.state.is_enabled and self.formats >= Level.ONE_SET_OF_DEFAULTS

    @property
    def _yields(self) -> bool:
        return self.formats >= Level.AUTOMATIC_INTENTIONS_YIELD

    @property
    def _shares_intentions(self) -> bool:
        return self.formats >= Level.SHARED_INTENTIONS

    def _entry_header(self, kind: str, name: str) -> ConfigEntry | None:
        return self.intentions.entry_header(name) if kind == SERVICE_INTENTIONS else self.config.get(kind, name)

    def _upsert_intention(self, command: IntentionUpsert, index: int, changed: set[WatchKey]) -> None:
        entry = self.intentions.entries.get(fold(command.intention.destination))
        if not (shares := self._shares_intentions and entry is not None and SHARED_KEY in entry.meta):
            self._require_owner("", SERVICE_INTENTIONS, command.intention.destination)
        self.replicas.require_source_kept(command.intention)
        tokens = self.formats >= Level.INTENTION_JWTS
        renames = self.formats >= Level.INTENTION_RENAMES
        self.intentions.upsert(command.intention, index, changed, tokens=tokens, renames=renames, shares=shares)
        if (key := grant_key(command.intention.source, command.intention.destination)) in self.deletions.rows:
            self.deletions.rows[key] = False  # the user was added again

    def _delete_intention(self, command: IntentionDelete, index: int, changed: set[WatchKey]) -> None:
        entry = self.intentions.entries.get(fold(command.destination))
        if entry is None or fold(command.source) not in entry.shared:
            self._require_owner("", SERVICE_INTENTIONS, command.destination)
        stored = self.intentions.get(command.source, command.destination)
        stored = stored or self.overruling.get((fold(command.destination), fold(command.source)))
        if stored is not None and stored.is_replicated:
            raise replicated_error(f"the intention {stored.source} => {stored.destination}")
        self.intentions.delete(command.source, command.destination, index, changed)
        if command.removes_user:
            self._record_deletions([grant_key(command.source, command.destination)])

    def _set_label_callers(self, command: LabelCallersSet, index: int, changed: set[WatchKey]) -> None:
        table, service = self.intentions, fold(command.service)
        created = label_callers.new_intentions(table, command, self.formats)
        for rule in created:
            require_intention(rule)
        for rule in created:  # an entry's owner rejects the first one, or none
            self._upsert_intention(IntentionUpsert(rule), index, changed)
        for caller in label_callers.unlisted_callers(table, self.catalog, command):
            table.delete(caller, service, index, changed)
        lists = label_callers.new_lists(table, self.config, command, self.formats)
        table.set_label_callers(service, lists, index, changed)

    def _respelled(self, entry: ConfigEntry) -> ConfigEntry:
        """Return an entry as it is stored. An old log may have keys in the letter case of their file."""
        return with_lower_case_keys(entry) if self.formats >= Level.ONE_SET_OF_DEFAULTS else entry

    def _require_known_peers(self, entry: ConfigEntry) -> None:
        if self.formats < Level.PEER_INTENTIONS and _names_peers(entry):
            raise Refused("Sources: Peer is not supported until all servers are upgraded")

    def _entry_index(self, kind: str, name: str) -> int:
        """Return a config entry's modify index, or 0 if it does not exist."""
        entry = self._entry_header(kind, name)
        return 0 if entry is None else entry.modify_index

    def _set_config_entry(
        self, command: ConfigEntrySet, index: int, changed: set[WatchKey], *, is_manifest: bool = False
    ) -> bool:
        entry = command.entry
        if entry.kind != SERVICE_INTENTIONS:
            return self.config.put(self._respelled(entry), command.cas_index, index, changed)
        if not entry.name:
            raise Refused("Name is required")
        self._require_known_peers(entry)
        return self.intentions.set_entry(
            entry,
            command.cas_index,
            command.at_s,
            index,
            changed,
            is_ordered=self.formats >= Level.ORDERED_INTENTIONS,
            tokens=self.formats >= Level.INTENTION_JWTS,
            shares=self._shares_intentions,
            is_manifest=is_manifest,
        )

    def _delete_config_entry(self, command: ConfigEntryDelete, index: int, changed: set[WatchKey]) -> bool:
        if command.kind == SERVICE_INTENTIONS:
            return self.intentions.delete_entry(command.name, command.cas_index, index, changed)
        return self.config.delete(command.kind, command.name, command.cas_index, index, changed)
