"""Rendering of an ApiResponse into headers and body bytes."""

import gzip
import re
from functools import lru_cache
from urllib.parse import quote

import msgspec

from agent.common.http.messages import JSON_TYPE, ApiResponse, text_response
from mesh.errors import CODE_HEADER, Code
from mesh.http.fields import Headers, http_date, tokens

GZIP_BYTES_MIN = 1024  # smaller responses fit in one packet anyway
GZIP_IN_THREAD_BYTES = 256 * 1024  # a larger body is compressed and sent in slices


class Rendered:
    """A response together with the body bytes to send, after any JSON indentation and gzip compression."""

    __slots__ = ("body", "compressed", "response")

    def __init__(self, response: ApiResponse, body: bytes, *, compressed: bool = False) -> None:
        self.response = response
        self.body = body
        self.compressed = compressed

    def headers(self, common: Headers, *, now_s: float) -> Headers:
        """Return the response's headers, except for Content-Length, Transfer-Encoding and Connection.

        `common` is the list of headers that the server adds to every response. `now_s` is the Unix time for Date.
        """
        response = self.response
        headers = [
            (b"Content-Type", response.content_type.encode()),
            (b"Date", http_date(int(now_s))),
            (b"Vary", b"Accept-Encoding"),
            (b"X-Content-Type-Options", b"nosniff"),  # a browser must never run a KV value as a page
            *common,
        ]
        if self.compressed:
            headers.append((b"Content-Encoding", b"gzip"))
        if response.headers:
            headers += encode_headers(response.headers)
        return tuple(headers)


@lru_cache(maxsize=256)
def encode_headers(headers: tuple[tuple[str, str], ...]) -> Headers:
    """Encode header names and values as bytes."""
    return tuple([(name.encode(), value.encode()) for name, value in headers])


def render(response: ApiResponse, *, pretty: bool) -> Rendered:
    """Render a response, indenting a JSON body if `pretty` is set."""
    body = response.body
    if pretty and response.content_type == JSON_TYPE:
        body = msgspec.json.format(body, indent=4) + b"\n"
    return Rendered(response, body)


def compressed(rendered: Rendered) -> Rendered:
    """Return a gzip-compressed copy of a rendered response."""
    return Rendered(rendered.response, gzip.compress(rendered.body, compresslevel=1, mtime=0), compressed=True)


def redirect_response(path: str, query: str) -> ApiResponse:
    """Return a 301 redirect to `path` and `query`, with repeated slashes in the path collapsed into one.

    The location therefore never starts with `//`, which a client would read as the name of another host.
    """
    clean = quote(re.sub("/{2,}", "/", path), safe="/%:;,=@!$&'()*+~")
    location = f"{clean}?{quote(query, safe='/%:;,=@!$&?+~*')}" if query else clean
    return text_response("Moved Permanently", status=301, headers=(("Location", location),))


def not_found(path: str) -> ApiResponse:
    """Return the response for a path that matches no route, which is normally a 404.

    The exception is `/`, which health checks often request. It gets a 200 with a note that the API is under /v1/.
    """
    if path == "/":
        return text_response("Mesh agent: the API is under /v1/")
    if "/v1/" in path:
        text = "Invalid URL path: not a recognized HTTP API endpoint\n"
        return text_response(text, status=404, headers=((CODE_HEADER, Code.UNKNOWN_ENDPOINT),))
    hint = "if attempting to use the HTTP API, ensure the path starts with '/v1/'"
    return text_response(f"Invalid URL path: {hint}\n", status=404)


def accepts_gzip(accept_encoding: bytes) -> bool:
    """Return whether the client accepts gzip (RFC 9110 section 12.5.3)."""
    for member in tokens(accept_encoding):
        coding, _, weight = member.partition(b";")
        if coding.strip() in (b"gzip", b"*"):
            return weight.replace(b" ", b"") not in (b"q=0", b"q=0.0", b"q=0.00", b"q=0.000")
    return False
