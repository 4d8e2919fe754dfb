"""The streaming encoders, and the limits on their CPU time and memory in one worker.

Each part of a body is flushed, so compression delays no byte. This module is not compiled: its time is spent in the
libraries, and compiled classes cannot be in a WeakSet.
"""

import struct
import zlib
from collections.abc import Sequence
from typing import Final
from weakref import WeakSet
lazy from compression import zstd

from mesh.proxy.interfaces import Clock

TURN_BYTES_MAX: Final = 512 * 1024  # for each turn of the event loop: a few milliseconds
ZSTD_STREAMS_MAX: Final = 32  # each has about 0.7 MiB of state
_PART_BYTES_MIN: Final = 4096  # the cost of setting up and flushing, for a part that is smaller
_LEVEL: Final = 1  # as in nginx; higher levels cost several times as much for a tenth less
_ZSTD_WINDOW_LOG: Final = 17
_GZIP_HEADER: Final = b"\x1f\x8b\x08\x00\x00\x00\x00\x00\x00\xff"  # RFC 1952 2.3: no name, time or system


class Encoders:
    """The encoders of one worker. `clock.now` changes once in each turn of its event loop."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._turn_at = 0.0
        self._spent_bytes = 0
        self._zstd_streams: WeakSet[Encoder] = WeakSet()  # an aborted response frees its place too

    def start(self, encodings: Sequence[bytes]) -> Encoder | None:
        """Return an encoder for the first of these encodings that is within the limits, or None."""
        for name in encodings if self.spend(0) else ():
            if name == _Gzip.name:
                return _Gzip(self)
            if len(self._zstd_streams) < ZSTD_STREAMS_MAX:
                encoder = _Zstd(self)
                self._zstd_streams.add(encoder)
                return encoder
        return None

    def spend(self, size_bytes: int) -> bool:
        """Count bytes against the current turn, and return whether any of its budget was left."""
        if self._clock.now != self._turn_at:
            self._turn_at, self._spent_bytes = self._clock.now, 0
        had_budget = self._spent_bytes < TURN_BYTES_MAX
        self._spent_bytes += size_bytes
        return had_budget


class _Gzip:
    """A gzip stream whose parts do not refer to each other, so that a slow client holds no state but a checksum."""

    name = b"gzip"

    def __init__(self, encoders: Encoders) -> None:
        self._encoders = encoders
        self._header = _GZIP_HEADER
        self._crc = 0
        self._size_bytes = 0

    def encode(self, data: bytes, *, ended: bool) -> bytes:
        """Return the next part of the stream. Beyond the turn's budget, it has the bytes as they are."""
        level = _LEVEL if self._encoders.spend(max(len(data), _PART_BYTES_MIN)) else zlib.Z_NO_COMPRESSION
        deflate = zlib.compressobj(level, wbits=-zlib.MAX_WBITS)
        self._crc, self._size_bytes = zlib.crc32(data, self._crc), self._size_bytes + len(data)
        header, self._header = self._header, b""
        blocks = header + deflate.compress(data) + deflate.flush(zlib.Z_FINISH if ended else zlib.Z_SYNC_FLUSH)
        return blocks + struct.pack("<II", self._crc, self._size_bytes % 2**32) if ended else blocks


class _Zstd:
    """A zstd stream. It is one frame, because some clients stop after the first."""

    name = b"zstd"

    def __init__(self, encoders: Encoders) -> None:
        parameter = zstd.CompressionParameter
        self._encoders = encoders
        self._stream = zstd.ZstdCompressor(
            options={parameter.compression_level: _LEVEL, parameter.window_log: _ZSTD_WINDOW_LOG}
        )

    def encode(self, data: bytes, *, ended: bool) -> bytes:
        """Return the next part of the stream. No part can be skipped, so the number of streams bounds the work."""
        stream = self._stream
        self._encoders.spend(max(len(data), _PART_BYTES_MIN))
        return bytes(stream.compress(data, stream.FLUSH_FRAME if ended else stream.FLUSH_BLOCK))


Encoder = _Gzip | _Zstd
