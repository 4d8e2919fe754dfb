"""The counting of a listener's stalled TCP connections: the client has sent data, and the server not a single byte.

Silence is a failure only where the other connections to the same service and port, on any version, get responses. Open
connections are visited only for a report. A stalled connection counts as failed once, when it is found.
"""

from collections.abc import Iterable
from typing import Final

from agent.dataplane.downstream.tcp import TcpAccepted
from mesh.proxy.stalls import ABANDON_S, OPERATIONS_MAX, SUCCESSES_MIN, Operation, Waiting, find_stalled
from mesh.traffic.ports import without_port
from mesh.traffic_metrics.instances import STALLED

_SUCCESSES_MAX: Final = 100  # so that a service that stops responding by design is soon known as one-way
_ONE_WAY_WEIGHT: Final = 4  # the responses that one connection without any outweighs


def service_key(accepted: TcpAccepted) -> str:
    """Return the service and the port of a connection, which are the same for all versions."""
    name = accepted.target.name
    return accepted.target.config.service + name.removeprefix(without_port(name))


class UnansweredConnections:
    """The time that each service of one listener takes for its first bytes, as an operation of `mesh.proxy.stalls`."""

    def __init__(self) -> None:
        self._operations: dict[str, Operation] = {}

    def responded(self, accepted: TcpAccepted, now: float) -> None:
        """Learn from a server's first bytes, unless the client no longer waits for them."""
        endpoint = accepted.endpoint
        if endpoint is None or accepted.has_given_up or accepted.target.dynamic is not None:
            return
        key = service_key(accepted)
        operation = self._operations.get(key)
        if operation is None:
            if len(self._operations) >= OPERATIONS_MAX:
                del self._operations[next(iter(self._operations))]
            operation = self._operations[key] = Operation(endpoint.place, now)
        operation.succeeded(endpoint.place, now - accepted.progressed_at, now)
        operation.successes = min(operation.successes, _SUCCESSES_MAX)

    def scan(self, connections: Iterable[TcpAccepted], now: float) -> None:
        """Count the connections that have stalled since the last scan."""
        found: dict[Waiting, TcpAccepted] = {}
        for accepted in connections:
            waiting = self._waiting(accepted, now)
            if waiting is None:
                continue
            if not accepted.has_given_up:
                found[waiting] = accepted
            elif waiting.quiet_s >= ABANDON_S:
                _count(accepted)
        for waiting in find_stalled(list(found), now):
            _count(found[waiting])

    def ended(self, accepted: TcpAccepted, now: float) -> None:
        """Count a connection that has ended without a failure or a response, or learn that it needed none."""
        if not accepted.awaits_response or accepted.has_stalled or accepted.termination:
            return
        waiting = self._waiting(accepted, now)
        if waiting is not None and waiting.quiet_s >= ABANDON_S:
            _count(accepted)
        elif (operation := self._operations.get(service_key(accepted))) is not None:
            operation.successes = max(0, operation.successes - _ONE_WAY_WEIGHT)

    def _waiting(self, accepted: TcpAccepted, now: float) -> Waiting | None:
        """Return None unless the connection waits for a service that normally responds."""
        endpoint = accepted.endpoint
        if endpoint is None or not accepted.awaits_response:
            return None
        operation = self._operations.get(service_key(accepted))
        if operation is None or operation.successes < SUCCESSES_MIN:
            return None
        quiet_s = now - accepted.progressed_at
        return Waiting(operation, endpoint.place, quiet_s, quiet_s)


def _count(accepted: TcpAccepted) -> None:
    endpoint = accepted.endpoint
    if endpoint is None or accepted.has_stalled:
        return
    accepted.has_stalled = True
    accepted.count_failure()
    metrics = accepted.target.metrics
    metrics.relays_stalled += 1
    counted = metrics.endpoint(endpoint.place)
    counted.relays -= 1
    counted.failed(STALLED)
