"""The last results of a host's lookups: which ones are kept, how old they are, and their indexes.

Blocking queries notice a change only by its index. A change that the host makes to a result therefore raises the index
that callers see above the servers' own. From then on the host counts each change itself, until the servers' index has
overtaken that count. That usually happens with their next change.
"""

import math
from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from typing import Final

import msgspec

from mesh.acl.authorizer import AclAuthorizer
from mesh.discovery import lookups
from mesh.discovery.lookups import HostView
from mesh.model.query import IndexedResult, Query, ReadMeta, ReadQuery, result_codec
from mesh.wire import WIRE_BYTES_MAX, Codec, encode

# The memory that a result takes in the agent, as measured.
RESULT_BYTES: Final = 14 * 1024  # with its subscription and its task
ROW_BYTES: Final = 2 * 1024
ENCODED_COPIES: Final = 4  # its strings are in the subscription, the stored record and the host's view
SIZE_BYTES_MAX: Final = ENCODED_COPIES * WIRE_BYTES_MAX  # the file of any larger cache might not load
_MEMORY_SHARE: Final = 8  # an eighth

EMPTY_MAX: Final = 32  # results without rows, because callers can invent any number of names
SEARCH_PAUSE_S: Final = 1.0  # after a search for room has failed; each reads all results
UNUSED_S: Final = 3600.0  # a result makes room only this long after its use, or for fairness: a full cache is stable
EVICTED_MAX: Final = 1024  # results of which only the size and the index remain
_SELECTIONS_MAX: Final = 16  # of one result
_UNWRITTEN_INDEXES_MAX: Final = 2**24  # far more log entries than can pass between two writes of a result
_QUERIES: Final[Codec[Query]] = Codec(Query)


def capacity_bytes(memory_bytes: int) -> int:
    """Return the size of the cache of an agent that may use this much memory."""
    return min(memory_bytes // _MEMORY_SHARE, SIZE_BYTES_MAX)


def _size_bytes(rows: int, encoded_bytes: int = 0) -> int:
    return RESULT_BYTES + rows * ROW_BYTES + ENCODED_COPIES * encoded_bytes


class Usage(msgspec.Struct, frozen=True, kw_only=True):
    """The demand on the cache within the last `UNUSED_S`."""

    used_bytes: int  # without the results that would make room
    capacity_bytes: int
    has_overflowed: bool  # a result with rows has found no room


class Record(msgspec.Struct, frozen=True, kw_only=True):
    """A result on disk, under its encoded query. Its times are Unix times."""

    value: bytes  # empty for an evicted result
    rows: int
    value_index: int
    server_index: int
    index: int
    is_altered: bool
    confirmed_at_s: float  # the result was current then, and perhaps later
    lost_at_s: float  # the start of the outage, or 0 if none had begun


class Result:
    """The last result of one base query."""

    def __init__(self, query: ReadQuery[object], rows: int, now: float) -> None:
        self.query, self.key = query, encode(query)
        self.rows = rows  # in the servers' result
        self.size_bytes = _size_bytes(rows)
        self.used_at = self.evicted_at = now
        self.callers: tuple[Hashable, ...] = ()  # the first two; it is one caller's own until there is another
        self.is_kept = self.has_value = False
        self.is_followed = False  # it changes with the servers' state, so it is as old as the host's contact with them
        self.confirmed_at = self.lost_at = -math.inf
        self.index = 0  # the one that callers see
        self.server_index = 0
        self._value: object = None
        self._value_index = 0
        self._is_restored = False
        self._is_altered = False  # `index` stands for a result that no server has
        self._host: HostView | None = None  # the one from which `_view` was made
        self._view: object = None
        self._failed: frozenset[str] = frozenset()  # the hosts whose instances in `_view` are last resorts
        self._selections: dict[tuple[bytes, AclAuthorizer], tuple[object, bool]] = {}

    @property
    def is_ahead(self) -> bool:
        return self.index > self.server_index

    def min_index_for_servers(self, min_index: int) -> int:
        """Translate the index of a caller's blocking query. 0 means that the query must not block."""
        if self._is_altered or min_index < self.index:
            return 0
        return self.server_index if self.is_ahead else min_index

    def index_for(self, server_index: int) -> int:
        """Return the index that callers see for a result from a server. An older result counts as a change too."""
        if server_index != self.server_index or self._is_altered:
            self.index = max(server_index, self.index + 1)
            self.server_index, self._is_altered, self._host = server_index, False, None
        return self.index

    def receive(self, value: object, index: int) -> None:
        is_rewound = index < self._value_index  # the servers were restored from a snapshot
        if index >= self.server_index or is_rewound:  # otherwise a lookup has overtaken the subscription
            self.index_for(index)
        self._value, self._value_index, self._host = lookups.without_secrets(value), index, None
        self.rows, self.has_value, self._is_restored = lookups.row_count(value), True, False
        self.size_bytes = _size_bytes(self.rows, len(encode(self._value)))

    def evict(self) -> None:
        self.is_kept = self.has_value = self.is_followed = False
        self.evicted_at, self.callers = self.used_at, ()
        self._value = self._view = self._host = None
        self._selections.clear()

    def answer(
        self, query: ReadQuery[object], authorizer: AclAuthorizer, host: HostView, min_index: int = 0
    ) -> IndexedResult[object]:
        """Return the result of a lookup without a server. `host` must be the same object until it changes."""
        if self._is_restored and self.index < min_index <= self._value_index + _UNWRITTEN_INDEXES_MAX:
            self.index, self._is_altered = min_index, True  # the previous agent crashed before it had stored that index
        if host is not self._host:
            self._update_view(host)
        key = encode(query), authorizer
        if key not in self._selections:
            if len(self._selections) >= _SELECTIONS_MAX:
                self._selections.clear()
            self._selections[key] = lookups.select(query, self._view, authorizer, self._failed)
        value, is_less = self._selections[key]
        return IndexedResult(value, ReadMeta(self.index, known_leader=False, is_less=is_less))

    def _update_view(self, host: HostView) -> None:
        is_known = self._host is not None or (not self._is_altered and self._value_index == self.server_index)
        shown = (self._value, frozenset[str]()) if self._host is None else (self._view, self._failed)
        self._value = lookups.with_own_instances(self.query, self._value, host)  # for their checks after a restart
        self._view, self._host = lookups.as_seen_by(self.query, self._value, host), host
        self._failed = lookups.failed_hosts(self.query, self._view, host)
        self._selections.clear()
        if not is_known or (self._view, self._failed) != shown:
            self.index, self._is_altered = self.index + 1, True

    def record(self, unix_offset_s: float) -> Record | None:
        """Return what to store, if anything. `unix_offset_s` is the Unix time minus the monotonic time."""
        if not (self.has_value or self.is_ahead):
            return None
        return Record(
            value=encode(self._value) if self.has_value else b"",
            rows=self.rows,
            value_index=self._value_index,
            server_index=self.server_index,
            index=self.index,
            is_altered=self._is_altered,
            confirmed_at_s=max(0.0, self.confirmed_at + unix_offset_s),
            lost_at_s=max(0.0, self.lost_at + unix_offset_s),
        )

    @classmethod
    def restored(cls, key: bytes, record: Record, now: float, unix_s: float) -> Result:
        """Return the result of a previous agent. Raises ProtocolError."""
        query: ReadQuery[object] = _QUERIES.decode(key)
        result = cls(query, record.rows, now)
        if record.value:
            result._value = result_codec(query).decode(record.value)
            result.is_kept = result.has_value = True
            result.size_bytes = _size_bytes(record.rows, len(record.value))
        result._value_index, result.server_index, result.index = record.value_index, record.server_index, record.index
        result._is_restored, result._is_altered = True, record.is_altered
        result.confirmed_at = now - abs(unix_s - record.confirmed_at_s)  # a clock that was set back renews nothing
        # An idle host writes no dates, so after a crash the outage counts from now.
        result.lost_at = now - abs(unix_s - record.lost_at_s) if record.lost_at_s else now
        return result


def _excess_share(results: list[Result], caller: Hashable) -> list[Result]:
    """Return the results that the caller with the most must give up for another caller, the longest unused last."""
    unshared = [result for result in results if result.rows and len(result.callers) == 1]
    counts = Counter(result.callers for result in unshared)
    largest = max(counts, key=counts.__getitem__, default=())
    theirs = sorted((result for result in unshared if result.callers == largest), key=lambda result: result.used_at)
    return theirs[: (counts[largest] - counts[caller,]) // 2][::-1]


class Results:
    """The results within their limits. `on_change` is called for one that was admitted, evicted or forgotten."""

    def __init__(self, on_change: Callable[[Result], None], capacity_bytes: int) -> None:
        self._on_change = on_change
        self._capacity_bytes = capacity_bytes
        self._size_bytes = 0  # of the kept results
        self._empty: dict[bytes, Result] = {}  # those of them without rows
        self._overflowed_at = self._searches_resume_at = -math.inf
        self._too_large: dict[Hashable, int] = {}  # until then, the size for which each caller has found no room
        self._kept: dict[bytes, Result] = {}
        self._evicted: dict[bytes, Result] = {}  # oldest first

    def __iter__(self) -> Iterator[Result]:
        return iter(tuple(self._kept.values()))

    def __len__(self) -> int:
        return len(self._kept)

    def find(self, query: ReadQuery[object]) -> Result | None:
        """Return the result from which a lookup would be answered. It may lack a value."""
        key = encode(lookups.base_of(query))
        return self._kept.get(key) or self._evicted.get(key)

    def restore(self, result: Result) -> None:
        (self._kept if result.is_kept else self._evicted)[result.key] = result
        if result.is_kept:
            self._count(result)

    def usage(self, now: float) -> Usage:
        return Usage(
            used_bytes=sum(result.size_bytes for result in self._kept.values() if now - result.used_at < UNUSED_S),
            capacity_bytes=self._capacity_bytes,
            has_overflowed=now - self._overflowed_at < UNUSED_S,
        )

    def _count(self, result: Result) -> None:
        self._size_bytes += result.size_bytes
        if not result.rows:
            self._empty[result.key] = result

    def _uncount(self, result: Result) -> None:
        self._size_bytes -= result.size_bytes
        self._empty.pop(result.key, None)

    def use(self, query: ReadQuery[object], value: object, now: float, caller: Hashable = None) -> Result | None:
        """Note that a server has answered an application's lookup. Return its result, or None if there is no room."""
        result = self.find(query) or Result(lookups.base_of(query), 0, now)
        result.used_at = now
        if result.is_kept:
            if caller not in result.callers:
                result.callers = (*result.callers[:1], caller)
            return result
        if now - result.evicted_at >= UNUSED_S:
            result.rows = result.size_bytes = 0
        result.rows = max(result.rows, lookups.row_count(value))  # a lookup may return only a few of them
        result.size_bytes = max(result.size_bytes, _size_bytes(result.rows))
        if not self._make_room(result, now, caller):
            self._overflowed_at = now if result.rows else self._overflowed_at
            return None
        self._evicted.pop(result.key, None)
        self._kept[result.key], result.is_kept, result.callers = result, True, (caller,)
        self._count(result)
        self._on_change(result)
        return result

    def _make_room(self, new: Result, now: float, caller: Hashable) -> bool:
        evicted = []
        if not new.rows and len(self._empty) >= EMPTY_MAX:
            evicted.append(min(self._empty.values(), key=lambda result: result.used_at))
            if now - evicted[0].used_at < UNUSED_S:
                return False
        excess_bytes = self._size_bytes + new.size_bytes - self._capacity_bytes
        excess_bytes -= sum(result.size_bytes for result in evicted)
        if excess_bytes > 0:
            if now >= self._searches_resume_at:
                self._too_large, self._searches_resume_at = {}, now + SEARCH_PAUSE_S
            search = caller, bool(new.rows)
            if new.size_bytes >= self._too_large.get(search, math.inf):
                return False
            spare = [result for result in self._spare(new, now, caller) if result not in evicted]
            while excess_bytes > 0:
                if not spare:
                    self._too_large[search] = new.size_bytes
                    return False
                evicted.append(spare.pop())
                excess_bytes -= evicted[-1].size_bytes
        for result in evicted:
            self._evict(result)
        return True

    def _spare(self, new: Result, now: float, caller: Hashable) -> list[Result]:
        """Return the results that may make room for a new one, the first to go last."""
        kept = self._kept.values()
        spare = [result for result in kept if now - result.used_at >= UNUSED_S or (new.rows and not result.rows)]
        spare.sort(key=lambda result: (not result.rows, -result.used_at))
        if new.rows:
            spare[:0] = _excess_share([result for result in kept if now - result.used_at < UNUSED_S], caller)
        return spare

    def receive(self, result: Result, value: object, index: int, now: float) -> None:
        """Store the servers' latest result. If it has grown, make room for it, or else evict it."""
        self._uncount(result)
        result.receive(value, index)
        del self._kept[result.key]  # it must not make room for itself
        is_in_use = now - result.used_at < UNUSED_S
        fits = self._size_bytes + result.size_bytes <= self._capacity_bytes
        fits = fits or (is_in_use and self._make_room(result, now, result.callers[0] if result.callers else None))
        self._kept[result.key] = result
        self._count(result)
        if not fits:
            self._overflowed_at = now if is_in_use else self._overflowed_at
            self._evict(result)

    def evict_all(self) -> None:
        for result in self:
            self._evict(result)

    def _evict(self, result: Result) -> None:
        self._uncount(result)
        result.evict()
        self._evicted[result.key] = self._kept.pop(result.key)
        self._on_change(result)
        if len(self._evicted) > EVICTED_MAX:
            forgotten = self._evicted.pop(min(self._evicted, key=lambda key: self._evicted[key].is_ahead))
            forgotten.index = forgotten.server_index
            self._on_change(forgotten)
