"""The timers, logs and metrics of the calls that wait for a restarting application (`mesh.proxy.hold_queue`)."""

import logging

from msgspec.structs import replace

from agent.dataplane.downstream.accepted import Accepted
from agent.dataplane.io.reactor import Reactor, Timer
from agent.dataplane.telemetry.metrics import Sample
from mesh.proxy.hold_queue import CALLS_MAX, HeldCall, HoldQueue
from mesh.proxy.http_exchange import Exchange
from mesh.proxy.interfaces import Attempt
from mesh.proxy.sidecar_config import HoldConfig

_LOG = logging.getLogger("mesh.dataplane")


class HeldRequest(HeldCall):
    """An attempt that has not chosen an endpoint yet."""

    def __init__(self, attempt: Attempt, exchange: Exchange) -> None:
        self._attempt = attempt
        self._exchange = exchange

    def caller_name(self) -> str:
        connection = self._exchange.caller
        return connection.caller.name if isinstance(connection, Accepted) else ""

    def has_left(self) -> bool:
        if self._attempt.done or "DC" in self._exchange.flags.split(","):
            return True
        connection = self._exchange.caller
        return isinstance(connection, Accepted) and connection.has_closed_unread()

    def is_answered(self) -> bool:
        return self._attempt.done or self._exchange.response_started

    def resume(self) -> None:
        self._exchange.plan.target.acquire(self._attempt, self._exchange)

    def drop(self) -> None:
        if not self._attempt.done:
            self._exchange.follow_close()


class HeldCalls:
    """The driver of one queue. `kind` is `request` or `connection`."""

    def __init__(self, reactor: Reactor, service: str, kind: str) -> None:
        self.queue = HoldQueue()
        self._reactor = reactor
        self._service = service
        self._kind = kind
        self._timer: Timer | None = None
        self._first_at = 0.0  # of the calls that are not logged yet
        self._logged = 0, 0

    @property
    def is_open(self) -> bool:
        return self._reactor.now < self.queue.closes_at

    def open(self, limit_s: float) -> None:
        self.queue.open(limit_s, self._reactor.now)
        if self._timer is not None:
            self._timer.cancel()
            self._schedule()

    def add(self, call: HeldCall) -> bool:
        """Hold a call while the queue `is_open`. Return False if it is full, or the caller is exempt."""
        if not self.queue.add(call, self._reactor.now):
            if call.caller_name() in self.queue.exempt_callers:
                text = "%s is shutting down, so its calls to the restarting %s are not held"
                self._reactor.repeats.warning("hold exemption", text, call.caller_name(), self._service)
            else:
                text = "%s is restarting and %d %ss wait for it, so further ones are not held"
                self._reactor.repeats.warning("hold overflow", text, self._service, CALLS_MAX, self._kind)
            return False
        if self._timer is None:
            self._first_at = self._reactor.now
            self._schedule()
        return True

    def _schedule(self) -> None:
        self._timer = self._reactor.call_at(self.queue.next_deadline(self._reactor.now), self._wake)

    def _wake(self) -> None:
        queue, now = self.queue, self._reactor.now
        self._reactor.guard(lambda: queue.handle_timer(now))
        if queue.calls or self.is_open:
            self._schedule()
            return
        held, dropped = queue.held - self._logged[0], queue.dropped - self._logged[1]
        text = "held %d %ss to %s for up to %.1f s; %d of them ended while they waited"
        _LOG.info(text, held, self._kind, self._service, now - self._first_at, dropped)
        self._timer, self._logged = None, (queue.held, queue.dropped)

    def samples(self, target_labels: dict[str, str]) -> list[Sample]:
        labels = {**target_labels, "kind": self._kind}
        return [
            ("mesh_held_calls_active", labels, float(len(self.queue.calls))),
            ("mesh_held_calls_total", labels, float(self.queue.held)),
            ("mesh_held_calls_dropped_total", labels, float(self.queue.dropped)),
            ("mesh_held_calls_overflow_total", labels, float(self.queue.overflowed)),
        ]


class Hold:
    """The queues of one port of an application. They exist from its first restart on."""

    def __init__(self, reactor: Reactor, service: str) -> None:
        self.requests = HeldCalls(reactor, service, "request")
        self.connections = HeldCalls(reactor, service, "connection")
        self._limits: HoldConfig | None = None

    @property
    def is_active(self) -> bool:
        return any(held.is_open or len(held.queue.calls) > 0 for held in (self.requests, self.connections))

    def update(self, config: HoldConfig | None) -> None:
        for held in (self.requests, self.connections):
            held.queue.exempt_callers = () if config is None else config.exempt_callers
        limits = None if config is None else replace(config, exempt_callers=())
        if limits != self._limits:
            self._limits = limits
            self.requests.open(0.0 if config is None else config.requests_s)
            self.connections.open(0.0 if config is None else config.connections_s)
