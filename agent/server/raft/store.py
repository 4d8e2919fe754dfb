"""Durable Raft storage: the term, vote and log are in SQLite, and snapshots are in files.

Every method blocks. The driver calls the methods in worker threads and never runs `write` and `compact` concurrently.
Each log entry and snapshot file has a CRC that is verified on reading. Damaged data is reported, not repaired. A failed
write or fsync is never retried, because the kernel may have dropped the affected pages.
"""

from __future__ import annotations

import io
import os
import struct
import threading
import zlib
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Final, Protocol

from agent.server.raft.disk import DISK_ERRORS, DirectoryFolder, Folder, LogTable, SqliteLogTable, StateRow, remedy
from agent.server.raft.rows import entry_row, load_entries, read_batch
from mesh.errors import NotFound, ProtocolError, StorageFailed
from mesh.raft.log import RaftLog
from mesh.raft.messages import (
    WITHHELD,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    SnapshotMeta,
    decode_snapshot_meta,
    encode_configuration,
    encode_snapshot_meta,
)
from mesh.raft.ready import Compaction, Write

SNAPSHOTS_KEPT: Final = 2
"""Number of snapshots to retain: the newest, and the previous one, which a follower may still be receiving."""
_SYNC_BYTES: Final = 8 * 1024 * 1024
"""Snapshot bytes written between fsyncs. A single fsync at the end would stall the log's fsyncs while it runs."""
_MAGIC: Final = b"MESHSNP1"
_REJOIN: Final = (
    "if the other servers have a leader, move this server's raft folder aside, and let it join again as a new server. "
    "Otherwise keep the folder, and run `mesh operator raft recover` on an intact server, or restore a backup"
)


@dataclass(frozen=True, slots=True)
class StoredState:
    """The Raft state loaded at startup: the term and vote, the newest snapshot's metadata, and the log entries.

    The entries have consecutive indexes. They either overlap the snapshot or start directly after it.
    """

    hard_state: HardState
    snapshot: SnapshotMeta | None
    entries: tuple[Entry, ...]
    offloaded: int = 0
    """The last index whose data was left on disk. The entries up to it are placeholders."""


class RaftStore(Protocol):
    """The storage interface of the Raft driver. Every method may raise StorageFailed, which stops the server."""

    @property
    def is_durable(self) -> bool:
        """True if the store is on disk, so that its methods may block and must be called in a worker thread."""

    def load(self, cache_bytes: int | None = None) -> StoredState:
        """Return the stored term, vote, snapshot metadata and log entries. Call this once, before any other method.

        If `cache_bytes` is set, only that much of the newest entries' data is returned.
        """

    def read_entries(self, first: int, last: int, bytes_max: int) -> tuple[Entry, ...]:
        """Read the stored entries from `first` to `last`, stopping once their data reaches `bytes_max`."""

    def snapshot_size(self, index: int) -> int:
        """Return the size in bytes of the snapshot at log `index`, which must exist."""

    def write(self, write: Write) -> SnapshotMeta | None:
        """Store the term and vote, the log entries and the chunks of the leader's snapshot that `write` contains.

        If the chunks complete a valid snapshot, returns that snapshot's metadata. Returns None in all other cases,
        including a corrupt snapshot.
        """

    def save_snapshot(self, meta: SnapshotMeta, chunks: Iterable[bytes]) -> None:
        """Store a snapshot of this server's own state. This method may run concurrently with the `write` method."""

    def compact(self, compaction: Compaction) -> bool:
        """Delete some of the old log entries and snapshots that `compaction` allows. Return True when all are deleted.

        The caller repeats the call until it returns True, and may call `write` in between.
        """

    def read_snapshot(self, index: int, offset: int, size: int) -> tuple[bytes, bool, int]:
        """Read up to `size` bytes at `offset` from the file of the snapshot that was taken at log `index`.

        Returns the bytes, whether they reach the end of the file, and the snapshot's term. Raises NotFound if the
        snapshot has been deleted.
        """

    def snapshot_chunks(self, index: int) -> Iterator[bytes]:
        """Yield the serialized state in the snapshot at log `index`, in the chunks in which it was saved."""

    def close(self) -> None:
        """Release all resources. The store cannot be used afterwards."""


# -- snapshot files: magic, header (length, bytes, CRC), chunks (length, bytes), an empty chunk, CRC of all the above


def _snapshot_parts(meta: SnapshotMeta, chunks: Iterable[bytes]) -> Iterator[bytes]:
    head = encode_snapshot_meta(meta)
    first = _MAGIC + struct.pack(">I", len(head)) + head + struct.pack(">I", zlib.crc32(head))
    crc = zlib.crc32(first)
    yield first
    for chunk in chunks:
        if chunk:
            size = struct.pack(">I", len(chunk))
            crc = zlib.crc32(chunk, zlib.crc32(size, crc))
            yield size
            yield chunk
    end = struct.pack(">I", 0)
    yield end + struct.pack(">I", zlib.crc32(end, crc))


def _read_head(file: BinaryIO) -> SnapshotMeta:
    prefix = file.read(len(_MAGIC) + 4)
    if prefix[: len(_MAGIC)] != _MAGIC or len(prefix) != len(_MAGIC) + 4:
        raise ProtocolError("the file does not start with the header of a Raft snapshot")
    (size,) = struct.unpack(">I", prefix[len(_MAGIC) :])
    if size > 1 << 20:
        raise ProtocolError("the Raft snapshot file is damaged: its header claims to be larger than 1 MiB")
    head, crc = file.read(size), file.read(4)
    if len(head) != size or crc != struct.pack(">I", zlib.crc32(head)):
        raise ProtocolError("the Raft snapshot file is damaged: its header is truncated or has a wrong checksum")
    return decode_snapshot_meta(head)


def _read_chunks(file: BinaryIO) -> Iterator[bytes]:
    _read_head(file)
    while True:
        (size,) = struct.unpack(">I", file.read(4))
        if size == 0:
            return
        yield file.read(size)


def _check_file(file: BinaryIO) -> SnapshotMeta:
    """Verify a snapshot file's checksum and return its metadata. Raises ProtocolError if the file is damaged."""
    meta = _read_head(file)
    body_at = file.tell()
    length = file.seek(0, os.SEEK_END)
    file.seek(0)
    crc, left = 0, length - 4
    while left > 0:
        block = file.read(min(left, 1 << 20))
        crc = zlib.crc32(block, crc)
        left -= len(block)
    if length < body_at + 8 or file.read(4) != struct.pack(">I", crc):
        raise ProtocolError(f"the Raft snapshot file ({length} bytes) is damaged: its checksum does not match")
    file.seek(0)
    return meta


# -- rows


def _state_crc(term: int, vote: str | None) -> int:
    return zlib.crc32(
        (vote if vote is not None else "").encode(), zlib.crc32(struct.pack(">Q?", term, vote is not None))
    )


def _state_row(state: HardState) -> StateRow:
    return state.term, state.vote, _state_crc(state.term, state.vote)


def _snapshot_name(index: int) -> str:
    return f"snapshot-{index:020d}.snap"


def _failure_text(doing: str, path: Path, error: Exception) -> str:
    return f"raft store: cannot {doing} {path}: {error}; {remedy(error)}"


class DurableRaftStore:
    """A Raft store that keeps the log in a database table and snapshots in a directory.

    `path` is used only in error messages. Data is verified when it is read. A crash at any step of a write leaves a
    state that `load` can recover.
    """

    is_durable = True

    def __init__(self, path: Path, table: LogTable, folder: Folder) -> None:
        self._path = path
        self._table = table
        self._folder = folder
        self._lock = threading.Lock()
        self._failed: str | None = None
        self._last_index = 0
        self._last_term = 0
        self._incoming: BinaryIO | None = None
        self._temporary = 0
        folder.sync()

    @contextmanager
    def _convert_errors(self, doing: str, path: Path) -> Iterator[None]:
        if self._failed is not None:
            raise StorageFailed(self._failed)
        try:
            yield
        except DISK_ERRORS as error:
            self._failed = _failure_text(doing, path, error)
            raise StorageFailed(self._failed) from error
        except StorageFailed as error:
            self._failed = str(error)
            raise

    # -- start

    def load(self, cache_bytes: int | None = None) -> StoredState:
        """Return the stored term, vote, snapshot metadata and log entries.

        Raises StorageFailed, naming the entry or file, if data is damaged or missing.
        """
        with self._lock, self._convert_errors("read", self._path):
            for name in self._folder.names():
                if name.endswith(".tmp"):
                    self._folder.unlink(name)
            state = self._load_hard_state()
            snapshot = self._load_snapshot()
            try:
                entries, offloaded = load_entries(self._table, snapshot.index if snapshot else 0, cache_bytes)
            except ProtocolError as error:
                raise self._damaged(str(error)) from error
            if snapshot is not None:
                entries = self._reconcile(snapshot, entries)
            elif entries and entries[0].index != 1:
                raise self._damaged(f"the log begins at entry {entries[0].index} and there is no snapshot before it")
            self._last_index = max(entries[-1].index if entries else 0, snapshot.index if snapshot is not None else 0)
            self._last_term = entries[-1].term if entries else snapshot.term if snapshot is not None else 0
            if state is None and self._last_index > 0:
                raise self._damaged("term and vote are missing")
            self._check_mark(state if state is not None else HardState(), entries)
            self._write_mark(is_synced=True)  # a power loss may have left an older mark, or none
            return StoredState(state or HardState(), snapshot, tuple(entries), offloaded if entries else 0)

    def read_entries(self, first: int, last: int, bytes_max: int) -> tuple[Entry, ...]:
        """Read and verify the stored entries from `first` to `last`, stopping once their data reaches `bytes_max`."""
        with self._lock, self._convert_errors("read", self._path):
            try:
                return read_batch(self._table, first, last, bytes_max)
            except ProtocolError as error:
                raise self._damaged(str(error)) from error

    def _damaged(self, what: str) -> StorageFailed:
        return StorageFailed(f"raft store {self._path}: {what}; {_REJOIN}")

    def _load_hard_state(self) -> HardState | None:
        row = self._table.state_row()
        if row is None:
            return None
        term, vote, crc = row
        if not isinstance(term, int) or not (vote is None or isinstance(vote, str)) or crc != _state_crc(term, vote):
            raise self._damaged("term and vote are damaged")
        return HardState(term, vote)

    def _load_snapshot(self) -> SnapshotMeta | None:
        names = self._snapshot_names()
        if not names:
            return None
        try:
            with self._folder.open(names[-1]) as file:
                return _check_file(file)
        except ProtocolError as error:
            raise StorageFailed(f"{self._folder.path(names[-1])}: {error}; {_REJOIN}") from error

    def _reconcile(self, snapshot: SnapshotMeta, entries: list[Entry]) -> list[Entry]:
        if entries and entries[0].index > snapshot.index + 1:
            raise self._damaged(f"log entries {snapshot.index + 1} to {entries[0].index - 1} are missing")
        if entries and entries[0].index <= snapshot.index:
            at = snapshot.index - entries[0].index
            if at >= len(entries) or entries[at].term != snapshot.term:
                # The server stopped after it renamed the leader's snapshot but before it deleted the old log.
                self._table.commit(None, 0, ())
                return []
        return entries

    # -- quorum recovery, before Raft starts

    def configuration(self) -> Configuration | None:
        """Return the latest stored Raft membership, committed or not, or None if this server was never in a cluster."""
        state = self.load(cache_bytes=0)
        log = RaftLog(state.snapshot, state.entries)
        return log.configuration if log.configuration_index else None

    def set_configuration(self, configuration: Configuration) -> None:
        """Replace the Raft membership in every configuration entry of the log and in the newest snapshot.

        This is used to recover from a loss of quorum. Appending a new entry instead would need a term, which could let
        a server with a shorter log win the election. A server that was barred from voting because it had lost its state
        may vote again afterwards: the operator who lists the voters accepts the data loss.
        """
        state = self.load(cache_bytes=0)
        if state.snapshot is not None:
            meta = SnapshotMeta(state.snapshot.index, state.snapshot.term, configuration)
            self.save_snapshot(meta, self.snapshot_chunks(meta.index))
        data = encode_configuration(configuration)
        with self._lock, self._convert_errors("write", self._path):
            changed = [
                Entry(entry.index, entry.term, entry.kind, data)
                for entry in state.entries
                if entry.kind is EntryKind.CONFIGURATION
            ]
            is_withheld = state.hard_state.vote == WITHHELD
            row = _state_row(HardState(state.hard_state.term, None)) if is_withheld else None
            self._table.commit(row, None, [entry_row(entry) for entry in changed])

    # -- the acknowledgement mark. SQLite silently drops a damaged tail of its write-ahead log, and the mark detects
    # that. It is written after each commit without fsync, so it may lag behind the log but is never ahead. It holds the
    # last index, that entry's term (0 while later entries are being replaced), and the server's term.

    def _check_mark(self, state: HardState, entries: list[Entry]) -> None:
        raw = self._folder.read_mark()
        if len(raw) == 28 and raw[24:] == struct.pack(">I", zlib.crc32(raw[:24])):
            index, entry_term, term = struct.unpack(">QQQ", raw[:24])
            if index > self._last_index:
                raise self._damaged(f"the log ends at entry {self._last_index}, but entry {index} was acknowledged")
            if entry_term and entries and entries[0].index <= index:
                found = entries[index - entries[0].index].term
                if found != entry_term:
                    raise self._damaged(f"log entry {index} has term {found}, but term {entry_term} was acknowledged")
            if term > state.term:
                raise self._damaged(f"the stored term is {state.term}, but term {term} was acknowledged")
        self._marked_term = state.term

    def _write_mark(self, *, is_synced: bool = False) -> None:
        raw = struct.pack(">QQQ", self._last_index, self._last_term, self._marked_term)
        self._folder.write_mark(raw + struct.pack(">I", zlib.crc32(raw)), is_synced=is_synced)

    # -- writing

    def write(self, write: Write) -> SnapshotMeta | None:
        """Store the term and vote, the log entries and the chunks of the leader's snapshot that `write` contains.

        If the chunks complete a valid snapshot, returns that snapshot's metadata. Returns None in all other cases,
        including a corrupt snapshot.
        """
        with self._lock, self._convert_errors("write", self._path):
            installed: SnapshotMeta | None = None
            state = _state_row(write.hard_state) if write.hard_state is not None else None
            if write.chunks:
                if state is not None and write.completes_snapshot:
                    self._table.commit(state, None, ())
                installed = self._write_chunks(write)
            entries = write.entries if installed is None else ()
            if entries and entries[0].index <= self._last_index:
                self._last_index, self._last_term = entries[0].index - 1, 0
                self._write_mark(is_synced=True)
            if installed is not None:
                self._table.commit(state, 0, ())
            elif entries:
                self._table.commit(state, entries[0].index, [entry_row(entry) for entry in entries])
            elif state is not None:
                self._table.commit(state, None, ())
            if entries:
                self._last_index, self._last_term = entries[-1].index, entries[-1].term
            if write.hard_state is not None:
                self._marked_term = write.hard_state.term
            self._write_mark()
            return installed

    def compact(self, compaction: Compaction) -> bool:
        """Delete one batch of the log entries that a snapshot has made unnecessary. Return True when none remain.

        After the last batch, old snapshot files are deleted too.
        """
        with self._lock, self._convert_errors("compact", self._path):
            if not self._table.delete_before(compaction.first_index):
                return False
            for name in self._snapshot_names()[:-SNAPSHOTS_KEPT]:
                if compaction.oldest_snapshot is None or name < _snapshot_name(compaction.oldest_snapshot):
                    self._folder.unlink(name)
            return True

    # -- snapshots

    def _snapshot_names(self) -> list[str]:
        """Return the snapshot file names, oldest first."""
        return [name for name in self._folder.names() if name.endswith(".snap")]

    def snapshot_size(self, index: int) -> int:
        """Return the size in bytes of the snapshot at log `index`, which must exist."""
        name = _snapshot_name(index)
        with self._convert_errors("read", self._folder.path(name)), self._folder.open(name) as file:
            return file.seek(0, os.SEEK_END)

    def save_snapshot(self, meta: SnapshotMeta, chunks: Iterable[bytes]) -> None:
        """Write a snapshot atomically: write, fsync, rename, fsync the directory."""
        self._temporary += 1
        temporary = f"own-{self._temporary}.tmp"
        with self._convert_errors("write", self._folder.path(temporary)):
            with self._folder.create(temporary) as file:
                for part in _snapshot_parts(meta, chunks):
                    self._write_some(file, part)
                self._folder.sync_file(file)
            self._folder.rename(temporary, _snapshot_name(meta.index))
            self._folder.sync()

    def _write_some(self, file: BinaryIO, data: bytes) -> None:
        before = file.tell()
        file.write(data)
        if file.tell() // _SYNC_BYTES > before // _SYNC_BYTES:
            self._folder.sync_file(file)

    def _write_chunks(self, write: Write) -> SnapshotMeta | None:
        temporary = "incoming.tmp"
        for chunk in write.chunks:
            if chunk.offset == 0:
                if self._incoming is not None:
                    self._incoming.close()
                self._incoming = self._folder.create(temporary)
            assert self._incoming is not None
            assert self._incoming.tell() == chunk.offset
            self._write_some(self._incoming, chunk.data)
        if not write.completes_snapshot:
            return None
        assert self._incoming is not None
        last = write.chunks[-1]
        with self._incoming as file:
            self._incoming = None
            self._folder.sync_file(file)
        try:
            with self._folder.open(temporary) as received:
                meta = _check_file(received)
        except ProtocolError:
            self._folder.unlink(temporary)
            return None
        if (meta.index, meta.term) != (last.index, last.snapshot_term):
            self._folder.unlink(temporary)
            return None
        if meta.index < self._last_index:
            # Lower the mark first: the server may stop before the rename, and the mark must never exceed the log.
            self._last_index, self._last_term = meta.index, 0
            self._write_mark(is_synced=True)
        self._folder.rename(temporary, _snapshot_name(meta.index))
        self._folder.sync()
        self._last_index, self._last_term = meta.index, meta.term
        return meta

    def read_snapshot(self, index: int, offset: int, size: int) -> tuple[bytes, bool, int]:
        """Read up to `size` bytes at `offset` from the file of the snapshot that was taken at log `index`.

        Returns the bytes, whether they reach the end of the file, and the snapshot's term. Raises NotFound if the
        snapshot has been deleted.
        """
        name = _snapshot_name(index)
        path = self._folder.path(name)
        with self._convert_errors("read", path):
            try:
                with self._folder.open(name) as file:
                    term = _read_head(file).term
                    length = file.seek(0, os.SEEK_END)
                    file.seek(offset)
                    data = file.read(size)
                    return data, offset + len(data) >= length, term
            except FileNotFoundError:
                raise NotFound(
                    f"the Raft snapshot at index {index} was deleted because newer snapshots exist"
                ) from None
            except ProtocolError as error:
                raise StorageFailed(f"{path}: {error}; {_REJOIN}") from error

    def snapshot_chunks(self, index: int) -> Iterator[bytes]:
        """Verify the checksum of the snapshot at log `index`, then yield its serialized state in chunks."""
        name = _snapshot_name(index)
        path = self._folder.path(name)
        with self._convert_errors("read", path), self._folder.open(name) as file:
            try:
                _check_file(file)
            except ProtocolError as error:
                raise StorageFailed(f"{path}: {error}; {_REJOIN}") from error
            yield from _read_chunks(file)

    def close(self) -> None:
        """Release files and locks, and roll back uncommitted changes."""
        with self._lock:
            self._failed = self._failed or f"raft store {self._path}: closed"
            if self._incoming is not None:
                self._incoming.close()
            self._folder.close()
            self._table.close()


class SqliteRaftStore(DurableRaftStore):
    """A RaftStore in a dedicated directory that holds `raft.db` and the snapshot files.

    `reserve_bytes` is the disk space to allocate for the log in advance. Raises StorageFailed if the directory is
    unusable or another process is using it.
    """

    def __init__(self, directory: Path, reserve_bytes: int = 0) -> None:
        path = directory / "raft.db"
        try:
            with ExitStack() as on_failure:
                folder = on_failure.enter_context(closing(DirectoryFolder(directory)))
                table = on_failure.enter_context(closing(SqliteLogTable(path, reserve_bytes)))
                super().__init__(path, table, folder)
                on_failure.pop_all()
        except DISK_ERRORS as error:
            raise StorageFailed(_failure_text("open", path, error)) from error


class MemoryRaftStore:
    """An in-memory RaftStore for `-dev` mode. Its contents are lost when the process exits."""

    is_durable = False

    def __init__(self) -> None:
        self._snapshots: dict[int, tuple[SnapshotMeta, bytes]] = {}
        self._incoming = bytearray()

    def load(self, cache_bytes: int | None = None) -> StoredState:
        """Return an empty state."""
        return StoredState(HardState(), None, ())

    def read_entries(self, first: int, last: int, bytes_max: int) -> tuple[Entry, ...]:
        """Raise StorageFailed: this store holds no entries, so the Raft core must keep all of them in memory."""
        raise StorageFailed(f"log entry {first} is not available from an in-memory Raft store")

    def snapshot_size(self, index: int) -> int:
        """Return the size in bytes of the snapshot at log `index`, which must exist."""
        return len(self._snapshots[index][1])

    def write(self, write: Write) -> SnapshotMeta | None:
        """Store the chunks of the leader's snapshot that `write` contains. Return its metadata once complete and valid.

        Returns None otherwise. Log entries are ignored because the Raft core holds them in memory.
        """
        for chunk in write.chunks:
            if chunk.offset == 0:
                self._incoming.clear()
            self._incoming += chunk.data
        if not write.completes_snapshot:
            return None
        data, self._incoming = bytes(self._incoming), bytearray()
        try:
            meta = _check_file(io.BytesIO(data))
        except ProtocolError:
            return None
        self._snapshots[meta.index] = (meta, data)
        return meta

    def save_snapshot(self, meta: SnapshotMeta, chunks: Iterable[bytes]) -> None:
        """Store the snapshot in memory."""
        self._snapshots[meta.index] = (meta, b"".join(_snapshot_parts(meta, chunks)))

    def compact(self, compaction: Compaction) -> bool:
        """Drop all snapshots except the newest two and any that a follower is receiving."""
        for index in sorted(self._snapshots)[:-SNAPSHOTS_KEPT]:
            if compaction.oldest_snapshot is None or index < compaction.oldest_snapshot:
                del self._snapshots[index]
        return True

    def read_snapshot(self, index: int, offset: int, size: int) -> tuple[bytes, bool, int]:
        """Read up to `size` bytes at `offset` from the file of the snapshot that was taken at log `index`.

        Returns the bytes, whether they reach the end of the file, and the snapshot's term. Raises NotFound if the
        snapshot has been deleted.
        """
        found = self._snapshots.get(index)
        if found is None:
            raise NotFound(f"the Raft snapshot at index {index} was deleted because newer snapshots exist")
        meta, data = found
        return data[offset : offset + size], offset + size >= len(data), meta.term

    def snapshot_chunks(self, index: int) -> Iterator[bytes]:
        """Yield the serialized state in the snapshot at log `index`, in the chunks in which it was saved."""
        yield from _read_chunks(io.BytesIO(self._snapshots[index][1]))

    def close(self) -> None:
        """Do nothing: there are no resources to release."""
