"""The mirror's record of the objects that it has copied from Consul, and of the version of each.

The record tells an object that was deleted in Consul from one that was created in Mesh, also after a restart. It is
stored in Mesh's KV store, in shards, and has hashes instead of names.
"""

import hashlib
import struct
from collections.abc import Iterable
from typing import Final

import msgspec

from mesh.errors import ProtocolError
from mesh.migrate.consul.items import ACL_KINDS, Item, Kind

SHARDS: Final = 64  # with 512 KiB for each value, that is two million objects of a kind
PENDING: Final = 0  # the version of an object whose write may or may not have happened
UNKNOWN: Final = 2**64 - 1  # the version of an object that was copied by an import, or before a restore of Consul
INDEXED_KINDS: Final[tuple[Kind, ...]] = (*ACL_KINDS, "key")
"""The kinds whose ModifyIndex shows every change. An object of another kind can be made of several of Consul's rows."""

_ROW: Final = struct.Struct(">QQ")


def digest(name: str) -> int:
    """Return the hash that stands for an object's name."""
    return _hash(name.encode(errors="surrogateescape"))


def version_of(item: Item) -> int:
    """Return a number that changes whenever the object does."""
    return item.index if item.kind in INDEXED_KINDS else _hash(msgspec.json.encode(item.body, order="sorted"))


def _hash(data: bytes) -> int:
    return int.from_bytes(hashlib.sha256(data).digest()[:8], "big")


class Ledger:
    """The versions of the copied objects of one kind, by the digest of their names."""

    def __init__(self, shards: Iterable[bytes] = ()) -> None:
        """Load stored shards. Raise ProtocolError if one is damaged."""
        self._shards: list[dict[int, int]] = [{} for _ in range(SHARDS)]
        self._unsaved: set[int] = set()
        for shard in shards:
            if len(shard) % _ROW.size:
                raise ProtocolError("the mirror's record of copied objects is damaged")
            for key, version in _ROW.iter_unpack(shard):
                self._shards[key % SHARDS][key] = version

    def version(self, key: int) -> int | None:
        """Return the version that was copied, or None for an object that the mirror has not copied."""
        return self._shards[key % SHARDS].get(key)

    def is_ahead_of(self, item: Item) -> bool:
        """Return whether a later version than Consul's was copied, which shows that Consul has lost data."""
        version = self.version(digest(item.name))
        return item.kind in INDEXED_KINDS and version is not None and item.index < version < UNKNOWN

    def record(self, key: int, version: int) -> None:
        """Note that Mesh has this version of an object."""
        self._shards[key % SHARDS][key] = version
        self._unsaved.add(key % SHARDS)

    def forget(self, key: int) -> None:
        """Remove an object from the record."""
        del self._shards[key % SHARDS][key]
        self._unsaved.add(key % SHARDS)

    def missing_from(self, listed: set[int]) -> set[int]:
        """Return the copied objects that a complete listing of Consul lacks."""
        return {key for shard in self._shards for key in shard if key not in listed}

    def unsaved(self) -> dict[int, bytes]:
        """Return the shards that changed since `mark_saved`, by number."""
        return {
            number: b"".join(_ROW.pack(*row) for row in self._shards[number].items())
            for number in sorted(self._unsaved)
        }

    def mark_saved(self, number: int) -> None:
        """Note that a shard is stored."""
        self._unsaved.discard(number)
