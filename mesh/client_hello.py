"""An incremental parser for the TLS ClientHello (RFC 8446 section 4.1.2), to route a connection before its handshake.

A ClientHello is not authenticated: any client can send any server name or protocol.
"""

from typing import Final, NamedTuple

HELLO_BYTES_MAX: Final = 16 * 1024  # of the message; one with a post-quantum key share has about 2 KiB
WIRE_BYTES_MAX: Final = 2 * HELLO_BYTES_MAX  # with the headers of its records

_RECORD_START: Final = b"\x16\x03"  # content type `handshake`, and the major version
_RECORD_HEADER_BYTES: Final = 5
_RECORD_BYTES_MAX: Final = 2**14  # RFC 8446 section 5.1
_MESSAGE_HEADER_BYTES: Final = 4
_CLIENT_HELLO: Final = 1
_VERSION_AND_RANDOM_BYTES: Final = 34
_SERVER_NAME: Final = 0  # RFC 6066 section 3
_SUPPORTED_GROUPS: Final = 10  # RFC 8446 section 4.2.7
_ALPN: Final = 16  # RFC 7301 section 3.1
_HOST_NAME: Final = b"\x00"
_NAME_BYTES_MAX: Final = 255


class InvalidClientHello(ValueError):
    """An error raised for bytes that do not start with a valid ClientHello within the size limits."""


class ClientHello(NamedTuple):
    """The fields of a ClientHello that Mesh uses. A field is empty if the client did not send its extension."""

    server_name: str = ""  # SNI, in lower case and without a trailing dot
    protocols: tuple[bytes, ...] = ()  # ALPN, preferred first
    groups: tuple[int, ...] = ()  # for the key exchange, preferred first


class ClientHelloParser:
    """A parser for the first bytes of one connection. The result does not depend on how the bytes are split."""

    def __init__(self) -> None:
        self._unparsed = b""  # the start of the next record
        self._message = b""
        self._wire_bytes = 0

    def feed(self, data: bytes | bytearray | memoryview) -> ClientHello | None:
        """Add the next bytes. Return the ClientHello once it is complete, and None until then.

        Raises InvalidClientHello, at the latest after WIRE_BYTES_MAX bytes. Records after the ClientHello are ignored.
        Do not call this method again after a result or an error.
        """
        new = bytes(data[: WIRE_BYTES_MAX - self._wire_bytes])
        self._wire_bytes += len(new)
        records, start = self._unparsed + new, 0
        while end := _record_end(records, start):
            self._message += records[start + _RECORD_HEADER_BYTES : end]
            body = _body(self._message)
            if body is not None:
                return _parse_body(body)
            start = end
        self._unparsed = records[start:]
        if self._wire_bytes == WIRE_BYTES_MAX:
            raise InvalidClientHello(f"the ClientHello is not complete after {WIRE_BYTES_MAX} bytes")
        return None

    @property
    def random(self) -> bytes:
        """The random value of a complete ClientHello, which is unique to its connection."""
        return self._message[_MESSAGE_HEADER_BYTES + 2 : _MESSAGE_HEADER_BYTES + _VERSION_AND_RANDOM_BYTES]


def parse_client_hello(data: bytes | bytearray | memoryview) -> ClientHello | None:
    """Return the ClientHello at the start of `data`, or None if it is incomplete or invalid."""
    try:
        return ClientHelloParser().feed(data)
    except InvalidClientHello:
        return None


def _number(data: bytes, start: int, size: int) -> int:
    """Return the big-endian number of `size` bytes at `start`. Compiled, this is faster than `int.from_bytes`."""
    if start + size > len(data):
        raise InvalidClientHello("a field of the ClientHello is truncated")
    number = 0
    for at in range(start, start + size):
        number = number * 256 + data[at]
    return number


def _record_end(records: bytes, start: int) -> int:
    """Return the position after the record at `start`, or 0 if that record is not complete."""
    if not _RECORD_START.startswith(records[start : start + 2]):
        raise InvalidClientHello("the data is not a TLS handshake record")
    if len(records) < start + _RECORD_HEADER_BYTES:
        return 0
    length = _number(records, start + 3, 2)
    if not 0 < length <= _RECORD_BYTES_MAX:
        raise InvalidClientHello(f"a TLS record has the invalid length {length}")
    end = start + _RECORD_HEADER_BYTES + length
    return end if end <= len(records) else 0


def _body(message: bytes) -> bytes | None:
    """Return the message without its header, or None if it is not complete."""
    if message[0] != _CLIENT_HELLO:
        raise InvalidClientHello("the first handshake message is not a ClientHello")
    if len(message) < _MESSAGE_HEADER_BYTES:
        return None
    end = _MESSAGE_HEADER_BYTES + _number(message, 1, 3)
    if end > HELLO_BYTES_MAX:
        raise InvalidClientHello(f"the ClientHello is larger than {HELLO_BYTES_MAX} bytes")
    return message[_MESSAGE_HEADER_BYTES:end] if len(message) >= end else None


def _vector_end(data: bytes, start: int, length_bytes: int) -> int:
    """Return the position after the length-prefixed vector at `start`."""
    end = start + length_bytes + _number(data, start, length_bytes)
    if end > len(data):
        raise InvalidClientHello("a field of the ClientHello is truncated")
    return end


def _last_vector(data: bytes, start: int = 0) -> bytes:
    """Return the content of a vector with a two-byte length, which must end where `data` ends."""
    if _vector_end(data, start, 2) != len(data):
        raise InvalidClientHello("a field of the ClientHello is followed by extra bytes")
    return data[start + 2 :]


def _parse_body(body: bytes) -> ClientHello:
    position = _VERSION_AND_RANDOM_BYTES
    for length_bytes in (1, 2, 1):  # session ID, cipher suites, compression methods
        position = _vector_end(body, position, length_bytes)
    if position == len(body):
        return ClientHello()  # extensions are optional before TLS 1.3
    found = _extensions(_last_vector(body, position))
    return ClientHello(
        _server_name(_last_vector(found[_SERVER_NAME])) if _SERVER_NAME in found else "",
        _protocols(_last_vector(found[_ALPN])) if _ALPN in found else (),
        _groups(_last_vector(found[_SUPPORTED_GROUPS])) if _SUPPORTED_GROUPS in found else (),
    )


def _extensions(data: bytes) -> dict[int, bytes]:
    found: dict[int, bytes] = {}
    position = 0
    while position < len(data):
        kind = _number(data, position, 2)
        if kind in found:  # the server behind a proxy might use the other one
            raise InvalidClientHello(f"the ClientHello repeats extension {kind}")
        end = _vector_end(data, position + 2, 2)
        found[kind] = data[position + 4 : end]
        position = end
    return found


def _server_name(names: bytes) -> str:
    """Return the only name in the list. OpenSSL and BoringSSL also reject a list with more than one."""
    name = _last_vector(names, 1).decode("latin-1").removesuffix(".")
    if names[:1] != _HOST_NAME or not (0 < len(name) <= _NAME_BYTES_MAX and name.isascii() and name.isprintable()):
        raise InvalidClientHello("the server name in the ClientHello is not a host name")
    return name.lower()


def _protocols(data: bytes) -> tuple[bytes, ...]:
    protocols = []
    position = 0
    while position < len(data):
        end = _vector_end(data, position, 1)
        protocols.append(data[position + 1 : end])
        position = end
    if not protocols or not all(protocols):
        raise InvalidClientHello("the ClientHello has an empty ALPN protocol")
    return tuple(protocols)


def _groups(data: bytes) -> tuple[int, ...]:
    if len(data) % 2:
        raise InvalidClientHello("the list of groups in the ClientHello is truncated")
    return tuple([_number(data, at, 2) for at in range(0, len(data), 2)])
