"""The interfaces that an exchange uses: its downstream and upstream connections, its target and its dispatcher.

The module also defines the data that they share: the `Plan` of an exchange and its `RequestRecord`.
"""

import random
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Final, Protocol

from mesh.filters.base import BodyHook
from mesh.http.head import Headers, RequestHead, ResponseHead
from mesh.proxy.relay import Pipe, Relay
from mesh.proxy.replies import Reply
from mesh.proxy.retry import SAFE_RULES, FailureKind, RetryRules
from mesh.proxy.router import Route, RouteTarget
from mesh.proxy.sidecar_config import IDLE_TIMEOUT_S

# The details of requests without a target.
_NOWHERE: Final = frozenset(
    (
        "route_not_found",
        "host_not_found",
        "direct_response",
        "cluster_not_found",
        "misdirected_request",
        "acme_challenge",
    )
)


class Timer(Protocol):
    """A scheduled callback."""

    def cancel(self) -> None: ...


class Clock(Protocol):
    """A clock in seconds that can schedule callbacks."""

    now: float

    def call_at(self, deadline: float, callback: Callable[[], None]) -> Timer: ...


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

    @property
    def unparsed(self) -> bytes: ...
    def send_request(self, head: RequestHead) -> bytes: ...
    def send_body(self, data: bytes) -> bytes: ...
    def end(self, trailers: Headers = ()) -> bytes: ...


class Caller(Pipe, Protocol):
    """The downstream side, which sends the request and receives the response."""

    @property
    def codec(self) -> ResponseWriter: ...
    @property
    def connection(self) -> object:
        """Return the connection: an `Ends` (`mesh.proxy.access_log.record`) whose `source` is the calling service."""

    def exchange_done(self, *, close: bool) -> None:
        """Handle the end of the exchange. With `close`, the connection cannot be reused."""

    def relay_begins(self, relay: Relay) -> None:
        """Pass all further bytes to the relay."""

    def progress(self) -> None:
        """Restart the idle timeout (`idle_s`)."""

    def set_deadline(self, deadline: float) -> None:
        """Set the time at which to call `deadline_passed`."""


class Attempt(ABC):
    """One attempt of a request, as its endpoint and channel see it: the exchange itself, or a hedged attempt."""

    __slots__ = ("cut_status", "done", "endpoint", "endpoint_host", "imported", "probe", "resets")

    def __init__(self) -> None:
        self.endpoint: object | None = None  # managed by the target
        self.endpoint_host = ""  # of the most recent endpoint
        self.imported = ""  # the label of that endpoint's service, if it is in another cluster
        self.done = False
        self.probe = False  # this request is the probe of an endpoint on probation
        self.cut_status = b""  # the gRPC status given by the side that aborted the attempt, if any
        self.resets = 0  # after a reset, use a new connection, because the idle ones may be closed too

    @abstractmethod
    def channel_ready(self, channel: "Channel") -> None: ...
    @abstractmethod
    def channel_drained(self) -> None: ...
    @abstractmethod
    def channel_lost(self, kind: FailureKind = "reset", reason: str = "") -> None: ...
    @abstractmethod
    def connect_failed(self, kind: FailureKind, reason: str) -> None: ...
    @abstractmethod
    def refused(self, reply: Reply) -> None: ...
    @abstractmethod
    def informational(self, head: ResponseHead) -> None: ...
    @abstractmethod
    def response(self, head: ResponseHead | None, body: bytes, *, ended: bool, trailers: Headers = ()) -> None: ...
    @abstractmethod
    def try_timed_out(self) -> None: ...


class Channel(Pipe, Protocol):
    """A connection to an endpoint, used by one attempt at a time."""

    reused: bool
    deadline: float

    @property
    def codec(self) -> RequestWriter: ...
    def handed_to(self, attempt: Attempt) -> None:
        """Reassign the channel to `attempt`, after a hedged attempt has won."""

    def set_deadline(self, deadline: float) -> None:
        """Set the time at which to call `try_timed_out`."""

    def relay_begins(self, relay: Relay) -> None:
        """Pass all further bytes to the relay."""


class Target(Protocol):
    """The destination of a request. It provides channels and admits retries."""

    @property
    def name(self) -> str: ...
    @property
    def watched(self) -> bool:
        """Return whether outcomes must be reported through `responded` and `failed`."""

    def acquire(self, attempt: Attempt, exchange: "RequestRecord") -> None:
        """Find a channel. Call `channel_ready`, `connect_failed` or `refused` on the attempt, now or later."""

    def release(self, attempt: Attempt, channel: Channel, *, reusable: bool) -> None:
        """Take back a channel that the attempt no longer uses."""

    def give_up(self, attempt: Attempt) -> None:
        """Cancel the attempt's pending `acquire`."""

    def responded(self, attempt: Attempt, head: ResponseHead, sent_at: float) -> None:
        """Record that the attempt's endpoint responded."""

    def undelivered(self, attempt: Attempt, head: ResponseHead, sent_at: float) -> None:
        """Record, in place of `responded`, that the endpoint's sidecar could not reach its application."""

    def trailed(self, attempt: Attempt, head: ResponseHead, trailers: Headers) -> None:
        """Record the trailers of the response that began with `head`."""

    def failed(self, attempt: Attempt, kind: FailureKind, sent_at: float) -> None:
        """Record that the attempt's endpoint failed to respond."""

    def is_peer(self, spiffe_id: str) -> bool:
        """Return whether `spiffe_id` is an identity of the target's endpoints."""

    def take_retry(self) -> bool:
        """Return whether another retry is admitted. If so, call `retry_ended` later."""

    def retry_ended(self) -> None:
        """Release an admitted retry."""

    def retrying(self, *, hedged: bool) -> None:
        """Count a retry or a hedged attempt in the statistics."""


class Dispatcher(Protocol):
    """The owner of exchanges. It records statistics and provides the clock and the random number generator."""

    @property
    def reactor(self) -> Clock: ...
    @property
    def rng(self) -> random.Random: ...
    @property
    def unreached(self) -> Headers:
        """Return the headers that mark a 503 whose request was never delivered (`mesh.proxy.app_unreachable`)."""

    def unix_time(self) -> float:
        """Return the Unix time in seconds."""

    def copy(self, exchange: "RequestRecord") -> None:
        """Start the route's mirrors for a request that is about to be sent."""

    def finished(self, exchange: "RequestRecord") -> None:
        """Record the end of the exchange. Called exactly once."""


class Plan:
    """The routing decision for a request. Similar requests share a plan, so it is immutable once an exchange has it.

    `chosen` is the route's weighted target. `answer` is a local reply that replaces forwarding. `delay_s` is an
    injected delay. `dress` filters the response head on its way to the caller, and `filter_body` each part of the body.
    `mirrors` are the targets that get a copy of the request.

    `request_timeout_s` runs from the end of the request to the end of the response, or to its head with `until_head`.
    `call_s` runs from the request head to the end of the exchange.
    """

    __slots__ = (
        "answer", "call_s", "chosen", "delay_s", "dress", "filter_body", "idle_is_set", "idle_s", "mirrors",
        "request_timeout_s", "retry", "route", "target", "until_head",
    )  # fmt: skip

    def __init__(
        self,
        target: Target,
        *,
        route: Route | None = None,
        chosen: RouteTarget | None = None,
        retry: RetryRules = SAFE_RULES,
        request_timeout_s: float = 0.0,
        idle_s: float = IDLE_TIMEOUT_S,
        dress: "ResponseFilter | None" = None,
        answer: Reply | None = None,
        delay_s: float = 0.0,
        until_head: bool = False,
    ) -> None:
        self.target = target
        self.route = route
        self.chosen = chosen
        self.retry = retry
        self.request_timeout_s = request_timeout_s
        self.idle_s = idle_s
        self.dress = dress
        self.answer = answer
        self.delay_s = delay_s
        self.until_head = until_head
        self.call_s = 0.0
        self.filter_body: BodyHook | None = None
        self.mirrors: tuple[str, ...] = ()
        self.idle_is_set = idle_s != IDLE_TIMEOUT_S  # otherwise streams and WebSockets get a longer default

    def set_idle_timeout(self, seconds: float) -> None:
        """Replace the default idle timeout. 0 disables the timeout."""
        self.idle_s = seconds or float("inf")
        self.idle_is_set = True

    def copy(self) -> "Plan":
        """Return a copy, which may be modified until it is shared."""
        copied = Plan(
            self.target, route=self.route, chosen=self.chosen, retry=self.retry,
            request_timeout_s=self.request_timeout_s, idle_s=self.idle_s, dress=self.dress, answer=self.answer,
            delay_s=self.delay_s, until_head=self.until_head,
        )  # fmt: skip
        copied.call_s = self.call_s
        copied.filter_body = self.filter_body
        copied.mirrors = self.mirrors
        copied.idle_is_set = self.idle_is_set
        return copied


class RequestRecord(Attempt):
    """The progress of a request. The exchange updates it, and targets, metrics and logs read it.

    `request` is the head as received, and `forwarded` is the head sent to the endpoint. Times are on the dispatcher's
    clock, and are 0.0 until the event occurs. `hosts_tried` lists the `address:port` of every endpoint tried, in order.
    `upstream_failure` describes how the last attempt failed.
    """

    __slots__ = (
        "_details", "attempts", "bytes_received", "bytes_sent", "context", "decision", "delayed_until", "dispatcher",
        "far", "flags", "forwarded", "hosts_tried", "near", "plan", "reply_body", "request",
        "request_ended", "request_ended_at", "request_hash", "response_at", "response_head", "sent_at",
        "spare_attempts", "started_at", "status", "trailers", "tried", "upstream_failure",
    )  # fmt: skip

    def __init__(
        self,
        caller: Caller,
        dispatcher: Dispatcher,
        plan: Plan,
        request: RequestHead,
        forwarded: RequestHead,
        started_at: float,
        decision: str,
        context: object | None,
        request_hash: int | None,
    ) -> None:
        super().__init__()
        self.near = caller
        self.dispatcher = dispatcher
        self.plan = plan
        self.request = request
        self.forwarded = forwarded
        self.started_at = started_at
        self.decision = decision  # the policy's reason
        self.context = context  # the dispatcher's trace span
        self.request_hash = request_hash
        self.far: Channel | None = None  # the last attempt's channel, kept after it ends
        self.hosts_tried: tuple[str, ...] = ()
        self.tried: tuple[object, ...] = ()  # endpoints that retries must skip
        self.attempts = 0
        self.spare_attempts = 0  # failed connections that do not count as retries; the target sets it
        self.delayed_until = 0.0  # end of a delay or a filter's wait; the request timeout and service time start there
        self.request_ended = False
        self.request_ended_at = 0.0
        self.sent_at = 0.0
        self.response_at = 0.0
        self.response_head: ResponseHead | None = None
        self.trailers: Headers = ()
        self.reply_body = b""  # of a local reply
        self.status = 0
        self.flags = ""
        self.upstream_failure = ""
        self.bytes_received = 0
        self.bytes_sent = 0
        self._details = ""

    @property
    def caller(self) -> object:
        """Return the connection on which the request arrived."""
        return self.near.connection

    @property
    def asked_at(self) -> float:
        """Return the start of the upstream service time: the end of the request or of an injected delay."""
        return max(self.request_ended_at, self.delayed_until) or self.started_at

    @property
    def details(self) -> str:
        """Return Envoy's RESPONSE_CODE_DETAILS."""
        return self._details or ("via_upstream" if self.response_head is not None else "")

    @property
    def target_name(self) -> str:
        """Return the name of the request's target, or "" if it had none."""
        return "" if self._details in _NOWHERE else self.plan.target.name

    @property
    def route_name(self) -> str:
        """Return the name of the matched rule."""
        route = self.plan.route
        return route.name if route is not None else ""

    def flag(self, flags: str) -> None:
        """Add response flags."""
        if not self.flags:
            self.flags = flags
        elif flags and flags not in self.flags.split(","):
            self.flags = f"{self.flags},{flags}"


ResponseFilter = Callable[[RequestRecord, ResponseHead], ResponseHead]
