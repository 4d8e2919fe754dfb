"""One request and its response, streamed in both directions between a caller's connection and a channel.

The module is pure. It uses connections through `Caller` and `Channel`, endpoints through `Target`, and statistics
through `Dispatcher`. An exchange ends exactly once, with `Dispatcher.finished`, in any order of events (an early
response, a lost channel, a disconnected caller). It never buffers more of a body than the retry policy's buffer, or the
part that a filter awaits, plus one read. `retry_attempts` handles a failed first attempt, and `mesh.filters.mirror`
handles mirrored requests.
"""

from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from mesh.errors import ProtocolError
from mesh.http.fields import response_has_body
from mesh.http.head import Headers, RequestHead, ResponseHead
from mesh.http.receive_response import IN_HTTP2
from mesh.http.receiver import TOO_LARGE
from mesh.http2.receiver import IN_HTTP1
from mesh.proxy.app_unreachable import take_mark
from mesh.proxy.first_attempt import FirstAttempt
from mesh.proxy.grpc_call import awaited_s, with_time_left
from mesh.proxy.grpc_status import PERMISSION_DENIED, RESOURCE_EXHAUSTED
from mesh.proxy.interfaces import Caller, Channel, Dispatcher, Plan, Timer
from mesh.proxy.relay import Relay
from mesh.proxy.replies import (
    DENIED,
    NO_GRPC,
    NOT_HTTP1,
    NOT_HTTP2,
    REQUEST_IDLE,
    RESPONSE_IDLE,
    REVOKED_DETAILS,
    TIMED_OUT,
    UNSENDABLE,
    UNSENDABLE_RESPONSE,
    Reply,
    ends_with_status,
    grpc_answer,
    is_grpc,
    response_too_large,
)
from mesh.proxy.retry import SAFE_RULES as SAFE_RULES
from mesh.proxy.retry import FailureKind, lost_keepalive_race
from mesh.proxy.retry_attempts import STATUS_WAIT_S as STATUS_WAIT_S
from mesh.proxy.retry_attempts import RetryAttempts

_NEVER: Final = float("inf")
LATE: Final = 0.99  # forward a reduced deadline once less than this fraction of a call's time is left
RELAY_IDLE_TIMEOUT_S: Final = 3600.0  # the default idle timeout after an upgrade


class Exchange(FirstAttempt):
    """The state machine of one request and its response. `begin` starts it."""

    __slots__ = (
        "_again", "_early_head", "_held", "_relay", "awaited_bytes", "idle_s", "mirrors", "request_deadline", "wait",
    )  # fmt: skip

    def __init__(
        self,
        caller: Caller,
        dispatcher: Dispatcher,
        plan: Plan,
        request: RequestHead,
        started_at: float,
        *,
        forwarded: RequestHead | None = None,
        decision: str = "",
        context: object | None = None,
        request_hash: int | None = None,
    ) -> None:
        """Create an exchange. If `forwarded` is None, the request is forwarded unchanged."""
        super().__init__(
            caller, dispatcher, plan, request, forwarded or request, started_at, decision, context, request_hash
        )
        self.mirrors: tuple[Exchange, ...] = ()
        self.request_deadline = _NEVER
        self.idle_s = plan.idle_s
        self.wait: Callable[[Exchange], Timer] | None = None  # starts the work of a filter, which ends with `resume`
        self.awaited_bytes = 0  # of the body, before `wait` is called
        self._again: RetryAttempts | None = None
        self._held = False  # reading from the caller is paused
        self._early_head: ResponseHead | None = None  # gRPC headers held back until a status may arrive
        self._relay: Relay | None = None  # after an upgrade

    # ---- from the caller

    def begin(self, body: bytes, *, ended: bool) -> None:
        """Start the exchange with the part of the body that has arrived."""
        if ended:
            self.request_ended = True
            self.request_ended_at = self.started_at
        if body:
            self.bytes_received = len(body)
            self._retain(body)
        self._schedule(self.started_at)

    def resume(self, decided: "Exchange") -> None:
        """Continue after a filter has waited. `decided` has not begun, and has the result of the remaining filters."""
        self._timer = None
        self.plan, self.request, self.forwarded = decided.plan, decided.request, decided.forwarded
        self.decision, self.context, self.request_hash = decided.decision, decided.context, decided.request_hash
        self.idle_s, self.wait, self.awaited_bytes = decided.idle_s, decided.wait, decided.awaited_bytes
        self.delayed_until = self.dispatcher.reactor.now
        self._schedule(self.delayed_until)

    def _schedule(self, now: float) -> None:
        if self.request_ended and self.plan.request_timeout_s:
            self.request_deadline = now + self.plan.request_timeout_s
        delay_s = self.plan.delay_s
        if delay_s > 0.0:
            self.flag("DI")
            self.delayed_until = now + delay_s
            self.request_deadline += delay_s
        if self.plan.call_s:
            self.request_deadline = self.started_at + self.plan.call_s
        self.near.set_deadline(min(self.request_deadline, now + self.idle_s))
        if self.wait is not None:
            self._await_filter()
        elif delay_s > 0.0:
            self.pause(delay_s, self._start)
        else:
            self._start()

    def _await_filter(self) -> None:
        """Start the filter's work if the part of the body that it needs has arrived, or else ask for more."""
        if self.request_ended or self._retained_bytes >= self.awaited_bytes:
            assert self.wait is not None
            self.awaited_bytes = 0
            self._timer = self.wait(self)
        elif self._held:
            self._held = False
            self.near.resume_reading()
        elif self.request.expects_continue and not self.bytes_received:
            self.informational(ResponseHead(100))

    def _start(self) -> None:
        answer = self.plan.answer
        if answer is not None:
            self.fail(answer)
            return
        route = self.plan.route
        if route is not None and route.mirrors and not self.request.upgrade:
            self.dispatcher.copy(self)  # mirror the part that has arrived so far
        self.acquire()

    def _retain(self, data: bytes) -> None:
        self._retained.append(data)
        self._retained_bytes += len(data)
        is_full = self._retained_bytes > self.plan.retry.policy.buffer_bytes_max
        if is_full and self.channel is None and not self._held and self._retained_bytes >= self.awaited_bytes:
            self._held = True
            self.near.pause_reading()

    def request_body(self, data: bytes) -> None:
        """Handle another chunk of the request body."""
        if self.done:
            return  # a mirror whose target has responded or failed while the original request continues
        self.bytes_received += len(data)
        self.near.progress()
        for mirror in self.mirrors:
            mirror.request_body(data)
        channel = self.channel
        if channel is None:
            self._retain(data)
            if self.awaited_bytes:
                self._await_filter()
            return
        if self.replayable:
            if self._retained_bytes + len(data) <= self.plan.retry.policy.buffer_bytes_max:
                self._retain(data)
            else:
                self.drop_retained()
        channel.write(channel.codec.send_body(data))
        if channel.write_blocked:
            self._held = True
            self.near.pause_reading()

    def trailers_received(self, trailers: Headers) -> None:
        """Store the request trailers. `request_end` follows."""
        self._request_trailers = trailers
        for mirror in self.mirrors:
            mirror.trailers_received(trailers)

    def request_end(self) -> None:
        """Handle the end of the request."""
        now = self.dispatcher.reactor.now
        self.request_ended = True
        self.request_ended_at = now
        if self.plan.request_timeout_s:
            self.request_deadline = max(now, self.delayed_until) + self.plan.request_timeout_s
        self.near.set_deadline(min(self.request_deadline, now + self.idle_s))
        for mirror in self.mirrors:
            mirror.request_end()
        channel = self.channel
        if channel is not None:
            data = channel.codec.end(self._request_trailers)
            if data:
                channel.write(data)
            self.start_try_timeout(channel)
        elif self.awaited_bytes and not self.done:
            self._await_filter()

    def caller_drained(self) -> None:
        """Resume the response, because the caller's connection is writable again."""
        if self.channel is not None:
            self.channel.resume_reading()

    def malformed(self, status: int) -> None:
        """End the exchange after malformed input from the caller. Record `status` unless a response has begun."""
        if not self.response_started:
            self.status = status
        self.caller_gone("DPE")

    def caller_gone(self, flags: str = "DC") -> None:
        """End the exchange because the caller's connection is closed or cannot take a response."""
        if not self.done:
            if self._relay is not None:
                self.bytes_received += self._relay.bytes_in
                self.bytes_sent += self._relay.bytes_out
            self.flag(flags)
            self._details = self._details or (
                f"http{1 + self.request.http2}.codec_error" if flags == "DPE" else "downstream_remote_disconnect"
            )
            self._leave(reusable=False)
            self._finish()

    def deadline_passed(self) -> None:
        """Handle the expiry of the request timeout or the idle timeout."""
        now = self.dispatcher.reactor.now
        if now >= self.request_deadline:
            self.timed_out(TIMED_OUT)
        elif self.request_ended and (longer_s := awaited_s(self.plan, self.request)) > self.idle_s:
            self.near.set_deadline(min(self.request_deadline, now + longer_s - self.idle_s))
            self.idle_s = longer_s
        else:
            self.timed_out(RESPONSE_IDLE if self.request_ended else REQUEST_IDLE)

    def timed_out(self, reply: Reply) -> None:
        """Send the timeout reply, or reset the caller if the response has begun."""
        if self.response_started:
            self.flag(reply.flags)
            self._details = reply.details
            self._reset_caller()
            return
        if reply is TIMED_OUT and self.plan.target.watched:
            self.further_tries().time_is_up()
        self.fail(reply)

    # ---- from the target

    def channel_ready(self, channel: Channel) -> None:
        """Send the part of the request that has arrived on the newly acquired channel."""
        self._waiting = False
        self.channel = self.far = channel
        self.attempts += 1
        self.sent_at = self.dispatcher.reactor.now
        codec = channel.codec
        try:
            data = codec.send_request(self._with_time_left() if self.plan.call_s else self.forwarded)
        except ProtocolError:
            self.fail(UNSENDABLE)
            return
        if self._retained:
            data = b"".join((data, *map(codec.send_body, self._retained)))
            if self._retained_bytes > self.plan.retry.policy.buffer_bytes_max:
                self.drop_retained()  # too large to be retried
        if self.request_ended:
            last = codec.end(self._request_trailers)
            if last:
                data += last
            if self.plan.retry.per_try_timeout_s:
                self.start_try_timeout(channel)
        channel.write(data)
        if self._held and not channel.write_blocked:
            self._held = False
            self.near.resume_reading()

    def _with_time_left(self) -> RequestHead:
        """Return the request headers, with the call's deadline reduced to the time that is left."""
        return with_time_left(self.forwarded, self.request_deadline - self.dispatcher.reactor.now, LATE)

    def connect_failed(self, kind: FailureKind, reason: str) -> None:
        """Handle a failed connection to the endpoint: retry, or report the failure to the caller."""
        self.attempts += 1
        self._try_failed(kind, reason)

    def refused(self, reply: Reply) -> None:
        """Handle a rejection by the target, which is overloaded or has no endpoint."""
        self._waiting = False
        if self._again is None or not self._again.racing:
            self.fail(reply)

    def fail(self, reply: Reply) -> None:
        """Send a local reply in place of the endpoint's response. No response may have begun."""
        assert not self.response_started
        if self.done:
            return
        self._leave(reusable=False)
        body = reply.text(self.attempts)
        self.status = reply.status
        self.flag(reply.flags)
        self._details = reply.details
        self.response_started = True
        codec = self.near.codec
        if not self.request_ended:
            codec.must_close = True
        if is_grpc(self.request):
            headers = reply.headers + self.dispatcher.unreached if reply.unreached else reply.headers
            head = grpc_answer(reply.status, body, headers, reply.grpc_status)
            body = b""
        else:
            headers = reply.typed_headers if body else reply.headers
            if reply.unreached:
                headers += self.dispatcher.unreached
            head = ResponseHead(reply.status, headers, len(body))
        if self.plan.dress is not None:
            head = self.plan.dress(self, head)
        self.response_head = head
        self.reply_body = body
        if self.plan.filter_body is not None:
            body = self.plan.filter_body(body, ended=True)
        data = codec.send_response(head, self.request)
        told = codec.send_body(body)  # empty in a response to HEAD
        self.bytes_sent = len(body) if response_has_body(self.request.method, head.status) else 0
        self.near.write(data + told + codec.end())
        self._finish()
        self.near.exchange_done(close=codec.must_close)

    # ---- from the channel

    def channel_drained(self) -> None:
        """Resume reading the request, because the channel is writable again."""
        if self._held:
            self._held = False
            self.near.resume_reading()

    def informational(self, head: ResponseHead) -> None:
        """Forward a 1xx response other than 101, if the caller's HTTP version supports it."""
        if self.request.http_minor and not self.response_started:
            self.near.write(self.near.codec.send_informational(head))

    def response(self, head: ResponseHead | None, body: bytes, *, ended: bool, trailers: Headers = ()) -> None:
        """Handle the result of one read from the channel: any of head, body bytes, trailers and end."""
        if head is None:
            if self._early_head is None:
                if self.plan.filter_body is not None:
                    body = self.plan.filter_body(body, ended=ended)
                data = self.near.codec.send_body(body) if body else b""
                self._answer(data, len(body), ended=ended, trailers=trailers)
                return
            head, self._early_head = self._early_head, None
            if not self._retries_call(head, ended=ended, trailers=() if body else trailers):
                self.pass_on(head, body, ended=ended, trailers=trailers)
            return
        target = self.plan.target
        unreached = False
        if head.status == 503 or (ended and self.request.http2):
            peer, head = take_mark(head)
            unreached = peer != "" and target.is_peer(peer)
        if target.watched:
            if unreached:
                target.undelivered(self, head, self.sent_at)
            else:
                target.responded(self, head, self.sent_at)
        if unreached and self._goes_elsewhere(head, ended=ended):
            return
        retries = self._again is not None or self.plan.retry is not SAFE_RULES
        if retries:
            if self.plan.retry.asks_grpc and not body and ends_with_status(head):
                if not ended and self.request_ended and self.channel is not None:
                    self._early_head = head
                    self.channel.set_deadline(self.dispatcher.reactor.now + STATUS_WAIT_S)
                    return
                if self._retries_call(head, ended=ended, trailers=trailers):
                    return
            elif self._retries_after(head, ended=ended):
                return
        self.pass_on(head, body, ended=ended, trailers=trailers)

    def pass_on(self, head: ResponseHead, body: bytes, *, ended: bool, trailers: Headers) -> None:
        """Forward this response to the caller as the final one."""
        if head.status == 503:
            _, head = take_mark(head)
        self._early_head = None
        self.response_at = self.dispatcher.reactor.now
        self.response_head = head
        self.status = head.status
        self.response_started = True
        if self._retained:
            self.drop_retained()
        if self.plan.until_head:
            self.request_deadline = _NEVER
        if self.plan.dress is not None:
            head = self.plan.dress(self, head)
        codec = self.near.codec
        if ended and not self.request_ended:
            codec.must_close = True  # the rest of the request will not be read
        try:
            data = codec.send_response(head, self.request)
        except ProtocolError:
            self.response_started = False
            self.response_head = None
            self.fail(UNSENDABLE_RESPONSE)
            return
        if head.status == 101:
            self._start_relay(data)
            return
        if self.plan.filter_body is not None:
            body = self.plan.filter_body(body, ended=ended)
        if body:
            data += codec.send_body(body)
        self._answer(data, len(body), ended=ended, trailers=trailers)

    def _answer(self, data: bytes, body_bytes: int, *, ended: bool, trailers: Headers) -> None:
        """Write an encoded part of the response to the caller."""
        near = self.near
        self.bytes_sent += body_bytes
        if not ended:
            if data:
                near.write(data)
            near.progress()
            if near.write_blocked and self.channel is not None:
                self.channel.pause_reading()
            return
        target = self.plan.target
        if trailers:
            if target.watched and self.response_head is not None and self.trailers is not trailers:
                target.trailed(self, self.response_head, trailers)
            self.trailers = trailers
        codec = near.codec
        last = codec.end(trailers)
        if last:
            data += last
        if data:
            near.write(data)
        self._leave(reusable=self.request_ended)
        self._finish()
        near.exchange_done(close=codec.must_close or not self.request_ended)

    def channel_lost(self, kind: FailureKind = "reset", reason: str = "") -> None:
        """Handle a broken channel, or a malformed response if `kind` is `protocol`."""
        if self.done:
            return
        channel = self.channel
        assert channel is not None
        self._early_head = None
        if self.response_started:
            if reason.startswith(TOO_LARGE):
                self.cut_status = RESOURCE_EXHAUSTED
            self.flag("UPE")  # HTTP/1.1 frames its responses, so Envoy treats a truncated one as malformed
            self._details = "upstream_reset_after_response_started{protocol_error}"
            self.upstream_failure = reason
            self._reset_caller()
            return
        if kind != "protocol" and lost_keepalive_race(
            method=self.request.method, reused=channel.reused, resets=self.resets, replayable=self.replayable
        ):
            self.resets += 1
            self.leave_channel(reusable=False)
            self.acquire()
            return
        self._try_failed(kind, reason)

    def try_timed_out(self) -> None:
        """Handle the channel's deadline: the per-try timeout, or the end of the wait for a gRPC status."""
        if self.done or self.response_started:
            return
        if self._early_head is not None:
            self.response(None, b"", ended=False)
        elif self.plan.retry.hedge:
            if self.plan.target.watched:
                self.plan.target.failed(self, "per-try-timeout", self.sent_at)
            self.further_tries().hedge()
        else:
            self._try_failed("per-try-timeout", "per-try timeout")

    # ---- retries

    def further_tries(self) -> RetryAttempts:
        """Return the retry state, creating it on first use."""
        if self._again is None:
            self._again = RetryAttempts(self)
        return self._again

    def _retries_after(self, head: ResponseHead, *, ended: bool) -> bool:
        """Return whether this response is discarded in favor of a new or running attempt."""
        if self.plan.retry.after_response(head):
            return self.further_tries().after_response(head, complete=ended and self.request_ended)
        if self.channel is not None:
            self.channel.deadline = _NEVER  # the per-try timeout ends here
        if self._again is not None:
            self._again.cancel()
        return False

    def _retries_call(self, head: ResponseHead, *, ended: bool, trailers: Headers) -> bool:
        """Decide like `_retries_after` for a gRPC response whose status is in the trailers.

        `trailers` is empty if a message arrived before them.
        """
        target = self.plan.target
        if trailers and target.watched:
            target.trailed(self, head, trailers)
            self.trailers = trailers
        if not self._retries_after(head.with_headers(head.headers + trailers), ended=ended):
            return False
        self.trailers = ()
        return True

    def _goes_elsewhere(self, head: ResponseHead, *, ended: bool) -> bool:
        """Return whether a request that reached a sidecar but not its application is retried on another instance."""
        return self.plan.retry.after_failure("connect") and self.further_tries().after_response(
            head, complete=ended and self.request_ended, kind="connect"
        )

    def _try_failed(self, kind: FailureKind, reason: str) -> None:
        self.upstream_failure = reason
        if self.plan.target.watched:
            self.plan.target.failed(self, kind, self.sent_at)
        retries = self._again is not None or self.plan.retry.after_failure(kind)
        if retries and self.further_tries().after_failure(kind):
            return
        if kind == "protocol" and reason in (IN_HTTP1, IN_HTTP2):
            self.fail(NOT_HTTP1 if reason == IN_HTTP2 else NO_GRPC if is_grpc(self.request) else NOT_HTTP2)
            return
        reply = response_too_large(reason) if reason.startswith(TOO_LARGE) else self.reply_to(kind)
        self.fail(replace(reply, grpc_status=self.cut_status) if kind == "reset" and self.cut_status else reply)

    # ---- internals

    def _leave(self, *, reusable: bool) -> None:
        self.leave_channel(reusable=reusable)
        if self._again is not None:
            self._again.cancel()

    def _reset_caller(self) -> None:
        """Reset the caller, so that it does not mistake a truncated response for a complete one."""
        self._leave(reusable=False)
        self._finish()
        self.near.abort()

    def _finish(self) -> None:
        if not self.done:
            self.done = True
            self._retained = []
            if self.mirrors and not self.request_ended:
                for mirror in self.mirrors:
                    mirror.caller_gone("")
            self.dispatcher.finished(self)

    @property
    def relaying(self) -> bool:
        """Return whether the connection was upgraded to another protocol."""
        return self._relay is not None

    def revoke(self, decision: str) -> None:
        """End the exchange immediately, because the current rules deny its request."""
        self.decision = decision
        if not self.response_started and is_grpc(self.request):
            self.fail(replace(DENIED, details=REVOKED_DETAILS))  # a reset would appear as INTERNAL
            return
        self._details = REVOKED_DETAILS
        self.cut_status = PERMISSION_DENIED
        self.caller_gone("" if self.relaying else "DC")
        self.near.abort()

    def _start_relay(self, data: bytes) -> None:
        """Send `data`, the encoded 101 response, and start relaying bytes."""
        caller, channel = self.near, self.channel
        assert channel is not None
        caller.write(data)
        self.request_deadline = _NEVER
        if not self.plan.idle_is_set:
            self.idle_s = RELAY_IDLE_TIMEOUT_S
        relay = self._relay = Relay(caller, channel)
        caller.relay_begins(relay)
        channel.relay_begins(relay)
        # Bytes that either side sent directly after its head belong to the new protocol.
        early, late = caller.codec.unparsed, channel.codec.unparsed
        if early:
            relay.received(caller, early)
        if late:
            relay.received(channel, late)
