"""The checker of histories, on histories that are known to be right and to be wrong."""

from __future__ import annotations

import itertools
import math
from random import Random

import pytest

from tests.support.faults.linearizability import Operation, violation


def put(value: int, called: float, returned: float = math.inf, key: str = "k") -> Operation:
    return Operation(key, "put", called, returned, value=value)


def get(result: int | None, called: float, returned: float = math.inf, key: str = "k") -> Operation:
    return Operation(key, "get", called, returned, result=result)


def cas(expected: int | None, value: int, result: bool | None, called: float, returned: float = math.inf) -> Operation:
    return Operation("k", "cas", called, returned, value=value, expected=expected, result=result)


GOOD = {
    "nothing": [],
    "one after the other": [get(None, 0, 1), put(1, 2, 3), get(1, 4, 5), put(2, 6, 7), get(2, 8, 9)],
    "reads during a write may see either": [put(1, 0, 10), get(None, 1, 2), get(1, 3, 4), get(1, 5, 6)],
    "two writes at once, in either order": [put(1, 0, 10), put(2, 0, 10), get(2, 11, 12)],
    "an unanswered write takes effect late": [put(1, 0), put(2, 1, 2), get(2, 3, 4), get(1, 5, 6)],
    "an unanswered write never takes effect": [put(1, 0), get(None, 1, 2), get(None, 100, 101)],
    "an unanswered read says nothing": [put(1, 0, 1), get(None, 2)],
    "keys have nothing to do with each other": [put(1, 0, 1, "a"), get(None, 2, 3, "b"), get(1, 2, 3, "a")],
    "compare and set": [put(1, 0, 1), cas(1, 2, True, 2, 3), cas(1, 3, False, 4, 5), get(2, 6, 7)],
    "unanswered compare and set explains a failed one": [
        put(1, 0, 1), cas(1, 2, None, 2), cas(1, 3, False, 3, 4), get(2, 5, 6),
    ],
    "a failed one sees an unanswered write that nobody read": [put(1, 0, 1), put(2, 2), cas(1, 3, False, 3, 4)],
}  # fmt: skip
BAD = {
    "stale read": [put(1, 0, 1), put(2, 2, 3), get(1, 4, 5)],
    "lost write": [put(1, 0, 1), get(None, 2, 3)],
    "value from nowhere": [put(1, 0, 1), get(7, 2, 3)],
    "reads go back in time": [put(1, 0, 10), get(1, 1, 2), get(None, 3, 4)],
    "read of a write that has not begun": [get(1, 0, 1), put(1, 2, 3)],
    "an unanswered write takes effect twice": [put(1, 0), put(2, 1, 2), get(1, 3, 4), put(3, 5, 6), get(1, 7, 8)],
    "an unanswered write takes effect before it began": [get(1, 0, 1), put(1, 2)],
    "two win the same compare and set": [put(1, 0, 1), cas(1, 2, True, 2, 9), cas(1, 3, True, 2, 9)],
    "two readers disagree on the order": [
        put(1, 0, 10), put(2, 0, 10), get(1, 11, 12), get(2, 13, 14),
    ],
    "one bad key among good ones": [put(1, 0, 1, "a"), get(1, 2, 3, "a"), get(1, 2, 3, "b")],
}  # fmt: skip


@pytest.mark.parametrize("name", GOOD)
def test_a_linearizable_history_is_accepted(name: str) -> None:
    assert violation(GOOD[name]) is None


@pytest.mark.parametrize("name", BAD)
def test_a_history_that_is_not_linearizable_is_reported(name: str) -> None:
    found = violation(BAD[name])
    assert found is not None
    assert "is not linearizable" in found


def by_definition(history: list[Operation]) -> bool:
    """Every order of every subset with all answered calls: right by inspection, and slow."""
    answered = [one for one in history if not one.is_pending]
    open_calls = [one for one in history if one.is_pending]
    for count in range(len(open_calls) + 1):
        for extra in itertools.combinations(open_calls, count):
            for order in itertools.permutations([*answered, *extra]):
                value: object = None
                for position, operation in enumerate(order):
                    fits, value = operation.apply(value)
                    if not fits and not operation.is_pending:
                        break
                    if any(later.returned < operation.called for later in order[position + 1 :]):
                        break
                else:
                    return True
    return False


def test_agrees_with_the_definition_on_random_histories() -> None:
    rng = Random(1)
    verdicts = {True: 0, False: 0}
    for _ in range(600):
        history = []
        for number in range(rng.randint(1, 5)):
            called = float(rng.randint(0, 8))
            returned = called + rng.randint(1, 5) if rng.random() < 0.75 else math.inf
            kind = rng.choice(("get", "get", "put", "cas"))
            seen = rng.choice((None, 0, 1, 2))
            if kind == "get":
                history.append(get(seen, called, returned))
            elif kind == "put":
                history.append(put(number, called, returned))
            else:
                history.append(cas(seen, number, rng.random() < 0.5, called, returned))
        is_good = by_definition(history)
        verdicts[is_good] += 1
        assert (violation(history) is None) == is_good, history
    assert min(verdicts.values()) > 100


def test_a_long_history_with_a_hundred_indeterminate_writes_is_decided() -> None:
    rng = Random(2)
    history, value, now = [], None, 0.0
    for number in range(3000):
        now += 1.0
        if number % 30 == 0:
            history.append(put(-number - 1, now))  # lost
        elif rng.random() < 0.5:
            value = number
            history.append(put(value, now - rng.random() * 3, now + rng.random() * 0.4))
        else:
            history.append(get(value, now - rng.random() * 0.4, now + rng.random() * 0.4))
    assert violation(history) is None
    history.append(get(1, now + 10, now + 11))
    assert violation(history) is not None
