"""The filter that chooses the encoding of a response, and changes its headers to match (RFC 9110 8.4 and 12.5.3)."""

import re
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

from mesh.filters.base import Call, HttpFilter
from mesh.filters.compression import BODY_BYTES_MIN, CONTENT_TYPES
from mesh.filters.compression.encoders import Encoder, Encoders
from mesh.http.fields import Headers, response_has_body
from mesh.http.head import RequestHead, ResponseHead

_TYPES: Final = frozenset([one.encode() for one in CONTENT_TYPES])
# The body is already encoded or is a part, or another encoding would invalidate its digest.
_FIXED_BY: Final = frozenset(
    (b"content-encoding", b"content-range", b"content-digest", b"repr-digest", b"digest", b"content-md5")
)
_WEIGHT: Final = re.compile(rb"\s*q\s*=\s*(0(?:\.[0-9]{0,3})?|1(?:\.0{0,3})?)\s*")
_ACCEPTED_BYTES_MAX: Final = 256  # of Accept-Encoding; a longer one counts as missing


class CompressionFilter(HttpFilter):
    """The compression of a listener. Of the `encodings` that a client likes equally, the first is used."""

    def __init__(self, encodings: Sequence[str], encoders: Encoders) -> None:
        self._encodings = tuple([one.encode() for one in encodings])
        self._encoders = encoders

    def on_request(self, call: Call) -> bool:
        response = _Response(self._encodings, self._encoders)
        call.header_hooks += (response.head,)
        call.body_hooks += (response.body,)
        return True


class _Response:
    """The hooks of one response."""

    def __init__(self, encodings: tuple[bytes, ...], encoders: Encoders) -> None:
        self._encodings = encodings
        self._encoders = encoders
        self._encoder: Encoder | None = None

    def head(self, call: Call, head: ResponseHead) -> ResponseHead:
        self._encoder = None  # a local reply may replace a response whose head could not be sent
        request = call.request
        if head.status == 304:
            return _revalidated(request, head)
        if not _is_compressible(head):
            return head
        head = head.with_headers(_with_vary(head.headers))
        if _may_be_compressed(request) and response_has_body(request.method, head.status):
            accepted = _joined(request.headers, b"accept-encoding")
            if len(accepted) <= _ACCEPTED_BYTES_MAX:
                self._encoder = self._encoders.start(acceptable(accepted, self._encodings))
        if self._encoder is not None:
            kept = tuple([pair for pair in _with_weak_tag(head.headers) if pair[0] != b"accept-ranges"])
            head.headers, head.content_length = (*kept, (b"content-encoding", self._encoder.name)), None
        return head

    def body(self, data: bytes, /, *, ended: bool) -> bytes:
        encoder = self._encoder
        if encoder is None or not (data or ended):
            return data
        if ended:
            self._encoder = None
        return encoder.encode(data, ended=ended)


@lru_cache(maxsize=256)
def acceptable(accepted: bytes, encodings: tuple[bytes, ...]) -> tuple[bytes, ...]:
    """Return the encodings that an Accept-Encoding in lower case allows and ranks no lower than none, best first."""
    weights: dict[bytes, float] = {}
    for item in accepted.split(b","):
        name, has_weight, given = item.partition(b";")
        found = _WEIGHT.fullmatch(given)
        weights[name.strip()] = float(found[1]) if found else 0.0 if has_weight else 1.0
    others = weights.get(b"*", 0.0)
    least = max(weights.get(b"identity", others), 0.001)
    allowed = [one for one in encodings if weights.get(one, others) >= least]
    return tuple(sorted(allowed, key=lambda one: -weights.get(one, others)))


def _joined(headers: Headers, name: bytes) -> bytes:
    return b",".join([value for other, value in headers if other == name]).lower()


def _may_be_compressed(request: RequestHead) -> bool:
    """Return False for a range, and for HTTP/1.0, whose clients could not tell a truncated body from a whole one."""
    is_whole = request.http_minor > 0 and request.header(b"range") is None
    return is_whole and b"no-transform" not in _joined(request.headers, b"cache-control")


def _is_compressible(head: ResponseHead) -> bool:
    if head.status in (101, 204, 205, 206):
        return False
    if head.content_length is not None and head.content_length < BODY_BYTES_MIN:
        return False
    if (head.header(b"content-type") or b"").partition(b";")[0].strip().lower() not in _TYPES:
        return False
    is_fixed = any(name in _FIXED_BY for name, _ in head.headers)
    return not is_fixed and b"no-transform" not in _joined(head.headers, b"cache-control")


def _with_vary(headers: Headers) -> Headers:
    named = [one.strip() for one in _joined(headers, b"vary").split(b",")]
    return headers if b"accept-encoding" in named or b"*" in named else (*headers, (b"vary", b"Accept-Encoding"))


def _with_weak_tag(headers: Headers) -> Headers:
    """Weaken the ETag, because a strong one promises the same bytes (RFC 9110 8.8.1)."""
    return tuple(
        [(name, b"W/" + value if name == b"etag" and not value.startswith(b"W/") else value) for name, value in headers]
    )


def _revalidated(request: RequestHead, head: ResponseHead) -> ResponseHead:
    """Give a 304 the ETag and Vary of the compressed response that the client has cached (RFC 9110 15.4.5)."""
    tag = head.header(b"etag")
    if tag is None or b"W/" + tag not in (request.header(b"if-none-match") or b""):
        return head
    return head.with_headers(_with_vary(_with_weak_tag(head.headers)))
