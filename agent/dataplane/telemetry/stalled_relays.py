"""The stalls of a listener's established TCP connections, which may last for hours. They are visited only for a report.

A connection is stalled while the client's bytes cannot be delivered. That is a state and no failure, because the server
may resume. Time after a server's notice (`mesh.proxy.last_replies`) counts like any other wait for a response.
"""

from collections.abc import Iterable
from typing import Final

from agent.dataplane.downstream.tcp import TcpAccepted
from agent.dataplane.io.peer_monitor import undelivered_s
from agent.dataplane.telemetry.unanswered import service_key
from mesh.proxy.last_replies import LastReplies
from mesh.proxy.relay import Relay
from mesh.proxy.stalls import STALL_S
from mesh.traffic_metrics.instances import UNACKNOWLEDGED, UNREAD

_UNREAD_S_MIN: Final = 20.0  # before an instance counts as failing; a shorter pause may be ordinary backpressure


class _Seen:
    """A relay at the last scan. `delivered` is its `bytes_in` when the kernel last had none of them queued."""

    def __init__(self) -> None:
        self.bytes_in = self.bytes_out = self.reply_bytes = 0
        self.delivered = 0


class StalledRelays:
    """The scans of one outbound listener."""

    def __init__(self) -> None:
        self._seen: dict[int, _Seen] = {}  # by the `id` of the relay
        self._replies: dict[str, LastReplies] = {}  # by service and port
        self._scanned_at = 0.0

    def scan(self, connections: Iterable[TcpAccepted], now: float) -> dict[TcpAccepted, float]:
        """Return the stalled connections with the start of each stall, and note them for their endpoints."""
        former, self._seen = self._seen, {}
        stalled: dict[TcpAccepted, float] = {}
        by_service: dict[str, list[tuple[TcpAccepted, Relay, _Seen]]] = {}
        for accepted in connections:
            relay, endpoint = accepted.relay, accepted.endpoint
            if relay is None or endpoint is None or not relay.bytes_in:
                continue
            seen = self._seen[id(relay)] = former.get(id(relay)) or _Seen()
            by_service.setdefault(service_key(accepted), []).append((accepted, relay, seen))
            cause, seconds = _stall(accepted, relay, seen, now)
            if seconds >= STALL_S and not accepted.has_stalled:
                stalled[accepted] = now - seconds
                if cause == UNACKNOWLEDGED or seconds >= _UNREAD_S_MIN:
                    accepted.target.metrics.endpoint(endpoint.place).stalled[id(relay)] = cause
        self._replies = {key: self._replies.get(key) or LastReplies() for key in by_service}
        for key, relays in by_service.items():
            self._count_notices(self._replies[key], relays, now)
        self._scanned_at = now
        return stalled

    def _count_notices(self, replies: LastReplies, relays: list[tuple[TcpAccepted, Relay, _Seen]], now: float) -> None:
        completed: list[int] = []
        for _, relay, seen in relays:
            if seen.reply_bytes and relay.bytes_in > seen.bytes_in and relay.bytes_out > seen.bytes_out:
                completed.append(seen.reply_bytes)
            seen.bytes_in, seen.bytes_out = relay.bytes_in, relay.bytes_out
            seen.reply_bytes = 0 if relay.awaits_far else relay.last_out_bytes
        if completed:
            replies.learn(completed)
        for accepted, _, seen in relays:
            if seen.reply_bytes:
                replies.rests_on(seen.reply_bytes, accepted.progressed_at)
        for accepted, _, seen in relays:
            if (
                seen.reply_bytes
                and now - accepted.progressed_at >= STALL_S
                and replies.is_notice(seen.reply_bytes, now)
            ):
                accepted.waited_s += now - max(self._scanned_at, accepted.progressed_at)


def _stall(accepted: TcpAccepted, relay: Relay, seen: _Seen, now: float) -> tuple[str, float]:
    """Return why and for how long the client's bytes have not been delivered. An idle relay costs no system call."""
    far = accepted.upstream
    if far is None:
        return "", 0.0
    is_silent = far.monitor is not None and far.monitor.is_silent()
    unacknowledged_s = unread_s = 0.0
    if far.memory is None and (is_silent or seen.delivered != relay.bytes_in):
        waits = undelivered_s(far.sock, is_silent=is_silent)
        if waits is None:
            seen.delivered = relay.bytes_in
        else:
            unacknowledged_s, unread_s = waits
    if unacknowledged_s:
        return UNACKNOWLEDGED, unacknowledged_s
    if accepted.write_blocked:
        return "", 0.0  # the server may only be waiting for the client to read
    return UNREAD, max(unread_s, now - accepted.progressed_at if far.write_blocked else 0.0)
