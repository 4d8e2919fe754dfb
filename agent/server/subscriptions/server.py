"""The subscription server. Every server, whether leader, follower or read replica, publishes from its own state."""

import logging
import math
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

import msgspec
import trio

from agent.common.rpc.caller import Caller
from agent.common.rpc.connection import silence_s
from agent.common.rpc.frames import CALL_BYTES_MAX, FrameStream
from agent.common.telemetry import Metrics
from agent.server.subscriptions.freshness import Freshness
from agent.server.subscriptions.outbox import Outbox, QueuedBytes
from agent.system.logs.repeats import RepeatedLog
from agent.system.tasks.ticks import tick_after
from agent.system.tasks.turn import Turn
from mesh.errors import LimitExceeded, ProtocolError, Refused
from mesh.subscriptions.messages import BATCHES, HEARTBEAT_S, REQUESTS, Batch, Request
from mesh.subscriptions.propagation import Confirmation
from mesh.subscriptions.publisher import REQUESTS_PER_ROUND, Publisher, Source, Stream

_LOG = logging.getLogger("mesh.subscriptions")

CONFIRM_S = 1.0  # how often a server with subscribers checks its state against the leader's
PAUSE_S_MAX = 0.2  # between rounds; steady writes to a popular topic then take at most half of the CPU
_SHORT_ROUND_S = 0.01
_AGE_S_MAX = 1e9


class _Connection:
    """One agent's connection. `requested` is the number of its last request."""

    __slots__ = ("agent", "caller", "confirmation", "node", "outbox", "plain", "requested")

    def __init__(self, caller: Caller, outbox: Outbox, plain: trio.SocketStream) -> None:
        self.agent = caller.node
        if not caller.pin:  # many agents may share an operator's certificate
            with suppress(OSError):
                self.agent = plain.socket.getpeername()[0].removeprefix("::ffff:")
        self.plain = plain
        self.caller = caller
        self.outbox = outbox
        self.requested = 0
        self.node = ""
        self.confirmation = Confirmation()


class SubscriptionServer:
    """The driver of a server's publisher."""

    def __init__(
        self,
        source: Source,
        freshness: Freshness,
        metrics: Metrics,
        *,
        authorize: Callable[[Caller], None],
    ) -> None:
        """Create the server. `authorize` raises Refused for an agent that may not read from this server."""
        self._freshness = freshness
        self._metrics = metrics
        self._authorize = authorize
        self._has_work = trio.Event()
        self._publisher = Publisher(source, self._wake)
        self.note_changes = self._publisher.note_changes
        self.watchers = self._publisher.watchers
        self._connections: dict[Stream, _Connection] = {}
        self._streams: dict[str, Stream] = {}  # the newest of each node
        self._unconfirmed: dict[Stream, Request] = {}
        self._has_requests = trio.Event()
        self._queued = QueuedBytes()
        self._sent_bytes = 0
        self.mark = 0
        self.first_delay_s = 0.0
        """The time after the start in which subscribers keep the results that they have."""
        self._published: trio.Event | None = None  # set after the next round
        self._repeats = RepeatedLog(_LOG)
        metrics.gauge("mesh.subscriptions.streams", lambda: float(len(self._connections)))
        metrics.gauge("mesh.subscriptions.topics", lambda: float(self._publisher.topic_count))
        metrics.gauge("mesh.subscriptions.queued_bytes", lambda: float(self._queued.total))

    def _wake(self) -> None:
        self._has_work.set()

    def is_busy(self) -> bool:
        """Return whether more requests wait than the next round can serve."""
        waiting = len(self._unconfirmed) + self._publisher.request_count
        return self._freshness.is_current and waiting >= REQUESTS_PER_ROUND

    def stream_ages_s(self) -> dict[str, float]:
        """Return the seconds since each subscriber was known to have all updates, by node name or else by IP address.

        Agents do not respond to heartbeats, but TCP acknowledges each one.
        """
        ages_s: dict[str, float] = {}
        own_s = min(self._freshness.age_s, _AGE_S_MAX)
        for stream, connection in self._connections.items():
            if stream.acknowledged:
                age_s = max(own_s, silence_s(connection.plain))
                ages_s[connection.agent] = min(age_s, ages_s.get(connection.agent, age_s))
        return ages_s

    async def new_mark(self) -> int:
        """Wait until every write committed so far has been sent to its subscribers, and return a mark for that."""
        while not await self._freshness.confirm():
            pass  # each attempt includes a pause
        if self._published is None:
            self._published = trio.Event()
        self._wake()
        await self._published.wait()
        self.mark += 1
        return self.mark

    async def ask(self, nodes: Iterable[str], mark: int) -> dict[str, Confirmation]:
        """Ask the subscribers among these nodes to confirm a mark. Return the record of each one's newest stream."""
        asked, turn = {}, Turn()
        for node in nodes:
            if (stream := self._streams.get(node)) is not None and stream.acknowledged:
                asked[node] = self._connections[stream].confirmation
                if asked[node].ask(mark):
                    self._send(stream, (), mark)
                    await turn.share()
        return asked

    async def run(self) -> None:
        """Publish changes, confirm requests and send heartbeats until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._publish)
            nursery.start_soon(self._confirm)
            nursery.start_soon(self._send_heartbeats)

    async def serve(
        self, frames: FrameStream, stream: trio.abc.Stream, plain: trio.SocketStream, caller: Caller
    ) -> None:
        """Serve one agent's stream until it ends. Raises ProtocolError or Unreachable as `frames` does."""
        subscriber = Stream()
        async with trio.open_nursery() as nursery:
            connection = _Connection(caller, Outbox(stream, plain, nursery, self._queued), plain)
            self._connections[subscriber] = connection
            try:
                # Heartbeats detect an agent that has vanished: the socket fails when they stay unacknowledged.
                while self._is_authorized(caller) and (data := await frames.read(idle_s=math.inf)) is not None:
                    if self._is_authorized(caller):
                        self._queue_request(subscriber, connection, REQUESTS.decode(data, bytes_max=CALL_BYTES_MAX))
            finally:
                del self._connections[subscriber]
                if self._streams.get(connection.node) is subscriber:
                    del self._streams[connection.node]
                self._unconfirmed.pop(subscriber, None)
                self._publisher.close(subscriber)
                connection.outbox.close()
                if connection.outbox.has_overflowed:
                    self._metrics.count("mesh.subscriptions.dropped")
                    text = "closed the subscription stream of %s, which reads too slowly; it will resume"
                    self._repeats.warning("slow", text, caller.node or "an agent")

    def _is_authorized(self, caller: Caller) -> bool:
        try:
            self._authorize(caller)
        except Refused as error:
            self._repeats.warning("denied", "denied a subscription stream: %s", error)
            return False
        return True

    def _queue_request(self, stream: Stream, connection: _Connection, request: Request) -> None:
        if connection.requested != stream.acknowledged or request.number <= connection.requested:
            raise ProtocolError("the agent sent a subscription request before the previous one was acknowledged")
        if not connection.requested:
            connection.node = connection.caller.node if connection.caller.pin else request.node
            self._streams[connection.node] = stream
        connection.requested = request.number
        if request.report is not None:
            connection.confirmation.receive(request.report)
        self._unconfirmed[stream] = request
        self._has_requests.set()

    async def _confirm(self) -> None:
        """Pass requests to the publisher once the state is known to be at least as new as they are."""
        await trio.sleep(self.first_delay_s)
        while True:
            if not self._unconfirmed:
                self._has_requests = trio.Event()
                with trio.move_on_at(tick_after(CONFIRM_S if self._connections else math.inf)):
                    await self._has_requests.wait()
            arrived = tuple(self._unconfirmed)
            if await self._freshness.confirm():
                for stream in arrived:
                    if (request := self._unconfirmed.pop(stream, None)) is not None:
                        self._publisher.receive(stream, request)

    async def _publish(self) -> None:
        while True:
            if not self._publisher.has_work and self._published is None:
                self._has_work = trio.Event()
                await self._has_work.wait()
            started, turn = trio.current_time(), Turn()
            published, self._published = self._published, None
            for delivery in self._publisher.publish(started):
                if delivery is not None:
                    self._send(*delivery)
                await turn.share()
            self._count()
            if published is not None:
                published.set()
            took_s = trio.current_time() - started
            is_busy = took_s > _SHORT_ROUND_S and not self._publisher.has_requests
            await trio.sleep(min(took_s, PAUSE_S_MAX) if is_busy else 0)

    async def _send_heartbeats(self) -> None:
        """Tell all subscribers every few seconds whether this server is current, and immediately when that changes."""
        was_current, sent_at = False, trio.current_time()
        while True:
            await trio.sleep_until(tick_after(CONFIRM_S))
            if self._publisher.topic_count:
                self._publisher.reauthorize()
            is_due = trio.current_time() >= sent_at + HEARTBEAT_S - CONFIRM_S / 2
            if self._freshness.is_current == was_current and not is_due:
                continue
            if was_current and not self._freshness.is_current and self._connections:
                _LOG.warning(
                    "this server has not been in step with a leader for %.0f s; its %d subscribers may move to another",
                    self._freshness.age_s,
                    len(self._connections),
                )
            was_current, sent_at, turn = self._freshness.is_current, trio.current_time(), Turn()
            for stream in tuple(self._connections):
                self._send(stream, ())
                await turn.share()
            self._count()

    def _send(self, stream: Stream, events: Sequence[msgspec.Raw], mark: int = 0) -> None:
        connection = self._connections.get(stream)
        if connection is None:
            return
        if not self._is_authorized(connection.caller):
            connection.outbox.close()
            return
        connection.confirmation.has_updates |= bool(events)
        age_s = min(self._freshness.age_s, _AGE_S_MAX)
        try:
            payload = BATCHES.encode(Batch(stream.acknowledged, self._freshness.is_current, age_s, tuple(events), mark))
        except LimitExceeded:  # the agent resumes, and is told which topics are too large
            connection.outbox.close()
            return
        self._sent_bytes += len(payload)
        connection.outbox.send(payload)

    def _count(self) -> None:
        counters = self._publisher.counters
        for kind, count in counters.items():
            self._metrics.count("mesh.subscriptions.sent", count, kind=kind)
        counters.clear()
        if self._sent_bytes:
            self._metrics.count("mesh.subscriptions.sent_bytes", self._sent_bytes)
            self._sent_bytes = 0
