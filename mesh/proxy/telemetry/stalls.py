"""Detection of stalled requests among those in flight, and of streams, which are meant to last.

Age alone does not separate a hang from a long poll or a quiet stream. A request is therefore compared with the finished
requests of its operation, on any instance and version: those with the same service, method and target, apart from IDs.
Without such evidence, a request is never taken for stalled.
"""

from collections.abc import Sequence
from typing import Final

from mesh.http.head import RequestHead, ResponseHead
from mesh.http.path_templates import target_shape
from mesh.proxy.grpc_call import TIMEOUT
from mesh.proxy.grpc_status import is_grpc
from mesh.traffic_metrics.memory import LONG_CALL_S

STALL_S: Final = 5.0  # without progress
ABANDON_S: Final = 1.0  # a client that leaves after this long without progress has given up waiting
LEARNING_S: Final = 65.0  # a long poll returns within this time, and so shows that its operation may take long
SUCCESSES_MIN: Final = 10
MARGIN: Final = 2.0  # times the operation's longest duration
SINGLED_OUT_MIN: Final = 8  # requests; so many do not all go to one of several instances by chance
LONGEST_KEPT_S: Final = 86_400.0
BODY_S_MIN: Final = 0.01  # a response that ends sooner after its headers is not examined for a stream
OPERATIONS_MAX: Final = 256  # per listener; the least recently seen is dropped
_USUAL_SHARE: Final = 0.8  # of the samples of `LastReplies`
_SAMPLES_MIN: Final = 5  # one connection gives so many in a minute
_SAMPLES_MAX: Final = 128  # the latest


def is_event_stream(response: ResponseHead) -> bool:
    """Return whether a response has server-sent events."""
    return (response.header(b"content-type") or b"").lower().startswith(b"text/event-stream")


def is_stream(request: RequestHead, response: ResponseHead, body_s: float) -> bool:
    """Return whether a response that has lasted for `body_s` after its headers is an event stream or a gRPC stream.

    A gRPC stream has the headers of a unary call, whose server may send them before it does its work. Such a call is
    taken for a stream only if it lasts long and has no deadline.
    """
    is_grpc_stream = body_s >= LONG_CALL_S and is_grpc(response) and request.header(TIMEOUT) is None
    return is_grpc_stream or is_event_stream(response)


class Operation:
    """The durations of one operation's successful requests, and whether several endpoints have served them."""

    __slots__ = ("first_at", "host", "is_shared", "longest_at", "longest_s", "successes")

    def __init__(self, host: str, now: float) -> None:
        self.first_at = now
        self.host = host
        self.is_shared = False
        self.successes = 0
        self.longest_s = 0.0
        self.longest_at = now

    def succeeded(self, host: str, seconds: float, now: float) -> None:
        """Record that the endpoint `host` has served a request for `seconds`."""
        self.successes += 1
        self.is_shared = self.is_shared or host != self.host
        if now - self.longest_at > LONGEST_KEPT_S:
            self.longest_s = 0.0
        if MARGIN * seconds >= self.longest_s:
            self.longest_s, self.longest_at = max(seconds, self.longest_s), now


def _key(service: str, request: RequestHead) -> int:
    """Unlike a route, an operation has every segment and the query, which may ask for a long poll."""
    if is_grpc(request):
        return hash((service, request.path))
    return hash((service, request.method, target_shape(request.target)))


class Operations:
    """The recent operations of one listener."""

    __slots__ = ("_known",)

    def __init__(self) -> None:
        self._known: dict[int, Operation] = {}

    def succeeded(self, service: str, request: RequestHead, host: str, seconds: float, now: float) -> None:
        """Record that the endpoint `host` has served a request for `seconds`."""
        key = _key(service, request)
        operation = self._known.pop(key, None) or Operation(host, now)
        if len(self._known) >= OPERATIONS_MAX:
            del self._known[next(iter(self._known))]
        self._known[key] = operation
        operation.succeeded(host, seconds, now)

    def find(self, service: str, request: RequestHead) -> Operation | None:
        """Return a request's operation, if it is known."""
        return self._known.get(_key(service, request))


class Waiting:
    """A request that waits for the endpoint `host`, and has received nothing for `quiet_s`.

    `cannot_stream` means that a wait is never intended, as within a body of a declared length.
    """

    __slots__ = ("age_s", "cannot_stream", "host", "operation", "quiet_s")

    def __init__(
        self, operation: Operation | None, host: str, age_s: float, quiet_s: float, *, cannot_stream: bool = False
    ) -> None:
        self.operation = operation
        self.host = host
        self.age_s = age_s
        self.quiet_s = quiet_s
        self.cannot_stream = cannot_stream

    @property
    def is_usual(self) -> bool:
        """True if requests of its operation have taken about as long."""
        return self.operation is not None and self.age_s <= MARGIN * self.operation.longest_s

    @property
    def is_overdue(self) -> bool:
        """True if it should have finished, as far as is known yet."""
        is_known = self.operation is not None and self.operation.successes >= SUCCESSES_MIN
        return (is_known or self.cannot_stream) and not self.is_usual

    def is_certainly_overdue(self, now: float) -> bool:
        """Return whether it is overdue, and cannot be one of the first long polls of its operation."""
        is_learned = self.operation is not None and now - self.operation.first_at >= LEARNING_S
        return self.is_overdue and (is_learned or self.cannot_stream)


def find_stalled(requests: Sequence[Waiting], now: float) -> set[Waiting]:
    """Return the stalled requests: those that are certainly overdue, or overdue on only one of several endpoints."""
    overdue: dict[Operation | None, list[Waiting]] = {}
    for one in requests:
        if one.quiet_s >= STALL_S and one.is_overdue:
            overdue.setdefault(one.operation, []).append(one)
    stalled: set[Waiting] = set()
    for operation, group in overdue.items():
        is_singled_out = (
            operation is not None
            and (operation.is_shared or operation.host != group[0].host)
            and len(group) >= SINGLED_OUT_MIN
            and len({one.host for one in group}) == 1
        )
        stalled.update([one for one in group if is_singled_out or one.is_certainly_overdue(now)])
    return stalled


class Backlog:
    """The pace at which a server reads the bytes that wait for it on one connection, sampled at reports.

    Linux opens a full window, and wakes a blocked writer, only once much of a buffer is free. Behind two sidecars, a
    slow reader therefore advances by megabytes, with long pauses. Those are normal for as long as the backlog lasts.
    """

    def __init__(self) -> None:
        self._advanced_at: float | None = None
        self._longest_pause_s = 0.0

    def clear(self) -> None:
        """Record that the server has caught up."""
        self._advanced_at, self._longest_pause_s = None, 0.0

    def is_stalled(self, advanced_at: float, now: float) -> bool:
        """Record when the server last took bytes, and return whether its current pause is unusually long."""
        if self._advanced_at is not None:
            self._longest_pause_s = max(self._longest_pause_s, advanced_at - self._advanced_at)
        self._advanced_at = advanced_at
        return now - advanced_at >= max(STALL_S, MARGIN * self._longest_pause_s)


class LastReplies:
    """The sizes of the last replies on the connections to one service, sampled at reports.

    A broker with a memory alarm tells each publisher that it is blocked, and then ignores it. The server has sent the
    last bytes, as on an idle connection. But many conversations always come to rest on the same short reply, such as an
    acknowledgement. If one rests on a reply of another size, and no other makes progress, its client is still waiting.
    """

    def __init__(self) -> None:
        self._sizes: list[int] = []
        self._usual = 0  # unless the sizes vary
        self._usual_at = 0.0

    def learn(self, sizes: list[int]) -> None:
        """Record the replies that clients were content with, because they have gone on to further exchanges."""
        samples = self._sizes = (self._sizes + sizes)[-_SAMPLES_MAX:]
        median = sorted(samples)[len(samples) // 2]
        self._usual = median if samples.count(median) >= max(_SAMPLES_MIN, _USUAL_SHARE * len(samples)) else 0

    def rests_on(self, size: int, at: float) -> None:
        """Record a connection's last reply, which arrived at the time `at`."""
        if size == self._usual:
            self._usual_at = max(self._usual_at, at)

    def is_notice(self, size: int, at: float, now: float) -> bool:
        """Return whether a last reply is unlike the others, and the usual ones have ended with its arrival `at`."""
        has_served_since = self._usual_at >= at + STALL_S
        return self._usual not in (0, size) and now - max(at, self._usual_at) >= STALL_S and not has_served_since
