"""The events that the HTTP/1.1 parser returns for trailers, the end of a message, and invalid input."""

from typing import Final

from mesh.http.head import RequestHead, ResponseHead
from mesh.http.trailers import Trailers


class EndOfMessage:
    """The event that marks the end of the current message."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "EndOfMessage()"


END: Final = EndOfMessage()


class Rejected:
    """The parser event for an HTTP message that is not accepted.

    `status` is the status code to respond with, and `reason` is the text for the response body and the log. If the
    status is 307, `location` is the normalised URL path and query to redirect to (see `PathPolicy.escaped_slashes`).
    `too_large` is true if the headers exceed the limit on their number or size.
    """

    __slots__ = ("location", "reason", "status", "too_large")

    def __init__(self, status: int, reason: str, location: bytes = b"", *, too_large: bool = False) -> None:
        self.status = status
        self.reason = reason
        self.location = location
        self.too_large = too_large

    @property
    def body(self) -> bytes:
        """The body of the error response."""
        return self.reason.encode("ascii", "replace") + b"\n"

    def __repr__(self) -> str:
        return f"Rejected({self.status}, {self.reason!r})"


RequestEvent = RequestHead | bytes | Trailers | EndOfMessage | Rejected
ResponseEvent = ResponseHead | bytes | Trailers | EndOfMessage | Rejected
