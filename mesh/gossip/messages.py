"""Encoding and decoding of memberlist's messages, protocol versions 2 to 5.

A message is a type byte followed by a msgpack map. The envelopes are in `packet` (UDP) and `stream` (TCP).
"""

from collections.abc import Mapping
from enum import IntEnum
from functools import lru_cache

import msgspec

from mesh.gossip.fields import Fields, pack, unpack
from mesh.gossip.wire_error import WireError

# The minimum, maximum and current protocol version, then the same for the delegate. These match Serf and Consul.
VERSIONS = (1, 5, 2, 2, 5, 4)
META_BYTES_MAX = 512
PAYLOAD_BYTES_MAX = 65_536
_UINT32_MAX = 2**32 - 1
# Larger broadcasts, which Mesh never sends, bypass the decoding cache.
_KNOWN_BYTES_MAX = 1024
# An accusation must leave room for a higher refutation, or a forged one at the limit could never be refuted. So its
# maximum incarnation is one below that of an alive message, and incarnations never wrap around.
ACCUSED_INCARNATION_MAX = 2**32 - 3
ALIVE_INCARNATION_MAX = 2**32 - 2


class Kind(IntEnum):
    """The type byte of a message. The protocol defines the values."""

    PING = 0
    INDIRECT_PING = 1
    ACK = 2
    SUSPECT = 3
    ALIVE = 4
    DEAD = 5
    PUSH_PULL = 6
    COMPOUND = 7
    USER = 8
    COMPRESS = 9
    ENCRYPT = 10
    NACK = 11
    CHECKSUM = 12
    ERROR = 13
    GREETING = 240  # Mesh's own
    LABEL = 244


_STATE_FIELDS = (b"Name", b"Addr", b"Port", b"Meta", b"Incarnation", b"State", b"Vsn")
_BROADCASTS = (Kind.SUSPECT, Kind.ALIVE, Kind.DEAD)


class NodeState(IntEnum):
    """A member's SWIM state. The protocol defines the values."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


class Ping(msgspec.Struct, frozen=True):
    """A failure detector's request that the member named `node` respond with an ack.

    The ack goes to `source_address` and `source_port` if they are set, and otherwise to the packet's sender.
    """

    sequence: int
    node: str
    source_address: bytes = b""
    source_port: int = 0
    source_node: str = ""


class IndirectPing(msgspec.Struct, frozen=True):
    """A request that another member ping `node` on the sender's behalf, and forward the ack to the sender."""

    sequence: int
    target: bytes
    port: int
    node: str
    nack: bool
    source_address: bytes = b""
    source_port: int = 0
    source_node: str = ""


class Ack(msgspec.Struct, frozen=True):
    """The response to the ping with the same sequence number. Serf puts a network coordinate in the payload."""

    sequence: int
    payload: bytes = b""


class Nack(msgspec.Struct, frozen=True):
    """A report from a member that was asked for an indirect ping, stating that the target has not responded."""

    sequence: int


class Suspect(msgspec.Struct, frozen=True):
    incarnation: int
    node: str
    accuser: str


class Alive(msgspec.Struct, frozen=True):
    incarnation: int
    node: str
    address: bytes
    port: int
    meta: bytes
    versions: tuple[int, ...]


class Dead(msgspec.Struct, frozen=True):
    """A message that declares the member `node` dead. `accuser` is the name of the member that declared it.

    If both names are the same, the member has left gracefully.
    """

    incarnation: int
    node: str
    accuser: str


class User(msgspec.Struct, frozen=True):
    """A memberlist "user message": bytes that memberlist passes to the Serf layer without parsing them."""

    payload: bytes


class NodeStateEntry(msgspec.Struct, frozen=True):
    """The state of one member in a push-pull message."""

    name: str
    address: bytes
    port: int
    meta: bytes
    incarnation: int
    state: NodeState
    versions: tuple[int, ...]


Message = Ping | IndirectPing | Ack | Nack | Suspect | Alive | Dead | User


def encode(message: Message) -> bytes:
    """Encode a message, starting with its type byte."""
    match message:
        case Ping():
            fields: dict[str, object] = {"SeqNo": message.sequence, "Node": message.node}
            return bytes((Kind.PING,)) + pack(fields | _source(message))
        case IndirectPing():
            fields = {
                "SeqNo": message.sequence,
                "Target": message.target,
                "Port": message.port,
                "Node": message.node,
                "Nack": message.nack,
            }
            return bytes((Kind.INDIRECT_PING,)) + pack(fields | _source(message))
        case Ack():
            # Omit an empty payload: an ack must not be larger than its ping, or it could be used for amplification.
            fields = {"SeqNo": message.sequence}
            if message.payload:
                fields["Payload"] = message.payload
            return bytes((Kind.ACK,)) + pack(fields)
        case Nack():
            return bytes((Kind.NACK,)) + pack({"SeqNo": message.sequence})
        case Alive():
            return bytes((Kind.ALIVE,)) + pack(
                {
                    "Incarnation": message.incarnation,
                    "Node": message.node,
                    "Addr": message.address,
                    "Port": message.port,
                    "Meta": message.meta,
                    "Vsn": bytes(message.versions),
                }
            )
        case Suspect() | Dead():
            kind = Kind.SUSPECT if isinstance(message, Suspect) else Kind.DEAD
            accusation = {"Incarnation": message.incarnation, "Node": message.node, "From": message.accuser}
            return bytes((kind,)) + pack(accusation)
        case User():
            return bytes((Kind.USER,)) + message.payload


def decode(data: bytes) -> Message:
    """Decode a message that starts with its type byte. Raise WireError if it is malformed."""
    if not data:
        raise WireError("empty", "the message is empty")
    kind = data[0]
    if kind in _BROADCASTS:
        return _decode_cached_broadcast(data) if len(data) <= _KNOWN_BYTES_MAX else _decode_broadcast(data)
    body = data[1:]
    match kind:
        case Kind.USER:
            return User(body)
        case Kind.PING:
            fields = Fields("ping", unpack(body))
            address, port, node = _read_source(fields)
            return Ping(
                fields.unsigned(b"SeqNo", _UINT32_MAX), fields.name(b"Node", optional=True), address, port, node
            )
        case Kind.INDIRECT_PING:
            fields = Fields("indirect ping", unpack(body))
            address, port, node = _read_source(fields)
            return IndirectPing(
                sequence=fields.unsigned(b"SeqNo", _UINT32_MAX),
                target=fields.address(b"Target"),
                port=_port(fields),
                node=fields.name(b"Node"),
                nack=fields.boolean(b"Nack"),
                source_address=address,
                source_port=port,
                source_node=node,
            )
        case Kind.ACK:
            fields = Fields("ack", unpack(body))
            return Ack(fields.unsigned(b"SeqNo", _UINT32_MAX), fields.raw(b"Payload", PAYLOAD_BYTES_MAX))
        case Kind.NACK:
            return Nack(Fields("nack", unpack(body)).unsigned(b"SeqNo", _UINT32_MAX))
        case _:
            raise WireError("type", f"message type {kind} is not allowed in a datagram")


def _decode_broadcast(data: bytes) -> Message:
    body = data[1:]
    if data[0] == Kind.ALIVE:
        fields = Fields("alive", unpack(body))
        return Alive(
            incarnation=fields.unsigned(b"Incarnation", ALIVE_INCARNATION_MAX),
            node=fields.name(b"Node"),
            address=fields.address(b"Addr"),
            port=_port(fields),
            meta=fields.raw(b"Meta", META_BYTES_MAX),
            versions=_versions(fields),
        )
    fields = Fields("accusation", unpack(body))
    incarnation = fields.unsigned(b"Incarnation", ACCUSED_INCARNATION_MAX)
    node, accuser = fields.name(b"Node"), fields.name(b"From", optional=True)
    return Suspect(incarnation, node, accuser) if data[0] == Kind.SUSPECT else Dead(incarnation, node, accuser)


# Cached because each broadcast arrives a dozen times or more with identical bytes.
_decode_cached_broadcast = lru_cache(maxsize=1024)(_decode_broadcast)


def node_state(value: Mapping[object, object]) -> NodeStateEntry:
    """Convert a decoded push-pull entry to a NodeStateEntry. Raise WireError if it is invalid."""
    parts = tuple(map(value.get, _STATE_FIELDS))
    try:
        return _known_node_state(*parts)
    except TypeError:
        # The versions may be a list, which cannot be a cache key.
        return _node_state(*parts)


def _node_state(*parts: object) -> NodeStateEntry:
    fields = Fields("node state", dict(zip(_STATE_FIELDS, parts, strict=True)))
    return NodeStateEntry(
        name=fields.name(b"Name"),
        address=fields.address(b"Addr"),
        port=_port(fields),
        meta=fields.raw(b"Meta", META_BYTES_MAX),
        incarnation=fields.unsigned(b"Incarnation", ALIVE_INCARNATION_MAX),
        state=NodeState(fields.unsigned(b"State", NodeState.LEFT)),
        versions=_versions(fields),
    )


# Cached because every push-pull repeats the same members. Only valid entries are cached; each is under 1 KiB.
_known_node_state = lru_cache(maxsize=4096, typed=True)(_node_state)


def node_state_fields(entry: NodeStateEntry) -> dict[str, object]:
    """Return one node's state as the msgpack map that memberlist expects in a push-pull (state sync)."""
    return {
        "Name": entry.name,
        "Addr": entry.address,
        "Port": entry.port,
        "Meta": entry.meta,
        "Incarnation": entry.incarnation,
        "State": int(entry.state),
        "Vsn": bytes(entry.versions),
    }


def _versions(fields: Fields) -> tuple[int, ...]:
    """Return the protocol versions that a member announces in a decoded message.

    Raise WireError if the member's minimum version is higher than the maximum that this node supports.
    """
    versions = fields.versions(b"Vsn")
    if versions[0] > VERSIONS[1] or versions[3] > VERSIONS[4]:
        raise WireError(
            "versions",
            f"a member needs protocol versions {versions}, but this agent has {VERSIONS}: upgrade this agent",
        )
    return versions


def _port(fields: Fields) -> int:
    port = fields.unsigned(b"Port", 65_535)
    if port == 0:
        raise WireError("field", "the message specifies the invalid port 0 for a member")
    return port


def _source(message: Ping | IndirectPing) -> dict[str, object]:
    if not message.source_address:
        return {}
    return {
        "SourceAddr": message.source_address,
        "SourcePort": message.source_port,
        "SourceNode": message.source_node,
    }


def _read_source(fields: Fields) -> tuple[bytes, int, str]:
    return (
        fields.address(b"SourceAddr", optional=True),
        fields.unsigned(b"SourcePort", 65_535),
        fields.name(b"SourceNode", optional=True),
    )
