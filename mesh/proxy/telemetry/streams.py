"""The responses that last for as long as their caller wants, and whose latency therefore ends with their headers.

An upgrade and an event stream declare themselves. A gRPC stream has the headers of a unary call, whose server may send
them before it does its work. Such a call is taken for a stream only if it lasts long and has no deadline.
"""

from typing import Final

from mesh.http.head import RequestHead, ResponseHead
from mesh.proxy.grpc_call import TIMEOUT
from mesh.proxy.grpc_status import is_grpc
from mesh.traffic_metrics.memory import LONG_CALL_S

BODY_S_MIN: Final = 0.01  # a response that ends sooner after its headers is not worth examining


def is_event_stream(response: ResponseHead) -> bool:
    """Return whether a response has server-sent events."""
    return (response.header(b"content-type") or b"").lower().startswith(b"text/event-stream")


def is_stream(request: RequestHead, response: ResponseHead, body_s: float) -> bool:
    """Return whether a response that has lasted for `body_s` after its headers is an event stream or a gRPC stream."""
    is_grpc_stream = body_s >= LONG_CALL_S and is_grpc(response) and request.header(TIMEOUT) is None
    return is_grpc_stream or is_event_stream(response)
