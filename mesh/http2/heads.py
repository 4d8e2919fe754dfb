"""Conversion between HTTP/2 header fields and the RequestHead and ResponseHead objects (RFC 9113 section 8).

Requests and responses are validated in the same way as in HTTP/1.1.
"""

import re
from typing import Final, cast

from mesh.errors import ProtocolError
from mesh.http.chunked import is_forbidden_trailer
from mesh.http.events import Rejected
from mesh.http.fields import HOP_BY_HOP, TOKEN, Headers, is_authority, read_digits
from mesh.http.head import RequestHead, ResponseHead
from mesh.http.path import PathRedirect, is_canonical, normalize_path
from mesh.http.path_policy import PathPolicy
from mesh.http.receive_request import FOLDED, METHOD_BYTES_MAX
from mesh.http.send import length_line
from mesh.http2.hpack import BoxedField, Field, checked_name

LENGTH_DIGITS_MAX: Final = 18

# These make an HTTP/2 message malformed (section 8.2.2). The other HOP_BY_HOP headers are only dropped.
_OF_HTTP1: Final = frozenset((b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"))
_SPECIAL: Final = HOP_BY_HOP | FOLDED | {b"host", b"expect", b"cookie"}
_METHODS: Final = frozenset((b"GET", b"HEAD", b"POST", b"PUT", b"PATCH", b"DELETE", b"OPTIONS"))
_UNSERVED: Final = (b"CONNECT", b"TRACE")
_METHOD_BYTES: Final = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ-"
# Translation tables that alter all bytes but visible ASCII other than `#`. A verbatim target may also have non-ASCII.
_TARGET_TABLE: Final = bytes([code if 0x20 < code < 0x7F and code != 0x23 else 0x21 for code in range(256)])
_VERBATIM_TARGET_TABLE: Final = _TARGET_TABLE[:0x80] + bytes(range(0x80, 0x100))
_VERBATIM_METHOD: Final = re.compile(TOKEN)
_ADDRESS: Final = rb"(?:[0-9.]+|\[[0-9A-Fa-f:.]+\])(?::[0-9]+)?"
_ADDRESS_LIST: Final = re.compile(rb"%b(?:,%b)+" % (_ADDRESS, _ADDRESS))
_TE: Final = (b"te", b"trailers")
_EXPECT: Final = (b"expect", b"100-continue")
_HTTP: Final = (b":scheme", b"http")
_HTTPS: Final = (b":scheme", b"https")
_BODILESS: Final = frozenset((b"GET", b"HEAD", b"DELETE"))

MALFORMED: Final = None


def _length(value: bytes) -> int:
    """Parse a Content-Length value. Return -1 if it is invalid."""
    return read_digits(value, len(value)) if len(value) <= LENGTH_DIGITS_MAX else -1


def read_request(
    fields: list[Field], policy: PathPolicy, *, ended: bool, verbatim: bool = False
) -> RequestHead | Rejected | None:
    """Return the parsed request, Rejected if it gets an error status, or None if it is malformed (reset the stream)."""
    method = target = authority = protocol = b""
    host: bytes | None = None
    plain: list[BoxedField] = []
    content_length: int | None = None
    te_trailers = expects_continue = False
    rejected: Rejected | None = None
    seen, cookie_at = 0, -1  # a bit per pseudo-header seen; the index of the first cookie
    for field in cast("list[BoxedField]", fields):
        name, value = field[0], field[1]
        if name[0] == 0x3A:
            if plain or host is not None:
                return MALFORMED
            if name == b":method" and not seen & 1:
                method = value
                seen |= 1
            elif name == b":path" and not seen & 2:
                target = value
                seen |= 2
            elif name == b":scheme" and not seen & 4:
                seen |= 4
            elif name == b":authority" and not seen & 8:
                authority = value
                seen |= 8
            elif name == b":protocol" and not seen & 16:
                protocol = value
                seen |= 16
            else:
                return MALFORMED
        elif name not in _SPECIAL:
            plain.append(field)
        elif name == b"te":
            if value != b"trailers":
                return MALFORMED
            te_trailers = True
        elif name == b"cookie":
            if cookie_at < 0:
                cookie_at = len(plain)
                plain.append(field)
            else:  # join the cookie crumbs (section 8.2.3)
                plain[cookie_at] = (name, plain[cookie_at][1] + b"; " + value)
        elif name == b"content-length":
            length = _length(value)
            if length < 0 or (content_length is not None and content_length != length):
                return MALFORMED
            content_length = length
        elif name == b"host":
            if host is not None:
                return MALFORMED
            host = value
        elif name == b"expect":
            expects_continue = value.lower() == b"100-continue"
            if not expects_continue and (value or not verbatim):
                rejected = Rejected(417, "the only supported Expect value is 100-continue")
        elif name in FOLDED:
            rejected = Rejected(400, f"a header named {name.decode()} is not accepted")
        elif name in _OF_HTTP1:
            return MALFORMED
    if seen & 7 != 7 and method != b"CONNECT":
        return MALFORMED
    if rejected is not None:
        return rejected
    if seen & 16:
        if method != b"CONNECT" or seen & 15 != 15 or ended or content_length is not None:
            return MALFORMED
        if protocol != b"websocket":
            return Rejected(501, "the only supported :protocol is websocket")
        method = b"GET"  # HTTP/1.1 and the rules see a WebSocket as a GET
    elif method not in _METHODS and not _is_served(method, verbatim=verbatim):
        return Rejected(405, f"the method {method.decode()} is not allowed") if method in _UNSERVED else MALFORMED
    if isinstance(checked := _read_authority(authority if seen & 8 else host or b"", host), Rejected):
        return checked
    if (ended and content_length) or (not target.startswith(b"/") and (target != b"*" or method != b"OPTIONS")):
        return MALFORMED
    path, question, query = target.partition(b"?")
    is_raw = target.translate(_TARGET_TABLE) != target or not is_canonical(path) or target == b"*"
    if is_raw and (not verbatim or target.translate(_VERBATIM_TARGET_TABLE) != target):
        if isinstance(read := _read_path(path, question + query, policy), Rejected):
            return read
        path = read
    head = RequestHead(
        method, path, query if question else None, checked, cast("Headers", tuple(plain)), content_length,
        chunked=content_length is None and not ended and not protocol,
        expects_continue=expects_continue and not ended and not protocol, upgrade=protocol, te_trailers=te_trailers,
    )  # fmt: skip
    head.http2, head.verbatim, head.is_unchecked = True, verbatim, verbatim and (is_raw or method not in _METHODS)
    return head


def _read_authority(authority: bytes, host: bytes | None) -> bytes | Rejected:
    """Return a request's authority. A list of IP addresses becomes its first address.

    gRPC's C core sends the whole list of a target such as `ipv4:10.0.0.1:80,10.0.0.2:80`. Rules and the application
    both get only the first address, so they cannot read the list differently.
    """
    if host is not None and host != authority:
        return Rejected(400, "the Host header does not match :authority")
    if is_authority(authority):
        return authority
    first = authority.partition(b",")[0]
    if is_authority(first) and _ADDRESS_LIST.fullmatch(authority):
        return first
    return Rejected(400, "the request's authority is not a host with an optional port")


def _is_served(method: bytes, *, verbatim: bool) -> bool:
    if verbatim:
        return method != b"CONNECT" and len(method) <= METHOD_BYTES_MAX and bool(_VERBATIM_METHOD.fullmatch(method))
    return bool(method) and method not in _UNSERVED and not method.translate(None, _METHOD_BYTES)


def _read_path(path: bytes, rest: bytes, policy: PathPolicy) -> bytes | Rejected:
    """Return the normalised request path, or a Rejected that describes the 400 or 307 response to send.

    `rest` is the query string, including its `?`.
    """
    if (path + rest).translate(_TARGET_TABLE) != path + rest:
        return Rejected(400, "the path contains an invalid character")
    try:
        return normalize_path(path, policy)
    except ProtocolError as error:
        return Rejected(400, str(error))
    except PathRedirect as redirect:
        return Rejected(307, str(redirect), redirect.path + rest)


def read_response(fields: list[Field], *, verbatim: bool = False) -> ResponseHead | None:
    """Build a response head from its fields. Return None if they are malformed."""
    status = 0
    plain: list[BoxedField] = []
    content_length: int | None = None
    for field in cast("list[BoxedField]", fields):
        name, value = field[0], field[1]
        if name[0] == 0x3A:
            if name != b":status" or status or plain or len(value) != 3:
                return MALFORMED
            status = read_digits(value, 3)
        elif name == b"content-length":
            length = _length(value)
            if length < 0 or (content_length is not None and content_length != length):
                return MALFORMED
            content_length = length
        elif name in _OF_HTTP1:
            return MALFORMED
        elif name not in HOP_BY_HOP:
            plain.append(field)
    if not 100 <= status <= (999 if verbatim else 599) or status == 101:
        return MALFORMED
    return ResponseHead(status, cast("Headers", tuple(plain)), content_length)


def read_trailers(fields: list[Field], *, response: bool = False) -> Headers | None:
    """Return the trailers of a request or a `response`, without hop-by-hop fields such as `te`.

    Return None if they contain a pseudo-header, an HTTP/1 connection header, or a name that a request may not use.
    """
    trailers: list[Field] = []
    for field in fields:
        name = field[0]
        if name[0] == 0x3A or name in _OF_HTTP1:
            return MALFORMED
        if name not in HOP_BY_HOP:
            if not _is_allowed_trailer(name, response=response):
                return MALFORMED
            trailers.append(field)
    return tuple(trailers)


def _is_allowed_trailer(name: bytes, *, response: bool) -> bool:
    """Return True if a trailer with this lower-case name is forwarded.

    gRPC applications use any name for a response's trailing metadata. A request's trailers are restricted as in
    HTTP/1.1, because they arrive after the request was authorized.
    """
    return name not in HOP_BY_HOP if response else not is_forbidden_trailer(name)


def request_fields(head: RequestHead, *, is_https: bool = False) -> list[Field]:
    """Return the HTTP/2 fields that Mesh generates for a request: pseudo-headers, content-length, te and expect.

    Raise ProtocolError if the path or the authority is invalid.
    """
    target = head.target
    allowed = _VERBATIM_TARGET_TABLE if head.verbatim else _TARGET_TABLE
    if b"?" in head.path or ((target.translate(allowed) != target or not target.startswith(b"/")) and target != b"*"):
        raise ProtocolError("the path is invalid, so the message was not sent")
    if head.authority and not is_authority(head.authority):
        raise ProtocolError("the authority is not a host with an optional port, so the message was not sent")
    scheme = _HTTPS if is_https else _HTTP
    if head.upgrade:
        return [
            (b":method", b"CONNECT"), (b":protocol", head.upgrade), scheme, (b":path", target),
            (b":authority", head.authority),
        ]  # fmt: skip
    fields = [(b":method", head.method), scheme, (b":path", target), (b":authority", head.authority)]
    if head.content_length is not None:
        fields.append(_length_field(head.content_length))
    elif not head.chunked and head.method not in _BODILESS and not head.verbatim:
        fields.append(_length_field(0))
    if head.te_trailers:
        fields.append(_TE)
    if head.expects_continue:
        fields.append(_EXPECT)
    return fields


def response_fields(head: ResponseHead, *, has_length: bool, verbatim: bool = False) -> list[Field]:
    """Return a response's `:status` field and, if `has_length` is set, its content-length field.

    Raise ProtocolError if the status is not valid in HTTP/2.
    """
    if not 100 <= head.status <= (999 if verbatim else 599) or head.status == 101:
        raise ProtocolError(f"status {head.status} is not valid in HTTP/2, so the message was not sent")
    fields = [(b":status", b"200" if head.status == 200 else b"%d" % head.status)]
    if has_length and head.content_length is not None:
        fields.append(_length_field(head.content_length))
    return fields


def trailer_fields(trailers: Headers, *, response: bool = False) -> Headers:
    """Return the trailers with lower-case names. Raise ProtocolError for an invalid or forbidden trailer."""
    trailers = tuple([(checked_name(field), field[1]) for field in trailers])
    for name, _ in trailers:
        if not _is_allowed_trailer(name, response=response):
            raise ProtocolError(f"{name.decode()} is not allowed as a trailer, so the message was not sent")
    return trailers


def _length_field(length: int) -> Field:
    return b"content-length", length_line(length)[16:]
