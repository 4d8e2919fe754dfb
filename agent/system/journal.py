"""A file of keys and values whose updates are atomic, cost only their own size, and also work on a full disk.

The file has a header, one frame for each update, and reserved space. When that space is used up, the file is replaced
by one with a single frame. If the disk has no room for a second file, the first is overwritten instead.

The header has the length up to which all frames must be valid. An unfinished last frame is therefore ignored, while
damage to a finished one invalidates the file: the reader never gets an earlier version. All methods block.
"""

import hashlib
import os
import struct
import zlib
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

from agent.system.files import replace_file, sync_folder
from agent.system.net.spare_descriptors import refill_spares, with_spares
from mesh.errors import ProtocolError
from mesh.wire import Codec, decompress_limited

RESERVE_BYTES_MIN: Final = 256 * 1024  # a larger file reserves as much as it uses
FILE_BYTES_MAX: Final = 256 * 1024 * 1024

_MAGIC: Final = b"meshjnl1"
_HEADER: Final = struct.Struct("!8s16sQ")  # the magic, a salt that invalidates former frames, and the valid length
_FRAME: Final = struct.Struct("!I16s")  # the size and the checksum of the compressed update

Update = Mapping[bytes, bytes | None]  # None deletes a key
_UPDATES: Final[Codec[Update]] = Codec(dict[bytes, bytes | None])


class Journal:
    """One file, with mode 0600. It is valid only for the `owner` that wrote it."""

    def __init__(self, path: Path, owner: bytes) -> None:
        self.path = path
        self._owner = owner
        self._salt = b""
        self._end = self._size = 0

    def read(self) -> dict[bytes, bytes]:
        """Return the contents. Raises OSError or ProtocolError."""
        with self.path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX)
        if len(data) < _HEADER.size or not data.startswith(_MAGIC):
            raise ProtocolError("it is damaged, or has an unknown format")
        _, self._salt, valid_bytes = _HEADER.unpack_from(data)
        values: dict[bytes, bytes | None] = {}
        end = _HEADER.size
        while (start := end + _FRAME.size) <= len(data):
            size, checksum = _FRAME.unpack_from(data, end)
            if checksum != self._checksum(packed := data[start : start + size]):
                break
            values.update(_UPDATES.decode(decompress_limited(packed, "its contents")))
            end = start + size
        if end < valid_bytes:
            raise ProtocolError("it is damaged, or belongs to another node")
        self._end, self._size = end, len(data)
        return {key: value for key, value in values.items() if value is not None}

    def append(self, update: Update) -> int:
        """Store an update durably, and return its size, or 0 if it needs a `rewrite`. Raises LimitExceeded."""
        frame = self._frame(update)
        if (end := self._end + len(frame)) > self._size:
            return 0
        try:
            with self._open() as file:
                _write_durably(file, self._end, frame)
                file.seek(0)
                file.write(_HEADER.pack(_MAGIC, self._salt, end))
        except OSError:
            return 0
        finally:
            refill_spares()
        self._end = end
        return len(frame)

    def rewrite(self, values: Update) -> int:
        """Replace the contents durably, and return their size. Raises OSError or LimitExceeded."""
        self._salt, self._size = os.urandom(16), 0
        frame = self._frame(values)
        self._end = _HEADER.size + len(frame)
        header = _HEADER.pack(_MAGIC, self._salt, self._end)
        try:
            replace_file(self.path, header + frame + bytes(max(RESERVE_BYTES_MIN, len(frame))))
            sync_folder(self.path.parent)
        except OSError:
            with suppress(OSError):
                self.path.with_name(f"{self.path.name}.tmp").unlink()
            if not self.path.exists() or self.path.stat().st_size < self._end:
                raise
            with self._open() as file:
                _write_durably(file, 0, header)  # from here on, the former contents are invalid
                _write_durably(file, _HEADER.size, frame)
        finally:
            refill_spares()
        self._size = self.path.stat().st_size
        return len(frame)

    def delete(self) -> None:
        """Delete the file durably. Raises OSError."""
        self._size = 0
        if self.path.exists():
            self.path.unlink()
            sync_folder(self.path.parent)

    def _open(self) -> BinaryIO:
        return open(with_spares(lambda: os.open(self.path, os.O_WRONLY)), "wb")

    def _frame(self, update: Update) -> bytes:
        packed = zlib.compress(_UPDATES.encode(update), 1)
        return _FRAME.pack(len(packed), self._checksum(packed)) + packed

    def _checksum(self, packed: bytes) -> bytes:
        return hashlib.sha256(self._salt + self._owner + packed).digest()[:16]


def _write_durably(file: BinaryIO, offset: int, data: bytes) -> None:
    file.seek(offset)
    file.write(data)
    file.flush()
    os.fsync(file.fileno())
