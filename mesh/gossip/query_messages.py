"""The wire format of Serf's queries, responses, filters and relayed messages."""

from collections.abc import Mapping, Sequence
from typing import Self

import msgpack
import msgspec

from mesh.gossip.fields import Fields, pack, unpack
from mesh.gossip.lamport import LAMPORT_MAX
from mesh.gossip.wire_error import WireError

UINT32_MAX = 2**32 - 1
_PAYLOAD_BYTES_MAX = 9 * 1024
_FILTERS_MAX = 64
_TIMEOUT_S_MAX = 3600.0

_ACK = 1
_NO_BROADCAST = 2

_NODE_FILTER = 0
_TAG_FILTER = 1
_PATTERN_PROGRAM_BYTES_MAX = 1024 * 1024


class Query(msgspec.Struct, frozen=True):
    """A Serf query to all members that match `filters`. Responses go to `address`:`port` within `timeout_s`.

    If `wants_ack` is true, each matching member acknowledges receipt immediately. If `is_broadcast` is true, receivers
    pass the query on to other members.
    """

    time: int
    identity: int
    address: bytes
    port: int
    node: str
    name: str
    payload: bytes
    filters: tuple[bytes, ...] = ()
    wants_ack: bool = False
    is_broadcast: bool = True
    relay_factor: int = 0
    timeout_s: float = 0.0

    def encode(self) -> bytes:
        """Encode the query, without Serf's type byte."""
        return pack(
            {
                "LTime": self.time,
                "ID": self.identity,
                "Addr": self.address,
                "Port": self.port,
                "SourceNode": self.node,
                "Filters": list(self.filters),
                "Flags": _ACK * self.wants_ack | _NO_BROADCAST * (not self.is_broadcast),
                "RelayFactor": self.relay_factor,
                "Timeout": round(self.timeout_s * 1e9),
                "Name": self.name,
                "Payload": self.payload,
            }
        )

    @classmethod
    def decode(cls, body: bytes) -> Self:
        """Decode a query without its type byte. Raise WireError if it is malformed."""
        fields = Fields("query", unpack(body))
        filters = fields.items(b"Filters", _FILTERS_MAX)
        flags = fields.unsigned(b"Flags", UINT32_MAX)
        return cls(
            time=fields.unsigned(b"LTime", LAMPORT_MAX),
            identity=fields.unsigned(b"ID", UINT32_MAX),
            address=fields.address(b"Addr", optional=True),
            port=fields.unsigned(b"Port", 65_535),
            node=fields.name(b"SourceNode", optional=True),
            name=fields.raw(b"Name", _PAYLOAD_BYTES_MAX).decode("utf-8", "replace"),
            payload=fields.raw(b"Payload", _PAYLOAD_BYTES_MAX),
            # A malformed filter is kept as an unknown filter, which matches no node.
            filters=tuple(one if isinstance(one, bytes) else b"" for one in filters),
            wants_ack=bool(flags & _ACK),
            is_broadcast=not flags & _NO_BROADCAST,
            relay_factor=fields.unsigned(b"RelayFactor", 255),
            timeout_s=min(fields.unsigned(b"Timeout", 2**63 - 1) / 1e9, _TIMEOUT_S_MAX),
        )


class QueryResponse(msgspec.Struct, frozen=True):
    """A response from `node` to a query, or only an acknowledgement of receipt if `is_ack` is set."""

    time: int
    identity: int
    node: str
    payload: bytes = b""
    is_ack: bool = False

    def encode(self) -> bytes:
        """Encode the response, without Serf's type byte."""
        fields = {"LTime": self.time, "ID": self.identity, "From": self.node, "Flags": _ACK * self.is_ack}
        return pack(fields | {"Payload": self.payload})

    @classmethod
    def decode(cls, body: bytes) -> Self:
        """Decode a response without its type byte. Raise WireError if it is malformed."""
        fields = Fields("query response", unpack(body))
        return cls(
            time=fields.unsigned(b"LTime", LAMPORT_MAX),
            identity=fields.unsigned(b"ID", UINT32_MAX),
            node=fields.name(b"From"),
            payload=fields.raw(b"Payload", _PAYLOAD_BYTES_MAX),
            is_ack=bool(fields.unsigned(b"Flags", UINT32_MAX) & _ACK),
        )


class Relay(msgspec.Struct, frozen=True):
    """A request to forward `payload`, a complete Serf message, to `address`:`port`."""

    address: bytes
    port: int
    payload: bytes

    def encode(self, node: str) -> bytes:
        """Encode the relay request, without Serf's type byte. `node` is the name of the final recipient."""
        return pack({"DestAddr": {"IP": self.address, "Port": self.port, "Zone": ""}, "DestName": node}) + self.payload

    @classmethod
    def decode(cls, body: bytes) -> Self:
        """Decode a relay request without its type byte. Raise WireError if it is malformed."""
        unpacker = msgpack.Unpacker(
            raw=True, strict_map_key=True, max_buffer_size=65_536, max_map_len=16, max_array_len=16
        )
        try:
            unpacker.feed(body)
            header: object = unpacker.unpack()
            payload = bytes(unpacker.read_bytes(len(body)))
        except (ValueError, TypeError, OverflowError, msgpack.UnpackException) as error:
            raise WireError("msgpack", f"malformed relay header: {error}") from error
        destination = Fields("relay address", Fields("relay", header).mapping(b"DestAddr", 16))
        return cls(destination.address(b"IP"), destination.unsigned(b"Port", 65_535), payload)


def encode_filters(nodes: Sequence[str], tags: Mapping[str, str]) -> tuple[bytes, ...]:
    """Encode the filters that select which members a Serf query is addressed to.

    A member must be named in `nodes`, unless that list is empty. It must also match every item of `tags`, which maps
    tag names to regular expressions.
    """
    filters = [bytes((_NODE_FILTER,)) + pack(list(nodes))] if nodes else []
    filters += [bytes((_TAG_FILTER,)) + pack({"Tag": tag, "Expr": pattern}) for tag, pattern in tags.items()]
    return tuple(filters)


def matches_filters(filters: Sequence[bytes], name: str, tags: Mapping[str, str]) -> bool:
    """Return True if the node's name and tags match every filter. An unknown or malformed filter never matches."""
    try:
        return all(_passes(one, name, tags) for one in filters)
    except WireError:
        return False


def _passes(encoded: bytes, name: str, tags: Mapping[str, str]) -> bool:
    kind, value = encoded[:1], unpack(encoded[1:])
    if kind == bytes((_NODE_FILTER,)):
        return isinstance(value, list) and name.encode() in value
    if kind == bytes((_TAG_FILTER,)):
        fields = Fields("tag filter", value)
        tag = fields.raw(b"Tag", _PAYLOAD_BYTES_MAX).decode("utf-8", "replace")
        return _matches(fields.raw(b"Expr", _PAYLOAD_BYTES_MAX), tags.get(tag, ""))
    return False


def _matches(pattern: bytes, text: str) -> bool:
    """Return True if the pattern matches anywhere in `text`. An invalid RE2 pattern never matches."""
    import re2  # imported lazily: it takes 3 MiB, and most members never need it

    options = re2.Options()
    options.log_errors = False
    options.max_mem = _PATTERN_PROGRAM_BYTES_MAX
    try:
        return re2.compile(pattern, options).search(text.encode()) is not None
    except re2.error:
        return False
