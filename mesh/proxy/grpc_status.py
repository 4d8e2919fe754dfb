"""gRPC statuses: detecting gRPC messages, reading a call's status, and mapping errors as gRPC clients do."""

from typing import Final
from urllib.parse import quote

from mesh.http.fields import Headers, first_value
from mesh.http.head import RequestHead, ResponseHead
from mesh.http2.frames import CANCEL, ENHANCE_YOUR_CALM, INADEQUATE_SECURITY, REFUSED_STREAM

_GRPC: Final = b"application/grpc"
# For responses without grpc-status ("HTTP to gRPC status code mapping"). All other statuses map to UNKNOWN.
_GRPC_STATUSES = {400: b"13", 401: b"16", 403: b"7", 404: b"12", 429: b"14", 502: b"14", 503: b"14", 504: b"14"}
CANCELLED = b"1"
DEADLINE_EXCEEDED = b"4"
PERMISSION_DENIED = b"7"
RESOURCE_EXHAUSTED = b"8"
UNAVAILABLE = b"14"
_GRPC_UNKNOWN = b"2"
# For streams that are reset with an HTTP/2 error code ("Errors"). All other codes map to INTERNAL.
_OF_RESETS = {
    REFUSED_STREAM: UNAVAILABLE,
    CANCEL: CANCELLED,
    ENHANCE_YOUR_CALM: RESOURCE_EXHAUSTED,
    INADEQUATE_SECURITY: PERMISSION_DENIED,
}
_INTERNAL = b"13"
STATUS_NAMES: Final[tuple[str, ...]] = (  # by number: grpc.github.io, "Status codes and their use in gRPC"
    "OK", "CANCELLED", "UNKNOWN", "INVALID_ARGUMENT", "DEADLINE_EXCEEDED", "NOT_FOUND", "ALREADY_EXISTS",
    "PERMISSION_DENIED", "RESOURCE_EXHAUSTED", "FAILED_PRECONDITION", "ABORTED", "OUT_OF_RANGE", "UNIMPLEMENTED",
    "INTERNAL", "UNAVAILABLE", "DATA_LOSS", "UNAUTHENTICATED",
)  # fmt: skip
_GRPC_MESSAGE_SAFE = "".join(map(chr, range(0x20, 0x7F))).replace("%", "")


def is_grpc(head: RequestHead | ResponseHead) -> bool:
    """Return whether the Content-Type is gRPC. gRPC-Web does not count, because its trailers are in the body."""
    value = head.header(b"content-type")
    return value is not None and (value == _GRPC or value.startswith(_GRPC + b"+"))


def ends_with_status(head: ResponseHead) -> bool:
    """Return whether the response's status is in its trailers: it is gRPC and has no grpc-status header."""
    return head.content_length is None and head.status == 200 and is_grpc(head) and head.header(b"grpc-status") is None


def grpc_status_of(status: int) -> bytes:
    """Map the HTTP status of a response without grpc-status to a gRPC status."""
    return _GRPC_STATUSES.get(status, _GRPC_UNKNOWN)


def status_of_call(request: RequestHead, head: ResponseHead | None, trailers: Headers) -> bytes | None:
    """Return a call's gRPC status from the trailers, else from the headers, else mapped from the HTTP status.

    Return None if the request is not gRPC or has no response.
    """
    if head is None or not is_grpc(request):
        return None
    return first_value(trailers, b"grpc-status") or head.header(b"grpc-status") or grpc_status_of(head.status)


def name_of_status(status: bytes) -> str:
    """Return the name of a gRPC status. An invalid status is UNKNOWN, as in gRPC clients."""
    number = int(status) if status.isdigit() and len(status) <= 3 else len(STATUS_NAMES)
    return STATUS_NAMES[number] if number < len(STATUS_NAMES) else "UNKNOWN"


def status_of_reset(code: int) -> bytes:
    """Map the error code of a stream reset to a gRPC status."""
    return _OF_RESETS.get(code, _INTERNAL)


def grpc_response(status: int, body: bytes, headers: Headers, code: bytes = b"") -> ResponseHead:
    """Build a gRPC response without a body: HTTP 200, with the gRPC status and message in the headers.

    `code` overrides the mapped status where gRPC has a more specific one.
    """
    kept_headers = [pair for pair in headers if pair[0] != b"content-type"]
    kept_headers += [(b"content-type", _GRPC), (b"grpc-status", code or grpc_status_of(status))]
    if body:
        kept_headers.append(_message(body))
    return ResponseHead(200, tuple(kept_headers), 0)


def grpc_trailers(status: bytes, text: str) -> Headers:
    """Build the trailers that end a response whose headers were already sent."""
    return (b"grpc-status", status), _message(text)


def _message(text: str | bytes) -> tuple[bytes, bytes]:
    return b"grpc-message", quote(text, safe=_GRPC_MESSAGE_SAFE).encode()
