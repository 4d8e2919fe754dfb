"""The server's side of subscriptions: which stream gets which events.

All work happens in rounds (`Publisher.publish`). A round reads the topics that may have changed, computes each delta
once, and sends every affected stream one batch. Changes during a round are collected for the next one, so a burst of
writes costs a few rounds and no queue.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Generator, Iterable
from contextlib import closing
from functools import partial
from itertools import islice
from typing import Final, NamedTuple, Protocol

import msgspec

from mesh.errors import LimitExceeded, MeshError, Refused
from mesh.model.slices import Sliced, run_to_end
from mesh.state.watch import ACL_PERMISSIONS, Registration, WatchKey, WatchRegistry
from mesh.subscriptions.feed import Changes, Feed, Result
from mesh.subscriptions.messages import TOPIC_BYTES_MAX, TOPICS, Rejection, Request, Subscribe, Topic, digest_of
from mesh.subscriptions.topics import is_subscribable
from mesh.wire import encode

STREAM_TOPICS_MAX: Final = 16_384  # an agent with 2,000 sidecars needs about half
TOPICS_MAX: Final = 262_144  # of all streams together, at about 2 KiB each without the rows
TOKENS_MAX: Final = 3000  # fewer than a server caches: permissions that are built again count as changed
BATCH_BYTES_MAX: Final = 32 * 1024 * 1024  # snapshots for one request, compressed
LINGER_S: Final = 60.0  # an unused topic stays up to date this long, so that its agents can resume with deltas
REQUESTS_PER_ROUND: Final = 128  # when thousands of agents connect, deltas do not wait for all their snapshots
CALLER_STEPS_MAX: Final = 512  # of one round for all large topics of API callers, at up to 1 ms a step
UNSLICED_TOKEN_TOPICS_MAX: Final = 512  # topics of API callers that are read without a pause
_FREE_STEPS: Final = 8  # enough to read, compare or encode a small result
_SLICED_PASSES: Final = 3
_FIRST_STEPS: Final = 4  # of a read; they capture the state, and finish a small result


class Source(Protocol):
    """The state that a publisher reads."""

    def permissions(self, token: str | None) -> object:
        """Return a value that stays equal for as long as the permissions of a topic's token stay the same."""
        ...

    def read(self, topic: Topic) -> Sliced[Result]:
        """Run a topic's query on the state as it is at the first step, and filter the result. Raises a MeshError."""
        ...


class Stream:
    """The subscriptions of one connection. `acknowledged` is the number of its last complete request."""

    __slots__ = ("acknowledged", "is_closed", "topics")

    def __init__(self) -> None:
        self.acknowledged = 0
        self.is_closed = False
        self.topics: set[bytes] = set()


class Delivery(NamedTuple):
    """An instruction to send the events to the stream as one batch."""

    stream: Stream
    events: list[msgspec.Raw]


class _Entry:
    """A topic's feed with its subscribers and its registration for state changes."""

    __slots__ = ("feed", "streams", "watch")

    def __init__(self, feed: Feed) -> None:
        self.feed = feed
        self.streams: dict[Stream, None] = {}
        self.watch: Registration | None = None


class _Principal:
    """The topics of one token, and the permissions with which they were read."""

    __slots__ = ("permissions", "topics")

    def __init__(self, permissions: object) -> None:
        self.permissions = permissions
        self.topics: dict[bytes, None] = {}


class _Round:
    """The work of one round: the results that were read, the new subscribers, and the events for each stream."""

    def __init__(self) -> None:
        self.reads: dict[bytes, Sliced[None]] = {}  # begun, and too large to finish without a pause
        self.results: dict[bytes, Result | MeshError] = {}
        self.joining: list[tuple[Stream, bytes, bytes]] = []  # with the topic ID and the stream's digest
        self.events: defaultdict[Stream, list[msgspec.Raw]] = defaultdict(list)
        self.acknowledged: dict[Stream, int] = {}
        self.rejections: dict[bytes, msgspec.Raw] = {}
        self.reauthorized: set[bytes] = set()
        self._caller_steps = 0

    def metered[ResultT](self, topic: Topic, steps: Sliced[ResultT]) -> Sliced[ResultT]:
        """Run the steps for a topic. Raise LimitExceeded if large topics of API callers make this round too long.

        Sidecars wait for the whole round. A rejected topic is read by RPC, to which overload protection applies.
        """
        if topic.for_sidecars:
            return (yield from steps)
        free = _FREE_STEPS
        with closing(steps):
            while True:
                try:
                    next(steps)
                except StopIteration as end:
                    result: ResultT = end.value
                    return result
                if free:
                    free -= 1
                elif self._caller_steps < CALLER_STEPS_MAX:
                    self._caller_steps += 1
                else:
                    raise LimitExceeded("large results for API callers cause this server too much work")
                yield


class Publisher:
    """The topics and streams of one server."""

    def __init__(self, source: Source, on_work: Callable[[], None]) -> None:
        """Create the publisher. `on_work` is called when a round is due."""
        self._source = source
        self.watchers = WatchRegistry(watchers_max=TOPICS_MAX + 1)
        self._generation = 0  # counts the state changes
        self._on_work = on_work
        self._entries: dict[bytes, _Entry] = {}
        self._principals: dict[str | None, _Principal] = {}
        self._outdated: dict[bytes, None] = {}
        self._unused: dict[bytes, float] = {}  # the time since when, oldest first
        self._requests: deque[tuple[Stream, Request]] = deque()
        self._closed: deque[Stream] = deque()
        self._must_authorize = False
        self.counters: Counter[str] = Counter()
        """The numbers of `snapshots`, `resumptions`, `updates` and `rejections` sent."""
        self.watchers.register((ACL_PERMISSIONS,), self.reauthorize)

    @property
    def topic_count(self) -> int:
        """The number of topics that are kept up to date."""
        return len(self._entries)

    @property
    def has_work(self) -> bool:
        """True if a round is due."""
        return bool(self._outdated or self._requests or self._closed or self._must_authorize)

    @property
    def has_requests(self) -> bool:
        """True if requests wait for a round."""
        return bool(self._requests)

    @property
    def request_count(self) -> int:
        """The number of requests that wait for a round."""
        return len(self._requests)

    def note_changes(self, keys: Iterable[WatchKey]) -> None:
        """Mark the topics that a log entry may have changed. Call this before anything else reads the new state."""
        self._generation += 1
        self.watchers.notify(keys)

    def receive(self, stream: Stream, request: Request) -> None:
        """Queue a request. The state must have every write that the leader had committed when the request arrived."""
        self._requests.append((stream, request))
        self._on_work()

    def close(self, stream: Stream) -> None:
        """End all subscriptions of a stream."""
        stream.is_closed = True
        self._closed.append(stream)
        self._on_work()

    def reauthorize(self) -> None:
        """Check the permissions of all tokens in the next round. Call this regularly, because tokens expire."""
        self._must_authorize = True
        self._on_work()

    def publish(self, now: float) -> Generator[Delivery | None]:
        """Run one round, and yield its deliveries. The caller may pause at any yield, but must finish the round."""
        work = _Round()
        yield from self._release(now)
        for _ in range(min(REQUESTS_PER_ROUND, len(self._requests))):
            yield from self._handle_request(*self._requests.popleft(), work, now)
        # Topics that change during a pass are read again, so that all results are from one state. Few change during
        # the last sliced pass, and their reads begin without a pause.
        for _ in range(_SLICED_PASSES):
            yield from self._read(work)
        run_to_end(self._read(work, UNSLICED_TOKEN_TOPICS_MAX))
        for steps in work.reads.values():
            yield from steps
        yield from self._advance(work)
        yield from self._join(work, now)
        for stream, events in work.events.items():
            if not stream.is_closed:
                stream.acknowledged = work.acknowledged.get(stream, stream.acknowledged)
                yield Delivery(stream, events)

    def _release(self, now: float) -> Sliced[None]:
        """End the subscriptions of closed streams, and discard the topics that have been unused for long enough."""
        while self._closed:
            stream = self._closed.popleft()
            for topic_id in sorted(stream.topics):
                self._leave(stream, topic_id, now)
                yield
        while self._unused and next(iter(self._unused.values())) + LINGER_S <= now:
            self._remove(next(iter(self._unused)))
            yield

    def _handle_request(self, stream: Stream, request: Request, work: _Round, now: float) -> Sliced[None]:
        if stream.is_closed:
            return
        work.acknowledged[stream] = request.number
        events = work.events[stream]
        for topic_id in request.unsubscribe:
            self._leave(stream, topic_id, now)
            yield
        room = STREAM_TOPICS_MAX - len(stream.topics)
        for number, wanted in enumerate(request.subscribe):
            topic_id = digest_of(wanted.topic)
            self._leave(stream, topic_id, now)
            try:
                if number >= room:
                    raise LimitExceeded(f"an agent may have at most {STREAM_TOPICS_MAX} subscriptions")
                self._open(topic_id, wanted)
                work.joining.append((stream, topic_id, wanted.digest))
            except MeshError as error:
                events.append(self._rejection(topic_id, error))
            yield

    def _open(self, topic_id: bytes, wanted: Subscribe) -> None:
        """Create the topic unless it exists. Raise a MeshError if it is invalid or there are too many."""
        if topic_id in self._entries:
            # Some indexes advance without a change of the result, so another server may have reported a higher one.
            if wanted.index > self._entries[topic_id].feed.index:
                self._outdated[topic_id] = None
            return
        if len(self._entries) >= TOPICS_MAX:
            raise LimitExceeded(f"this server has reached its limit of {TOPICS_MAX} topics")
        topic = TOPICS.decode(wanted.topic, bytes_max=TOPIC_BYTES_MAX)
        if not is_subscribable(topic.query):
            raise Refused(f"{type(topic.query).__name__} cannot be subscribed to")
        if topic.token not in self._principals:
            if topic.token is not None and len(self._principals) >= TOKENS_MAX:
                raise LimitExceeded(f"this server has reached its limit of {TOKENS_MAX} tokens with subscriptions")
            self._principals[topic.token] = _Principal(self._source.permissions(topic.token))
        self._principals[topic.token].topics[topic_id] = None
        self._entries[topic_id] = _Entry(Feed(topic_id, topic))
        self._outdated[topic_id] = None

    def _leave(self, stream: Stream, topic_id: bytes, now: float) -> None:
        if topic_id in stream.topics:
            stream.topics.remove(topic_id)
            del self._entries[topic_id].streams[stream]
            self._note_use(topic_id, now)

    def _note_use(self, topic_id: bytes, now: float) -> None:
        if self._entries[topic_id].streams:
            self._unused.pop(topic_id, None)
        else:
            self._unused.setdefault(topic_id, now)

    def _remove(self, topic_id: bytes) -> None:
        entry = self._entries.pop(topic_id)
        if entry.watch is not None:
            entry.watch.close()
        for stream in entry.streams:
            stream.topics.remove(topic_id)
        self._outdated.pop(topic_id, None)
        self._unused.pop(topic_id, None)
        token = entry.feed.topic.token
        del self._principals[token].topics[topic_id]
        if not self._principals[token].topics:
            del self._principals[token]

    def _mark(self, topic_id: bytes) -> None:
        self._outdated[topic_id] = None
        self._on_work()

    def _read(self, work: _Round, token_topics_max: int = TOPICS_MAX) -> Sliced[None]:
        """Begin to read the topics whose state or permissions may have changed. Reject those beyond the limit."""
        if self._must_authorize:
            self._must_authorize = False
            for token, principal in tuple(self._principals.items()):
                if (permissions := self._source.permissions(token)) != principal.permissions:
                    principal.permissions = permissions
                    self._outdated.update(principal.topics)
                    work.reauthorized.update(principal.topics)
                yield
        for topic_id in tuple(self._outdated):
            del self._outdated[topic_id]
            if self._entries[topic_id].feed.topic.token is not None and (token_topics_max := token_topics_max - 1) < 0:
                work.reads.pop(topic_id, None)
                work.results[topic_id] = LimitExceeded("too many results for API callers change continuously")
                continue
            steps = work.reads[topic_id] = self._read_topic(topic_id, work)
            if sum(1 for _ in islice(steps, _FIRST_STEPS)) < _FIRST_STEPS:
                del work.reads[topic_id]
            yield

    def _read_topic(self, topic_id: bytes, work: _Round) -> Sliced[None]:
        entry, generation = self._entries[topic_id], self._generation
        topic = entry.feed.topic
        try:
            result = work.results[topic_id] = yield from work.metered(topic, self._source.read(topic))
            if entry.watch is None or entry.watch.keys != result.watch_keys:
                if entry.watch is not None:
                    entry.watch.close()
                entry.watch = self.watchers.register(result.watch_keys, partial(self._mark, topic_id))
                if generation != self._generation:  # the state changed before these keys were watched
                    self._mark(topic_id)
        except MeshError as error:
            work.results[topic_id] = error

    def _advance(self, work: _Round) -> Sliced[None]:
        """Compute the event of each topic that was read, and queue it for the topic's subscribers."""
        changes: Changes = {}
        for topic_id, result in work.results.items():
            entry = self._entries[topic_id]
            try:
                if isinstance(result, MeshError):
                    raise result
                event = yield from work.metered(entry.feed.topic, entry.feed.advance(result, changes))
                if topic_id in work.reauthorized:
                    entry.feed.forget_history()
                self.counters["updates"] += 0 if event is None else len(entry.streams)
            except MeshError as error:
                event = work.rejections[topic_id] = self._rejection(topic_id, error)
                self._remove(topic_id)
            if event is not None:
                for stream in entry.streams:
                    work.events[stream].append(event)
            yield

    def _join(self, work: _Round, now: float) -> Sliced[None]:
        """Add the new subscribers, each with the events that bring its result up to date."""
        sizes: Counter[Stream] = Counter()
        for stream, topic_id, digest in work.joining:
            entry = self._entries.get(topic_id)
            if entry is None:
                work.events[stream].append(work.rejections[topic_id])
                continue
            try:
                events, is_snapshot = yield from work.metered(entry.feed.topic, entry.feed.catch_up(digest))
                size = sizes[stream] + sum(map(len, events))
                if is_snapshot and size > BATCH_BYTES_MAX:
                    raise LimitExceeded(f"the snapshots for one request exceed {BATCH_BYTES_MAX} bytes")
                if not stream.is_closed:
                    sizes[stream] = size
                    work.events[stream] += events
                    stream.topics.add(topic_id)
                    entry.streams[stream] = None
                    self.counters["snapshots" if is_snapshot else "resumptions"] += 1
            except LimitExceeded as error:
                work.events[stream].append(self._rejection(topic_id, error))
            self._note_use(topic_id, now)
            yield

    def _rejection(self, topic_id: bytes, error: MeshError) -> msgspec.Raw:
        self.counters["rejections"] += 1
        return msgspec.Raw(encode(Rejection(topic_id, str(error))))
