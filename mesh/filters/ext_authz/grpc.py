"""The messages of `envoy.service.auth.v3.Authorization/Check`.

A worker does not load protobuf and Envoy's descriptors for two messages, so the fields are coded by their numbers.
"""

from typing import Final

from mesh.errors import ProtocolError
from mesh.filters.base import Call
from mesh.filters.ext_authz.decision import Decision, denial
from mesh.filters.headers.edits import PROTECTED, is_valid_header
from mesh.http.head import Headers, RequestHead

_PATH: Final = b"/envoy.service.auth.v3.Authorization/Check"
_CONTENT_TYPE: Final[Headers] = ((b"content-type", b"application/grpc"),)
_FIXED_BYTES: Final = {1: 8, 5: 4}  # by wire type


def _varint(value: int) -> bytes:
    encoded = bytearray()
    while value > 127:
        encoded.append(value & 127 | 128)
        value >>= 7
    return bytes(encoded) + bytes((value,))


def _field(number: int, data: bytes) -> bytes:
    return _varint(number << 3 | 2) + _varint(len(data)) + data


def _string(number: int, data: bytes) -> bytes:
    """Replace invalid UTF-8. Otherwise a caller could make the check fail, and pass a provider that fails open."""
    return _field(number, data if data.isascii() else data.decode(errors="replace").encode())


def _peer(address: str, principal: str) -> bytes:
    host, _, port = address.rpartition(":")
    socket = _string(2, host.strip("[]").encode()) + _varint(3 << 3) + _varint(int(port or "0"))
    return _field(1, _field(1, socket)) + _string(4, principal.encode())


def check_request(call: Call, headers: Headers, scheme: bytes, authority: bytes) -> tuple[RequestHead, bytes]:
    """Return the head and the body of the call that asks about a request with these headers."""
    request, connection = call.request, call.connection
    named = {b":authority": request.authority, b":method": request.method, b":path": request.target, b":scheme": scheme}
    for name, value in headers:
        named[name] = named[name] + (b"; " if name == b"cookie" else b",") + value if name in named else value
    http = (
        _string(1, named.get(b"x-request-id", b"")),
        _string(2, request.method),
        *[_field(3, _string(1, name) + _string(2, value)) for name, value in named.items()],
        _string(4, request.target),
        _string(5, request.authority),
        _string(6, scheme),
        _varint(9 << 3) + _varint(2**64 - 1 if request.content_length is None else request.content_length),
        _string(10, request.protocol.encode()),
    )
    client = connection.remote_address
    source = _peer(client if request.origin is None else request.origin.client_address(client), connection.peer_uri_san)
    attributes = (
        _field(1, source) + _field(2, _peer(connection.local_address, "")) + _field(4, _field(2, b"".join(http)))
    )
    message = _field(1, attributes)
    body = b"\0" + len(message).to_bytes(4, "big") + message
    head = RequestHead(b"POST", _PATH, None, authority, _CONTENT_TYPE, len(body), te_trailers=True)
    head.http2 = True
    return head, body


class _Message:
    """The fields of a message by number. The constructor raises ProtocolError if it is malformed."""

    def __init__(self, data: bytes) -> None:
        self.numbers: dict[int, int] = {}
        self._parts: dict[int, list[bytes]] = {}
        self._data = data
        self._at = 0
        while self._at < len(data):
            number, kind = divmod(self._varint(), 8)
            if kind == 0:
                self.numbers[number] = self._varint()
                continue
            size = self._varint() if kind == 2 else _FIXED_BYTES.get(kind, len(data))
            self._parts.setdefault(number, []).append(self._take(size))

    def _take(self, size: int) -> bytes:
        if size > len(self._data) - self._at:
            raise ProtocolError("its response is not a CheckResponse")
        self._at += size
        return self._data[self._at - size : self._at]

    def _varint(self) -> int:
        value = 0
        for shift in range(0, 70, 7):
            byte = self._take(1)[0]
            value |= (byte & 127) << shift
            if byte < 128:
                return value
        raise ProtocolError("its response is not a CheckResponse")

    def repeated(self, number: int) -> list[bytes]:
        return self._parts.get(number, [])

    def string(self, number: int) -> bytes:
        return self._parts.get(number, [b""])[-1]

    def message(self, number: int) -> "_Message":
        return _Message(b"".join(self.repeated(number)))


def _header_options(options: list[bytes], removed: set[bytes], *, appends: bool) -> Headers:
    """Return the headers of `HeaderValueOption`s, and add the names that they replace to `removed`."""
    headers: Headers = ()
    for option in map(_Message, options):
        header = option.message(1)
        name, value = header.string(1).lower(), header.string(2) or header.string(3)
        if name.startswith(b":") or name in PROTECTED:
            continue
        if not is_valid_header(name, value):
            raise ProtocolError(f"its header {name.decode(errors='replace')!r} is invalid")
        is_appended = appends and option.numbers.get(3, 0) < 2  # the other actions overwrite
        if not (option.message(2).numbers.get(1, 0) if option.repeated(2) else is_appended):
            removed.add(name)
        headers += ((name, value),)
    return headers


def check_response(body: bytes) -> Decision:
    """Parse the body of a successful call. Raises ProtocolError."""
    if body[:5] != b"\0" + max(len(body) - 5, 0).to_bytes(4, "big"):
        raise ProtocolError("its response is not one uncompressed gRPC message of a permitted size")
    response = _Message(body[5:])
    if response.message(1).numbers.get(1, 0):
        denied = response.message(2)
        status = denied.message(1).numbers.get(1, 0)
        headers = _header_options(denied.repeated(2), set(), appends=True)
        return denial(status if 200 <= status <= 599 else 403, headers, denied.string(3))
    approved, decision = response.message(3), Decision()
    decision.removed = {name.lower() for name in approved.repeated(5)} - PROTECTED
    decision.added = _header_options(approved.repeated(2), decision.removed, appends=False)
    decision.response_added = _header_options(approved.repeated(6), decision.response_removed, appends=True)
    decision.added_parameters = tuple([(one.string(1), one.string(2)) for one in map(_Message, approved.repeated(7))])
    decision.removed_parameters = {*approved.repeated(8), *[name for name, _ in decision.added_parameters]}
    return decision
