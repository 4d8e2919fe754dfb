"""The client and server sides of an HTTP/2 connection (RFC 9113).

    connection = ServerMultiplexer(policy)             # or ClientMultiplexer()
    send(connection.take())                            # the initial SETTINGS
    for delivery in connection.receive(data, now):     # one per stream and read: head, body, trailers, end
        connection.respond(delivery.stream, head, request)
        connection.send_body(delivery.stream, b"ok")
        connection.end(delivery.stream)                # or end(stream, trailers)
    send(connection.take())                            # repeat after each write while `has_more` is true

`receive` never raises for invalid input. After a connection error, `broken` holds the reason and `take` returns the
GOAWAY frame. The CPU time and memory that a peer can consume are bounded.
"""

from typing import Final

from mesh.http.events import Rejected
from mesh.http.fields import response_has_body
from mesh.http.head import RequestHead, ResponseHead
from mesh.http.path import DEFAULT_POLICY
from mesh.http.path_policy import PathPolicy
from mesh.http.receiver import HEADERS_MAX, VERBATIM_HEADERS_MAX
from mesh.http.receiver import too_large_error as refusal_of_size
from mesh.http2.frames import (
    ENABLE_CONNECT_PROTOCOL,
    ENABLE_PUSH,
    ENHANCE_YOUR_CALM,
    FRAME_BYTES,
    FRAME_BYTES_MAX,
    INITIAL_WINDOW_SIZE,
    MAX_CONCURRENT_STREAMS,
    MAX_FRAME_SIZE,
    MAX_HEADER_LIST_SIZE,
    PREFACE,
    PRIORITY,
    PROTOCOL_ERROR,
    REFUSED_STREAM,
    WINDOW_BYTES,
    WINDOW_BYTES_MAX,
    ConnectionFault,
    frame_head,
    goaway_frame,
    settings_frame,
    window_frame,
)
from mesh.http2.heads import read_request, read_response, request_fields, response_fields
from mesh.http2.hpack import LIST_BYTES_MAX, Field
from mesh.http2.receiver import CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES, Receiver
from mesh.http2.streams import Delivery, Stream

STREAMS_MAX: Final = 1024  # concurrent streams per connection, as in Envoy; a client queues further ones
EDGE_STREAMS_MAX: Final = 100  # at a gateway, where each stream of a stranger can cost an upstream TLS handshake
REFUSED_MAX: Final = 10 * STREAMS_MAX  # refused streams before the connection is closed
GRPC: Final = b"application/grpc"
INFORMATIONAL_MAX: Final = 10  # 1xx responses before the final one, as in HTTP/1.1


class ServerMultiplexer(Receiver):
    """The server side of an HTTP/2 connection, which parses requests and encodes responses."""

    __slots__ = ("_refused", "_verbatim", "path_policy", "streams_max")

    def __init__(
        self,
        path_policy: PathPolicy = DEFAULT_POLICY,
        *,
        streams_max: int = STREAMS_MAX,
        head_bytes_max: int = LIST_BYTES_MAX,
        frame_bytes_max: int = FRAME_BYTES_MAX,
        headers_max: int = HEADERS_MAX,
        verbatim: bool = False,
    ) -> None:
        super().__init__(preface=PREFACE, head_bytes_max=head_bytes_max, frame_bytes_max=frame_bytes_max)
        self._decoder.fields_max = headers_max
        self._verbatim = verbatim  # see `mesh.http.h1`; CONNECT is still only for WebSockets
        self._refused = 0
        self.path_policy = path_policy
        self.streams_max = streams_max
        settings = {
            MAX_CONCURRENT_STREAMS: streams_max, INITIAL_WINDOW_SIZE: STREAM_WINDOW_BYTES,
            MAX_FRAME_SIZE: frame_bytes_max, MAX_HEADER_LIST_SIZE: head_bytes_max, ENABLE_CONNECT_PROTOCOL: 1,
        }  # fmt: skip
        self.send_control(settings_frame(settings) + window_frame(0, CONNECTION_WINDOW_BYTES - WINDOW_BYTES))

    def _opens(self, number: int) -> Stream | None:
        """Create the stream with the ID `number`, which the client has started, and return it.

        At the stream limit or during shutdown, reset the stream with REFUSED_STREAM and return None.
        """
        if not number & 1:
            raise ConnectionFault(PROTOCOL_ERROR, "a client's stream has an even number")
        self._last = number
        stream = Stream(number)
        if len(self.streams) >= self.streams_max or number > self._last_taken:
            self._refused += 1
            if self._refused > REFUSED_MAX:
                raise ConnectionFault(ENHANCE_YOUR_CALM, "too many refused streams")
            self.streams[number] = stream
            self.reset(stream, REFUSED_STREAM)
            return None
        self.streams[number] = stream
        stream.opened_at = self._now
        self._count_stream()
        return stream

    def _read_head(self, delivery: Delivery, fields: list[Field], *, ended: bool, too_large: bool) -> bool:
        """Parse a request's header fields, and store the request or its error response in `delivery`.

        Return False if the request is malformed and the stream must be reset.
        """
        if too_large:
            decoder = self._decoder
            head: RequestHead | Rejected | None = refusal_of_size(decoder.list_bytes_max, decoder.fields_max).rejected
        else:
            head = read_request(fields, self.path_policy, ended=ended, verbatim=self._verbatim)
        stream = delivery.stream
        stream.headed = True
        if head is None:
            return False
        if type(head) is Rejected:
            delivery.rejected = head
            delivery.grpc = any(name == b"content-type" and value.startswith(GRPC) for name, value in fields)
        elif type(head) is RequestHead:
            delivery.head = head
            if head.content_length is not None:
                stream.expected = head.content_length
        return True

    def _refuse_behind(self, last: int, deliveries: list[Delivery]) -> None:
        """Ignore the client's GOAWAY. A server starts no streams, and the client's streams continue."""

    def respond(self, stream: Stream, head: ResponseHead, request: RequestHead) -> None:
        """Send a response's status and headers. If they are invalid, raise ProtocolError and change nothing."""
        has_body = response_has_body(request.method, head.status)
        has_length = head.status != 204 or (self._verbatim and head.content_length == 0)  # clients reject any other
        own = response_fields(head, has_length=has_body or has_length, verbatim=self._verbatim)
        if stream.sending:
            block = self._encoder.encode(own, head.headers)
            stream.answered = True
            stream.bodiless = not has_body
            self._send_block(stream, block)

    def inform(self, stream: Stream, head: ResponseHead) -> None:
        """Send a 1xx response before the final one. Raise ProtocolError if it is invalid."""
        own = response_fields(head, has_length=False)
        if stream.sending:
            self._send_block(stream, self._encoder.encode(own, head.headers))
            self._last_stream = None  # END_STREAM must never be set on a 1xx

    def refuse_more(self) -> None:
        """Start a graceful shutdown by sending a GOAWAY frame that asks the client not to open more streams.

        New streams are still accepted. Call `refuse_now` once the client has had time to receive the frame.
        """
        self.send_control(goaway_frame(WINDOW_BYTES_MAX, 0))

    def refuse_now(self, code: int = 0, reason: str = "") -> None:
        """Send the final GOAWAY and refuse all new streams. Open streams continue."""
        self._last_taken = min(self._last_taken, self._last)
        self.send_control(goaway_frame(self._last_taken, code, reason))

    def refuse_from(self, number: int) -> None:
        """Send the final GOAWAY, which declares this stream and all later ones unprocessed, and forget those."""
        self._last_taken = min(self._last_taken, max(0, number - 2))
        self.refuse_now()
        for stream in [stream for stream in self.streams.values() if stream.number >= number]:
            self.reset(stream, REFUSED_STREAM)


class ClientMultiplexer(Receiver):
    """The client side of an HTTP/2 connection, which encodes requests and parses responses."""

    __slots__ = ("_next", "is_https")

    def __init__(self, *, head_bytes_max: int = LIST_BYTES_MAX) -> None:
        """Create a connection. `head_bytes_max` limits the headers of a response, and separately its trailers."""
        super().__init__(preface=b"", head_bytes_max=head_bytes_max)
        self._next = 1
        self.is_https = False  # the scheme of its requests
        # Announce the size that would end the connection, not `head_bytes_max`. A server that obeys the setting, such
        # as grpc-go, resets the stream with INTERNAL_ERROR, and the caller cannot be told which limit was exceeded.
        settings = {
            ENABLE_PUSH: 0, INITIAL_WINDOW_SIZE: STREAM_WINDOW_BYTES, MAX_FRAME_SIZE: FRAME_BYTES_MAX,
            MAX_HEADER_LIST_SIZE: self._block_bytes_max,
        }  # fmt: skip
        window = window_frame(0, CONNECTION_WINDOW_BYTES - WINDOW_BYTES)
        self.send_control(PREFACE + settings_frame(settings) + window)

    @property
    def room(self) -> int:
        """The number of additional streams that can be opened now."""
        if self.going_away or self.broken or self._next > WINDOW_BYTES_MAX:
            return 0
        return self.peer_streams_max - len(self.streams)

    def begin(self, head: RequestHead) -> Stream:
        """Open a stream and send the request head. Raise ProtocolError, without changing state, if it is invalid."""
        stream = self._begin(self._encoder.encode(request_fields(head, is_https=self.is_https), head.headers))
        stream.answers_head = head.method == b"HEAD"
        if head.verbatim:
            stream.verbatim, self._decoder.fields_max = True, VERBATIM_HEADERS_MAX
        return stream

    def begin_opaque(self, data: bytes) -> Stream:
        """Open a stream of a connection that `is_opaque`, and send its first bytes."""
        stream = self._begin(data[:FRAME_BYTES])
        stream.headed = True
        if len(data) > FRAME_BYTES:
            self.send_body(stream, data[FRAME_BYTES:])
        return stream

    def half_close(self, stream: Stream) -> None:
        """Report on an opaque stream that its caller has half-closed. END_STREAM only marks the end of the request.

        The signal is a PRIORITY frame, which any receiver may ignore. Frames of a new type could count as a flood.
        """
        if stream.number in self.streams:
            self.send_control(frame_head(5, PRIORITY, 0, stream.number) + bytes(5))

    def _begin(self, block: bytes) -> Stream:
        stream = Stream(self._next)
        self._next += 2
        self._last = stream.number
        self.streams[stream.number] = stream
        self._send_block(stream, block)
        self.other_bytes -= len(block)  # the server did not cause these bytes, so they must not stop the reading
        return stream

    def _refuse_behind(self, last: int, deliveries: list[Delivery]) -> None:
        """Handle the server's GOAWAY: close the streams with an ID above `last`, which the server will not process.

        Each is added to `deliveries` as reset with REFUSED_STREAM, so that its request can be retried.
        """
        self.going_away = True
        while self.streams:
            number, stream = next(reversed(self.streams.items()))
            if number <= last:
                break
            self._deliver(stream, deliveries).reset = REFUSED_STREAM
            self.forget(stream)

    def _opens(self, number: int) -> Stream | None:
        """Raise ConnectionFault, because a server must not open streams."""
        raise ConnectionFault(PROTOCOL_ERROR, "the server has begun a stream")

    def _read_head(self, delivery: Delivery, fields: list[Field], *, ended: bool, too_large: bool) -> bool:
        """Parse a response's header fields and store the result in `delivery`.

        Return False if the response is malformed. The stream must then be reset.
        """
        stream = delivery.stream
        head = read_response(fields, verbatim=stream.verbatim)
        if head is None:
            return False
        if head.status < 200:
            stream.informed += 1
            delivery.informational += (head,)
            return not ended and (stream.verbatim or stream.informed <= INFORMATIONAL_MAX)
        stream.headed = True
        delivery.head = head
        if stream.answers_head or head.status in (204, 304):
            stream.expected = 0
        elif head.content_length is not None:
            stream.expected = head.content_length
        return True
