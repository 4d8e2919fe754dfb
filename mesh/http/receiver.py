"""The code that the HTTP/1.1 request and response parsers share. See `mesh.http.h1` for usage.

A head is the start line plus the headers. The fast path in `mesh.http.fast_path` parses most heads. llhttp parses the
others, one at a time, and never sees a body. This module finds the boundaries of heads and bodies itself, so that start
lines can be validated more strictly than llhttp does.
"""

from abc import ABC, abstractmethod
from typing import Final

import httptools

from mesh.http.chunked import ChunkFault, ChunkReader
from mesh.http.events import END, EndOfMessage, Rejected
from mesh.http.fields import HOP_BY_HOP, NEVER_NOMINATED, REMEMBERED_BYTES_MAX, Headers, tokens
from mesh.http.head import RequestHead, ResponseHead
from mesh.http.trailers import Trailers

HEAD_BYTES_MAX: Final = 60 * 1024  # Envoy's default
HEADERS_MAX: Final = 100  # Envoy's default
# The limits of verbatim messages only protect the worker. A Kerberos ticket alone can take 64 KB.
VERBATIM_HEAD_BYTES_MAX: Final = 128 * 1024
VERBATIM_HEADERS_MAX: Final = 1000
BODY_BYTES_MAX: Final = 2**62

TOO_LARGE: Final = "the headers exceed the limit of"  # the start of the 431 response body

HEAD_END: Final = b"\r\n\r\n"

UNTIL_CLOSE: Final = -1  # the value of `_remaining` for a close-delimited body

_NOT_NOMINATED: Final = NEVER_NOMINATED | HOP_BY_HOP  # the latter are removed anyway
_OF_UPGRADES: Final = (b"upgrade", b"http2-settings")
SPELLINGS_KEPT_MAX: Final = 1000  # the limit on cached header names, which peers control

_lower_names: Final[dict[bytes, bytes]] = {}  # interned lower-case names by original spelling


class InvalidMessage(Exception):
    """An internal exception that stops the parsing of an invalid HTTP message.

    The parser catches it and returns its `rejected` attribute, which holds the error status and reason, as an event.
    """

    def __init__(self, status: int, reason: str, location: bytes = b"", *, too_large: bool = False) -> None:
        super().__init__(reason)
        self.rejected = Rejected(status, reason, location, too_large=too_large)


class Receiver[Parser: (httptools.HttpRequestParser, httptools.HttpResponseParser)](ABC):
    """The base class of the request and response parsers. Subclasses parse heads in `_receive_head`."""

    __slots__ = ("_chunks", "_events", "_head_bytes", "_in_head", "_parser", "_raw", "_remaining", "closed",
                 "head_bytes_max", "headers_max", "unparsed", "upgraded", "verbatim")  # fmt: skip

    def __init__(self) -> None:
        self._parser: Parser
        self._events: list[RequestHead | ResponseHead | bytes | Trailers | EndOfMessage | Rejected] = []
        self._raw: list[tuple[bytes, bytes]] = []  # header lines as llhttp reports them
        self._in_head = True
        self._head_bytes = 0  # received so far of the current head
        self._remaining = 0  # unread bytes of the body, or UNTIL_CLOSE; `_chunks` tracks a chunked body
        self._chunks: ChunkReader | None = None
        self.head_bytes_max = HEAD_BYTES_MAX
        self.headers_max = HEADERS_MAX  # it can only be raised
        self.verbatim = False  # see `mesh.http.h1`
        self.closed = False  # no more input is parsed, after a rejection, an upgrade or the last message
        self.upgraded = False  # closed by an upgrade; further bytes collect in `unparsed`
        self.unparsed = b""

    @property
    def mid_message(self) -> bool:
        """True if a message has been received only in part."""
        return not self._in_head or self._head_bytes > 0

    def is_within_body(self, count: int) -> bool:
        """Return True if the next `count` bytes can be forwarded without parsing.

        That is the case if they all belong to a body that is not chunked, and the body continues after them.
        """
        return (
            not (self._in_head or self.closed)
            and self._chunks is None
            and (self._remaining > count or self._remaining == UNTIL_CLOSE)
        )

    def body_passed(self, count: int) -> None:
        """Record that `count` body bytes were forwarded without parsing, so that the remaining length stays correct."""
        if self._remaining != UNTIL_CLOSE:
            self._remaining -= count

    def _feed(self, data: bytes) -> None:
        """Parse `data` into events. Any invalid input becomes a Rejected event."""
        position, size = 0, len(data)
        try:
            while position < size and not self.closed:
                if self._in_head:
                    position = self._receive_head(data, position)
                else:
                    position = self._receive_body(data, position)
        except InvalidMessage as rejection:
            self._reject(rejection.rejected)
        else:
            if self.upgraded:
                self.unparsed += data[position:]

    @abstractmethod
    def _receive_head(self, data: bytes, position: int) -> int:
        """Parse a start line and headers from `data` at `position`. Return the position at which parsing stopped.

        The headers may continue in a later call. Raise InvalidMessage if they are invalid.
        """

    def _receive_body(self, data: bytes, position: int) -> int:
        chunks = self._chunks
        if chunks is not None:
            try:
                piece, end = chunks.feed(data, position)
            except ChunkFault as fault:
                raise InvalidMessage(431 if fault.too_large else 400, str(fault)) from fault
            if piece:
                self._events.append(piece)
            if chunks.done:
                if chunks.trailers:
                    self._events.append(Trailers(chunks.trailers))
                self._end_message()
            return end
        remaining = self._remaining
        left = len(data) - position
        if 0 <= remaining < left:
            self._events.append(data[position : position + remaining])
        else:
            self._events.append(data[position:] if position else data)
        if remaining == UNTIL_CLOSE:
            return len(data)
        if left < remaining:
            self._remaining = remaining - left
            return len(data)
        self._end_message()
        return position + remaining

    def _end_message(self) -> None:
        """Emit EndOfMessage and prepare for the next head."""
        self._events.append(END)
        self._in_head = True
        self._head_bytes = 0
        self._chunks = None

    def _feed_parser(self, data: bytes) -> bool:
        """Pass `data` to the llhttp parser. Return True if llhttp stopped at a protocol upgrade.

        Raise InvalidMessage if the data is not valid HTTP.
        """
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserUpgrade:
            return True
        except httptools.HttpParserError as error:
            raise self._convert_parse_error(error) from None
        return False

    def _convert_parse_error(self, error: httptools.HttpParserError) -> Exception:
        """Convert an llhttp parse error to the exception that the caller should raise.

        If one of this class's callbacks caused the error, return the callback's exception. Otherwise return an
        InvalidMessage with status 400, or 505 for an unsupported HTTP version.
        """
        cause = error.__context__
        if isinstance(cause, Exception) and (
            isinstance(cause, InvalidMessage) or isinstance(error, httptools.HttpParserCallbackError)
        ):
            return cause
        if "HTTP version" in str(error):
            return InvalidMessage(505, "the HTTP version is not supported")
        return InvalidMessage(400, str(error))

    def _reject(self, rejected: Rejected) -> None:
        self._events.append(rejected)
        self.closed = True

    def _receive_after_close(self, data: bytes) -> None:
        if self.upgraded:
            self.unparsed += data

    def _split_headers(
        self, special_names: frozenset[bytes]
    ) -> tuple[list[tuple[bytes, bytes]], list[tuple[bytes, bytes]]]:
        """Split the received headers into two lists: the headers to forward, and those named in `special_names`.

        Names are converted to lower case. Trailing whitespace is removed only from the values in the first list. Raise
        InvalidMessage (431) if the headers exceed a limit.
        """
        raw = self._raw
        if len(raw) > self.headers_max or self._head_bytes > self.head_bytes_max:
            raise too_large_error(self.head_bytes_max, self.headers_max)
        plain: list[tuple[bytes, bytes]] = []
        special: list[tuple[bytes, bytes]] = []
        for spelling, value in raw:
            name = _lower_names.get(spelling)
            if name is None:
                name = _learn_name(spelling)
            if name in special_names:
                special.append((name, value))
            else:
                plain.append((name, value.rstrip(b" \t") if value and value[-1] <= 0x20 else value))
        return plain, special

    def on_header(self, name: bytes, value: bytes) -> None:
        """Collect a header (llhttp callback)."""
        self._raw.append((name, value))


def _learn_name(spelling: bytes) -> bytes:
    if len(spelling) > REMEMBERED_BYTES_MAX:
        return spelling.lower()
    if len(_lower_names) >= SPELLINGS_KEPT_MAX:
        _lower_names.clear()
    name = spelling.lower()
    _lower_names[spelling] = name = _lower_names.setdefault(name, name)
    return name


def too_large_error(bytes_max: int = HEAD_BYTES_MAX, count_max: int = HEADERS_MAX) -> InvalidMessage:
    """Return the exception that rejects a message with status 431, because its headers are too many or too long."""
    return InvalidMessage(431, f"{TOO_LARGE} {count_max} fields or {bytes_max} bytes", too_large=True)


def without_nominated(headers: list[tuple[bytes, bytes]], connection: tuple[bytes, ...]) -> Headers:
    """Return the headers without those that the Connection header declares hop-by-hop."""
    nominated = frozenset(connection) - _NOT_NOMINATED
    if not nominated:
        return tuple(headers)
    return tuple(pair for pair in headers if pair[0] not in nominated)


def upgrade_hop_lines(special: list[tuple[bytes, bytes]]) -> tuple[bytes, ...]:
    """Return the header lines that negotiate an upgrade, with the values as they were sent.

    Connection loses the options that name other headers, which would make the next hop remove them.
    """
    lines: list[bytes] = []
    for name, raw_value in special:
        value = raw_value.rstrip(b" \t")
        if name == b"connection":
            options = [one for one in value.split(b",") if _is_upgrade_option(one)]
            if options:
                lines.append(b"connection: " + b",".join(options).strip(b" \t"))
        elif name in _OF_UPGRADES:
            lines.append(name + b": " + value)
    return tuple(lines)


def _is_upgrade_option(option: bytes) -> bool:
    return any(one in _OF_UPGRADES or one == b"keep-alive" for one in tokens(option))


def read_content_length(value: bytes) -> int:
    """Parse a Content-Length value whose syntax llhttp has checked. Raise InvalidMessage if it is too large."""
    length = int(value)
    if length > BODY_BYTES_MAX:
        raise InvalidMessage(413, "the Content-Length is too large")
    return length
