"""Transfer of long query results in parts, so that no RPC message is large and no step is long.

The server that ran the query holds references to the rows, and encodes each part when the reader requests it. Servers
in between relay the parts without decoding them. A slow reader therefore causes no buffering anywhere.
"""

import io
import secrets
import struct
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from agent.common.rpc.calls import Part, Principal, ReadResponse, encode_read_response
from agent.common.rpc.list_changes import ReceivedLists, SentLists, Version, has_versions
from agent.system.tasks.shared_work import Expiring, SharedWork
from agent.system.tasks.slices import in_a_slice, run_sliced
from mesh.errors import LimitExceeded, NotFound, ProtocolError
from mesh.model.query import IndexedResult, ReadMeta, ReadQuery, result_codec
from mesh.model.slices import Sliced, batches, fits_one_step
from mesh.model.transaction import ResultRow, TransactionAnswer
from mesh.wire import Codec, encode

PART_BYTES = 256 * 1024  # a part ends at the first batch of rows beyond this size; decoding it takes about 3 ms
HELD_S = 15.0  # how long a server holds a result after the last request for one of its parts
HELD_ROWS_MAX = 8_000_000  # over all held results, at 8 bytes a reference
ATTEMPTS_MAX = 3  # a read starts again if the server no longer holds its result

_HELD_ROWS_MIN = 4096  # the least that a held result counts, which limits their number
_ENCODED_BYTES_MAX = 32 * 1024 * 1024  # encoded parts that are kept for concurrent readers
_INLINE_BYTES_MAX = 16 * 1024  # a smaller result is decoded immediately
_ARRAY_32: Final = struct.Struct(">BI")  # msgpack's array header: 0xdd and the length
_ROWS_FIELD: Final = b"\x81\xa4rows"  # the start of a msgpack map whose only key is `rows`
_RESPONSES: Final[Codec[ReadResponse]] = Codec(ReadResponse)


class _HeldResult(NamedTuple):
    result_id: bytes
    rows: Sequence[object]


def _encode_part(rows: Sequence[object], start: int) -> Sliced[tuple[bytes, int]]:
    """Encode rows from `start` as one msgpack array until it exceeds PART_BYTES. Return it and the next position.

    The rows of a transaction are wrapped, so that the bytes decode as a TransactionAnswer.
    """
    out, end = io.BytesIO(), start
    header_at = out.write(_ROWS_FIELD if isinstance(rows[0], ResultRow) else b"")
    out.seek(header_at + _ARRAY_32.size)
    for batch in batches(rows, start):
        out.write(memoryview(encode(batch))[1 if len(batch) < 16 else 3 :])  # without the batch's own array header
        end += len(batch)
        if out.tell() > PART_BYTES:
            break
        yield
    out.seek(header_at)
    out.write(_ARRAY_32.pack(0xDD, end - start))
    return out.getvalue(), end


def _rows_of(value: object) -> Sequence[object]:
    """Return the rows of a result that can be sent in parts. Other results have none."""
    if isinstance(value, TransactionAnswer):
        return value.rows
    return value if isinstance(value, tuple) else ()


class ResultSender:
    """A server's encoder of query results. Readers of the same result share its encoded parts."""

    def __init__(self) -> None:
        self._held: Expiring[_HeldResult] = Expiring(
            kept_s=HELD_S, size_max=HELD_ROWS_MAX
        )  # by result ID and by `id(rows)`
        self._parts: SharedWork[tuple[bytes, int]] = SharedWork(lambda part: len(part[0]), _ENCODED_BYTES_MAX)
        self._lists = SentLists()

    async def first[QueryResultT](
        self, query: ReadQuery[QueryResultT], answer: IndexedResult[QueryResultT], known: bytes | None = None
    ) -> bytes:
        """Return the RPC response with the first part of a result, or with its changes since the version `known`."""
        rows = _rows_of(answer.value)
        if fits_one_step(rows):
            return encode_read_response(query, answer)
        if known is None or not has_versions(query):
            return encode(await self._part(rows, 0, answer.meta))
        kept, version = self._lists.kept_rows(known, rows), self._lists.version_of(query, tuple(rows))
        if kept is not None and fits_one_step(changed := rows[kept[0] : len(rows) - kept[1]]):
            return encode(ReadResponse(encode(changed), answer.meta, version=version, kept=kept))
        return encode(replace(await self._part(rows, 0, answer.meta), version=version))

    async def following(self, part: Part) -> bytes | None:
        """Return the RPC response for a later part, or None if this server does not hold the result."""
        held = self._held.get(part.result_id)
        if held is None:
            return None
        if not 0 < part.start < len(held.rows):
            raise ProtocolError(f"the requested part starts at row {part.start} of a result of {len(held.rows)} rows")
        meta = ReadMeta(1)  # the reader uses the first part's
        return encode(await self._part(held.rows, part.start, meta, held))

    async def _part(
        self, rows: Sequence[object], start: int, meta: ReadMeta, held: _HeldResult | None = None
    ) -> ReadResponse:
        value, end = await self._encode(rows, start)
        if end == len(rows):
            return ReadResponse(value, meta)
        if held is None:
            held = self._held.get(id(rows)) or _HeldResult(secrets.token_bytes(16), rows)
            for key in (id(rows), held.result_id):
                self._held.put(key, held, max(len(rows), _HELD_ROWS_MIN) // 2)
        return ReadResponse(value, meta, Part(held.result_id, end))

    def _encode(self, rows: Sequence[object], start: int) -> Awaitable[tuple[bytes, int]]:
        key = id(rows), start
        return self._parts.result(key, lambda: run_sliced(_encode_part(rows, start)), pinned=rows)


def missing_part_error() -> NotFound:
    """Return the error for a request for part of a result that the server does not hold."""
    return NotFound("the server no longer holds the rest of this result; read it again")


class ResultReceiver:
    """An agent's decoder of query results. Readers of the same result share the transfer and the decoded rows."""

    def __init__(self) -> None:
        self._values: SharedWork[Any] = SharedWork()
        self._lists = ReceivedLists()

    async def read[QueryResultT](
        self, query: ReadQuery[QueryResultT], speaker: Principal, send: Callable[[Part], Awaitable[bytes]]
    ) -> IndexedResult[QueryResultT]:
        """Read a result. The function `send` makes the read call for one part, as `speaker`, and returns the response.

        Raises LimitExceeded if the servers lose the result three times, and passes on the errors of `send`.
        """
        for _ in range(ATTEMPTS_MAX):
            known = self._lists.known(query) if has_versions(query) else None
            first = _RESPONSES.decode(await send(Part() if known is None else Part(known=known.name)))
            value: Any
            if first.rest is None and len(first.value) <= _INLINE_BYTES_MAX:
                value = result_codec(query).decode(first.value)
            else:
                try:
                    value = await self._shared_transfer(query, speaker, first, send)
                except NotFound:
                    continue
            if known is not None:
                former = known if first.kept else self._lists.known(query)  # another read may have ended meanwhile
                received = Version(name=first.version, rows=value)
                value = self._lists.take(query, received, former, first.kept or (0, 0)).rows
            return IndexedResult(value, first.meta)
        raise LimitExceeded(
            f"the transfer of a large result was interrupted {ATTEMPTS_MAX} times, because the servers changed or "
            "hold too many large results; try again later"
        )

    def _shared_transfer(
        self,
        query: ReadQuery[object],
        principal: Principal,
        first: ReadResponse,
        send: Callable[[Part], Awaitable[bytes]],
    ) -> Awaitable[Any]:
        key = (encode(query), first.value) if first.rest is None else (first.rest, principal)
        return self._values.result(key, lambda: _receive_parts(result_codec(query), first, send))


async def _receive_parts(codec: Codec[Any], first: ReadResponse, send: Callable[[Part], Awaitable[bytes]]) -> object:
    value = await in_a_slice(lambda: codec.decode(first.value))
    if first.rest is None:
        return value
    rows: list[Any] = list(_rows_of(value))
    part = first
    while part.rest is not None:
        if part.rest.start != len(rows):
            raise ProtocolError(f"the next part of a result starts at row {part.rest.start}, not at row {len(rows)}")
        part = _RESPONSES.decode(await send(part.rest))
        rows += _rows_of(await in_a_slice(partial(codec.decode, part.value)))
    return TransactionAnswer(tuple(rows)) if isinstance(value, TransactionAnswer) else tuple(rows)
