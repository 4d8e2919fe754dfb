"""The lowest layer of Raft storage: a database table for the log and a directory for snapshot files.

Tests replace both with a simulated disk.
"""

from __future__ import annotations

import errno
import logging
import os
import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, Final, Protocol

from agent.system.files import free_bytes, reserve_space, sync_folder
from agent.system.net.spare_descriptors import is_out_of_descriptors, with_spares

_LOG = logging.getLogger("mesh.raft")

Row = tuple[int, int, int, bytes, int]
"""A log row: index, term, kind, data, CRC. In a damaged file, every value but the index may have any type."""
StateRow = tuple[int, str | None, int]
"""The hard state row: term, vote, CRC. In a damaged file, the values may have any type."""
_ROWS_PER_INSERT: Final = 128
"""Maximum rows per INSERT.

sqlite3 releases the GIL for every statement, so a few large statements are faster than many small ones. Each row has
five values, and SQLite before 3.32 allows 999 per statement.
"""
_ROWS_PER_DELETE: Final = 1000
"""Maximum rows per DELETE. Log writes wait for it: tens of milliseconds for 1,000 rows, 0.5 s for 60,000."""
_FULL_BYTES: Final = 1024 * 1024
_BYTES_PER_DELETE: Final = 8 * 1024 * 1024
"""The data size at which a DELETE ends early, because SQLite reads every page that it frees."""
LOG_RESERVE_BYTES: Final = 16 * 1024 * 1024
"""The disk space that a server allocates for SQLite's write-ahead log, which normally uses 4 MiB.

On a full disk, SQLite cannot move pages into the database and keeps appending to that file. The server can then still
commit a few thousand writes, such as a deny or a revocation.
"""

DISK_ERRORS: Final = (OSError, sqlite3.Error)
"""The exceptions that a failing disk raises."""


def remedy(error: Exception) -> str:
    """Return what the operator must do after one of the DISK_ERRORS has stopped a server."""
    fix = "raise the limit of open files (LimitNOFILE)" if is_out_of_descriptors(error) else "fix the disk"
    return f"{fix}, then start this server again"


class LogTable(Protocol):
    """A database table of Raft log entries, one row per index, with one more record for the current term and vote.

    Every method may raise OSError or sqlite3.Error.
    """

    def state_row(self) -> StateRow | None:
        """Return the stored Raft term, vote and their checksum, or None if they have never been stored."""

    def rows(self, first: int) -> Iterator[Row]:
        """Iterate in order over the log entries from index `first` on, as (index, term, kind, data, checksum)."""

    def headers(self, before: int) -> Iterator[tuple[int, int, int, int]]:
        """Iterate in order over the log entries before an index, as (index, term, kind, data size)."""

    def commit(self, state: StateRow | None, delete_from: int | None, rows: Sequence[Row]) -> None:
        """Update the Raft log and the term and vote in one durable transaction.

        Stores `state` (term, vote, checksum), deletes the entries at index `delete_from` and later, then stores the
        entries in `rows`. If `state` or `delete_from` is None, that step is skipped.
        """

    def delete_before(self, index: int) -> bool:
        """Delete one batch of the oldest log entries before `index`. Return True if no such entries remain."""

    def close(self) -> None:
        """Close the table and roll back any open transaction."""


class Folder(Protocol):
    """A directory that holds the Raft snapshot files and the acknowledgement mark.

    The mark is a small file with the last log index and term that were written. The store uses it to detect that the
    end of the log was lost.

    File contents are durable after `sync_file`. File names and renames are durable after `sync`. Every method may raise
    OSError or sqlite3.Error.
    """

    def names(self) -> list[str]:
        """Return the names of all files, sorted."""

    def path(self, name: str) -> Path:
        """Return the file's full path, for use in messages."""

    def create(self, name: str) -> BinaryIO:
        """Create or truncate a file and open it for reading and writing."""

    def open(self, name: str) -> BinaryIO:
        """Open the named file for binary reading. Raises FileNotFoundError if it does not exist."""

    def sync_file(self, file: BinaryIO) -> None:
        """Flush and fsync the open file, so that its contents survive a power loss."""

    def rename(self, old: str, new: str) -> None:
        """Rename `old` to `new`, replacing any existing file."""

    def unlink(self, name: str) -> None:
        """Delete the file."""

    def sync(self) -> None:
        """Fsync the directory, so that the creation, renaming and deletion of its files survive a power loss."""

    def read_mark(self) -> bytes:
        """Return the contents of the file that records how far the Raft log was written, or b"" if it is empty."""

    def write_mark(self, data: bytes, *, is_synced: bool) -> None:
        """Overwrite the file that records how far the Raft log was written. If `is_synced` is true, also fsync it."""

    def close(self) -> None:
        """Close the file that records how far the Raft log was written."""


_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS entry (
    id INTEGER PRIMARY KEY, term INTEGER NOT NULL, kind INTEGER NOT NULL, data BLOB NOT NULL, crc INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS hard_state (
    id INTEGER PRIMARY KEY CHECK (id = 1), term INTEGER NOT NULL, vote TEXT, crc INTEGER NOT NULL);
"""


class SqliteLogTable:
    """The Raft log table in an SQLite file. The file is locked exclusively, and every commit is fsynced (WAL mode)."""

    def __init__(self, path: Path, reserve_bytes: int = 0) -> None:
        os.close(os.open(path, os.O_RDWR | os.O_CREAT, 0o600))  # sqlite3 would create the file world-readable
        self._names = str(path), f"{path}-wal"
        self._inode = path.stat().st_ino
        self._db = sqlite3.connect(
            path, isolation_level=None, check_same_thread=False, timeout=0.0, cached_statements=64
        )
        try:
            for pragma in ("locking_mode=EXCLUSIVE", "journal_mode=WAL", "synchronous=FULL", "cell_size_check=ON"):
                self._db.execute(f"PRAGMA {pragma}").fetchall()
            self._db.executescript(_SCHEMA)
            self._has_reserve = reserve_bytes > 0 and reserve_space(Path(self._names[1]), reserve_bytes)
        except BaseException:
            self._db.close()
            raise
        self._is_disk_full = False

    def state_row(self) -> StateRow | None:
        """Return the stored Raft term, vote and their checksum, or None if they have never been stored."""
        row: StateRow | None = self._db.execute("SELECT term, vote, crc FROM hard_state").fetchone()
        return row

    def rows(self, first: int) -> Iterator[Row]:
        """Iterate in order over the log entries from index `first` on, as (index, term, kind, data, checksum)."""
        return self._db.execute("SELECT id, term, kind, data, crc FROM entry WHERE id >= ? ORDER BY id", (first,))

    def headers(self, before: int) -> Iterator[tuple[int, int, int, int]]:
        """Iterate in order over the log entries before an index, as (index, term, kind, data size)."""
        return self._db.execute("SELECT id, term, kind, length(data) FROM entry WHERE id < ? ORDER BY id", (before,))

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        self._db.execute("BEGIN IMMEDIATE")
        yield  # on an error the connection is never used again, and closing it rolls back
        self._db.execute("COMMIT")
        self._require_name()
        if self._has_reserve:
            self._note_free_space()

    def _note_free_space(self) -> None:
        was_full, self._is_disk_full = self._is_disk_full, free_bytes(Path(self._names[0])) < _FULL_BYTES
        if self._is_disk_full and not was_full:
            text = "the disk of %s is full; free up space now, or this server stops when its reserved space is used up"
            _LOG.error(text, self._names[0])

    def _require_name(self) -> None:
        """Raise FileNotFoundError if the database or its write-ahead log was deleted or moved.

        Writes and fsyncs to a deleted file still succeed, but the data is lost when the process exits.
        """
        name, log_name = self._names
        try:
            is_ours = os.stat(name).st_ino == self._inode and bool(os.stat(log_name))
        except FileNotFoundError:
            is_ours = False
        if not is_ours:
            raise FileNotFoundError(errno.ENOENT, "the file was deleted or moved while this server was running")

    def commit(self, state: StateRow | None, delete_from: int | None, rows: Sequence[Row]) -> None:
        """Update the Raft log and the term and vote in one durable transaction.

        Stores `state` (term, vote, checksum), deletes the entries at index `delete_from` and later, then stores the
        entries in `rows`. If `state` or `delete_from` is None, that step is skipped.
        """
        with self._transaction():
            if state is not None:
                self._db.execute("INSERT OR REPLACE INTO hard_state (id, term, vote, crc) VALUES (1, ?, ?, ?)", state)
            if delete_from is not None:
                self._db.execute("DELETE FROM entry WHERE id >= ?", (delete_from,))
            at = 0
            while at < len(rows):
                # Batch sizes are powers of two, so only eight distinct statements have to be prepared.
                count = min(_ROWS_PER_INSERT, 1 << ((len(rows) - at).bit_length() - 1))
                values = [value for row in rows[at : at + count] for value in row]
                placeholders = ",".join(["(?,?,?,?,?)"] * count)
                self._db.execute(f"REPLACE INTO entry (id, term, kind, data, crc) VALUES {placeholders}", values)
                at += count

    def delete_before(self, index: int) -> bool:
        """Delete one batch of the oldest log entries before `index`. Return True if no such entries remain."""
        with self._transaction():
            oldest = "SELECT id, ifnull(length(data), 0) FROM entry WHERE id < ? ORDER BY id LIMIT ?"
            end, size = index, 0
            for count, (at, length) in enumerate(self._db.execute(oldest, (index, _ROWS_PER_DELETE + 1)).fetchall()):
                if count == _ROWS_PER_DELETE or size >= _BYTES_PER_DELETE:
                    end = at
                    break
                size += length
            self._db.execute("DELETE FROM entry WHERE id < ?", (end,))
        return end == index

    def close(self) -> None:
        """Close the table and roll back any open transaction."""
        self._db.close()


class DirectoryFolder:
    """The directory of Raft snapshot files in the local file system. It has mode 0700, and its files have mode 0600."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        directory.chmod(0o700)
        self._mark = os.fdopen(os.open(directory / "acknowledged", os.O_RDWR | os.O_CREAT, 0o600), "r+b", buffering=0)

    def names(self) -> list[str]:
        """Return the names of all files, sorted."""
        return sorted(with_spares(lambda: os.listdir(self._directory)))

    def path(self, name: str) -> Path:
        """Return the file's full path, for use in messages."""
        return self._directory / name

    def create(self, name: str) -> BinaryIO:
        """Create or truncate a file and open it for reading and writing."""
        flags = os.O_RDWR | os.O_CREAT | os.O_TRUNC
        return os.fdopen(with_spares(lambda: os.open(self.path(name), flags, 0o600)), "w+b")

    def open(self, name: str) -> BinaryIO:
        """Open the named file for binary reading. Raises FileNotFoundError if it does not exist."""
        return with_spares(lambda: self.path(name).open("rb"))

    def sync_file(self, file: BinaryIO) -> None:
        """Flush and fsync the open file, so that its contents survive a power loss."""
        file.flush()
        os.fsync(file.fileno())

    def rename(self, old: str, new: str) -> None:
        """Rename `old` to `new`, replacing any existing file."""
        self.path(old).rename(self.path(new))

    def unlink(self, name: str) -> None:
        self.path(name).unlink()

    def sync(self) -> None:
        """Fsync the directory, so that the creation, renaming and deletion of its files survive a power loss."""
        sync_folder(self._directory)

    def read_mark(self) -> bytes:
        """Return the contents of the file that records how far the Raft log was written, or b"" if it is empty."""
        return os.pread(self._mark.fileno(), 64, 0)

    def write_mark(self, data: bytes, *, is_synced: bool) -> None:
        """Overwrite the file that records how far the Raft log was written. If `is_synced` is true, also fsync it."""
        os.pwrite(self._mark.fileno(), data, 0)
        if is_synced:
            os.fsync(self._mark.fileno())

    def close(self) -> None:
        """Close the file that records how far the Raft log was written."""
        self._mark.close()
