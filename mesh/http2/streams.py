"""The state of an HTTP/2 stream, and the container for the data that one socket read brings for a stream."""

from typing import Final

from mesh.http.events import Rejected
from mesh.http.fields import Headers
from mesh.http.head import RequestHead, ResponseHead
from mesh.http2.windows import WindowTuner

NOT_RESET: Final = -1


class Stream:
    """The state of one HTTP/2 stream, which carries one request and its response.

    The code that uses the connection can store its own handler for the stream in `owner`.
    """

    __slots__ = (
        "answered", "answers_head", "blocked", "bodiless", "cut", "delivery", "expected", "granted", "headed", "held",
        "informed", "number", "opened_at", "owner", "paused", "paused_at", "queue", "queued_bytes", "queued_reset",
        "receiving", "sending", "stalled_sweeps", "trailers", "tuner", "unwanted", "verbatim", "window_shift",
        "withheld",
    )  # fmt: skip

    def __init__(self, number: int) -> None:
        self.number = number
        self.owner: object | None = None
        # The send window relative to the peer's initial window size, so that a change of that setting needs no update
        # here.
        self.window_shift = 0
        self.withheld = 0  # received bytes not yet returned to the peer's window
        self.granted = 0  # the receive window beyond its initial size
        self.tuner: WindowTuner | None = None  # set once the peer's body proves large
        self.held = 0  # while paused: the bytes of the delivery that caused the pause, and of all later ones
        self.opened_at = 0.0  # when the peer opened the stream
        self.paused = False  # the consumer is full, so the window is not replenished
        self.paused_at = 0.0
        self.sending = True  # the local side has not ended
        self.receiving = True  # the peer's side has not ended
        self.unwanted = False  # the rest of the peer's body is not needed
        self.headed = False  # the peer's head has arrived
        self.answered = False  # the response head has been sent
        self.expected = -1  # unread bytes of the peer's Content-Length, or -1 without one
        self.answers_head = False  # the request was HEAD, so the response has no body
        self.bodiless = False  # the local response must not have a body
        self.verbatim = False  # as the request that this side has sent
        self.informed = 0  # the number of 1xx responses so far
        self.delivery: Delivery | None = None  # for the read being processed
        self.queue: list[bytes] = []  # body pieces that wait for a window or their turn
        self.cut = 0  # bytes of the first queued piece that have been sent
        self.queued_bytes = 0
        self.queued_reset = NOT_RESET  # the error code that resets the stream after the queue
        self.trailers: Headers | None = None  # ends the stream after the queue; None until `end` is called
        self.blocked = False  # the queue is full, so the producer must pause
        self.stalled_sweeps = 0  # calls of `Sender.sweep` since queued data was last sent

    @property
    def buffered_bytes(self) -> int:
        """The memory that the queue holds, which includes the sent part of its first piece."""
        return self.queued_bytes + self.cut if self.queue else 0


class Delivery:
    """The headers, body data and trailers that one socket read contained for one HTTP/2 stream.

    If the peer reset the stream, `reset` is the error code. If this side reset the stream because the peer violated the
    protocol, `fault` is the reason.
    """

    __slots__ = (
        "ended",
        "fault",
        "grpc",
        "half_closed",
        "head",
        "informational",
        "owner",
        "pieces",
        "rejected",
        "reset",
        "stream",
        "trailers",
        "views",
    )

    def __init__(self, stream: Stream) -> None:
        self.stream = stream
        self.owner = stream.owner  # saved because a stream loses its owner when it closes
        self.head: RequestHead | ResponseHead | None = None
        self.informational: tuple[ResponseHead, ...] = ()
        self.rejected: Rejected | None = None  # for an invalid request, or for a response's oversized headers
        self.grpc = False  # the rejected request was gRPC and needs a gRPC error
        self.pieces: list[bytes] = []
        self.views: list[bytes | memoryview] | None = None  # replaces `pieces` until the end of the read
        self.trailers: Headers = ()
        self.ended = False
        self.half_closed = False  # see `ClientMultiplexer.half_close`
        self.reset = NOT_RESET
        self.fault = ""

    def add(self, piece: bytes | memoryview) -> None:
        """Append body data. Once there is a view, the receiver must join `views` before it returns the delivery."""
        if self.views is not None:
            self.views.append(piece)
        elif isinstance(piece, bytes):
            self.pieces.append(piece)
        else:
            self.views = [*self.pieces, piece]

    @property
    def body(self) -> bytes:
        """The body bytes of this delivery."""
        pieces = self.pieces
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)
