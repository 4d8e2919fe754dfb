"""Deltas between two results of a query.

A result is a tuple of rows, a dict, whose items are its rows, or a single value, which is always sent whole. Rows are
compared by a hash of their encoding, so they need no key. The store reuses the objects of unchanged rows, which
therefore are not encoded again.
"""

import zlib
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from mesh.errors import LimitExceeded, ProtocolError
from mesh.model.slices import Sliced, batches
from mesh.subscriptions.messages import INSERT, Delta, digest_of
from mesh.wire import WIRE_BYTES_MAX, Codec, encode

ROWS_MAX: Final = 100_000
RESULT_BYTES_MAX: Final = WIRE_BYTES_MAX - 1024  # encoded, before compression
_COMPARED_ROWS: Final = 4096  # rows per step where they are only looked up
_COMPRESSED_BYTES: Final = 128 * 1024  # per step

Projection = Callable[[Any], object]


class Version(NamedTuple):
    """One result of a topic on a server. `hashes` and `sizes` describe the encoding of each row as it is sent."""

    value: object
    rows: Sequence[object]
    hashes: list[bytes]
    sizes: list[int]
    digest: bytes


def _rows_of(value: object) -> Sequence[Any]:
    if isinstance(value, dict):
        return tuple(value.items())
    return value if isinstance(value, tuple) else (value,)


def version_of(value: object, former: Version | None, project: Projection) -> Sliced[Version]:
    """Hash the rows of `value`, reusing the hashes of `former`. Raise LimitExceeded if the result is too large."""
    rows = _rows_of(value)
    if len(rows) > ROWS_MAX:
        raise LimitExceeded(f"the result has more than {ROWS_MAX} rows")
    positions: dict[int, int] = {}
    if former is not None:
        for start in range(0, len(former.rows), _COMPARED_ROWS):
            end = start + _COMPARED_ROWS
            positions.update(zip(map(id, former.rows[start:end]), range(start, end), strict=False))
            yield
    hashes: list[bytes] = []
    sizes: list[int] = []
    total = 0
    for batch in batches(rows):
        for row in batch:
            at = positions.get(id(row))
            if at is None or former is None:
                data = encode(project(row))
                hashes.append(digest_of(data))
                sizes.append(len(data))
            else:
                hashes.append(former.hashes[at])
                sizes.append(former.sizes[at])
            total += sizes[-1]
        if total > RESULT_BYTES_MAX:
            raise LimitExceeded(f"the result is larger than {RESULT_BYTES_MAX} bytes")
        yield
    return Version(value, rows, hashes, sizes, digest_of(b"".join(hashes)))


def snapshot_of(version: Version, project: Projection) -> Sliced[Delta]:
    """Return the delta that holds the whole result."""
    return Delta(b"", version.digest, rows=(yield from _pack_rows(version.value, version.rows, project)))


def delta_of(former: Version, version: Version, project: Projection) -> Sliced[Delta]:
    """Return the delta from `former` to `version`."""
    if not isinstance(version.value, tuple | dict):
        return (yield from snapshot_of(version, project))
    positions: dict[bytes, int] = {}
    for start in range(0, len(former.hashes), _COMPARED_ROWS):
        end = start + _COMPARED_ROWS
        positions.update(zip(former.hashes[start:end], range(start, end), strict=False))
        yield
    runs: list[list[int]] = []
    inserted = []
    for number, row_hash in enumerate(version.hashes):
        at = positions.get(row_hash, INSERT)
        if at == INSERT:
            inserted.append(version.rows[number])
        if runs and at == (INSERT if runs[-1][0] == INSERT else runs[-1][0] + runs[-1][1]):
            runs[-1][1] += 1
        else:
            runs.append([at, 1])
        if not number % _COMPARED_ROWS:
            yield
    rows = yield from _pack_rows(version.value, inserted, project)
    return Delta(former.digest, version.digest, tuple((start, count) for start, count in runs), rows)


def _pack_rows(value: object, rows: Sequence[Any], project: Projection) -> Sliced[bytes]:
    """Encode `rows` as a result of the same type as `value`, and compress it."""
    result: object = dict(rows) if isinstance(value, dict) else value
    if isinstance(value, tuple):
        result = encoded = []
        for batch in batches(rows):
            encoded += [msgspec.Raw(encode(project(row))) for row in batch]
            yield
    data, compressor, parts = memoryview(encode(result)), zlib.compressobj(1), []
    for start in range(0, len(data), _COMPRESSED_BYTES):
        parts.append(compressor.compress(data[start : start + _COMPRESSED_BYTES]))
        yield
    return b"".join((*parts, compressor.flush()))


def apply_delta(delta: Delta, value: object, digest: bytes, codec: Codec[Any]) -> object:
    """Return the result that `delta` makes of `value`, whose digest is `digest`. Unchanged rows keep their objects.

    Raises ProtocolError if the delta is invalid or belongs to another result.
    """
    try:
        new = codec.decode(zlib.decompressobj().decompress(delta.rows, WIRE_BYTES_MAX))
    except zlib.error as error:
        raise ProtocolError(f"the rows of a subscription update are damaged: {error}") from error
    if not delta.base:
        return new
    if delta.base != digest or not isinstance(new, tuple | dict):
        raise ProtocolError("a subscription update does not follow the result that this agent has")
    old_rows, new_rows, taken = _rows_of(value), _rows_of(new), 0
    rows: list[Any] = []
    for start, count in delta.runs:
        if start == INSERT:
            run, taken = new_rows[taken : taken + count], taken + count
        else:
            run = old_rows[start : start + count]
        rows += run
        if start < INSERT or len(run) != count or len(rows) > ROWS_MAX:
            raise ProtocolError("a subscription update refers to rows that do not exist")
    return dict(rows) if isinstance(new, dict) else tuple(rows)
