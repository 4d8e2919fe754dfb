"""The counting of a listener's unfinished requests. `mesh.proxy.telemetry.stalls` decides which of them have stalled.

Requests in flight are visited only for a report. A stalled request counts as failed once, when it is found.
"""

from collections.abc import Iterable
from typing import Final

from agent.dataplane.downstream.accepted import Accepted
from agent.dataplane.telemetry.metrics import StallCounts
from agent.dataplane.upstream.target import PooledTarget
from mesh.proxy.grpc_status import status_of_call
from mesh.proxy.http_exchange import Exchange
from mesh.proxy.telemetry.stalls import ABANDON_S, Operations, Waiting, find_stalled, is_event_stream
from mesh.proxy.telemetry.success import request_outcome
from mesh.traffic_metrics.instances import CANCELLED, STALLED

QUIET_S_MIN: Final = 0.25  # requests with more recent progress are not examined
SAMPLED_FIRST: Final = 256  # of the quick requests; after these, only some are recorded in their operation
SAMPLED_EVERY: Final = 31  # a prime, so that it does not fall into step with a client's cycle of requests


class UnfinishedRequests:
    """The operations and the stalled requests of one listener.

    `ended` must be called for each request that took `ABANDON_S`, and for the quick one after `skips` others.
    """

    def __init__(self, own: StallCounts) -> None:
        self.skips = 0
        self._own = own
        self._samples = 0
        self._operations = Operations()
        self._stalled: dict[Exchange, list[StallCounts]] = {}

    def scan(self, exchanges: Iterable[Exchange], now: float) -> dict[Exchange, Waiting]:
        """Count the requests that have stalled since the last scan, and return all that wait for their endpoint."""
        found: dict[Exchange, Waiting] = {}
        for exchange in exchanges:
            target = exchange.plan.target
            if isinstance(target, PooledTarget) and (waiting := self._waiting(exchange, target, now)) is not None:
                found[exchange] = waiting
        stalled = find_stalled(list(found.values()), now)
        for exchange, waiting in found.items():
            if waiting in stalled and exchange not in self._stalled:
                self._count(exchange, STALLED)
        return found

    def _waiting(self, exchange: Exchange, target: PooledTarget, now: float) -> Waiting | None:
        """Return None for a request that makes progress, waits for its client, or has declared itself a stream."""
        quiet_s = now - max(exchange.asked_at, exchange.response_at, exchange.progressed_at)
        if quiet_s < QUIET_S_MIN or not (exchange.endpoint_host and exchange.request_ended):
            return None
        head = exchange.response_head
        if exchange.relaying or exchange.near.write_blocked:
            return None
        if head is None:
            cannot_stream = not exchange.attempts or "DC" in exchange.flags  # not yet sent, or no longer awaited
        elif is_event_stream(head):
            return None
        else:
            cannot_stream = head.content_length is not None
        operation = self._operations.find(target.config.service, exchange.request)
        return Waiting(operation, exchange.endpoint_host, now - exchange.asked_at, quiet_s, cannot_stream=cannot_stream)

    def _count(self, exchange: Exchange, cause: str) -> None:
        target, accepted = exchange.plan.target, exchange.caller
        assert isinstance(target, PooledTarget)
        counters = self._stalled[exchange] = [self._own, target.metrics.stalls]
        if exchange.imported:
            counters.append(target.metrics.of_imported(exchange.imported).stalls)
        if isinstance(accepted, Accepted) and accepted.remote_calls is not None:
            counters.append(accepted.remote_calls.stalls)
        for one in counters:
            one.began(id(exchange), exchange.asked_at)
        target.metrics.endpoint(exchange.endpoint_host).failed(cause)

    def ended(self, exchange: Exchange, target: PooledTarget, now: float) -> bool:
        """Learn from a finished request. Return whether it has counted as failed, because it stalled."""
        self._samples += 1
        self.skips = 0 if self._samples < SAMPLED_FIRST else SAMPLED_EVERY - 1
        status, has_left = exchange.status, "DC" in exchange.flags
        called = status_of_call(exchange.request, exchange.response_head, exchange.trailers)
        outcome = request_outcome(status, called, exchange.flags)
        is_abandoned = has_left and outcome != "failure" and self._is_abandoned(exchange, target, now)
        if is_abandoned and exchange not in self._stalled:
            self._count(exchange, STALLED if status else CANCELLED)
        if status and outcome != "failure" and not is_abandoned:
            last_at = max(exchange.response_at, exchange.progressed_at) if has_left else now
            seconds = last_at - exchange.asked_at
            # A stream that is rejected or left early does not show that its operation is quick.
            if seconds >= ABANDON_S or (outcome == "success" and not has_left):
                self._operations.succeeded(
                    target.config.service, exchange.request, exchange.endpoint_host, seconds, now
                )
        counters = self._stalled.pop(exchange, None)
        if counters is None:
            return False
        # A gateway does not count a client that leaves as a failure, and a target counts only what it has attempted.
        self._own.ended(id(exchange), "success" if outcome == "cancelled" else outcome)
        for one in counters[1:]:
            one.ended(id(exchange), outcome if exchange.attempts or one is not target.metrics.stalls else None)
        return True

    def _is_abandoned(self, exchange: Exchange, target: PooledTarget, now: float) -> bool:
        """Return whether a client has given up in a way that the request's outcome does not show."""
        waiting = self._waiting(exchange, target, now) if exchange.status or not exchange.attempts else None
        if waiting is None or waiting.quiet_s < ABANDON_S or not waiting.is_overdue:
            return False
        if exchange.status:
            target.metrics.abandoned += 1
        return waiting.is_certainly_overdue(now)
