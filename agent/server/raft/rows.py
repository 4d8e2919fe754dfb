"""The conversion between Raft log entries and database rows, and reads of the log with bounded memory."""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterator

from agent.server.raft.disk import DISK_ERRORS, LogTable, Row
from mesh.errors import ProtocolError
from mesh.raft.log import without_data
from mesh.raft.messages import Entry, EntryKind

_KINDS = tuple(EntryKind)


def _entry_crc(index: int, term: int, kind: int, data: bytes) -> int:
    return zlib.crc32(data, zlib.crc32(struct.pack(">QQI", index, term, kind)))


def entry_row(entry: Entry) -> Row:
    """Return the row that stores `entry`, with its checksum."""
    kind = int(entry.kind)
    return entry.index, entry.term, kind, entry.data, _entry_crc(entry.index, entry.term, kind, entry.data)


def _verified_entries(table: LogTable, first: int) -> Iterator[Entry]:
    """Yield the stored entries from index `first` on. Raise ProtocolError at a damaged entry or a gap."""
    previous: int | None = None
    try:
        for index, term, kind, data, crc in table.rows(first):
            if previous is not None and index != previous + 1:
                raise ProtocolError(f"log entry {previous + 1} is missing (the next is {index})")
            is_typed = isinstance(term, int) and isinstance(kind, int) and isinstance(data, bytes)
            if not is_typed or min(term, kind) < 0 or crc != _entry_crc(index, term, kind, data):
                raise ProtocolError(f"log entry {index} is damaged (its checksum does not match)")
            if kind not in _KINDS:
                raise ProtocolError(f"log entry {index} has unknown kind {kind}, from a newer version")
            yield Entry(index, term, EntryKind(kind), data)
            previous = index
    except DISK_ERRORS as error:
        after = f"after log entry {previous}" if previous is not None else "at the first log entry"
        raise ProtocolError(f"unreadable {after} ({error})") from error


def read_batch(table: LogTable, first: int, last: int, bytes_max: int) -> tuple[Entry, ...]:
    """Read the entries from `first` to `last`, stopping once their data reaches `bytes_max`.

    Raises ProtocolError if an entry is damaged or `first` is missing. The preceding entry is verified too, because the
    leader sends its term with the batch.
    """
    batch: list[Entry] = []
    for entry in _verified_entries(table, first - 1):
        if entry.index < first:
            continue
        batch.append(entry)
        bytes_max -= len(entry.data)
        if entry.index >= last or bytes_max <= 0:
            break
    if not batch or batch[0].index != first:
        raise ProtocolError(f"log entry {first} is missing")
    return tuple(batch)


def load_entries(table: LogTable, snapshot_index: int, cache_bytes: int | None) -> tuple[list[Entry], int]:
    """Return all stored entries, and the last index whose data was left on disk (0 if none was).

    Only the newest `cache_bytes` of data are returned, or all data if that is None. Raises ProtocolError for damage.
    """
    entries = [] if cache_bytes is None else _trailing_without_data(table, snapshot_index, cache_bytes)
    offloaded, size = len(entries), 0
    for entry in _verified_entries(table, entries[-1].index + 1 if entries else 0):
        entries.append(entry)
        size += len(entry.data)
        while cache_bytes is not None and size > cache_bytes:
            size -= len(entries[offloaded].data)
            entries[offloaded] = without_data(entries[offloaded])
            offloaded += 1
    return entries, entries[offloaded - 1].index if offloaded else 0


def _trailing_without_data(table: LogTable, snapshot_index: int, cache_bytes: int) -> list[Entry]:
    """Return the oldest entries before the snapshot, all but the last `cache_bytes`, without reading their data.

    These can be gigabytes that only a lagging follower needs. Their checksums are verified when they are sent.
    """
    try:
        headers = list(table.headers(snapshot_index))
    except DISK_ERRORS as error:
        raise ProtocolError(f"unreadable before log entry {snapshot_index} ({error})") from error
    for position, (index, term, kind, size) in enumerate(headers):
        is_typed = isinstance(term, int) and isinstance(size, int) and kind in _KINDS
        if not is_typed or index != snapshot_index - len(headers) + position:
            return []  # reading the whole log reports the damage
    while headers and headers[-1][3] <= cache_bytes:
        cache_bytes -= headers.pop()[3]
    return [Entry(index, term, EntryKind(kind), b"") for index, term, kind, _ in headers[:-1]]
