"""Encoding of outgoing HTTP/1.1 messages: validation of start lines and headers, and framing of bodies."""

import re
from collections.abc import Callable
from http import HTTPStatus
from typing import Final, NoReturn

from mesh.errors import ProtocolError
from mesh.http.chunked import is_forbidden_trailer
from mesh.http.fields import HOP_BY_HOP, NOT_KEPT, REMEMBERED_BYTES_MAX, TOKEN, Headers, is_text
from mesh.http.head import RequestHead, ResponseHead
from mesh.http.spelling import respell
from mesh.native import c_function

REASONS: Final = {status.value: status.phrase.encode() for status in HTTPStatus}
STATUS_LINES: Final = {status: b"HTTP/1.1 %d %b" % (status, reason) for status, reason in REASONS.items()}

_TOKEN = re.compile(TOKEN)
_REQUEST_LINE = re.compile(rb"[A-Z-]++ (?:/[!\"$-~]*+|\*) HTTP/1\.1")  # possessive: it never backtracks
_VERBATIM_LINE: Final = re.compile(TOKEN + rb" [!\"$-~\x80-\xff]++ HTTP/1\.1")
_AUTHORITY = re.compile(rb"[A-Za-z0-9._~!$&'()*+,;=%:\[\]-]*")

LINES_KEPT_MAX: Final = 2000  # the size limit of each cache of validated lines, which callers control
LINE_BYTES_MAX: Final = 128  # the longest line to cache
# The codec writes these headers from the head's other fields. Host and Expect are ordinary headers in a response.
_FRAMING: Final = {"request": HOP_BY_HOP | {b"host", b"expect"}, "response": HOP_BY_HOP}

# These return None for an unusual or invalid message. The Python code then encodes it, or raises the error.
_ENCODE_REQUEST: Final = c_function("encode_request")
_ENCODE_RESPONSE: Final = c_function("encode_response")

# Caches for use without the C module: names allowed in any head, encoded header lines, request lines and Host lines.
_good_names: Final[set[bytes]] = set()
_header_lines: Final[dict[tuple[bytes, bytes], bytes]] = {}
_request_lines: Final[set[bytes]] = set()
_host_lines: Final[dict[bytes, bytes]] = {}

_LENGTHS: Final = tuple(b"content-length: %d" % length for length in range(1000))


def length_line(length: int) -> bytes:
    """Return the Content-Length header line for a body of this length."""
    return _LENGTHS[length] if 0 <= length < 1000 else b"content-length: %d" % length


def upgrade_lines(protocol: bytes) -> tuple[bytes, bytes]:
    """Return the header lines that request or accept an upgrade. Raise ProtocolError if `protocol` is invalid."""
    if not is_text(protocol):
        _reject("upgrade")
    return b"connection: upgrade", b"upgrade: " + protocol


def _check_name(name: bytes, rejected: Callable[[bytes], bool]) -> None:
    """Raise ProtocolError if `name` is not a valid header name, or if the predicate `rejected` forbids it."""
    if _TOKEN.fullmatch(name) is None:
        raise ProtocolError(f"{name!r} is not a header name, so the message was not sent")
    if rejected(name.lower()):
        raise ProtocolError(f"the header or trailer {name.decode()} is reserved, so the message was not sent")


def _reject(what: str) -> NoReturn:
    raise ProtocolError(f"the {what} contains an invalid space or control character, so the message was not sent")


def _header_line(pair: tuple[bytes, bytes], what: str) -> bytes:
    name, value = pair
    good = name in _good_names
    if not good:
        _check_name(name, _FRAMING[what].__contains__)
        good = len(name) <= REMEMBERED_BYTES_MAX and name.lower() not in _FRAMING["request"]
        if good:
            if len(_good_names) >= LINES_KEPT_MAX:
                _good_names.clear()
            _good_names.add(name)
    if not is_text(value):
        _reject(what)
    line = b": ".join(pair)
    if good and len(line) <= LINE_BYTES_MAX and name not in NOT_KEPT and name.lower() not in NOT_KEPT:
        if len(_header_lines) >= LINES_KEPT_MAX:
            _header_lines.clear()
        _header_lines[pair] = line
    return line


def _lines(pieces: list[bytes], headers: Headers, rest: tuple[bytes, ...], what: str) -> bytes:
    for pair in headers:
        line = _header_lines.get(pair)
        pieces.append(_header_line(pair, what) if line is None else line)
    pieces += rest
    pieces.append(b"\r\n")
    return b"\r\n".join(pieces)


def _host_line(authority: bytes) -> bytes:
    if _AUTHORITY.fullmatch(authority) is None:
        _reject("request")
    line = b"host: " + authority
    if len(line) <= LINE_BYTES_MAX:
        if len(_host_lines) >= LINES_KEPT_MAX:
            _host_lines.clear()
        _host_lines[authority] = line
    return line


def _check_request_line(line: bytes) -> None:
    if _REQUEST_LINE.fullmatch(line) is None:
        _reject("request")
    if len(line) <= LINE_BYTES_MAX:
        if len(_request_lines) >= LINES_KEPT_MAX:
            _request_lines.clear()
        _request_lines.add(line)


def request_bytes(head: RequestHead, rest: tuple[bytes, ...]) -> bytes:
    """Encode a request line and its headers. Raise ProtocolError if the request line or a header is invalid.

    `rest` holds additional, already encoded header lines, such as Content-Length.
    """
    method, path, query, authority, headers = head.method, head.path, head.query, head.authority, head.headers
    if _ENCODE_REQUEST is not None and not head.proxy_target:
        encoded: bytes | None = _ENCODE_REQUEST(method, path, query, authority, headers, rest, head.spelling)
        if encoded is not None:
            return encoded
    if head.verbatim:
        data = _encode_verbatim(head, rest)
    else:
        data = _encode_request(method, path, query, authority, headers, rest)
    return respell(data, head.spelling) if head.spelling else data


def _encode_verbatim(head: RequestHead, rest: tuple[bytes, ...]) -> bytes:
    """Encode a request that may have any method, and any bytes but spaces and control characters in its target."""
    is_tunnel = head.method == b"CONNECT" and bool(head.proxy_target)
    start = b" ".join((head.method, head.proxy_target + (b"" if is_tunnel else head.target), b"HTTP/1.1"))
    if (
        b"?" in head.path
        or not (head.path.startswith(b"/") or head.path == b"*")
        or not _VERBATIM_LINE.fullmatch(start)
    ):
        _reject("request")
    host = _host_lines.get(head.authority)
    return _lines([start, _host_line(head.authority) if host is None else host], head.headers, rest, "request")


def _encode_request(
    method: bytes, path: bytes, query: bytes | None, authority: bytes, headers: Headers, rest: tuple[bytes, ...]
) -> bytes:
    if b"?" in path:
        raise ProtocolError("the path contains a question mark, so the message was not sent")
    start = b" ".join((method, path if query is None else path + b"?" + query, b"HTTP/1.1"))
    if start not in _request_lines:
        _check_request_line(start)
    host = _host_lines.get(authority)
    return _lines([start, _host_line(authority) if host is None else host], headers, rest, "request")


def response_bytes(head: ResponseHead, rest: tuple[bytes, ...]) -> bytes:
    """Encode a status line and its headers. Raise ProtocolError if the status or a header is invalid.

    `rest` holds additional, already encoded header lines, such as Content-Length.
    """
    status = head.status
    start = STATUS_LINES.get(status)
    if start is None or (head.reason and head.reason != REASONS[status]):
        if not (100 <= status <= (999 if head.spelling else 599) and is_text(head.reason)):
            _reject("response")
        start = b"HTTP/1.1 %d %b" % (status, head.reason)
    if _ENCODE_RESPONSE is not None:
        encoded: bytes | None = _ENCODE_RESPONSE(start, head.headers, rest, head.spelling)
        if encoded is not None:
            return encoded
    data = _lines([start], head.headers, rest, "response")
    return respell(data, head.spelling) if head.spelling else data


def _last_chunk(trailers: Headers) -> bytes:
    for name, value in trailers:
        _check_name(name, is_forbidden_trailer)
        if not is_text(value):
            _reject("trailer")
    return b"\r\n".join((b"0", *map(b": ".join, trailers), b"\r\n"))


class BodySender:
    """An encoder for one body at a time, which is length-delimited, chunked, close-delimited or absent."""

    __slots__ = ("_chunked", "_remaining", "_swallow", "_trailers")

    def __init__(self) -> None:
        self._chunked = False
        self._trailers = False  # the recipient accepts trailers
        self._swallow = False
        self._remaining = -1  # bytes left to send; -1 for a close-delimited body

    def begin_chunks(self, *, trailers: bool) -> None:
        """Start a body with chunked encoding. If `trailers` is false, any trailers at its end are dropped."""
        self._chunked = True
        self._trailers = trailers

    def begin_length(self, length: int) -> None:
        """Start a body of `length` bytes."""
        self._chunked = self._swallow = False
        self._remaining = length

    def begin_until_close(self) -> None:
        """Start a body that ends when the connection closes."""
        self._chunked = self._swallow = False
        self._remaining = -1

    def begin_none(self) -> None:
        """Start a message without a body. Any body bytes are discarded."""
        self._chunked = False
        self._swallow = True

    def send(self, data: bytes) -> bytes:
        """Return the wire bytes for a piece of the body."""
        if self._chunked:
            return b"%x\r\n%b\r\n" % (len(data), data) if data else b""
        if self._swallow:
            return b""
        if self._remaining >= 0:
            self._remaining -= len(data)
            assert self._remaining >= 0, "the body is longer than its Content-Length"
        return data

    @property
    def is_done(self) -> bool:
        """True if the whole message has been sent."""
        return not self._chunked and (self._swallow or not self._remaining)

    @property
    def ends_with_close(self) -> bool:
        """True if only the end of the connection marks the end of the body."""
        return not (self._chunked or self._swallow) and self._remaining < 0

    def is_within_body(self, count: int) -> bool:
        """Return True if the next `count` body bytes can be written as they are, without calling `send`.

        That is the case if the body is not chunked and continues after those bytes.
        """
        return not (self._chunked or self._swallow) and (self._remaining > count or self._remaining < 0)

    def body_passed(self, count: int) -> None:
        """Record that `count` body bytes were written without `send`, so that the remaining length stays correct."""
        if self._remaining >= 0:
            self._remaining -= count

    def end(self, trailers: Headers) -> bytes:
        """Return the wire bytes that end the message. Raise ProtocolError for an invalid or forbidden trailer."""
        if self._chunked:
            data = _last_chunk(trailers) if trailers and self._trailers else b"0\r\n\r\n"
            self._chunked = False
            self._swallow = True
            return data
        assert self._swallow or self._remaining <= 0, "the body is shorter than its Content-Length"
        return b""
