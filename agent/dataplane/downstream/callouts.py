"""The requests that HTTP filters send to other services. They use the pools, limits and metrics of targets."""

import os
import random
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from agent.dataplane.downstream.http_accepted import HttpAccepted
from agent.dataplane.downstream.request_headers import RequestHeaders
from agent.dataplane.io.reactor import Reactor, Timer
from agent.dataplane.telemetry.mirrors import SideRequests
from agent.dataplane.upstream.target import PooledTarget
from mesh.filters.base import CALLOUT_BYTES_MAX, Call, Outcome, Pending
from mesh.filters.mirror.filter import MirrorCaller
from mesh.http.fields import Headers
from mesh.http.head import RequestHead, ResponseHead
from mesh.proxy.client_cert_header import HEADER
from mesh.proxy.http_exchange import Exchange, Plan

BODY_BYTES_MAX: Final = CALLOUT_BYTES_MAX


class _CalloutCaller(MirrorCaller):
    def pause_reading(self) -> None:
        """Do nothing, because the whole body has been given."""


class Callout(SideRequests):
    """One request, whose response is collected."""

    def __init__(self, reactor: Reactor, rng: random.Random, done: Callable[[Outcome], None]) -> None:
        super().__init__(reactor, rng)
        self.upstream_failure = ""  # for operators only, because it can name files
        self._done = done
        self._body = b""
        self._exchange: Exchange | None = None
        self._timer: Timer | None = None

    def start(self, target: PooledTarget, head: RequestHead, body: bytes, timeout_s: float) -> None:
        plan, caller = Plan(target, request_timeout_s=timeout_s), _CalloutCaller(self.reactor)
        plan.filter_body = self._collect
        self._exchange = exchange = Exchange(caller, self, plan, head, self.reactor.now)
        caller.begin(exchange, body, ended=True)

    def _collect(self, data: bytes, *, ended: bool) -> bytes:
        self._body += data[: BODY_BYTES_MAX - len(self._body)]
        return b""

    def finished(self, copy: Exchange) -> None:
        """Report the outcome in a turn of its own, because the exchange is in the middle of a call."""
        super().finished(copy)
        if self._exchange is not None:
            self._exchange = None
            self.upstream_failure = copy.upstream_failure
            failure = copy.details if copy.flags else ""
            head = copy.response_head or ResponseHead(503)
            outcome = Outcome(head, self._body, copy.trailers, failure, copy.error_source)
            self._timer = self.reactor.call_at(self.reactor.now, partial(self._done, outcome))

    def cancel(self) -> None:
        exchange, self._exchange = self._exchange, None
        if exchange is not None:
            exchange.caller_gone("")
        elif self._timer is not None:
            self._timer.cancel()


class ListenerCallouts:
    """The `Callouts` of one listener. `find_target` returns its targets by name."""

    def __init__(
        self,
        reactor: Reactor,
        find_target: Callable[[str], PooledTarget | None],
        spiffe_id: str,
        headers: RequestHeaders,
    ) -> None:
        self._headers = headers
        self.spiffe_id = spiffe_id
        self._reactor = reactor
        self._find_target = find_target

    def client_cert(self, call: Call) -> Headers:
        accepted = call.connection
        assert isinstance(accepted, HttpAccepted)
        headers = self._headers.with_client_cert(accepted, call.forwarded.headers)
        return tuple([pair for pair in headers if pair[0] == HEADER])

    def unix_time(self) -> float:
        """Return the Unix time in seconds."""
        return time.time()

    def send(
        self, target: str, head: RequestHead, body: bytes, timeout_s: float, done: Callable[[Outcome], None]
    ) -> Pending:
        """Send a request, and call `done` later, exactly once unless the request is cancelled."""
        found = self._find_target(target)
        if found is None:  # it was removed while the request waited for an earlier filter
            outcome = Outcome(ResponseHead(503), b"", (), "cluster_not_found")
            return self._reactor.call_at(self._reactor.now, partial(done, outcome))
        callout = Callout(self._reactor, found.rng, done)
        callout.start(found, head, body, timeout_s)
        return callout

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> Pending:
        return self._reactor.call_at(self._reactor.now + delay_s, callback)

    def compute(self, client: str, work: Callable[[], bool], done: Callable[[bool | None], None]) -> Pending:
        return self._reactor.slow_work.add(client, work, done)

    def random_bytes(self, count: int) -> bytes:
        return os.urandom(count)

    def warn(self, text: str) -> None:
        """Log a filter's problem, with a rate limit."""
        self._reactor.repeats.warning("filter", "%s", text)
