"""The snapshot format of the replicated state.

A snapshot starts with a magic string and a version, followed by frames. A frame is a 4-byte big-endian length and one
msgpack value, usually a batch of rows from one table. The first frame is a header. The last has a frame count and a
digest that detect truncation and corruption. Rows are in insertion order, which depends only on the log and survives a
restore.

The version increases with the cluster's format level (`mesh.model.formats`), so an older release rejects a snapshot
instead of dropping parts of it.
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator
from itertools import islice

import msgspec
from msgspec.structs import replace

from mesh.errors import ProtocolError, Refused
from mesh.model.config.config_entry import ConfigEntry
from mesh.model.formats import LEVEL
from mesh.model.intentions.intention import Intention
from mesh.model.kv import KvEntry
from mesh.model.remote.remotes import ImportedService
from mesh.model.remote.replication import Replica
from mesh.model.security.acl import key_of
from mesh.model.session import LockDelay
from mesh.names import fold
from mesh.state.replication.acl_copies import RecentChanges
from mesh.state.snapshot_sections import (
    AclRows,
    AdmissionRows,
    AgentKeyRows,
    AgentTlsRows,
    CheckRows,
    ConfigRows,
    CoordinateRows,
    DeletionRows,
    End,
    Frame,
    GroupRows,
    Header,
    ImportRows,
    IntentionEntryRows,
    IntentionRows,
    KvRows,
    LabelCallerRows,
    LockDelayRows,
    NodeRows,
    PairRows,
    PeeringRows,
    PreparedQueryRows,
    RemoteClusterRows,
    ReplicaRows,
    ReplicationRows,
    RestorationRows,
    RootRows,
    SealedRows,
    ServiceRows,
    SessionNodeRows,
    SessionRows,
    TombstoneRows,
    VirtualIpRows,
    WithdrawnPairRows,
)
from mesh.state.store import Store
from mesh.state.tables.admissions import AdmissionTable
from mesh.state.tables.intentions import IntentionEntry, IntentionTable, pair_key
from mesh.state.tables.kv import KvTable
from mesh.wire import WIRE_BYTES_MAX, Codec

MAGIC = b"mesh state "
VERSION = 1  # at format level 0
_PREAMBLE_BYTES = len(MAGIC) + 2
_LENGTH_BYTES = 4
_ROWS_PER_FRAME = 256  # about 100 KiB of catalog rows: small enough for one turn of a worker thread
_FRAME_BYTES = 256 * 1024


_CODEC: Codec[Frame] = Codec(Frame)


def capture(
    store: Store, *, as_backup: bool = False, sealed: Callable[[], bytes | tuple[bytes, ...]] | None = None
) -> Callable[[], Iterable[bytes]]:
    """Take a snapshot of the store, and return a function that yields its encoded bytes in chunks.

    The function may run on any thread, and later writes do not affect it. If `as_backup` is true, the agent CA is
    omitted, so that a stolen backup cannot be used to become a server. `sealed` returns it in encrypted form. Taking
    the snapshot makes shallow copies of the tables, which takes a few milliseconds for 100,000 rows.
    """
    catalog, indexes = store.catalog, store.catalog.indexes
    header = _header(store)
    nodes, services, checks = catalog.nodes.copy(), catalog.services.copy(), catalog.checks.copy()
    of_node, of_node_checks = indexes.of_node.copy(), indexes.of_node_checks.copy()
    of_group = indexes.of_group.copy()
    kv, tombstones, config = store.kv.rows.copy(), store.kv.tombstones.copy(), store.config.snapshot_rows()
    intentions, entries = store.intentions.rows.copy(), store.intentions.entries.copy()
    replicas, replication = store.replicas.rows.copy(), store.replicas.state
    pending = tuple(sorted(store.replicas.pending))
    overruled = tuple(entry for _, entry in sorted(store.config.overruled.items()))
    roots = store.roots.rows
    virtual_ips, departed = catalog.virtual_ips.rows.copy(), catalog.virtual_ips.departed.copy()
    sessions, session_nodes = store.sessions.rows.copy(), store.sessions.of_node.copy()
    lock_delays, prepared_queries = store.kv.lock_delays.copy(), store.prepared_queries.rows.copy()
    label_callers = store.intentions.label_callers.copy()
    coordinates, pairs = store.coordinates.rows.copy(), store.pairs.rows.copy()
    withdrawn = store.pairs.withdrawn()
    agent_tls = None if as_backup or not store.agent_tls.modify_index else store.agent_tls
    agent_keys = () if as_backup else tuple(store.agent_keys.rows.values())
    admissions = None if as_backup else store.admission_table
    admitted, admissions_index = (admissions.all(), admissions.index) if admissions else ((), 0)
    acl, acl_copies = store.acl.rows.copy(), store.acl.copies.copy()
    remote_clusters = tuple(store.remotes.clusters.values())
    imports = [row for services in store.remotes.services.values() for row in services.values()]
    peerings = [(row, store.peerings.secrets[name]) for name, row in store.peerings.rows.items()]
    deletions = DeletionRows(rows=tuple(store.deletions.rows.items()), gaps=store.deletions.gaps)
    restoration = store.restoration
    pieces, restore_id, piece_index = tuple(restoration.chunks), restoration.restore_id, restoration.last_index

    def captured() -> Iterator[Frame]:
        yield header
        yield from map(NodeRows, _batches((nodes[key], of_node[key], of_node_checks[key]) for key in nodes))
        yield from map(ServiceRows, _batches((key[0], row) for key, row in services.items()))
        yield from map(CheckRows, _batches(checks.values()))
        yield from map(GroupRows, _batches(of_group.items()))
        yield from map(KvRows, _sized_batches(kv.values(), _kv_size))
        yield from map(TombstoneRows, _batches(tombstones.items()))
        yield from map(ConfigRows, _sized_batches(config.values(), _entry_size))
        yield from map(IntentionRows, _batches(intentions.values()))
        yield from map(IntentionEntryRows, _batches(entries.items()))
        yield from map(ReplicaRows, _sized_batches(replicas.values(), _replica_size))
        if replication.set_index:
            yield ReplicationRows((replication,), pending, overruled)
        if roots:
            yield RootRows(roots)
        yield from map(VirtualIpRows, _batches(virtual_ips.values()))
        yield from (VirtualIpRows((), names) for names in _batches(departed))
        yield from map(SessionRows, _batches(sessions.values()))
        yield from map(SessionNodeRows, _batches(session_nodes.items()))
        yield from map(LockDelayRows, _batches(lock_delays.values()))
        yield from map(PreparedQueryRows, _batches(prepared_queries.values()))
        yield from map(CoordinateRows, _batches(coordinates.values()))
        if agent_tls is not None:
            yield AgentTlsRows((agent_tls,))
        yield from map(AgentKeyRows, _batches(agent_keys))
        if admissions:  # an empty list differs from the first one
            yield from (AdmissionRows(rows=rows, index=admissions_index) for rows in list(_batches(admitted)) or [()])
        if sealed is not None:
            encrypted = sealed()
            yield SealedRows(rows=(encrypted,) if isinstance(encrypted, bytes) else encrypted)
        yield from map(AclRows, _batches(row for key, row in acl.items() if key not in acl_copies))
        copies = (row for key, row in acl.items() if key in acl_copies)
        yield from (AclRows(rows, are_copies=True) for rows in _batches(copies))
        yield from (RemoteClusterRows((cluster,)) for cluster in remote_clusters)
        parts = ((one, rows) for one, instances in imports for rows in list(_batches(instances.values())) or [()])
        yield from map(ImportRows, _sized_batches(parts, lambda part: 1024 * (1 + len(part[1]))))
        yield from map(PeeringRows, _batches(peerings))
        yield from (LabelCallerRows(rows=rows) for rows in _batches(label_callers.items()))
        yield from (PairRows(rows=rows) for rows in _batches(pairs.items()))
        yield from (WithdrawnPairRows(rows=rows) for rows in _batches(withdrawn))
        if deletions.rows or deletions.gaps:
            yield deletions
        yield from (RestorationRows((piece,), restore_id, piece_index) for piece in pieces)

    return lambda: _encode_frames(captured(), VERSION + header.formats)


def _header(store: Store) -> Header:
    catalog, indexes = store.catalog, store.catalog.indexes
    return Header(
        nodes=indexes.nodes,
        services=indexes.services,
        checks=indexes.checks,
        extinction=indexes.extinction,
        kv=store.kv.index,
        config=store.config.index,
        config_kinds=dict(store.config.kind_index),
        intentions=store.intentions.index,
        roots=store.roots.index,
        cluster_id=store.roots.cluster_id,
        virtual_ips=catalog.virtual_ips.index,
        virtual_network=catalog.virtual_ips.network,
        virtual_ip_last=catalog.virtual_ips.last,
        autopilot=store.autopilot,
        sessions=store.sessions.index,
        session_extinction=store.sessions.extinction,
        prepared_queries=store.prepared_queries.index,
        coordinates=store.coordinates.index,
        ca_config=store.roots.config,
        formats=store.formats,
        acl=store.acl.index,
        acl_mode=store.acl.mode,
        acl_bootstrap=store.acl.bootstrapped_at,
        acl_rights=store.acl.permissions_index,
        acl_told=store.acl.recent.last,
        acl_source=store.acl.source,
        intention_default=store.intention_default,
        intention_default_index=store.intention_default_index,
        remote_clusters=store.remotes.clusters_index,
        imports=store.remotes.names_index,
        peerings=store.peerings.index,
        restore_id=store.restore_id,
    )


def restore_store(chunks: Iterable[bytes], *, written_at: int | None = None) -> Store:
    """Build a store from the bytes of a snapshot. Raises ProtocolError if the snapshot is incomplete or corrupt.

    When restoring a backup, pass the restore's Raft index as `written_at`. All modify indexes are then set to it, so
    that readers never see an index decrease and a check-and-set cannot succeed with an index from before the restore.
    """
    builder = _Builder()
    for frame in frames(chunks):
        if isinstance(frame, SealedRows):
            continue
        if written_at is None:
            builder.add(frame)
        elif not isinstance(frame, RestorationRows):
            builder.add(_written_at(written_at, frame))
    return builder.store()


def contents(chunks: Iterable[bytes]) -> dict[str, tuple[int, int]]:
    """Return the number of records and their size in bytes for each record type in a snapshot.

    The types are in the order in which they occur. Raises ProtocolError if the snapshot is corrupt.
    """
    found: dict[str, tuple[int, int]] = {}
    for frame in frames(chunks):
        name = type(frame).__name__.removesuffix("Rows")
        count, size = found.get(name, (0, 0))
        rows = 1 if isinstance(frame, Header | End) else len(frame.rows)
        found[name] = count + rows, size + len(_encode_frame(frame))
    return found


def contents_by_key(chunks: Iterable[bytes], depth: int, prefix: str) -> dict[str, tuple[int, int]]:
    """Return the number and size in bytes of a snapshot's KV entries under `prefix`, grouped by key.

    Keys are in the same group if their first `depth` path segments are equal. Raises ProtocolError if the snapshot is
    corrupt.
    """
    found: dict[str, tuple[int, int]] = {}
    for frame in frames(chunks):
        for row in frame.rows if isinstance(frame, KvRows) else ():
            if row.key.startswith(prefix):
                name = "/".join(row.key.split("/")[:depth])
                count, size = found.get(name, (0, 0))
                found[name] = count + 1, size + len(msgspec.msgpack.encode(row))
    return found


def _written_at(index: int, frame: Frame) -> Frame:
    """Return a section of a snapshot with its Raft indexes set to `index`, for restoring a backup.

    Every plain integer in a tuple is treated as a Raft index.
    """
    if isinstance(frame, Header):
        numbers = {name: index for name in frame.__struct_fields__ if isinstance(getattr(frame, name), int)}
        numbers |= {"virtual_ip_last": frame.virtual_ip_last, "formats": frame.formats}
        numbers["acl_bootstrap"] = min(index, frame.acl_bootstrap)  # 0: never
        singles = {name: _with_index(index, getattr(frame, name)) for name in ("autopilot", "ca_config", "acl_mode")}
        return replace(frame, config_kinds=dict.fromkeys(frame.config_kinds, index), **singles, **numbers)
    if isinstance(frame, End | DeletionRows) or (isinstance(frame, AclRows) and frame.are_copies):
        return frame
    return replace(frame, rows=tuple(_with_index(index, row) for row in frame.rows))


def _with_index(index: int, value: object) -> object:
    if isinstance(value, tuple):
        return tuple(_with_index(index, item) for item in value)
    if isinstance(value, int):
        return index
    if isinstance(value, ImportedService):
        return replace(value, modify_index=index)
    if isinstance(value, LockDelay):
        return replace(value, index=index)
    if isinstance(value, msgspec.Struct) and hasattr(value, "modify_index"):
        return replace(value, create_index=min(index, getattr(value, "create_index", 0)), modify_index=index)
    return value


def _encode_frames(frames: Iterable[Frame], version: int = VERSION) -> Iterator[bytes]:
    preamble = MAGIC + version.to_bytes(2, "big")
    digest = hashlib.blake2b(preamble, digest_size=16)
    yield preamble
    count = 0
    for frame in frames:
        data = _encode_frame(frame)
        digest.update(data)
        count += 1
        yield data
    yield _encode_frame(End(count, digest.digest()))


def _encode_frame(frame: Frame) -> bytes:
    data = _CODEC.encode(frame)
    return len(data).to_bytes(_LENGTH_BYTES, "big") + data


def frames(chunks: Iterable[bytes]) -> Iterator[Frame]:
    """Decode a snapshot and yield its header and then its batches of rows, without the final checksum frame.

    Raises ProtocolError if the snapshot is truncated, is corrupt or has data after its end.
    """
    reader = _Reader(chunks)
    preamble = reader.take(_PREAMBLE_BYTES)
    if not preamble.startswith(MAGIC):
        raise ProtocolError("the data is not a Mesh state snapshot")
    version = int.from_bytes(preamble[len(MAGIC) :], "big")
    if not VERSION <= version <= VERSION + LEVEL:
        raise ProtocolError(
            f"the snapshot has format version {version}; this version of mesh reads {VERSION} to {VERSION + LEVEL}"
        )
    digest = hashlib.blake2b(preamble, digest_size=16)
    count = 0
    while True:
        length = reader.take(_LENGTH_BYTES)
        body = reader.take(min(int.from_bytes(length, "big"), WIRE_BYTES_MAX + 1))
        frame = _CODEC.decode(body)
        if isinstance(frame, End):
            if frame.frames != count or frame.digest != digest.digest():
                raise ProtocolError(
                    f"the snapshot is damaged: its digest does not match its content, in format version {version}"
                )
            if reader.has_more():
                raise ProtocolError("the snapshot is damaged: there is data after its end")
            return
        digest.update(length + body)
        count += 1
        yield frame


class _Reader:
    """A buffer that reads an exact number of bytes at a time from an iterable of byte chunks."""

    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._chunks = iter(chunks)
        self._buffer = bytearray()

    def take(self, count: int) -> bytes:
        while len(self._buffer) < count:
            chunk = next(self._chunks, None)
            if chunk is None:
                raise ProtocolError("the snapshot is cut short")
            self._buffer += chunk
        data = bytes(self._buffer[:count])
        del self._buffer[:count]
        return data

    def has_more(self) -> bool:
        return bool(self._buffer) or any(self._chunks)


class _Builder:
    """A builder that assembles a store from snapshot frames."""

    def __init__(self) -> None:
        self._store = Store()
        self._header: Header | None = None
        self._kv: dict[str, KvEntry] = {}
        self._tombstones: dict[str, int] = {}
        self._lock_delays: dict[str, LockDelay] = {}
        self._intentions: dict[tuple[str, str], Intention] = {}
        self._entries: dict[str, IntentionEntry] = {}
        self._label_callers: dict[str, dict[str, tuple[str, ...]]] = {}

    def add(self, frame: Frame) -> None:
        if (self._header is None) != isinstance(frame, Header):
            raise ProtocolError("the snapshot is damaged: its header is missing or repeated")
        try:
            self._add_rows(frame)
        except Refused as error:
            raise ProtocolError(f"the snapshot contains inconsistent data: {error}") from error

    def _add_rows(self, frame: Frame) -> None:
        catalog, indexes = self._store.catalog, self._store.catalog.indexes
        match frame:
            case Header():
                self._header = frame
            case NodeRows(rows):
                for node, index, checks_index in rows:
                    key = fold(node.node)
                    catalog.restore_row(key, node)
                    indexes.of_node[key], indexes.of_node_checks[key] = index, checks_index
            case ServiceRows(rows):
                for node_name, service in rows:
                    catalog.restore_row(node_name, service)
            case CheckRows(rows):
                for check in rows:
                    catalog.restore_row(fold(check.node), check)
            case GroupRows(rows):
                indexes.of_group.update(rows)
            case KvRows(rows):
                self._kv.update((row.key, row) for row in rows)
            case TombstoneRows(rows):
                self._tombstones.update(rows)
            case ConfigRows(rows):
                self._store.config.restore(rows)
            case IntentionRows(rows):
                self._intentions.update((pair_key(row), row) for row in rows)
            case IntentionEntryRows(rows):
                self._entries.update(rows)
            case ReplicaRows(rows):
                self._store.replicas.rows.update((row.entry.key, row) for row in rows)
            case ReplicationRows(rows, pending, overruled):
                self._store.config.overruled = {entry.key: entry for entry in overruled}
                (self._store.replicas.state,), self._store.replicas.pending = rows, set(pending)
            case RootRows(rows):
                self._store.roots.rows = rows
            case VirtualIpRows(rows, departed):
                catalog.virtual_ips.restore(rows, departed)
            case SessionRows(rows):
                for session in rows:
                    self._store.sessions.restore_row(session)
            case SessionNodeRows(rows):
                self._store.sessions.of_node.update(rows)
            case LockDelayRows(rows):
                self._lock_delays.update((row.key, row) for row in rows)
            case PreparedQueryRows(rows):
                for query in rows:
                    self._store.prepared_queries.restore_row(query)
            case CoordinateRows(rows):
                self._store.coordinates.rows.update((fold(row.node), row) for row in rows)
            case AclRows(rows, are_copies):
                for one in rows:
                    self._store.acl.restore_row(one)
                if are_copies:
                    self._store.acl.copies.update(map(key_of, rows))
            case RestorationRows(rows, restore_id, last_index):
                restoration = self._store.restoration
                restoration.restore_id, restoration.last_index = restore_id, last_index
                restoration.chunks.extend(rows)
                restoration.size += sum(map(len, rows))
            case AgentTlsRows(rows):
                (self._store.agent_tls,) = rows
            case AgentKeyRows(rows):
                for agent_key in rows:
                    self._store.agent_keys.restore_row(agent_key)
            case AdmissionRows(rows=rows, index=index):
                self._store.admission_table = self._store.admission_table or AdmissionTable(index=index)
                self._store.admission_table.put(rows)
            case RemoteClusterRows(rows):
                for cluster in rows:
                    self._store.remotes.restore_cluster(cluster)
            case ImportRows(rows):
                for imported, instances in rows:
                    self._store.remotes.restore_service(imported, instances)
            case PeeringRows(rows):
                for peering, secrets in rows:
                    self._store.peerings.restore_row(peering, secrets)
            case LabelCallerRows():
                self._label_callers.update(frame.rows)
            case PairRows():
                self._store.pairs.add(frame.rows)
            case WithdrawnPairRows():
                self._store.pairs.withdraw(frame.rows)
            case DeletionRows():
                self._store.deletions.rows, self._store.deletions.gaps = dict(frame.rows), frame.gaps
            case End():
                raise AssertionError("unreachable: the snapshot decoder does not yield the final checksum frame")

    def store(self) -> Store:
        header, store = self._header, self._store
        if header is None:
            raise ProtocolError("the snapshot has no header")
        if {destination for destination, _ in self._intentions} != self._entries.keys():
            raise ProtocolError("the snapshot is inconsistent: its intentions do not match their config entries")
        virtual_ips = store.catalog.virtual_ips
        virtual_ips.index, virtual_ips.network = header.virtual_ips, header.virtual_network
        virtual_ips.last = header.virtual_ip_last
        store.catalog.require_complete()
        indexes = store.catalog.indexes
        indexes.nodes, indexes.services, indexes.checks = header.nodes, header.services, header.checks
        indexes.extinction = header.extinction
        indexes.mesh_gateways = max(header.nodes, header.services, header.checks)
        store.kv = KvTable.restored(self._kv, self._tombstones, self._lock_delays, header.kv)
        store.sessions.index, store.sessions.extinction = header.sessions, header.session_extinction
        if not store.kv.holders() <= store.sessions.rows.keys():
            raise ProtocolError("the snapshot contradicts itself: a session that holds a lock does not exist")
        store.prepared_queries.index = header.prepared_queries
        store.coordinates.index = header.coordinates
        store.config.index, store.config.kind_index = header.config, dict(header.config_kinds)
        store.intentions = IntentionTable.restored(self._intentions, self._entries, header.intentions)
        store.intentions.label_callers = self._label_callers
        store.entry_changes.since = store.entry_changes.last = max(header.config, header.intentions)
        store.roots.cluster_id, store.roots.index = header.cluster_id, header.roots
        store.roots.config = header.ca_config
        store.autopilot = header.autopilot
        store.intention_default = header.intention_default
        store.intention_default_index = header.intention_default_index
        store.remotes.clusters_index, store.remotes.names_index = header.remote_clusters, header.imports
        store.peerings.index = header.peerings
        store.formats, store.restore_id = header.formats, header.restore_id
        store.acl.index, store.acl.mode, store.acl.bootstrapped_at = header.acl, header.acl_mode, header.acl_bootstrap
        store.acl.permissions_index, store.acl.links_index = header.acl_rights, header.acl
        store.acl.recent = RecentChanges(header.acl if header.acl_told < 0 else header.acl_told)
        store.acl.source = header.acl_source
        return store


def _batches[RowT](rows: Iterable[RowT]) -> Iterator[tuple[RowT, ...]]:
    iterator = iter(rows)
    while batch := tuple(islice(iterator, _ROWS_PER_FRAME)):
        yield batch


def _sized_batches[RowT](rows: Iterable[RowT], size_of: Callable[[RowT], int]) -> Iterator[tuple[RowT, ...]]:
    batch: list[RowT] = []
    size = 0
    for row in rows:
        batch.append(row)
        size += size_of(row)
        if size >= _FRAME_BYTES:
            yield tuple(batch)
            batch, size = [], 0
    if batch:
        yield tuple(batch)


def _kv_size(row: KvEntry) -> int:
    return len(row.value) + 4 * len(row.key) + 64


def _replica_size(row: Replica) -> int:
    return _entry_size(row.entry) + 256 * len(row.intentions)


def _entry_size(row: ConfigEntry) -> int:
    """Estimate a config entry's size in bytes, to limit the size of a snapshot section.

    An Istio or Gateway API resource counts as 1 KiB plus twice its source text. Any other entry counts as 1 KiB.
    """
    text = row.body.get("source")
    return 1024 + (2 * len(text) if isinstance(text, str) else 0)
