"""Is a history of calls on keys one that a single copy of the data could have given? (Wing and Gong 1993, Lowe 2017)

The search tries every order that real time allows, and remembers which sets of operations with which value it has seen.
Keys are independent, so each is searched by itself. A call without an answer may have taken effect at any time after
it began, or never.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final, Literal

SEARCH_MAX: Final = 200_000
"""Steps for one key; a history that needs more has too many calls without an answer to say anything."""


@dataclass(frozen=True, slots=True)
class Operation:
    """One call. Times are any common clock's; `returned` is infinity when no answer came.

    get: `result` is the value read. put: writes `value`. cas: writes `value` if `expected` is there; `result` says
    whether it was. A key that does not exist has the value None. Every written value of a key is another one.
    """

    key: str
    kind: Literal["get", "put", "cas"]
    called: float
    returned: float = math.inf
    value: object = None
    expected: object = None
    result: object = None

    @property
    def is_pending(self) -> bool:
        return self.returned == math.inf

    @property
    def is_failed_cas(self) -> bool:
        return self.kind == "cas" and self.result is False

    def reads(self, now: object) -> bool:
        """Whether its answer fits when the key holds `now`, and it changes nothing then."""
        return (self.kind == "get" and self.result == now) or (self.is_failed_cas and self.expected != now)

    def apply(self, now: object) -> tuple[bool, object]:
        """Whether its answer fits when the key holds `now`, and what the key holds then."""
        if self.kind == "put":
            return True, self.value
        if self.kind == "get":
            return self.result == now, now
        is_equal = now == self.expected
        return self.is_pending or self.result == is_equal, self.value if is_equal else now


def violation(history: Iterable[Operation]) -> str | None:
    """None when the history is linearizable, else the key and the answers that fit no order."""
    by_key: defaultdict[str, list[Operation]] = defaultdict(list)
    for operation in history:
        by_key[operation.key].append(operation)
    for key in sorted(by_key):
        found = _violation_of_key(by_key[key])
        if found is not None:
            return f"key {key!r} is not linearizable: {found}"
    return None


def _violation_of_key(operations: Sequence[Operation]) -> str | None:
    search = _Search(operations)
    return None if search.run() else search.describe()


class _Search:
    """Depth first over (operations done, value held), each seen once. Two rules keep it short, neither loses an order:

    what only reads and fits now is done now; a write that nobody has read goes right before the next other write.
    """

    def __init__(self, operations: Sequence[Operation]) -> None:
        answered = sorted((one for one in operations if not one.is_pending), key=lambda one: one.called)
        read = {one.result for one in answered if one.kind == "get"}
        read |= {one.expected for one in operations if one.kind == "cas"}
        pending = [one for one in operations if one.is_pending and one.kind != "get"]
        if any(one.is_failed_cas for one in answered):
            read |= {one.value for one in operations}  # it sees a value without naming it: any may have been read
        # Nobody can tell whether the others have happened.
        pending = [one for one in pending if one.value in read]
        self._answered = len(answered)
        self._every = [*answered, *sorted(pending, key=lambda one: one.called)]
        self._unread = {number for number, one in enumerate(answered) if one.kind == "put" and one.value not in read}
        self._furthest: tuple[int, object] = (0, None)

    def _next(self, done: int) -> list[int]:
        """Those that may be next: called before the first answer among the rest."""
        every, first_answer, found = self._every, math.inf, []
        number = (~done & (done + 1)).bit_length() - 1  # the lowest bit that is not set: all before it are done
        while number < self._answered and every[number].called <= first_answer:
            if not done >> number & 1:
                found.append(number)
                first_answer = min(first_answer, every[number].returned)
            number += 1
        for number in range(self._answered, len(every)):
            if every[number].called > first_answer:
                break
            if not done >> number & 1:
                found.append(number)
        # Who was answered first took effect first, most of the time: that order is tried first.
        return sorted(
            (number for number in found if every[number].called <= first_answer),
            key=lambda number: every[number].returned,
        )

    def _read(self, done: int, value: object) -> tuple[int, list[int]]:
        """Do all reads that fit now; what is done then, and which writes may be next."""
        while True:
            candidates = self._next(done)
            reads = [number for number in candidates if self._every[number].reads(value)]
            if not reads:
                return done, candidates
            for number in reads:
                done |= 1 << number

    def run(self) -> bool:
        """Whether there is an order."""
        wanted = (1 << self._answered) - 1
        seen: set[tuple[int, object]] = set()
        states: list[tuple[int, object]] = [(0, None)]
        most = -1
        while states:
            done, value = states.pop()
            done, candidates = self._read(done, value)
            if done & wanted == wanted:
                return True
            if (done, value) in seen:
                continue
            seen.add((done, value))
            assert len(seen) < SEARCH_MAX, f"gave up after {SEARCH_MAX} states: too many calls at once"
            if (done & wanted).bit_count() > most:
                most, self._furthest = (done & wanted).bit_count(), (done, value)
            unread = sum(1 << number for number in candidates if number in self._unread)
            for number in reversed(candidates):  # the last one pushed is tried first
                operation = self._every[number]
                fits, after = operation.apply(value)
                if fits:
                    states.append((done | 1 << number | (unread if operation.kind == "put" else 0), after))
        return False

    def describe(self) -> str:
        """Where the longest order ends."""
        done, value = self._furthest
        count = (done & ((1 << self._answered) - 1)).bit_count()
        stuck = [self._every[number] for number in self._next(done)]
        return f"after {count} of {self._answered} answers it holds {value!r}, and none of these can be next: {stuck}"
