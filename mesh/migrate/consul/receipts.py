"""Receipts: an import's record of the objects that it has copied, which a later import or mirror reads.

Without them, an object that Consul deletes after the import would look like one of Mesh's own,
and stay. A receipt is small and never changes, so an import needs neither a lock nor memory for all names.
"""

import hashlib
from collections.abc import Iterable
from typing import Final

import msgspec

from mesh.errors import ProtocolError
from mesh.migrate.consul.items import MIRROR_KEY_PREFIX, Kind

NAMES_MAX: Final = 2048


class Receipt(msgspec.Struct, frozen=True):
    """The digests of some imported objects of one kind. The node IDs of Consul's servers identify the source."""

    servers: list[str]
    digests: list[int]

    def is_from(self, servers: Iterable[str]) -> bool:
        """Return whether the source is the cluster with these servers, some of which may have been replaced."""
        return not set(self.servers).isdisjoint(servers)


def receipts_prefix(kind: Kind) -> str:
    """Return the prefix of the keys that store the receipts for one kind."""
    return f"{MIRROR_KEY_PREFIX}imported/{kind}/"


def encode_receipt(kind: Kind, receipt: Receipt) -> tuple[str, bytes]:
    """Return a receipt's key and value. The key depends on the value, so a repeated import adds no keys."""
    value = msgspec.msgpack.encode(Receipt(sorted(receipt.servers), sorted(receipt.digests)))
    return receipts_prefix(kind) + hashlib.sha256(value).hexdigest()[:16], value


def decode_receipt(key: str, value: bytes) -> Receipt:
    """Return a stored receipt. Raise ProtocolError if it is damaged."""
    try:
        return msgspec.msgpack.decode(value, type=Receipt)
    except (msgspec.DecodeError, ValueError) as error:
        raise ProtocolError(f"the import's record {key} is damaged; delete that key") from error
