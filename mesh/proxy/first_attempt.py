"""The attempt that an exchange makes itself: its channel, the wait for one, and the body buffered for retries."""

from abc import abstractmethod
from collections.abc import Callable
from typing import Final

from mesh.http.head import Headers, RequestHead, ResponseHead
from mesh.proxy.interfaces import Attempt, Caller, Channel, Dispatcher, Plan, RequestRecord, Timer
from mesh.proxy.replies import (
    CONNECT_FAILED,
    CONNECT_TIMED_OUT,
    TERMINATED,
    TRY_TIMED_OUT,
    UPSTREAM_PROTOCOL_ERROR,
    Reply,
)
from mesh.proxy.retry import SAFE_RULES, FailureKind

_FAILED: Final[dict[FailureKind, Reply]] = {
    "connect": CONNECT_FAILED,
    "connect-timeout": CONNECT_TIMED_OUT,
    "reset": TERMINATED,
    "reset-before-request": TERMINATED,
    "protocol": UPSTREAM_PROTOCOL_ERROR,
    "per-try-timeout": TRY_TIMED_OUT,
}


class FirstAttempt(RequestRecord):
    """The part of an exchange that `RetryAttempts` uses. The exchange implements the callbacks of `Attempt`."""

    __slots__ = (
        "_request_trailers", "_retained", "_retained_bytes", "_timer", "_waiting", "channel",
        "replayable", "response_started",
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
        super().__init__(caller, dispatcher, plan, request, forwarded, started_at, decision, context, request_hash)
        self.channel: Channel | None = None
        self.replayable = True  # all of the body so far is in `_retained`
        self.response_started = False
        self._timer: Timer | None = None  # the delay before an attempt
        self._waiting = False  # for a channel
        self._request_trailers: Headers = ()
        self._retained: list[bytes] = []
        self._retained_bytes = 0

    def acquire(self) -> None:
        """Request a channel from the target."""
        self._waiting = True
        self.plan.target.acquire(self, self)

    def pause(self, seconds: float, then: Callable[[], None]) -> None:
        """Call `then` after `seconds`, unless the attempt has ended by then."""

        def resume() -> None:
            self._timer = None
            then()

        clock = self.dispatcher.reactor
        self._timer = clock.call_at(clock.now + seconds, resume)

    def start_try_timeout(self, channel: Channel) -> None:
        """Start the per-try timeout, which runs from the end of the request to the response headers."""
        if self.plan.retry.per_try_timeout_s and not self.response_started:
            seconds = self.plan.retry.try_timeout_s(self.plan.request_timeout_s)
            if seconds:
                channel.set_deadline(self.dispatcher.reactor.now + seconds)

    def skip_endpoint(self, attempt: Attempt) -> None:
        """Exclude the attempt's endpoint from retries, if the retry policy says so."""
        if attempt.endpoint is not None and self.plan.retry.policy.skip_tried:
            self.tried += (attempt.endpoint,)

    @property
    def counts_retries(self) -> bool:
        """Return whether exhausted retries are reported. They are not if no retries were configured."""
        return self.plan.retry is not SAFE_RULES

    @staticmethod
    def reply_to(kind: FailureKind) -> Reply:
        """Return the local reply for a last attempt that failed with `kind`."""
        return _FAILED.get(kind, TERMINATED)

    @property
    def trying(self) -> bool:
        """Return whether the exchange's own attempt is in flight or scheduled."""
        return self.channel is not None or self._waiting or self._timer is not None

    def take_over(self, channel: Channel, attempt: Attempt) -> None:
        """Adopt the channel of a hedged attempt that won, and abandon the exchange's own attempt."""
        self.leave_channel(reusable=False)
        self.channel = self.far = channel
        self.endpoint, self.endpoint_host, self.probe = attempt.endpoint, attempt.endpoint_host, attempt.probe
        self.imported = attempt.imported
        attempt.endpoint = None
        channel.handed_to(self)

    @property
    def replay(self) -> bytes:
        """Return the request body received so far. Valid only while `replayable` is true."""
        return b"".join(self._retained)

    @property
    def request_trailers(self) -> Headers:
        return self._request_trailers

    def drop_retained(self) -> None:
        """Discard the buffered body, which will not be sent again."""
        self._retained = []
        self._retained_bytes = 0
        self.replayable = False

    def leave_channel(self, *, reusable: bool) -> None:
        """End the exchange's own attempt."""
        channel = self.channel
        if channel is not None:
            self.channel = None
            self.plan.target.release(self, channel, reusable=reusable)
        elif self._waiting:
            self._waiting = False
            self.plan.target.give_up(self)
        elif self._timer is not None:
            self._timer.cancel()
            self._timer = None

    # ---- implemented by the exchange

    @abstractmethod
    def fail(self, reply: Reply) -> None: ...
    @abstractmethod
    def pass_on(self, head: ResponseHead, body: bytes, *, ended: bool, trailers: Headers) -> None: ...
