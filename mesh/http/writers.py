"""The interfaces of the encoders of HTTP/1.1 and HTTP/2 messages."""

from typing import Protocol

from mesh.http.fields import Headers
from mesh.http.head import RequestHead, ResponseHead


class ResponseWriter(Protocol):
    """An encoder of responses to the caller."""

    must_close: bool

    @property
    def unparsed(self) -> bytes: ...
    def send_response(self, head: ResponseHead, request: RequestHead) -> bytes: ...
    def send_informational(self, head: ResponseHead) -> bytes: ...
    def send_body(self, data: bytes) -> bytes: ...
    def end(self, trailers: Headers = ()) -> bytes: ...


class RequestWriter(Protocol):
    """An encoder of requests to an endpoint."""

    __slots__ = ()

    @property
    def unparsed(self) -> bytes: ...
    def send_request(self, head: RequestHead) -> bytes: ...
    def send_body(self, data: bytes) -> bytes: ...
    def end(self, trailers: Headers = ()) -> bytes: ...
