"""Counters shared by the workers of a host, so that a limit means the same with one worker as with eight.

The table consists of 64-bit words in shared memory. Each limited resource has a row, which is found by name. A row has
a column of in-flight counts per worker, written only by that worker. It also has a token bucket, which workers update
under a lock.

The counts are not locked, so other workers may miss a new admission for a few microseconds.

A worker holds a row for as long as it refers to a `Row` or to its `cells`, which includes the calls that outlast their
listener. Once all rows of a part have names, a new name takes a row that no worker holds, or else one of the next part.
A part takes memory only once it is used. Replaced workers of level 13 share the first part, and know no other.
"""

from collections.abc import Callable
from hashlib import blake2b
from struct import pack
from typing import Final, Protocol
from weakref import ref

WORKERS_MAX: Final = 32  # eight active, eight draining, and two generations that upgrades have replaced
COUNTS: Final = 4  # per worker, in this order:
CONNECTIONS: Final = 0
PENDING: Final = 1
REQUESTS: Final = 2
RETRIES: Final = 3
_BUCKET: Final = 0  # offset in a row of the tokens and the time of their last update
_COLUMNS: Final = 2
CELLS: Final = WORKERS_MAX * COUNTS
ROW_WORDS: Final = _COLUMNS + CELLS
ROWS: Final = 8192  # in each part; an upstream uses two
_HOLDERS: Final = ROWS + ROWS * ROW_WORDS  # after the names and the rows, a byte for each row and worker
PART_WORDS: Final = _HOLDERS + ROWS * WORKERS_MAX // 8
WORDS: Final = 4 * PART_WORDS
NAMES_TURN: Final = ROWS
_SCALE: Final = 1_000_000  # fixed-point scale of tokens and seconds


class Turn(Protocol):
    """A lock on a row's tokens or on the row names. `take` either succeeds quickly or fails."""

    def take(self, at: int) -> bool: ...
    def end(self, at: int) -> None: ...


def no_rows(_name: str) -> Row | None:
    """Return no shared row, so that each worker applies its own limits."""
    return None


class HostCounts:
    """One worker's view of the table. The owner keeps `others`, the columns of the other live workers, current."""

    def __init__(self, words: memoryview, column: int, turn: Turn, clock: Callable[[], float]) -> None:
        """Attach to `words`, whole parts of signed 64-bit integers. `clock` has the same seconds in all workers."""
        self.words = words
        self.column = column
        self.turn = turn
        self.clock = clock
        self.others: tuple[int, ...] = ()
        self.retained: tuple[int, ...] = ()  # those of `others` that accept no connections for weeks
        self._parts = [_Part(words, start) for start in range(0, len(words), PART_WORDS)]
        self._held: dict[int, tuple[int, ref[memoryview]]] = {}  # by key, the row's offset and its cells
        self.release_column(column)  # its previous owner may have left counts behind

    @property
    def held_rows(self) -> int:
        """Return the number of rows that this worker holds."""
        return len(self._held)

    def row(self, name: str) -> Row | None:
        """Return the row with this name, creating it if needed.

        Return None if the table is full. Each worker then applies that limit separately.
        """
        key = int.from_bytes(blake2b(name.encode(), digest_size=8).digest(), "big") >> 1 or 1
        held = self._held.get(key)
        at = self._hold(key) if held is None else held[0]
        return None if at is None else Row(self, at)

    def cells_of(self, at: int) -> memoryview:
        """Return the columns of the row at this offset. The worker holds the row for as long as this object lives."""
        key = self._part_of(at).key_at(at)
        held = self._held.get(key)
        cells = None if held is None else held[1]()
        if cells is None:
            cells = self.words[at + _COLUMNS : at + ROW_WORDS]
            self._held[key] = at, ref(cells)
        return cells

    def _part_of(self, at: int) -> _Part:
        return self._parts[at // PART_WORDS]

    def _reached_parts(self) -> list[_Part]:
        """Return the parts that may have names. Reading the others would make them take memory."""
        count = 1
        while count < len(self._parts) and self._parts[count - 1].is_named:
            count += 1
        return self._parts[:count]

    def _hold(self, key: int) -> int | None:
        at = self._search(key)  # without the lock, for which the other workers would have to wait
        if not self.turn.take(NAMES_TURN):
            return None
        if at is None or self._part_of(at).key_at(at) != key:
            at = self._search(key)
        for part in self._parts:
            if at is None:
                at = part.unused_row()
        if at is not None:
            self._part_of(at).hold(at, key, self.column)
        self.turn.end(NAMES_TURN)
        return at

    def _search(self, key: int) -> int | None:
        for part in self._reached_parts():
            at = part.row_of(key)
            if at is not None:
                return at
        return None

    def release_unused(self) -> None:
        """Stop holding the rows that nothing in this worker refers to."""
        for key in [key for key, held in self._held.items() if held[1]() is None]:
            at = self._held.pop(key)[0]
            self._part_of(at).release(at, self.column)
        for part in self._parts:
            part.is_full = False

    def release_column(self, column: int) -> None:
        """Release the rows of a worker that has exited. No other worker may take its column during this call."""
        for part in self._reached_parts():
            part.is_full = False
            for at in part.rows_of(column):
                part.release(at, column)


class _Part:
    """The names, the rows and the holders of one part of the table. A row is identified by its offset in the table."""

    def __init__(self, words: memoryview, start: int) -> None:
        self._words = words
        self._names = words[start : start + ROWS]
        self._first = start + ROWS
        self._holders = words[start + _HOLDERS : start + PART_WORDS].cast("B")
        self.is_full = False  # when this worker last searched it

    @property
    def is_named(self) -> bool:
        """True once every row has had a name."""
        return self._names[ROWS - 1] != 0

    def key_at(self, at: int) -> int:
        return self._names[self._number(at)]

    def row_of(self, key: int) -> int | None:
        return self._offset(_find(self._names.tobytes(), pack("q", key)))

    def rows_of(self, column: int) -> list[int]:
        held = self._holders[column::WORKERS_MAX].tobytes().rstrip(b"\0")
        return [self._first + number * ROW_WORDS for number, is_held in enumerate(held) if is_held]

    def unused_row(self) -> int | None:
        """Return a row without a name, or else clear and return one that no worker holds."""
        if not self.is_named:
            return self.row_of(0)
        at = None if self.is_full else self._offset(_find(self._holders.tobytes(), bytes(WORKERS_MAX)))
        self.is_full = at is None
        if at is not None:
            for word in range(at, at + ROW_WORDS):
                self._words[word] = 0
        return at

    def hold(self, at: int, key: int, column: int) -> None:
        self._names[self._number(at)] = key
        self._holders[self._number(at) * WORKERS_MAX + column] = 1

    def release(self, at: int, column: int) -> None:
        for count in range(COUNTS):
            self._words[at + _COLUMNS + column * COUNTS + count] = 0
        self._holders[self._number(at) * WORKERS_MAX + column] = 0

    def _number(self, at: int) -> int:
        return (at - self._first) // ROW_WORDS

    def _offset(self, number: int | None) -> int | None:
        return None if number is None else self._first + number * ROW_WORDS


def _find(items: bytes, item: bytes) -> int | None:
    """Return the index of an item among items of its size, or None."""
    at = items.find(item)
    while at > 0 and at % len(item):
        at = items.find(item, at + 1)
    return None if at < 0 else at // len(item)


class Row:
    """The shared counters of one limited resource."""

    __slots__ = ("_at", "_cells", "_host", "_own", "_words")

    def __init__(self, host: HostCounts, at: int) -> None:
        self._host = host
        self._words = host.words
        self._at = at
        self._cells = host.cells_of(at)
        self._own = at + _COLUMNS + host.column * COUNTS

    @property
    def host(self) -> HostCounts:
        """The table that it belongs to."""
        return self._host

    @property
    def offset(self) -> int:
        """Its place in the table, which is the same for all workers."""
        return self._at

    def tell(self, connections: int, pending: int, requests: int, retries: int) -> None:
        """Publish this worker's in-flight counts."""
        words, at = self._words, self._own
        words[at] = connections
        words[at + 1] = pending
        words[at + 2] = requests
        words[at + 3] = retries

    def tell_connections(self, connections: int) -> None:
        """Publish the only count of a listener."""
        self._words[self._own + CONNECTIONS] = connections

    @property
    def workers(self) -> int:
        """Return the number of workers that are not retained, including this one."""
        return 1 + sum([column not in self._host.retained for column in self._host.others])

    def elsewhere(self, count: int) -> int:
        """Return the sum of one counter over the other workers."""
        words, at = self._words, self._at + _COLUMNS + count
        total = 0
        for column in self._host.others:
            total += words[at + column * COUNTS]
        return total

    def add(self, count: int, change: int) -> None:
        """Change one of this worker's counts, which several of its listeners may share."""
        self._words[self._own + count] += change

    def total(self, count: int) -> int:
        """Return the sum of one counter over all workers, including any that this one has not noticed yet."""
        return sum(self._cells[count::COUNTS])

    def cells(self) -> memoryview:
        """Return the words of all columns, for a row with another use. A worker that leaves clears a few of them."""
        return self._cells

    # ---- token bucket

    def begin(self) -> tuple[float, float] | None:
        """Lock the bucket and return its tokens and their age in seconds, or None if it is unused. Call `end` next."""
        self._host.turn.take(self._at)
        counted_at = self._words[self._at + _BUCKET + 1]
        if not counted_at:
            return None
        return self._words[self._at + _BUCKET] / _SCALE, self._host.clock() - counted_at / _SCALE

    def end(self, tokens: float) -> None:
        """Store the remaining tokens and unlock the bucket."""
        self._words[self._at + _BUCKET] = int(tokens * _SCALE)
        self._words[self._at + _BUCKET + 1] = int(self._host.clock() * _SCALE)
        self._host.turn.end(self._at)
