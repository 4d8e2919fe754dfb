"""The records of state.bin in a Consul snapshot: a header, then one type byte and one msgpack value for each record.

Consul's encoder uses the same msgpack type for strings and bytes. Both are decoded to strings here, and `raw` recovers
the bytes.
"""

import struct
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from io import BytesIO
from typing import IO, Final

import msgpack

from mesh.errors import ProtocolError

REGISTRATION: Final = 0
KEY: Final = 2
SESSION: Final = 3
LEGACY_TOKEN: Final = 4
PREPARED_QUERY: Final = 7
INTENTION: Final = 12
CA_ROOT: Final = 13
CA_PROVIDER_STATE: Final = 14
CA_CONFIG: Final = 15
TOKEN: Final = 17
POLICY: Final = 19
CONFIG_ENTRY: Final = 22
ROLE: Final = 23
BINDING_RULE: Final = 25
AUTH_METHOD: Final = 27

_DECODED: Final = frozenset(
    (REGISTRATION, KEY, LEGACY_TOKEN, PREPARED_QUERY, INTENTION, CA_ROOT, CA_PROVIDER_STATE, CA_CONFIG, TOKEN, POLICY,
     CONFIG_ENTRY, ROLE, BINDING_RULE, AUTH_METHOD)
)  # fmt: skip

RECORD_BYTES_MAX: Final = 64 << 20
_READ_BYTES: Final = 1 << 16
_GO_TIME: Final = struct.Struct(">BqI")  # version, seconds since the year 1, nanoseconds; the zone follows
_YEAR_1: Final = datetime(1, 1, 1, tzinfo=UTC)
_MALFORMED: Final = (ValueError, TypeError, msgpack.UnpackException)


def records(state: IO[bytes]) -> Iterator[tuple[int, object]]:
    """Yield the type and the value of each record. Raise ProtocolError if `state` is malformed.

    The value is None for a type that nothing imports. Go's maps can have structs as keys, which Python cannot decode.
    """
    unpacker, count = _unpacker(state), 0
    try:
        header = unpacker.unpack()
        if not isinstance(header, dict) or "LastIndex" not in header:
            raise ProtocolError("state.bin does not start with the header of a Consul snapshot")
        while record_type := unpacker.read_bytes(1):
            yield record_type[0], unpacker.unpack() if record_type[0] in _DECODED else unpacker.skip()
            count += 1
    except _MALFORMED as error:
        raise ProtocolError(f"state.bin is truncated or malformed after {count} records") from error


def nested_values(value: object) -> Iterator[object]:
    """Yield the msgpack values inside a field, and decode each only when it is needed. Raise ProtocolError."""
    try:
        yield from _unpacker(BytesIO(raw(value)))
    except _MALFORMED as error:
        raise ProtocolError("a nested value is malformed") from error


def raw(value: object) -> bytes:
    """Return the bytes of a binary field. Raise ProtocolError if it has another type."""
    if isinstance(value, str):
        return value.encode(errors="surrogateescape")
    if value is None or isinstance(value, bytes):
        return value or b""
    raise ProtocolError(f"expected bytes, found {type(value).__name__}")


def timestamp(value: object) -> str:
    """Convert a time field to RFC 3339, or to "" if it is unset. Raise ProtocolError."""
    try:
        if isinstance(value, msgpack.Timestamp):
            moment = value.to_datetime()
        elif value:
            _, seconds, nanoseconds = _GO_TIME.unpack_from(raw(value))
            moment = _YEAR_1 + timedelta(seconds=seconds, microseconds=nanoseconds // 1000)
        else:
            return ""
    except (struct.error, OverflowError, ValueError) as error:
        raise ProtocolError("a timestamp is malformed") from error
    return "" if moment == _YEAR_1 else str(moment.isoformat())


def _unpacker(file: IO[bytes]) -> msgpack.Unpacker:
    return msgpack.Unpacker(
        file,
        read_size=_READ_BYTES,
        max_buffer_size=RECORD_BYTES_MAX,
        unicode_errors="surrogateescape",
        strict_map_key=False,
    )
