"""The HTTP/1.1 request parser. See `h1` for usage."""

import re
from typing import Final

import httptools

from mesh.errors import ProtocolError
from mesh.http.chunked import ChunkReader
from mesh.http.events import END, Rejected, RequestEvent
from mesh.http.fast_path import SHARES_HEADS, find_head_end, read_request
from mesh.http.fields import HOP_BY_HOP, TOKEN, folded_spellings, is_authority, tokens
from mesh.http.head import SENT_PATH, TUNNEL, WEBSOCKET, RequestHead
from mesh.http.path import DEFAULT_POLICY, PathRedirect, normalize_path
from mesh.http.path_policy import PathPolicy
from mesh.http.receiver import (
    HEAD_BYTES_MAX,
    HEAD_END,
    HEADERS_MAX,
    InvalidMessage,
    Receiver,
    read_content_length,
    too_large_error,
    upgrade_hop_lines,
    without_nominated,
)

# Searches and reports use long targets. As in Envoy, the target may take up almost the whole head.
TARGET_BYTES_MAX: Final = HEAD_BYTES_MAX - 64  # leaves room for the method and the version
LINE_BYTES_MAX: Final = HEAD_BYTES_MAX

# Require exactly one space between the parts, because lenient parsers disagree about more (RFC 9112 section 3).
_REQUEST_LINE: Final = re.compile(rb"[A-Z-]+ [!-~]+ HTTP/1\.[01]\r\n")
_OTHER_VERSION = re.compile(rb"(?!PRI )[A-Z-]+ [!-~]+ HTTP/[0-9]\.[0-9]\r\n")
_VERBATIM_LINE: Final = re.compile(rb"(%b) ([!-~\x80-\xff]+) HTTP/1\.([01])\r\n" % TOKEN)
_METHOD_BEGUN: Final = re.compile(TOKEN + rb"(?: |\Z)")
_BARE_LINE_END: Final = re.compile(rb"\r[^\n]|[^\r]\n")
_SCHEME: Final = re.compile(rb"[A-Za-z][A-Za-z0-9+.-]*")
_BAD_LINE: Final = "the request line must be a method, a target and a version, separated by single spaces"
METHOD_BYTES_MAX: Final = 64
_EMPTY_EXPECT: Final = b"expect: "  # some clients send it to turn the expectation off
_BLANK_LINES = b"\r\n\r\n"


# The codec handles the _SPECIAL headers itself and passes all others through. The FOLDED variants are rejected: CGI and
# WSGI applications would confuse them with the real headers, which frame the message or identify the caller.
FOLDED: Final = frozenset().union(
    *map(folded_spellings, (b"content-length", b"transfer-encoding", b"x-forwarded-client-cert"))
)
_SPECIAL: Final = HOP_BY_HOP | {b"host", b"expect"} | FOLDED

_HTTP_AGAIN: Final = re.compile(rb"h2|http|tls")
_REJECTED_METHODS: Final = frozenset((b"CONNECT", b"TRACE"))


_NO_PARSER: Final = httptools.HttpRequestParser(object())


def continues_as_http(upgrade: bytes) -> bool:
    """Return whether an upgrade may lead to a protocol that carries further requests, such as h2c."""
    return _HTTP_AGAIN.search(upgrade) is not None


class RequestReceiver(Receiver[httptools.HttpRequestParser]):
    """The request parser of a server connection."""

    __slots__ = ("_blank", "_head", "_http_minor", "_keep_alive", "_line", "_method", "_raw_paths", "_tail",
                 "_target", "_upgrades", "default_authority", "passes_upgrades", "path_policy")  # fmt: skip

    def __init__(self, path_policy: PathPolicy = DEFAULT_POLICY, *, raw_paths: bool = False) -> None:
        super().__init__()
        self._raw_paths = raw_paths
        self.path_policy = path_policy  # applies to future requests
        self.default_authority = b""  # for HTTP/1.0 requests without Host
        self.passes_upgrades = False  # an upgrade to a protocol that is not HTTP makes that request verbatim
        self._blank = 0  # bytes of empty lines before the request line
        self._line = b""  # an incomplete request line that is not validated yet, or an incomplete verbatim head
        self._method = b""  # of a verbatim head
        self._upgrades = False  # the message being received asks for an upgrade
        self._tail = b""  # the last bytes of an incomplete head
        self._target = b""
        self._http_minor = 1
        self._head: RequestHead | None = None  # the head that llhttp has just parsed
        self._keep_alive = True  # for the message being received
        self._parser = _NO_PARSER  # created for the first head that misses the fast path

    @property
    def at_start(self) -> bool:
        """True if the connection is open and idle between requests.

        False as soon as any byte of the next request has arrived, including an empty line before it.
        """
        return not (self.closed or self.mid_message or self._blank)

    def release(self) -> None:
        """Release the llhttp parser. Call this after the connection has closed.

        The parser and this object refer to each other. Without this call, both would keep their buffers until the
        cyclic garbage collector runs, and would add to its work.
        """
        self._parser = _NO_PARSER

    def receive_data(self, data: bytes) -> list[RequestEvent]:
        """Parse `data` and return the resulting events in order. Invalid input yields Rejected, not an exception."""
        if self.closed:
            self._receive_after_close(data)
            return []
        self._feed(data)
        events = self._events
        self._events = []
        return events  # type: ignore[return-value]  # a request parser makes no ResponseHead

    def resume_after_upgrade(self) -> list[RequestEvent]:
        """Continue with HTTP, because the upgrade did not happen. Return the events of the bytes that were held."""
        data, self.unparsed = self.unparsed, b""
        self.closed = self.upgraded = self._upgrades = False
        return self.receive_data(data)

    def receive_eof(self) -> list[RequestEvent]:
        """Handle the end of the stream. Return a Rejected event if a request was incomplete, otherwise no events."""
        if self.closed or not self.mid_message:
            self.closed = True
            return []
        self.closed = True
        return [Rejected(400, "the request ended early")]

    def _receive_head(self, data: bytes, position: int) -> int:
        if not self._head_bytes:
            if data[position] <= 0x20 or self._blank:
                position = self._skip_blank(data, position)
                if position == len(data):
                    return position
            fast_head: RequestHead | None = None
            end = len(data)
            if not position and data.endswith(HEAD_END) and end <= self.head_bytes_max:
                fast_head = read_request(data)  # usually the read is exactly one head
            found = -1
            if fast_head is None:
                found = find_head_end(data, position)
                if found >= 0:
                    end = found + 4
                    if end - position <= self.head_bytes_max:
                        fast_head = read_request(data[position:end])
            if fast_head is not None:
                self._blank = 0
                if self.verbatim:
                    if SHARES_HEADS:
                        fast_head = fast_head.copy()
                    fast_head.verbatim = True
                    fast_head.spelling = data if found < 0 else data[position:end]
                self._finish_head(fast_head, upgrade=False)
                return end
            if self.verbatim:
                return self._collect_head(data, position, len(data) if found < 0 else end)
            if self._parser is _NO_PARSER:
                self._parser = httptools.HttpRequestParser(self)
            match = _REQUEST_LINE.match(data, position)
            if match is None:
                self._validate_line(data[position : position + LINE_BYTES_MAX + 1])
            else:
                self._http_minor = data[match.end() - 3] - 0x30
        elif self.verbatim:
            found = (self._line[-3:] + data).find(HEAD_END)
            return self._collect_head(data, 0, len(data) if found < 0 else found + 4 - len(self._line[-3:]))
        else:
            if self._line:
                self._validate_line(data[: LINE_BYTES_MAX + 1])
            found = (self._tail + data).find(HEAD_END)
        if found < 0:
            return self._receive_partial_head(data, position)
        end = found + 4 - len(self._tail)
        head = data[position:end]
        self._head_bytes += len(head)
        self._parse_head(head, b"")
        return end

    def _collect_head(self, data: bytes, position: int, end: int) -> int:
        """Add bytes to a verbatim head, and parse it once it is complete. llhttp knows only some methods."""
        begun = len(self._line)
        head = self._line = self._line + data[position:end]
        self._head_bytes = len(head)
        line_end = head.find(b"\n") + 1
        if (line_end or len(head)) > self.head_bytes_max:
            raise InvalidMessage(414, "the request line is too long")
        if len(head) > self.head_bytes_max:
            raise too_large_error(self.head_bytes_max, self.headers_max)
        if _METHOD_BEGUN.match(head[: METHOD_BYTES_MAX + 1]) is None or (
            len(head) > METHOD_BYTES_MAX and head.find(b" ", 0, METHOD_BYTES_MAX + 1) < 0
        ):
            raise InvalidMessage(400, _BAD_LINE)
        if _BARE_LINE_END.search(head, max(0, begun - 1)) is not None:
            raise InvalidMessage(400, "a line of the request's head does not end with CRLF")
        if line_end > begun:
            line = _VERBATIM_LINE.match(head)
            if line is None:
                is_other = _OTHER_VERSION.match(head) is not None or head.startswith(b"PRI * HTTP/2")
                raise (
                    InvalidMessage(505, "the HTTP version is not supported")
                    if is_other
                    else InvalidMessage(400, _BAD_LINE)
                )
            self._method, self._target, self._http_minor = line[1], line[2], int(line[3])
        if head.endswith(HEAD_END):
            self._line = b""
            if self._parser is _NO_PARSER:
                self._parser = httptools.HttpRequestParser(self)
            self._parse_head(b"GET /" + head[line_end - len(b" HTTP/1.1\r\n") :], head)
        return end

    def _parse_head(self, data: bytes, spelling: bytes) -> None:
        """Pass the last bytes of a head to llhttp, and add the result to the events."""
        upgrade = self._feed_parser(data)
        read = self._head
        if read is None:
            raise InvalidMessage(400, "the end of the request headers is ambiguous")  # should be unreachable
        self._head = None
        self._raw = []
        self._target = b""
        self._blank = 0
        self._tail = b""
        if upgrade or read.has_body:
            self._parser = _NO_PARSER  # llhttp now expects a body or has stopped, so it cannot be reused
        read.spelling = spelling
        self._finish_head(read, upgrade=upgrade or bool(read.upgrade))

    def _finish_head(self, head: RequestHead, *, upgrade: bool) -> None:
        """Add a parsed request head to the events, and set the parser's state for the bytes that follow it.

        Those bytes are the request body, the upgraded protocol's data, or the next request.
        """
        if upgrade or head.chunked or head.content_length:
            self._begin_message(head)
            return
        self._events.append(head)
        self._events.append(END)
        self._head_bytes = 0
        if not head.keep_alive:
            self.closed = True

    def _receive_partial_head(self, data: bytes, position: int) -> int:
        piece = data[position:]
        self._head_bytes += len(piece)
        self._feed_parser(piece)
        self._tail = (self._tail + piece)[-3:]
        if self._head_bytes > self.head_bytes_max or len(self._raw) > HEADERS_MAX:
            raise too_large_error(self.head_bytes_max)
        return len(data)

    def _skip_blank(self, data: bytes, position: int) -> int:
        """Skip CRLFs before a request line, which some clients send after a body (RFC 9112 section 2.2)."""
        while position < len(data) and self._blank < 4 and data[position] == _BLANK_LINES[self._blank]:
            position += 1
            self._blank += 1
        if position < len(data) and (self._blank % 2 or data[position] <= 0x20):
            raise InvalidMessage(400, "the request must begin with a method, after at most two empty lines")
        return position

    def _validate_line(self, data: bytes) -> None:
        """Validate a request line that arrives in several reads or did not match the expected syntax.

        `data` is the next part of the line. Raise InvalidMessage, which carries the error status, if the line is
        invalid.
        """
        begun = len(self._line)
        line = self._line + data
        end = line.find(b"\n") + 1
        if not end:
            self._line = line
            if len(line) > LINE_BYTES_MAX:
                raise InvalidMessage(414, "the request line is too long")
            return
        self._line = b""
        match = _REQUEST_LINE.match(line)
        if match is not None:
            self._http_minor = line[match.end() - 3] - 0x30
            return
        if line.startswith(b"PRI * HTTP/2"):
            raise InvalidMessage(505, "this listener accepts only HTTP/1.1; a gRPC service needs protocol grpc")
        self._feed_parser(line[begun:end])  # llhttp may report a more specific error
        if _OTHER_VERSION.fullmatch(line, 0, end) is not None:
            raise InvalidMessage(505, "the HTTP version is not supported")
        raise InvalidMessage(400, _BAD_LINE)

    def _begin_message(self, head: RequestHead) -> None:
        """Add the head of a request with a body or an upgrade to the events, and prepare to read what follows."""
        self._events.append(head)
        self._keep_alive = head.keep_alive
        self._upgrades = bool(head.upgrade)
        if head.chunked:
            self._in_head = False
            self._chunks = ChunkReader(verbatim=self.verbatim)
        elif head.content_length:
            self._in_head = False
            self._remaining = head.content_length
        else:
            self._end_message()

    def _end_message(self) -> None:
        super()._end_message()
        if self._upgrades:
            self.closed = self.upgraded = True
        elif not self._keep_alive:
            self.closed = True

    def on_url(self, url: bytes) -> None:
        """Collect a piece of the request target (llhttp callback)."""
        if self.verbatim:
            return  # llhttp gets a placeholder
        self._target += url
        if len(self._target) > TARGET_BYTES_MAX:
            raise InvalidMessage(414, f"the request target is longer than {TARGET_BYTES_MAX} bytes")

    def on_headers_complete(self) -> None:
        """Build the request head (llhttp callback)."""
        self._head = self._read_head()

    def _read_head(self) -> RequestHead:
        verbatim = self.verbatim
        method = self._method if verbatim else self._parser.get_method()
        if method in _REJECTED_METHODS and not verbatim:
            raise InvalidMessage(405, f"the method {method.decode()} is not allowed")
        http_minor = self._http_minor
        plain, special = self._split_headers(_SPECIAL)
        authority: bytes | None = None
        content_length: int | None = None
        chunked = expects_continue = te_trailers = False
        connection: tuple[bytes, ...] = ()
        upgrade = b""
        hop_lines: tuple[bytes, ...] = ()
        for name, raw_value in special:
            value = raw_value.rstrip(b" \t")
            if name == b"host":
                if authority is not None:
                    raise InvalidMessage(400, "more than one Host header")
                authority = value
            elif name == b"content-length":
                content_length = read_content_length(value)
            elif name == b"transfer-encoding":
                chunked = True
                self._check_transfer_encoding(raw_value, http_minor)
            elif name == b"connection":
                connection += tokens(value)
            elif name == b"upgrade":
                upgrade = upgrade + b"," + value.lower() if upgrade and verbatim else value.lower()
            elif name == b"expect" and verbatim and not value:
                hop_lines = (_EMPTY_EXPECT,)
            elif name == b"expect":
                if value.lower() != b"100-continue":
                    raise InvalidMessage(417, "the only supported Expect value is 100-continue")
                expects_continue = http_minor == 1
            elif name == b"te":
                te_trailers = b"trailers" in tokens(value)
            elif b"_" in name:
                raise InvalidMessage(400, f"a header named {name.decode()} is not accepted")
        if self.passes_upgrades and upgrade not in (b"", WEBSOCKET) and b"upgrade" in connection and http_minor:
            verbatim = verbatim or not (chunked or content_length or continues_as_http(upgrade))
        if not http_minor or not (verbatim or (upgrade == WEBSOCKET and b"upgrade" in connection)):
            upgrade = b""
        if method == b"CONNECT":
            if chunked or content_length:
                raise InvalidMessage(400, "a CONNECT request has no body")
            upgrade = TUNNEL
        elif upgrade and verbatim:
            hop_lines += upgrade_hop_lines(special)
        if upgrade == WEBSOCKET and (method != b"GET" or chunked or content_length):
            raise InvalidMessage(400, "a WebSocket upgrade is a GET with no body")
        proxy_target, target, authority = self._read_target(method, authority, http_minor)
        path, query = self._read_path(target)
        if method == b"OPTIONS" and not verbatim:
            plain = _count_hop(plain)
        if http_minor:
            keep_alive = b"close" not in connection
        else:
            keep_alive = False  # HTTP/1.0 keep-alive is an extension that Mesh does not support for requests
        head = RequestHead(
            method, path, query, authority,
            without_nominated(plain, connection) if connection else tuple(plain),
            content_length, chunked=chunked, keep_alive=keep_alive, http_minor=http_minor,
            expects_continue=expects_continue, upgrade=upgrade, te_trailers=te_trailers,
        )  # fmt: skip
        if verbatim:
            head.verbatim = head.is_unchecked = True
            head.hop_lines, head.proxy_target = hop_lines, proxy_target
            if SENT_PATH in connection:
                head.sent_path = dict(plain).get(SENT_PATH, b"")
        return head

    def _check_transfer_encoding(self, value: bytes, http_minor: int) -> None:
        if not http_minor:
            raise InvalidMessage(400, "Transfer-Encoding in an HTTP/1.0 request")
        if value.lower() != b"chunked":
            raise InvalidMessage(501, "the only supported Transfer-Encoding is chunked")

    def _read_target(self, method: bytes, authority: bytes | None, http_minor: int) -> tuple[bytes, bytes, bytes]:
        """Return the part of the target before its path, the path with the query, and the authority."""
        target, prefix = self._target, b""
        if authority is None:
            if http_minor:
                raise InvalidMessage(400, "there is no Host header")
            authority = self.default_authority
        elif not is_authority(authority) and (authority or not self.verbatim):
            raise InvalidMessage(400, "the Host header is not a host with an optional port")
        if target.find(b"#") >= 0:
            raise InvalidMessage(400, "the request target has a fragment")
        if target[:1] != b"/":
            if target == b"*":
                if method != b"OPTIONS":
                    raise InvalidMessage(400, "the request target * is allowed only with OPTIONS")
                return prefix, target, authority
            if method == b"CONNECT" and is_authority(target):
                return target, b"/", authority
            scheme, separator, rest = target.partition(b"://")
            is_known = _SCHEME.fullmatch(scheme) is not None if self.verbatim else scheme.lower() in (b"http", b"https")
            if not separator or not is_known or method == b"CONNECT":
                raise InvalidMessage(400, "the request target is not a path")
            # In absolute form, the target overrides Host (RFC 9112 section 3.2.2).
            authority, slash, rest = rest.partition(b"/")
            authority, question, _ = authority.partition(b"?")
            if question:
                raise InvalidMessage(400, "the request target has no path")
            if not is_authority(authority):
                raise InvalidMessage(400, "the request target's authority is not a host with an optional port")
            prefix, target = scheme + separator + authority, b"/" + rest if slash else b"/"
        return prefix, target, authority

    def _read_path(self, target: bytes) -> tuple[bytes, bytes | None]:
        raw_path, question, query = target.partition(b"?")
        if self.verbatim:
            return raw_path, query if question else None
        try:
            path = normalize_path(raw_path, self.path_policy)
        except ProtocolError as error:
            raise InvalidMessage(400, str(error)) from error
        except PathRedirect as redirect:
            raise InvalidMessage(307, str(redirect), redirect.path + question + query) from redirect
        return raw_path if self._raw_paths else path, query if question else None


def _count_hop(headers: list[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """Decrement Max-Forwards, if present, in the headers of an OPTIONS request (RFC 9110 section 7.6.2)."""
    for position, (name, value) in enumerate(headers):
        if name == b"max-forwards":
            if not value.isdigit() or len(value) > 9:
                raise InvalidMessage(400, "Max-Forwards is not a number")
            if int(value) == 0:
                raise InvalidMessage(405, "this proxy neither forwards nor answers OPTIONS with Max-Forwards 0")
            headers[position] = (name, b"%d" % (int(value) - 1))
    return headers
