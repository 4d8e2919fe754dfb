"""Fast path for encoding response heads. The headers common to all responses are encoded once per second."""

from functools import lru_cache

from agent.common.http.messages import ApiResponse, TextHeaders
from agent.common.http.rendering import Rendered
from mesh.http.fields import Headers
from mesh.http.head import ResponseHead
from mesh.http.send import response_bytes

_END = b"\r\n"


class ResponseHeadEncoder:
    """An encoder of the status line and headers, for keep-alive responses with a known Content-Length."""

    __slots__ = ("_second", "_starts", "common")

    def __init__(self, common: Headers) -> None:
        """Create an encoder that adds the `common` headers to every response."""
        self.common = common
        self._second = 0
        self._starts: dict[tuple[int, str, bool], bytes] = {}

    def write(self, response: ApiResponse, length: int, second: int, *, compressed: bool) -> bytes:
        """Encode the status line and headers of a response. Raise ProtocolError if a header is invalid.

        `length` is the body size in bytes, `second` is the Unix time for the Date header, and `compressed` is true if
        the body is compressed with gzip.
        """
        if second != self._second:
            self._second = second
            self._starts.clear()
        key = (response.status, response.content_type, compressed)
        start = self._starts.get(key)
        if start is None:
            plain = Rendered(ApiResponse(response.status, b"", response.content_type), b"", compressed=compressed)
            head = ResponseHead(response.status, plain.headers(self.common, now_s=second))
            start = self._starts[key] = response_bytes(head, ())[:-2]
        headers = response.headers  # the first is usually the index, which varies; the rest can be cached
        return b"%b%b%bcontent-length: %d\r\n\r\n" % (
            start,
            _line(*headers[0]) if headers else b"",
            _lines(headers[1:]),
            length,
        )


@lru_cache(maxsize=256)
def _lines(headers: TextHeaders) -> bytes:
    """Encode header lines. Raises ProtocolError for an invalid header."""
    return b"".join([_line(*pair) for pair in headers])


def _line(name: str, value: str) -> bytes:
    """Encode one header line. Raises ProtocolError if it is invalid."""
    if value.isascii() and value.isdigit():  # numbers such as indexes would flood the cache
        return _header_line(name, "") + value.encode() + _END
    return _header_line(name, value) + _END


@lru_cache(maxsize=256)
def _header_line(name: str, value: str) -> bytes:
    return response_bytes(ResponseHead(200, ((name.encode(), value.encode()),)), ()).split(_END)[1]
