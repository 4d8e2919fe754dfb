"""Encoding and decoding of the layers that wrap gossip messages in a UDP packet.

From the outside in, the layers are: pool label, encryption, checksum, compression, and compound (several messages in
one packet). Each layer is optional and appears at most once.
"""

import struct
import zlib
from collections.abc import Sequence

import msgspec

from mesh.gossip.fields import Fields, unpack
from mesh.gossip.keyring import ENVELOPE_BYTES, Keyring
from mesh.gossip.lzw import decompress
from mesh.gossip.messages import Kind, Message, decode
from mesh.gossip.wire_error import WireError

DATAGRAM_BYTES_MAX = 65_536
COMPOUND_HEADER_BYTES = 2
COMPOUND_PART_BYTES = 2
COMPOUND_PARTS_MAX = 255
_CHECKSUM_BYTES = 5
_LZW = 0


class Datagram(msgspec.Struct, frozen=True):
    """The result of decoding one UDP packet: its valid messages in order, and an error for each malformed one."""

    messages: tuple[Message, ...]
    problems: tuple[WireError, ...] = ()


class PacketCodec:
    """The encoder and decoder of a gossip pool's UDP packets, which applies the pool's encryption keys and label.

    Two options allow enabling encryption on a running pool. If `accepts_plain` is true, unencrypted packets are
    accepted despite the keys. If `sends_plain` is true, packets are still sent unencrypted.
    """

    def __init__(
        self, *, keyring: Keyring | None, label: str, accepts_plain: bool = False, sends_plain: bool = False
    ) -> None:
        self.keyring = keyring
        self.accepts_plain = accepts_plain
        self.sends_plain = sends_plain
        self._label = label.encode()
        self._header = bytes((Kind.LABEL, len(self._label))) + self._label if label else b""

    @property
    def overhead_bytes(self) -> int:
        """The maximum number of bytes that `seal` adds to a message, also once a pool has begun to encrypt."""
        return len(self._header) + ENVELOPE_BYTES

    def seal(self, message: bytes, *, checksum: bool) -> bytes:
        """Wrap `message` in a packet, adding the pool's label and encryption if they are configured.

        If `checksum` is true and the packet is not encrypted, add a CRC. Set `checksum` only if the receiver supports
        protocol version 5.
        """
        if self.keyring is not None and not self.sends_plain:
            return self._header + self.keyring.seal(message, self._label)
        if checksum:
            message = struct.pack(">BI", Kind.CHECKSUM, zlib.crc32(message)) + message
        return self._header + message

    def open(self, data: bytes) -> Datagram:
        """Decode a packet. Raise WireError if the whole packet must be dropped."""
        if len(data) > DATAGRAM_BYTES_MAX:
            raise WireError("oversized", f"a packet of {len(data)} bytes is too large")
        data = self._without_label(data)
        if self.keyring is not None:
            try:
                data = self.keyring.open(data, self._label)
            except WireError:
                if not self.accepts_plain:
                    raise
        if len(data) >= _CHECKSUM_BYTES and data[0] == Kind.CHECKSUM:
            (expected,) = struct.unpack_from(">I", data, 1)
            data = data[_CHECKSUM_BYTES:]
            if zlib.crc32(data) != expected:
                raise WireError("checksum", "the packet's checksum does not match")
        if data[:1] == bytes((Kind.COMPRESS,)):
            data = decompress_body(unpack(data[1:]), bytes_max=DATAGRAM_BYTES_MAX)
        if data[:1] == bytes((Kind.COMPOUND,)):
            return _decode_parts(compound_parts(data))
        return Datagram((decode(data),))

    def _without_label(self, data: bytes) -> bytes:
        if not data.startswith(bytes((Kind.LABEL,))):
            if self._label:
                raise WireError("label", "the packet has no gossip label, but this pool requires one")
            return data
        end = 2 + data[1] if len(data) >= 2 else 2
        if end == 2 or len(data) < end or data[2:end] != self._label:
            raise WireError("label", "the packet carries another pool's label")
        return data[end:]


def compound(messages: Sequence[bytes]) -> bytes:
    """Combine 1 to 255 messages, of at most 65535 bytes each, into a compound message."""
    assert 1 <= len(messages) <= COMPOUND_PARTS_MAX
    lengths = struct.pack(f">{len(messages)}H", *(len(message) for message in messages))
    return bytes((Kind.COMPOUND, len(messages))) + lengths + b"".join(messages)


def compound_parts(data: bytes) -> list[bytes]:
    """Split a compound message that starts with its type byte. Raise WireError if it is truncated."""
    if len(data) < COMPOUND_HEADER_BYTES or len(data) < COMPOUND_HEADER_BYTES + data[1] * COMPOUND_PART_BYTES:
        raise WireError("compound", "a packet with several messages is truncated in its list of message lengths")
    count = data[1]
    lengths = struct.unpack_from(f">{count}H", data, COMPOUND_HEADER_BYTES)
    start = COMPOUND_HEADER_BYTES + count * COMPOUND_PART_BYTES
    if len(data) < start + sum(lengths):
        raise WireError("compound", "a packet with several messages is shorter than the lengths that it declares")
    parts = []
    for length in lengths:
        parts.append(data[start : start + length])
        start += length
    return parts


def decompress_body(value: object, *, bytes_max: int) -> bytes:
    """Decompress the body of a compress message. Raise WireError if it is invalid or exceeds `bytes_max`."""
    fields = Fields("compressed message", value)
    if fields.unsigned(b"Algo", 255) != _LZW:
        raise WireError("compression", "a message is compressed with an unknown algorithm")
    return decompress(fields.raw(b"Buf", bytes_max), bytes_max=bytes_max)


def _decode_parts(parts: list[bytes]) -> Datagram:
    messages: list[Message] = []
    problems: list[WireError] = []
    for part in parts:
        # `decode` rejects compound and compress messages, which prevents nesting.
        try:
            messages.append(decode(part))
        except WireError as error:
            problems.append(WireError(error.reason, str(error)))  # the traceback would form a reference cycle
    return Datagram(tuple(messages), tuple(problems))
