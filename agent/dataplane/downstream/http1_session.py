"""HTTP/1.1 on an accepted connection. Requests are handled one at a time, in order."""

import re
import socket
from typing import Final

from agent.dataplane.downstream.http_accepted import KEEP_ALIVE_TIMEOUT_S, HttpAccepted, Session, with_setting
from mesh.http.events import END, Rejected, RequestEvent
from mesh.http.h1 import ServerConnection
from mesh.http.head import TUNNEL, RequestHead
from mesh.http.path_policy import PathPolicy
from mesh.http.trailers import Trailers
from mesh.proxy.connections.relay import Relay
from mesh.proxy.connections.relay_guard import RelayGuard
from mesh.proxy.http_exchange import HALF_CLOSE_S, Exchange
from mesh.proxy.interfaces import Caller
from mesh.proxy.verbatim import is_tunnel
from mesh.proxy_settings import HOLD_S_MAX

HEAD_TIMEOUT_S: Final = 10.0  # from the first byte of a request's head to its last
HELD_BYTES_MAX: Final = 64 * 1024  # received after an upgrade request, before its response

_REQUEST_START: Final = re.compile(rb"\s*[A-Za-z-]+\s+(/|[^\r\n]{0,1024}HTTP/)")
TIMED_OUT: Final = Rejected(408, "timed out waiting for the request")


class Http1Session(Session, Caller):
    """An HTTP/1.1 session, which is also the `Caller` of its current exchange."""

    __slots__ = (
        "_accepted", "_backlog", "_codec", "_exchange", "_guard", "_head_began", "_offers_upgrade", "_processing",
        "_relay", "_sent_first_byte",
    )  # fmt: skip

    def __init__(self, accepted: HttpAccepted, path_policy: PathPolicy, default_authority: bytes = b"") -> None:
        """Create the session. `default_authority` is used for HTTP/1.0 requests without a Host header."""
        self._accepted = accepted
        self._exchange: Exchange | None = None
        self._codec = ServerConnection(path_policy)
        self._codec.default_authority = default_authority
        self._codec.head_bytes_max = accepted.acceptor.head_bytes_max
        self._codec.headers_max = accepted.headers_max
        self._codec.verbatim = accepted.verbatim
        self._codec.passes_upgrades = accepted.tunnels is not None
        self._backlog: tuple[RequestEvent, ...] = ()
        self._processing = False
        self._head_began = False
        self._offers_upgrade = False  # the current request does, so the codec holds the bytes after it
        self._sent_first_byte = False  # of the next response; see `_watch_client`
        self._relay: Relay | None = None
        self._guard: RelayGuard | None = None  # of a tunnel or its request's body, while that may be HTTP

    # ---- for the connection

    def received(self, data: bytes) -> None:
        if self._relay is not None:
            self._relay_bytes(self._relay, data)
            return
        accepted = self._accepted
        events = self._codec.receive_data(data)
        if self._backlog:
            self._backlog = (*self._backlog, *events)
            accepted.pause_reading()
            return
        if events:
            if type(events[0]) is Rejected:
                self._detect_other_protocol(data)
            self._process(events)
        if self._exchange is None:
            if not accepted.closed:
                self._await_head()
        elif len(self._codec.unparsed) > HELD_BYTES_MAX:
            accepted.pause_reading()

    def _relay_bytes(self, relay: Relay, data: bytes) -> None:
        codec = self._codec
        if not codec.upgraded:  # the application has accepted the upgrade before the end of the request's body
            self._process(codec.receive_data(data))
            data, codec.unparsed = codec.unparsed, b""
        if data and (self._guard is None or self._passes(self._guard, data)):
            relay.received(self, data)

    def _passes(self, guard: RelayGuard, data: bytes) -> bool:
        """Return whether a tunnel's bytes may be forwarded. Otherwise reset the connection."""
        violation = guard.violation(data, limits_requests=False)
        tunnels = self._accepted.tunnels
        if violation and self._exchange is not None and tunnels is not None:
            tunnels.deny_tunnel(self._accepted, self._exchange, violation)
        elif guard.is_done:
            self._guard = None
        return not violation

    def _detect_other_protocol(self, rejected_data: bytes) -> None:
        """Notify the acceptor if rejected data should have begun a request, but is not even a malformed one."""
        if self._exchange is None and not self._head_began and _REQUEST_START.match(rejected_data) is None:
            self._accepted.acceptor.received_other_protocol()

    def _await_head(self) -> None:
        accepted = self._accepted
        if accepted.closing:
            return  # the last response has been sent, and the closing deadline applies
        if not self._codec.mid_message:
            accepted.deadline = accepted.reactor.now + KEEP_ALIVE_TIMEOUT_S
        elif not self._head_began:
            self._head_began = True
            accepted.set_deadline(accepted.reactor.now + HEAD_TIMEOUT_S)

    def _begin(self, request: RequestHead, body: bytes, *, ended: bool) -> None:
        self._head_began = False
        self._offers_upgrade = bool(request.upgrade)
        self._exchange = exchange = self._accepted.acceptor.exchange(self, self._accepted, request)
        tunnels = self._accepted.tunnels
        if exchange.request.upgrade and request.has_body and tunnels is not None:
            self._guard = tunnels.tunnel_guard(b"")  # some servers read this body as a further request
            if self._guard is not None and not self._passes(self._guard, body):
                return
        exchange.begin(body, ended=ended)

    def _process(self, events: list[RequestEvent]) -> None:
        if len(events) == 2 and events[1] is END and type(events[0]) is RequestHead and self._exchange is None:
            self._begin(events[0], b"", ended=True)  # a whole request in one read, as most are
            return
        accepted = self._accepted
        self._processing = True
        position, count = 0, len(events)
        while position < count and not accepted.closed and not accepted.closing:
            event = events[position]
            if type(event) is RequestHead:
                if self._exchange is not None:
                    break
                position, body, ended = collect_body(events, position + 1)
                self._begin(event, body, ended=ended)
                continue
            if type(event) is Rejected:
                if self._exchange is not None and self._exchange.request_ended:
                    break  # rejected after the current response
                self._reject(event)
            elif self._exchange is not None:
                if type(event) is bytes:
                    if self._guard is None or self._relay is not None or self._passes(self._guard, event):
                        self._exchange.request_body(event)
                elif event is END:
                    self._exchange.request_end()
                elif type(event) is Trailers:
                    self._exchange.trailers_received(event.headers)
            position += 1
        self._processing = False
        if position < count and not accepted.closed and not accepted.closing:
            self._backlog = tuple(events[position:])
            accepted.pause_reading()
            if self._exchange is not None and accepted.memory is None:
                self._watch_client(self._exchange, is_late=False)

    def _watch_client(self, exchange: Exchange, *, is_late: bool) -> None:
        """Poll for a close behind pipelined requests, for as long as another sidecar may hold the current one.

        A late close looks like a half-close, so the response's first byte is sent early. Only a closed socket resets.
        """
        reactor = self._accepted.reactor
        reactor.call_at(reactor.now + HALF_CLOSE_S, lambda: self._check_client(exchange, is_late=is_late))

    def _check_client(self, exchange: Exchange, *, is_late: bool) -> None:
        if exchange.done or exchange.response_started:
            return
        has_closed = self._accepted.has_closed_unread()
        if has_closed and is_late and not self._sent_first_byte:
            self.write(b"H")
            self._sent_first_byte = True
        if has_closed and self._accepted.sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            self.abort()
        elif (is_late or not has_closed) and exchange.clock.now < exchange.asked_at + HOLD_S_MAX:
            self._watch_client(exchange, is_late=True)

    def _reject(self, rejected: Rejected) -> None:
        """Reject malformed input and close the connection. Send an error response unless one has begun."""
        rejected = with_setting(rejected, hidden=self._accepted.hides_causes)
        accepted = self._accepted
        accepted.count_malformed(rejected)
        exchange = self._exchange
        if exchange is not None:
            started = exchange.response_started
            exchange.malformed(rejected.status)
            self._exchange = None
            if started:
                accepted.abort()
                return
        else:
            accepted.acceptor.refused(accepted, rejected)
        accepted.write(self._codec.reject(rejected))
        accepted.close(linger=True)

    def ended(self) -> None:
        """Forward a half-close within a body, or after a verbatim request or an upgrade. Any other is a disconnect.

        One after a request is not forwarded toward a cluster peer, whose sidecar may take it for a disconnect. The
        client then gets a response if its half-close follows immediately.
        """
        accepted, exchange = self._accepted, self._exchange
        if self._relay is not None:
            self._relay.ended(self)
        elif exchange is None:
            accepted.close()
        elif not exchange.request_ended:
            accepted.await_reset()
            exchange.request_truncated()
        elif not exchange.request.verbatim:
            accepted.abort()
        elif accepted.tunnels is not None and accepted.tunnels.forwards_half_close:
            accepted.await_reset()
            if not self._backlog and not self._codec.unparsed:  # otherwise it follows those bytes
                exchange.half_close()
        elif not exchange.request.upgrade and accepted.reactor.now - exchange.request_ended_at <= HALF_CLOSE_S:
            if not exchange.response_started:
                self.last()
        else:
            accepted.abort()

    def drained(self) -> None:
        if self._relay is not None:
            self._relay.drained(self)
        elif self._exchange is not None:
            self._exchange.caller_drained()

    def deadline_passed(self) -> None:
        if self._relay is not None:
            self._accepted.cut("idle_timeout")
        elif self._exchange is not None:
            self._exchange.deadline_passed()
        elif self._codec.mid_message:
            self._reject(TIMED_OUT)
        else:
            self._accepted.acceptor.metrics.idle_timeouts += 1
            self._accepted.close()

    def broke(self) -> None:
        if self._relay is not None:
            self._relay.broke(self)

    def finished(self) -> None:
        exchange, self._exchange = self._exchange, None
        if exchange is not None and not exchange.done:
            exchange.caller_gone("DC" if self._relay is None else "")

    def released(self) -> None:
        self._relay = None

    # ---- for the acceptor

    @property
    def exchanges(self) -> tuple[Exchange, ...]:
        return () if self._exchange is None else (self._exchange,)

    def set_path_policy(self, policy: PathPolicy) -> None:
        self._codec.path_policy = policy

    def last(self) -> None:
        self._codec.must_close = True

    def drain(self, idle_s: float) -> None:
        accepted, exchange = self._accepted, self._exchange
        if exchange is None:
            if idle_s:
                accepted.set_deadline(min(accepted.deadline, accepted.reactor.now + idle_s))
            else:
                accepted.close()
        elif not exchange.response_started:
            self.last()  # otherwise the response has already promised keep-alive; see `exchange_done`

    # ---- for the exchange

    @property
    def codec(self) -> ServerConnection:
        return self._codec

    @property
    def connection(self) -> HttpAccepted:
        return self._accepted

    @property
    def write_blocked(self) -> bool:
        return self._accepted.write_blocked

    def write(self, data: bytes) -> None:
        if self._sent_first_byte:
            data, self._sent_first_byte = data[1:], False
        if self._codec.has_ended and self._exchange is not None and self._exchange.request_ended:
            self._accepted.wire.cork()  # `exchange_done` follows
        self._accepted.write(data)

    def pause_reading(self) -> None:
        self._accepted.pause_reading()

    def resume_reading(self) -> None:
        """Resume reading, unless pipelined requests are already waiting."""
        if not self._backlog:
            self._accepted.resume_reading()

    def shutdown_write(self) -> None:
        self._accepted.shutdown_write()

    def close(self, *, linger: bool = False) -> None:
        self._accepted.close(linger=linger)

    def abort(self) -> None:
        self._accepted.abort()

    def leave_instance(self) -> None:
        self._accepted.leave_instance()

    def truncate(self, *, was_reset: bool) -> None:
        """Close or reset, as the application did. Always reset if a close would make the response look complete."""
        if was_reset or self._codec.body_sender.ends_with_close:
            self.abort()
        else:
            self.exchange_done(close=True)

    def set_deadline(self, deadline: float) -> None:
        self._accepted.set_deadline(deadline)

    def progress(self) -> None:
        """Extend the idle deadline, because the exchange or its relay has made progress."""
        exchange = self._exchange
        if exchange is not None:
            self._accepted.deadline = min(self._accepted.reactor.now + exchange.idle_s, exchange.request_deadline)

    def relay_begins(self, relay: Relay) -> None:
        accepted, exchange = self._accepted, self._exchange
        assert exchange is not None
        assert exchange.response_head is not None
        if is_tunnel(exchange.request):
            tunnels = accepted.tunnels
            assert tunnels is not None
            if not tunnels.may_tunnel(accepted, exchange.request):
                tunnels.deny_tunnel(accepted, exchange, "a policy was added meanwhile")
                return
            self._guard = tunnels.tunnel_guard(exchange.response_head.upgrade)
            if self._guard is not None and not self._passes(self._guard, self._codec.unparsed):
                return
        self._relay = relay
        exchange.half_closed = accepted.saw_eof
        self.resume_reading()
        self.progress()
        self._accepted.set_deadline(self._accepted.deadline)

    def exchange_done(self, *, close: bool) -> None:
        """Close the connection, or continue with the next request."""
        exchange, self._exchange = self._exchange, None
        accepted = self._accepted
        if exchange is not None and accepted.buffered_bytes:
            accepted.flush_timeout_s = exchange.idle_s  # the client is still reading the response
        if self._offers_upgrade and self._codec.unparsed and exchange and exchange.request.upgrade == TUNNEL:
            close = True  # these bytes were meant for the tunnel, and are no requests (RFC 9931)
        if self._offers_upgrade and not close:
            self._guard = None
            self._backlog = tuple(self._codec.resume_after_upgrade())
            if self._backlog:
                accepted.pause_reading()
        if close or (accepted.saw_eof and not (self._codec.verbatim and (self._backlog or self._processing))):
            self._backlog = ()
            if exchange is not None and accepted.discards_upload(exchange):
                accepted.close_after_upload()
                return
            # A client that asked to close sends nothing more, so there is no need to linger.
            was_last = exchange is not None and exchange.request_ended and not exchange.request.keep_alive
            accepted.close(linger=not was_last)
            return
        accepted.deadline = accepted.reactor.now + KEEP_ALIVE_TIMEOUT_S
        if accepted.acceptor.draining:
            # This response began before the drain and promised keep-alive, so the next one closes.
            if not accepted.acceptor.last_idle_s:
                accepted.close(linger=True)
                return
            accepted.set_deadline(accepted.reactor.now + accepted.acceptor.last_idle_s)
        if self._processing and not self._backlog:
            if accepted.paused:
                accepted.resume_reading()  # the exchange paused for its body; `_process` continues with the rest
        elif accepted.paused:
            # Serve other connections before this client's pipelined requests.
            accepted.reactor.call_after_others(accepted.descriptor, self._process_backlog)
        else:
            self._process_backlog()

    def _process_backlog(self) -> None:
        """Process the pipelined requests that arrived during the last exchange."""
        accepted = self._accepted
        if accepted.paused:
            events, self._backlog = self._backlog, ()
            accepted.resume_reading()
            if events:
                self._process(list(events))
        if accepted.saw_eof and not (accepted.closed or accepted.closing or self._backlog or self._relay is not None):
            self.ended()
        elif self._exchange is None and not accepted.closed and self._codec.mid_message:
            self._await_head()


def collect_body(events: list[RequestEvent], position: int) -> tuple[int, bytes, bool]:
    """Collect the body events from `position`. Return the next position, the body, and whether it is complete."""
    if position < len(events) and events[position] is END:
        return position + 1, b"", True
    pieces: list[bytes] = []
    while position < len(events):
        event = events[position]
        if type(event) is bytes:
            pieces.append(event)
        elif event is END:
            return position + 1, b"".join(pieces), True
        else:
            break
        position += 1
    return position, b"".join(pieces), False
