"""A TLS stream at a third of the cost of `trio.SSLStream`.

One task may read and one may write. The stream sends no TLS close_notify alert, because RPC messages have a length
and the receiver can therefore detect truncation without it.
"""

import os
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple

import trio

_READ_BYTES = 64 * 1024
_RECORD_BYTES = 16 * 1024


class PeerCertificate(NamedTuple):
    """A client's leaf certificate and the trusted root that it chains to, both in DER."""

    leaf: bytes
    root: bytes


class TlsStream(trio.abc.Stream):
    """A TLS stream over a TCP socket. Call `do_handshake` first, with a timeout, because it has none of its own."""

    def __init__(
        self,
        stream: trio.SocketStream,
        context: ssl.SSLContext,
        *,
        server_side: bool = False,
        server_name: str | bytes | None = None,
        received: bytes | bytearray = b"",
    ) -> None:
        """Wrap `stream`. `received` holds the bytes that were already read from it."""
        self._stream = stream
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._incoming.write(received)
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side, server_name)
        self._has_ended = False  # the peer's close_notify came with the last data

    async def do_handshake(self, pace: Callable[[], Awaitable[None]] | None = None) -> None:
        """Perform the TLS handshake. If `pace` is given, await it before processing newly read data.

        Raises ssl.SSLError if the handshake fails, and trio.BrokenResourceError if the peer disconnects.
        """
        while True:
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                await self._flush()
                data = await self._stream.receive_some(_READ_BYTES)
                if not data:
                    raise trio.BrokenResourceError("the peer closed the connection during the TLS handshake") from None
                self._incoming.write(data)
                if pace is not None:
                    await pace()
                continue
            except ssl.SSLError:
                await self._flush()  # send the TLS alert to the peer
                raise
            await self._flush()
            return

    def server_certificate(self) -> bytes:
        """Return the server's certificate in DER."""
        return self._tls.getpeercert(binary_form=True) or b""

    def client_certificate(self) -> PeerCertificate | None:
        """Return the client's verified certificate, or None if it presented none or none was requested."""
        chain = self._tls.get_verified_chain()
        return PeerCertificate(chain[0], chain[-1]) if chain else None

    async def _flush(self) -> None:
        if self._outgoing.pending:
            await self._stream.send_all(self._outgoing.read())

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypt and send all of `data`."""
        with memoryview(data) as view:
            sent = 0
            while sent < len(view):
                sent += self._tls.write(view[sent:])  # a record at a time
        await self._flush()

    def send_nowait(self, data: bytes | bytearray) -> bool:
        """Encrypt `data`, and return True if the socket has taken all of it. Otherwise `send_all` sends the rest."""
        records = self.encrypt(data)
        with suppress(OSError):  # `send_all` waits for room, or reports the error
            records = records[os.write(self._stream.socket.fileno(), records) :]
        self._outgoing.write(records)
        return not records

    def encrypt(self, data: bytes | bytearray) -> bytes:
        """Return `data` as TLS records, for a caller that writes to the socket itself."""
        records = []
        with memoryview(data) as view:
            for start in range(0, len(view), _RECORD_BYTES):  # OpenSSL's buffer would keep the size of a long write
                self._tls.write(view[start : start + _RECORD_BYTES])
                records.append(self._outgoing.read())
        return b"".join(records)

    async def wait_send_all_might_not_block(self) -> None:
        """Wait until the underlying socket can probably accept more data."""
        await self._stream.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Return up to `max_bytes` of decrypted data, waiting if there is none. Return b"" at the end of the stream."""
        wanted = max_bytes or _READ_BYTES
        has_waited = False
        while True:
            data = self._read(wanted)
            if data is not None:
                if not has_waited:
                    await trio.lowlevel.checkpoint()
                return data
            received = await self._stream.receive_some(max(_READ_BYTES, wanted))
            has_waited = True
            if not received:
                return b""
            self._incoming.write(received)

    def _read(self, wanted: int) -> bytes | None:
        """Decrypt and return up to `wanted` bytes of already received data, or None if no TLS record is complete."""
        if self._has_ended:
            return b""
        if not self._incoming.pending and not self._tls.pending():
            return None  # skip OpenSSL: an empty read costs as much as reading a record
        try:
            data = self._tls.read(wanted)
        except ssl.SSLWantReadError:
            return None
        except ssl.SSLZeroReturnError:
            return b""
        except ssl.SSLError as error:
            raise trio.BrokenResourceError(str(error)) from error
        if not self._incoming.pending or len(data) == wanted:
            return data
        parts, size = [data], len(data)
        while size < wanted and not self._has_ended:
            try:
                parts.append(self._tls.read(wanted - size))
            except ssl.SSLError:  # no complete record is left; a real error recurs on the next read
                break
            size += len(parts[-1])
            self._has_ended = not parts[-1]  # after a close_notify, every read is empty and raises nothing
        return b"".join(parts)

    async def aclose(self) -> None:
        """Close the underlying socket without sending a TLS close_notify."""
        await self._stream.aclose()
