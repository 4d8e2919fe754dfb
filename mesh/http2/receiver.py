"""The receiving half of an HTTP/2 connection, which parses frames and groups their content by stream."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Final

from mesh.http.receiver import too_large_error as size_error
from mesh.http2 import frames
from mesh.http2.budget import MemoryBudget
from mesh.http2.frames import ConnectionFault, goaway_frame, read_settings, unpadded, window_frame
from mesh.http2.heads import read_trailers
from mesh.http2.hpack import LIST_BYTES_MAX, Decoder, Field
from mesh.http2.sender import CREDIT_PER_FRAME, Sender
from mesh.http2.streams import Delivery, Stream
from mesh.http2.windows import WindowTuner

# The initial receive windows. They grow on a link that needs more; see `Receiver.use_budget`.
STREAM_WINDOW_BYTES: Final = 256 * 1024
CONNECTION_WINDOW_BYTES: Final = 1024 * 1024
# When the paused streams of a connection hold more than these totals, the window of every stream shrinks. That bounds
# the memory for slow readers. Withholding the connection's window would do so too, but would stall all other streams.
HELD_BYTES_MAX: Final = 4 * 1024 * 1024
SMALL_WINDOW_BYTES: Final = 64 * 1024
HELD_BYTES_CRITICAL: Final = 16 * 1024 * 1024
SMALLEST_WINDOW_BYTES: Final = 16 * 1024
BLOCK_BYTES_MAX: Final = 256 * 1024  # of an encoded header block; above the size that gets a 431
# The limit for a response is higher, because all callers share the connection that an excess closes. A gRPC error can
# quote a whole request message, which has up to 4 MiB by default.
RESPONSE_BLOCK_BYTES_MAX: Final = 8 * 1024 * 1024
LARGE_DATA_BYTES: Final = 8 * 1024  # such a DATA frame is delivered as it arrives, without buffering or slicing it
CONTINUATIONS_MAX: Final = 64  # per header block
# A flood is more than IDLE_FRAMES_MAX control or empty frames within IDLE_PERIOD_S, without headers or body in between.
# Keepalive pings are far slower, and frames that earlier traffic justifies do not count (see CREDIT_PER_FRAME).
IDLE_FRAMES_MAX: Final = 1000
IDLE_PERIOD_S: Final = 10.0
# Rapid Reset defence: the number of recent streams over which early resets are counted. Legitimate clients cancel some
# streams, but each reset wastes work.
RESETS_OF: Final = 200
EARLY_RESET_S: Final = 1.0  # a stream that lived longer has timed out, which is no attack
# Short timeouts look like early resets. They do not count up to this rate, which a client also reaches by keeping its
# streams for EARLY_RESET_S. The GOAWAY is not harmless: grpc-js then fails its next keepalive ping and all open calls.
FREE_RESETS_PER_S: Final = 1024
IN_HTTP1: Final = "the answer to HTTP/2 was HTTP/1.1"
PEER_STREAMS_MAX: Final = 100  # assumed until the peer sets its own limit

_PING_ACK: Final = frames.frame_head(8, frames.PING, frames.ACK, 0)
_SETTINGS_ACK: Final = frames.frame_head(0, frames.SETTINGS, frames.ACK, 0)


class Receiver(Sender, ABC):
    """The base class of HTTP/2 client and server connections, which parses incoming frames.

    Subclasses decide how to handle new streams, received headers and GOAWAY frames.
    """

    __slots__ = (
        "_begun", "_block", "_block_bytes_max", "_block_flags", "_block_stream", "_continuations", "_data_flags",
        "_data_left", "_data_stream", "_decoder", "_frame_bytes_max", "_free_resets_at", "_granted", "_granted_max",
        "_idle_since", "_is_client", "_last", "_last_taken", "_now", "_on_acknowledged", "_preface", "_received",
        "_reset_early", "_rest", "_round_trip_s", "_settings_at", "_shift_max", "_stream_window", "_tuner",
        "_unacknowledged", "_was_tight", "application_goes_away", "broken", "going_away", "is_opaque", "peer_connects",
        "peer_is_closed", "peer_streams_max", "rapid_reset_detected", "settled", "was_probed", "withheld",
        "withholds_pings", "withholds_probes",
    )  # fmt: skip

    def __init__(
        self, *, preface: bytes, head_bytes_max: int = LIST_BYTES_MAX, frame_bytes_max: int = frames.FRAME_BYTES_MAX
    ) -> None:
        super().__init__()
        self._frame_bytes_max = frame_bytes_max  # the largest payload that the peer may send
        self._preface = preface  # the preface that is still expected
        self._is_client = not preface
        self._decoder = Decoder(head_bytes_max)
        self._block_bytes_max = max(BLOCK_BYTES_MAX if preface else RESPONSE_BLOCK_BYTES_MAX, 2 * head_bytes_max)
        self._rest = b""  # an incomplete frame
        self._data_stream = self._data_flags = self._data_left = 0  # of a large DATA frame that has arrived in part
        self._block: list[bytes] = []  # header block fragments that await CONTINUATION frames
        self._block_flags = 0
        self._block_stream = 0
        self._continuations = 0
        self._last = 0  # the highest stream ID so far
        self._last_taken = frames.WINDOW_BYTES_MAX  # the highest stream ID that is not refused
        self._received = 0  # bytes not yet returned to the connection's window
        self._stream_window = STREAM_WINDOW_BYTES  # the initial stream window that was last announced
        self._granted = 0  # the connection's window beyond its initial size
        self._granted_max = 0
        self._tuner: WindowTuner | None = None  # set once the round trip is known
        self._settings_at = self._round_trip_s = 0.0
        self._was_tight = False  # the budget, when `_stream_window` was last chosen
        self._now = 0.0  # the time of the read that is being processed
        self._idle_since = 0.0  # when the first of `_idle_frames` arrived
        self._shift_max = 0  # an upper bound on every stream's `window_shift`
        self._begun = self._reset_early = 0
        self._free_resets_at = 0.0  # the time up to which FREE_RESETS_PER_S has been used
        self.broken = ""  # the reason for a connection error, after which input is ignored
        self.rapid_reset_detected = False  # over half of the recent streams were reset early
        self.going_away = False  # the peer has sent GOAWAY
        self.settled = False  # the peer's initial SETTINGS have arrived
        self.peer_streams_max = PEER_STREAMS_MAX
        self.is_opaque = False  # streams carry only bytes, of which the HEADERS frame has the first
        self.peer_connects = False  # the peer supports WebSockets (extended CONNECT)
        self.withheld: list[bytes] = []  # the replies that wait for `send_withheld`, oldest first
        self.withholds_pings = False
        self.withholds_probes = False  # SETTINGS frames with PROBE_APPLICATION
        self.was_probed = False
        self.peer_is_closed = False  # its last APPLICATION_CLOSED
        self.application_goes_away = False  # APPLICATION_GOAWAY has arrived; the owner resets this
        self._unacknowledged = 1  # SETTINGS frames, including the first
        self._on_acknowledged: Callable[[], None] | None = None

    @property
    def has_had_streams(self) -> bool:
        return self._last > 0

    @property
    def is_probing(self) -> bool:
        """True while a probe awaits its acknowledgement."""
        return self._on_acknowledged is not None

    def probe(self, on_acknowledged: Callable[[], None], *, of_application: bool) -> None:
        """Make sure that SETTINGS await an acknowledgement. `receive` calls back when none does any longer."""
        if not self.is_probing and (of_application or not self._unacknowledged):
            self._send_settings({frames.PROBE_APPLICATION: 1} if of_application else {})
        self._on_acknowledged = on_acknowledged

    def report_application(self, *, is_closed: bool) -> None:
        """Send the result of a probe. Call this before `send_withheld`, and only if the result has changed."""
        self._send_settings({frames.APPLICATION_CLOSED: int(is_closed)})

    def report_goaway(self) -> None:
        """Notify the calling sidecar that the application has sent GOAWAY."""
        self._send_settings({frames.APPLICATION_GOAWAY: 1})

    def send_withheld(self, count: int) -> None:
        """Send the oldest of the withheld replies."""
        for reply in self.withheld[:count]:
            self.send_control(reply)
        del self.withheld[:count]

    def _send_settings(self, settings: dict[int, int]) -> None:
        self._unacknowledged += 1
        self.send_control(frames.settings_frame(settings))

    @abstractmethod
    def _opens(self, number: int) -> Stream | None:
        """Handle HEADERS on a new stream. Return the stream, or None if it is refused."""

    @abstractmethod
    def _read_head(self, delivery: Delivery, fields: list[Field], *, ended: bool, too_large: bool) -> bool:
        """Parse the header fields of a request or response into `delivery`. Return False if they are malformed."""

    @abstractmethod
    def _refuse_behind(self, last: int, deliveries: list[Delivery]) -> None:
        """Handle the peer's GOAWAY frame, which means that it will not process streams with an ID above `last`."""

    def use_budget(self, budget: MemoryBudget, now: float) -> None:
        """Let the windows grow within `budget`, and count queued data in it. Call `release` at the end.

        `now` is the time at which the first SETTINGS are sent. Without this call, windows never grow.
        """
        self._budget = budget
        self._settings_at = now
        self._replenish_window()

    def release(self) -> None:
        """Forget all streams and return the connection's part of the budget, because the connection has closed."""
        for stream in tuple(self.streams.values()):
            self.forget(stream)
        self._budget = self._on_acknowledged = None

    def receive(self, data: bytes | memoryview, now: float = 0.0) -> list[Delivery]:
        """Parse received bytes, and return one Delivery (headers, body, trailers) for each stream that they affect.

        A connection error raises no exception. Instead, the attribute `broken` is set to the reason, and a GOAWAY frame
        is queued. The flood guards use `now` (monotonic seconds); without it, all frames count as simultaneous.

        Body data in a memoryview is copied only once, and the view's buffer may be reused after this call.
        """
        self._now = now
        deliveries: list[Delivery] = []
        if self.broken:
            return deliveries
        try:
            self._feed(data, deliveries)
        except ConnectionFault as fault:
            self.broken = str(fault)
            # A GOAWAY names the last stream that the peer opened, and no higher one than an earlier GOAWAY did.
            last = 0 if self._is_client else min(self._last, self._last_taken)
            self.send_control(goaway_frame(last, fault.code, str(fault)))
        for delivery in deliveries:
            delivery.stream.delivery = None
            if delivery.views:
                delivery.pieces = [b"".join(delivery.views)]
                delivery.views = None
        return deliveries

    def _feed(self, data: bytes | memoryview, deliveries: list[Delivery]) -> None:
        at = 0
        if self._preface:
            data = self._rest + data
            self._rest = b""
            at = len(self._preface)
            if data[:at] != self._preface[: len(data)]:
                raise ConnectionFault(frames.PROTOCOL_ERROR, "the connection does not begin with HTTP/2's preface")
            if len(data) < at:
                self._rest = data
                return
            self._preface = b""
        while self._rest and at < len(data):  # copy only the bytes that complete the buffered frame, or its header
            end = at + self._missing_bytes()
            begun = self._rest + data[at:end]
            self._feed_frames(begun, 0, deliveries)
            at = end
        if self._data_left and at < len(data):
            at = self._continue_data(data, at, deliveries)
        if at < len(data):
            self._feed_frames(data, at, deliveries)
        self._replenish_window()

    def _missing_bytes(self) -> int:
        """Return the number of bytes that complete the buffered frame's header, or else the frame."""
        rest = self._rest
        if len(rest) < frames.FRAME_HEAD_BYTES:
            return frames.FRAME_HEAD_BYTES - len(rest)
        return frames.FRAME_HEAD_BYTES + int.from_bytes(rest[:3], "big") - len(rest)

    def _feed_frames(self, data: bytes | memoryview, at: int, deliveries: list[Delivery]) -> None:
        """Process the frames from offset `at`. Buffer an incomplete last one, unless it is a large DATA frame."""
        total = len(data)
        if not self.settled and data[at : at + 5] == b"HTTP/":
            raise ConnectionFault(frames.PROTOCOL_ERROR, IN_HTTP1)
        while total - at >= 9:
            head, position = (data, at) if isinstance(data, bytes) else (data[at : at + 9].tobytes(), 0)
            length = head[position] << 16 | head[position + 1] << 8 | head[position + 2]
            kind, flags = head[position + 3], head[position + 4]
            number = (head[position + 5] & 0x7F) << 24 | head[position + 6] << 16
            number |= head[position + 7] << 8 | head[position + 8]
            if length > self._frame_bytes_max:
                raise ConnectionFault(
                    frames.FRAME_SIZE_ERROR, f"a frame of {length} bytes exceeds the maximum frame size"
                )
            if not self.settled and (kind != frames.SETTINGS or flags & frames.ACK):
                raise ConnectionFault(frames.PROTOCOL_ERROR, "the first frame is not SETTINGS")
            begin = at + 9
            if kind == frames.DATA and length >= LARGE_DATA_BYTES and not (flags & frames.PADDED or self._block_stream):
                self._data_stream, self._data_flags, self._data_left = number, flags, length
                at = self._continue_data(data, begin, deliveries) if begin < total else begin
                continue
            if total - begin < length:
                break
            at = begin + length
            payload = data[begin:at] if isinstance(data, bytes) else data[begin:at].tobytes()
            self._receive_frame(kind, number, flags, payload, deliveries)
        self._rest = data[at:] if isinstance(data, bytes) else data[at:].tobytes()

    def _receive_frame(self, kind: int, number: int, flags: int, payload: bytes, deliveries: list[Delivery]) -> None:
        if self._block_stream and (kind != frames.CONTINUATION or number != self._block_stream):
            raise ConnectionFault(frames.PROTOCOL_ERROR, "another frame in the middle of a header block")
        if kind == frames.DATA:
            body = unpadded(payload, flags) if flags & frames.PADDED else payload
            self._receive_data(number, flags, len(payload), body, deliveries)
        elif kind == frames.HEADERS:
            self._receive_headers(number, flags, payload, deliveries)
        elif kind == frames.CONTINUATION:
            self._receive_continuation(flags, payload, deliveries)
        else:
            self._receive_control(kind, number, flags, payload, deliveries)

    def _deliver(self, stream: Stream, deliveries: list[Delivery]) -> Delivery:
        delivery = stream.delivery
        if delivery is None:
            delivery = stream.delivery = Delivery(stream)
            deliveries.append(delivery)
        return delivery

    # ---- bodies

    def _continue_data(self, data: bytes | memoryview, at: int, deliveries: list[Delivery]) -> int:
        """Process the next part of a large DATA frame like a frame of its own, and return the offset after it."""
        length = min(self._data_left, len(data) - at)
        self._data_left -= length
        part = (memoryview(data) if isinstance(data, bytes) else data)[at : at + length]
        self._receive_data(self._data_stream, 0 if self._data_left else self._data_flags, length, part, deliveries)
        return at + length

    def _receive_data(
        self, number: int, flags: int, length: int, body: bytes | memoryview, deliveries: list[Delivery]
    ) -> None:
        """Process a DATA frame. Its `length` includes any padding."""
        self._received += length
        if self._received > CONNECTION_WINDOW_BYTES + self._granted:
            raise ConnectionFault(frames.FLOW_CONTROL_ERROR, "DATA exceeds the connection's flow-control window")
        if self._tuner is not None:
            self._tuner.receive(length, self._now)
        stream = self._stream(number, "DATA")
        if stream is None:
            if not body:
                self._count_control()
            return
        delivery = self._deliver(stream, deliveries)
        if not stream.receiving:
            self._fail(delivery, frames.STREAM_CLOSED, "DATA after the end of the stream")
            return
        stream.withheld += length
        # A shrunk window is not enforced: a peer may send data that it had prepared before it read the new setting.
        if stream.withheld > STREAM_WINDOW_BYTES + stream.granted:
            self._fail(delivery, frames.FLOW_CONTROL_ERROR, "DATA exceeds the stream's flow-control window")
            return
        if body:
            self._idle_frames = 0
            if stream.expected >= 0:
                stream.expected -= len(body)
                if stream.expected < 0:  # the excess must not reach an HTTP/1.1 connection
                    self._fail(delivery, frames.PROTOCOL_ERROR, "the body is longer than its Content-Length")
                    return
            stream.held = stream.held + length if stream.paused or delivery.pieces or delivery.views else length
            delivery.add(body)
        elif not flags & frames.END_STREAM:
            self._count_idle()
        if not stream.headed:
            self._fail(delivery, frames.PROTOCOL_ERROR, "DATA before HEADERS")
        elif flags & frames.END_STREAM:
            self._end_received(delivery)
        elif not stream.paused:
            if stream.tuner is not None:
                stream.tuner.receive(length, self._now)
            elif self._round_trip_s and stream.withheld >= self._stream_window // 4:
                stream.tuner = WindowTuner(self._round_trip_s, self._now)
            self._return_window(stream)

    def _return_window(self, stream: Stream) -> None:
        """Send a WINDOW_UPDATE for a stream whose reader keeps up, if the peer has used enough of the window."""
        if 2 * stream.withheld >= min(STREAM_WINDOW_BYTES, self._stream_window + stream.granted):
            wanted = self._wanted_grant(stream.tuner, self._stream_window, stream.granted)
            stream.granted = self._update_window(stream.number, stream.withheld, stream.granted, wanted)
            stream.withheld = 0
            if stream.granted > self._granted:  # the connection's own estimate would lag by a round trip
                self._update_connection_window(0, stream.granted)

    def _update_connection_window(self, consumed: int, wanted: int) -> None:
        self._granted = self._update_window(0, consumed, self._granted, wanted)
        self._granted_max = max(self._granted_max, self._granted)
        self._count_window(self._granted)
        self._received -= consumed

    def _wanted_grant(self, tuner: WindowTuner | None, initial: int, granted: int) -> int:
        """Return by how much a window should exceed its `initial` size, which it now does by `granted`."""
        if tuner is None or self._budget is None or tuner.wanted_bytes <= initial:
            return 0
        return min(tuner.wanted_bytes - initial, self._budget.share_bytes(granted, tuner.received_bytes))

    def _update_window(self, number: int, consumed: int, granted: int, wanted: int) -> int:
        """Return `consumed` bytes to a window, and move its grant toward `wanted`. Return the new grant.

        A window cannot be taken back, so it shrinks by at most `consumed`.
        """
        change = max(wanted - granted, -consumed)
        if consumed + change:
            self.send_control(window_frame(number, consumed + change))
        if number and self._budget is not None:
            self._budget.granted_bytes += change
        return granted + change

    def _replenish_window(self) -> None:
        """Send a WINDOW_UPDATE for the connection once the peer has used half of its flow control window.

        The update is sent even if paused streams have unconsumed data, so that slow readers do not stall other streams.
        Smaller stream windows limit that data. The update is withheld only from a peer that ignores them.
        """
        is_tight = self._is_tight
        if self._received < CONNECTION_WINDOW_BYTES // 2 and is_tight == self._was_tight:
            return
        self._was_tight = is_tight
        # The budget covers the data that a grown window has admitted.
        paused = [max(0, stream.held - stream.granted) for stream in self.streams.values() if stream.paused]
        held = sum(paused)
        window = SMALLEST_WINDOW_BYTES if is_tight else _stream_window_for(held, self._stream_window)
        if window != self._stream_window:
            self._resize_streams(window)
        # Data that was in flight when the windows shrank is limited by the connection's window. After that, a stream
        # can receive one window that causes its pause, and one more.
        in_flight = 4 * CONNECTION_WINDOW_BYTES + self._granted_max
        if held <= HELD_BYTES_CRITICAL + in_flight + 2 * SMALLEST_WINDOW_BYTES * len(paused):
            wanted = self._wanted_grant(self._tuner, CONNECTION_WINDOW_BYTES, self._counted)
            self._update_connection_window(self._received, wanted)

    def _resize_streams(self, window: int) -> None:
        """Change the receive window of all current and future streams (RFC 9113 section 6.9.2)."""
        self._stream_window = window
        self._send_settings({frames.INITIAL_WINDOW_SIZE: window})
        for stream in self.streams.values():
            if stream.receiving and not stream.paused:
                self._return_window(stream)  # the smaller window may already be used up

    def pause(self, stream: Stream) -> None:
        """Apply backpressure: stop sending WINDOW_UPDATE frames for the stream until `resume` is called.

        The peer can still send as much as remains of the stream's flow control window.
        """
        if not stream.paused:
            stream.paused = True
            stream.paused_at = self._now

    def shrink(self, stream: Stream, unread_bytes: int) -> None:
        """Shrink the grown window of a paused stream whose reader still has `unread_bytes` to read.

        The peer gets back half of what has been read. A slow reader can take minutes to read a whole window, and the
        stream must not look idle meanwhile.
        """
        consumed = min(stream.withheld - unread_bytes, 2 * stream.granted)
        if consumed > 0 and stream.receiving:
            stream.granted = self._update_window(
                stream.number, consumed, stream.granted, stream.granted - (consumed + 1) // 2
            )
            stream.withheld -= consumed
            stream.held -= consumed

    def resume(self, stream: Stream, now: float = 0.0) -> None:
        """End the backpressure on a paused stream: send WINDOW_UPDATE frames for it again."""
        if stream.paused:
            stream.paused = False
            if stream.tuner is not None:
                stream.tuner.resume(max(stream.held, STREAM_WINDOW_BYTES), now - stream.paused_at)
            if stream.receiving:
                self._return_window(stream)
            self._replenish_window()

    def reset(self, stream: Stream, code: int) -> None:
        """Reset the stream with the error `code`, and send any connection WINDOW_UPDATE that its data held back."""
        super().reset(stream, code)
        self._replenish_window()

    def leave(self, stream: Stream) -> None:
        """Mark the rest of the body that the peer is sending as unwanted.

        The stream is reset once this side has finished sending. Any WINDOW_UPDATE for the connection that the stream's
        unconsumed data held back is sent.
        """
        super().leave(stream)
        self._replenish_window()

    def discard(self, stream: Stream) -> None:
        """Let the peer send the rest of a body that nobody reads. It may end the body early, as curl does."""
        stream.expected = -1
        self.resume(stream)

    def _end_received(self, delivery: Delivery) -> None:
        stream = delivery.stream
        if stream.expected > 0:
            self._fail(delivery, frames.PROTOCOL_ERROR, "the body is shorter than its Content-Length")
            return
        delivery.ended = True
        stream.receiving = False
        if not stream.sending:
            self.forget(stream)
        elif stream.granted:
            self._release_grant(stream)

    # ---- heads and trailers

    def _receive_headers(self, number: int, flags: int, payload: bytes, deliveries: list[Delivery]) -> None:
        if not number:
            raise ConnectionFault(frames.PROTOCOL_ERROR, "HEADERS on stream 0")
        block = unpadded(payload, flags) if flags & frames.PADDED else payload
        if flags & frames.WITH_PRIORITY:
            if len(block) < 5:
                raise ConnectionFault(frames.FRAME_SIZE_ERROR, "truncated priority fields in HEADERS")
            if int.from_bytes(block[:4], "big") & 0x7FFFFFFF == number:
                raise ConnectionFault(frames.PROTOCOL_ERROR, "a stream that depends on itself")
            block = block[5:]
        if flags & frames.END_HEADERS:
            self._receive_block(number, flags, block, deliveries)
        else:
            self._block = [block]
            self._block_stream = number
            self._block_flags = flags
            self._continuations = 0

    def _receive_continuation(self, flags: int, payload: bytes, deliveries: list[Delivery]) -> None:
        if not self._block_stream:
            raise ConnectionFault(frames.PROTOCOL_ERROR, "CONTINUATION without a header block")
        self._block.append(payload)
        self._continuations += 1
        bytes_max = self._block_bytes_max
        continuations_max = max(CONTINUATIONS_MAX, bytes_max // frames.FRAME_BYTES)
        if self._continuations > continuations_max or sum(map(len, self._block)) > bytes_max:
            raise ConnectionFault(frames.ENHANCE_YOUR_CALM, f"a header block of more than {bytes_max} bytes")
        if flags & frames.END_HEADERS:
            block, number = b"".join(self._block), self._block_stream
            self._block = []
            self._block_stream = 0
            self._receive_block(number, self._block_flags, block, deliveries)

    def _receive_block(self, number: int, flags: int, block: bytes, deliveries: list[Delivery]) -> None:
        if self.is_opaque:
            self._open_opaque(number, flags, block, deliveries)
            return
        decoder = self._decoder
        fields = decoder.decode(block)  # always decode, to keep the dynamic table in sync
        self._idle_frames = 0
        stream = self._opens(number) if number > self._last else self._stream(number, "HEADERS")
        if stream is None:
            return
        delivery = self._deliver(stream, deliveries)
        ended = bool(flags & frames.END_STREAM)
        if not stream.receiving:
            self._fail(delivery, frames.STREAM_CLOSED, "HEADERS after the end of the stream")
        elif decoder.malformed:
            self._fail(delivery, frames.PROTOCOL_ERROR, "an invalid header name or value")
        elif decoder.too_large and (stream.headed or self._is_client):
            # Only a request's headers can get a 431. Truncated trailers must not pass for complete ones.
            rejected = size_error(decoder.list_bytes_max, decoder.fields_max).rejected
            if self._is_client:
                delivery.rejected = rejected
            self._fail(delivery, frames.ENHANCE_YOUR_CALM, rejected.reason)
        elif not stream.headed:
            if not self._read_head(delivery, fields, ended=ended, too_large=decoder.too_large):
                self._fail(delivery, frames.PROTOCOL_ERROR, "malformed headers")
            elif ended:
                self._end_received(delivery)
        else:
            trailers = read_trailers(fields, response=self._is_client)
            if trailers is None or not ended:
                self._fail(delivery, frames.PROTOCOL_ERROR, "malformed or forbidden trailers")
            else:
                delivery.trailers = trailers
                self._end_received(delivery)

    def _open_opaque(self, number: int, flags: int, data: bytes, deliveries: list[Delivery]) -> None:
        if number <= self._last:
            raise ConnectionFault(frames.PROTOCOL_ERROR, "HEADERS on a stream that has begun")
        self._idle_frames = 0
        stream = self._opens(number)
        if stream is not None:
            stream.headed = True
            delivery = self._deliver(stream, deliveries)
            if data:
                delivery.pieces.append(data)
            if flags & frames.END_STREAM:
                self._end_received(delivery)

    # ---- stream state and control frames

    def _stream(self, number: int, what: str) -> Stream | None:
        """Return the open stream with the ID `number`, or None if this side may have reset that stream.

        Raise ConnectionFault if the stream was never opened or is otherwise closed. `what` is the name of the frame
        type, for the error message.
        """
        stream = self.streams.get(number)
        if stream is None and number not in self._resets:
            if not number or number > self._last:
                raise ConnectionFault(frames.PROTOCOL_ERROR, f"{what} on an idle stream")
            if number > self._resets_evicted:
                raise ConnectionFault(frames.STREAM_CLOSED, f"{what} on a closed stream")
        return stream

    def _fail(self, delivery: Delivery, code: int, reason: str) -> None:
        """Reset a stream on which the peer violated the protocol, and store `reason` in `delivery`."""
        delivery.fault = reason
        self.reset(delivery.stream, code)
        self._count_reset()  # provoking a reset is as cheap as sending one

    def _count_stream(self) -> None:
        if not self._begun:
            self._free_resets_at = self._now  # a new connection has no allowance yet
        self._begun += 1
        self._credit += CREDIT_PER_FRAME
        if self._begun > 2 * RESETS_OF:
            self._begun //= 2
            self._reset_early //= 2

    def _count_reset(self) -> None:
        self._reset_early += 1
        if self._begun >= RESETS_OF and self._reset_early * 2 > self._begun and not self.rapid_reset_detected:
            self.rapid_reset_detected = True
            # Serve the requests that a client sends before it can read a GOAWAY, but not an endless number.
            self._last_taken = min(self._last_taken, self._last + 2 * RESETS_OF)

    def _count_cancellation(self) -> None:
        """Count a stream that the peer cancelled early, unless the rate of such streams is low."""
        used_until = max(self._free_resets_at, self._now - 1.0) + 1.0 / FREE_RESETS_PER_S
        if used_until <= self._now:
            self._free_resets_at = used_until
        else:
            self._count_reset()

    def _count_control(self) -> None:
        """Count a frame that is a normal reaction to traffic. It is an idle frame only if no traffic justifies it."""
        if self._credit:
            self._credit -= 1
        else:
            self._count_idle()

    def _count_idle(self) -> None:
        if not self._idle_frames or self._now - self._idle_since > IDLE_PERIOD_S:
            self._idle_frames = 0
            self._idle_since = self._now
        self._idle_frames += 1
        if self._idle_frames > IDLE_FRAMES_MAX:
            raise ConnectionFault(frames.ENHANCE_YOUR_CALM, "too many control or empty frames")

    def _receive_control(self, kind: int, number: int, flags: int, payload: bytes, deliveries: list[Delivery]) -> None:
        length = len(payload)
        if kind in (frames.WINDOW_UPDATE, frames.RST_STREAM, frames.PRIORITY):
            self._count_control()
        else:
            self._count_idle()
        if kind == frames.WINDOW_UPDATE:
            self._receive_window(number, payload, deliveries)
        elif kind == frames.RST_STREAM:
            if length != 4:
                raise ConnectionFault(frames.FRAME_SIZE_ERROR, "a malformed RST_STREAM frame")
            if not number or number > self._last:
                raise ConnectionFault(frames.PROTOCOL_ERROR, "RST_STREAM on an idle stream")
            stream = self.streams.get(number)
            if stream is not None:
                delivery = self._deliver(stream, deliveries)
                delivery.reset = int.from_bytes(payload, "big")
                self.forget(stream)
                if not stream.answered and self._now - stream.opened_at < EARLY_RESET_S:
                    self._count_cancellation()
        elif kind == frames.SETTINGS:
            self._receive_settings(number, flags, payload)
        elif kind == frames.PING:
            _check_control(number, length, 8, "PING", exact=True)
            if not flags & frames.ACK:
                self._reply(_PING_ACK + payload, is_withheld=self.withholds_pings)
        elif kind == frames.GOAWAY:
            if number or length < 8:
                raise ConnectionFault(
                    frames.PROTOCOL_ERROR if number else frames.FRAME_SIZE_ERROR, "a malformed GOAWAY"
                )
            self._refuse_behind(int.from_bytes(payload[:4], "big") & 0x7FFFFFFF, deliveries)
        elif kind == frames.PRIORITY:
            if not number:
                raise ConnectionFault(frames.PROTOCOL_ERROR, "PRIORITY on stream 0")
            if length != 5:
                raise ConnectionFault(frames.FRAME_SIZE_ERROR, "a malformed PRIORITY frame")
            if int.from_bytes(payload[:4], "big") & 0x7FFFFFFF == number:
                raise ConnectionFault(frames.PROTOCOL_ERROR, "a stream that depends on itself")
            if self.is_opaque and number in self.streams:
                self._deliver(self.streams[number], deliveries).half_closed = True
        elif kind == frames.PUSH_PROMISE:
            raise ConnectionFault(frames.PROTOCOL_ERROR, "PUSH_PROMISE, but server push is disabled")

    def _reply(self, frame: bytes, *, is_withheld: bool) -> None:
        if is_withheld:
            self.withheld.append(frame)
        else:
            self.send_control(frame)

    def _receive_window(self, number: int, payload: bytes, deliveries: list[Delivery]) -> None:
        if len(payload) != 4:
            raise ConnectionFault(frames.FRAME_SIZE_ERROR, "a malformed WINDOW_UPDATE frame")
        count = int.from_bytes(payload, "big") & 0x7FFFFFFF
        if not number:
            self._send_window += count
            if not count or self._send_window > frames.WINDOW_BYTES_MAX:
                code = frames.FLOW_CONTROL_ERROR if count else frames.PROTOCOL_ERROR
                raise ConnectionFault(code, "an invalid window size")
            return
        if number > self._last:
            raise ConnectionFault(frames.PROTOCOL_ERROR, "WINDOW_UPDATE on an idle stream")
        stream = self.streams.get(number)
        if stream is None:
            return  # the stream may have just ended
        stream.window_shift += count
        self._shift_max = max(self._shift_max, stream.window_shift)
        if not count:
            self._fail(self._deliver(stream, deliveries), frames.PROTOCOL_ERROR, "WINDOW_UPDATE with increment 0")
        elif self._initial_window + stream.window_shift > frames.WINDOW_BYTES_MAX:
            self._fail(self._deliver(stream, deliveries), frames.FLOW_CONTROL_ERROR, "an invalid window size")

    def _receive_settings(self, number: int, flags: int, payload: bytes) -> None:
        if number:
            raise ConnectionFault(frames.PROTOCOL_ERROR, "SETTINGS on a stream")
        if flags & frames.ACK:
            if payload:
                raise ConnectionFault(frames.FRAME_SIZE_ERROR, "a SETTINGS acknowledgement with a payload")
            self._receive_acknowledgement()
            return
        self.settled = True
        is_probe = False
        for name, value in read_settings(payload):
            if name == frames.HEADER_TABLE_SIZE:
                self._encoder.set_limit(value)
            elif name == frames.MAX_CONCURRENT_STREAMS:
                self.peer_streams_max = value
            elif name == frames.ENABLE_CONNECT_PROTOCOL:
                self.peer_connects = value == 1
            elif name == frames.PROBE_APPLICATION:
                self.was_probed = is_probe = True
            elif name == frames.APPLICATION_CLOSED:
                self.peer_is_closed = value == 1
            elif name == frames.APPLICATION_GOAWAY:
                self.application_goes_away = True
            elif name == frames.INITIAL_WINDOW_SIZE:
                if value + self._shift_max > frames.WINDOW_BYTES_MAX:  # the bound may be from a closed stream
                    self._shift_max = max([0, *[stream.window_shift for stream in self.streams.values()]])
                if value + self._shift_max > frames.WINDOW_BYTES_MAX:
                    raise ConnectionFault(frames.FLOW_CONTROL_ERROR, "an invalid window size")
                self._initial_window = value
            elif name == frames.MAX_FRAME_SIZE and frames.FRAME_BYTES <= value < 2**24:
                self._allow_frames(value)
            elif (name == frames.ENABLE_PUSH and value > 1) or name == frames.MAX_FRAME_SIZE:
                raise ConnectionFault(frames.PROTOCOL_ERROR, f"setting {name} cannot be {value}")
        self._reply(_SETTINGS_ACK, is_withheld=is_probe and self.withholds_probes)

    def _receive_acknowledgement(self) -> None:
        if self._budget is not None and self._tuner is None:
            self._round_trip_s = self._now - self._settings_at
            self._tuner = WindowTuner(self._round_trip_s, self._now)
        self._unacknowledged = max(0, self._unacknowledged - 1)
        callback = self._on_acknowledged
        if callback is not None and not self._unacknowledged:
            self._on_acknowledged = None
            callback()


def _stream_window_for(held: int, current: int) -> int:
    """Return the stream window for a connection whose paused streams hold `held` bytes.

    A window grows again only at half of the total that shrank it, so that it does not change with every read.
    """
    if held > HELD_BYTES_CRITICAL:
        return SMALLEST_WINDOW_BYTES
    if held > HELD_BYTES_CRITICAL // 2:
        return min(current, SMALL_WINDOW_BYTES)
    if held > HELD_BYTES_MAX:
        return SMALL_WINDOW_BYTES
    if held > HELD_BYTES_MAX // 2:
        return max(current, SMALL_WINDOW_BYTES)
    return STREAM_WINDOW_BYTES


def _check_control(number: int, length: int, wanted: int, what: str, *, exact: bool) -> None:
    """Raise ConnectionFault unless a connection-level frame is on stream 0 and has a valid length."""
    if number:
        raise ConnectionFault(frames.PROTOCOL_ERROR, f"{what} on a stream")
    if length < wanted or (exact and length > wanted):
        raise ConnectionFault(frames.FRAME_SIZE_ERROR, f"a malformed {what} frame")
