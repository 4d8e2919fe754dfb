"""Deltas rebuild any result, and damaged ones are rejected."""

import random

import pytest
from msgspec.structs import replace

from mesh.errors import LimitExceeded, ProtocolError
from mesh.model.slices import run_to_end
from mesh.subscriptions import deltas
from mesh.subscriptions.deltas import apply_delta, delta_of, snapshot_of, version_of
from mesh.subscriptions.messages import INSERT
from mesh.wire import Codec

NAMES, TAGS, ONE = Codec(tuple[str, ...]), Codec(dict[str, tuple[str, ...]]), Codec(str | None)


def whole(row: object) -> object:
    return row


def names(rng: random.Random) -> tuple[str, ...]:
    return tuple(str(rng.randrange(12)) for _ in range(rng.randrange(10)))


@pytest.mark.parametrize(
    ("make", "codec"),
    [
        (names, NAMES),
        (lambda rng: {name: names(rng)[:1] for name in names(rng)}, TAGS),
        (lambda rng: rng.choice((None, "a", "b")), ONE),
    ],
)
def test_a_chain_of_deltas_rebuilds_each_result_in_its_order(make, codec):
    rng = random.Random(1)
    version = run_to_end(version_of(make(rng), None, whole))
    value = apply_delta(run_to_end(snapshot_of(version, whole)), None, b"", codec)
    for _ in range(500):
        former, version = version, run_to_end(version_of(make(rng), version, whole))
        value = apply_delta(run_to_end(delta_of(former, version, whole)), value, former.digest, codec)
        assert repr(value) == repr(version.value)
        assert version.digest == run_to_end(version_of(value, None, whole)).digest


def test_one_changed_row_is_sent_alone_and_only_it_is_encoded():
    encoded = []
    rows = tuple(f"row {number}" for number in range(10_000))
    former = run_to_end(version_of(rows, None, whole))
    version = run_to_end(version_of((*rows[:5], "new", *rows[6:]), former, lambda row: encoded.append(row) or row))
    assert encoded == ["new"]
    assert run_to_end(delta_of(former, version, whole)).runs == ((0, 5), (INSERT, 1), (6, 9994))


def test_a_damaged_delta_is_rejected_or_gives_a_result_of_the_right_type():
    rng = random.Random(2)
    former = run_to_end(version_of(("a", "b", "c"), None, whole))
    delta = run_to_end(delta_of(former, run_to_end(version_of(("a", "d", "c"), former, whole)), whole))
    with pytest.raises(ProtocolError, match="does not follow"):
        apply_delta(delta, former.value, b"another", NAMES)
    rejected = 0
    for _ in range(1000):
        rows = bytearray(delta.rows)
        rows[rng.randrange(len(rows))] ^= rng.choice((0, 0, rng.randrange(256)))
        runs = tuple((rng.randrange(-3, 5), rng.randrange(-2, 4)) for _ in range(rng.randrange(3)))
        try:
            value = apply_delta(replace(delta, runs=runs, rows=bytes(rows)), former.value, former.digest, NAMES)
        except ProtocolError:
            rejected += 1
        else:
            assert len(value) == sum(count for _, count in runs)
    assert 0 < rejected < 1000


@pytest.mark.parametrize(("limit", "value"), [("ROWS_MAX", 3), ("RESULT_BYTES_MAX", 7)])
def test_a_result_above_a_limit_is_rejected(monkeypatch, limit, value):
    monkeypatch.setattr(deltas, limit, value)
    assert run_to_end(version_of(("a", "b", "c"), None, whole))
    with pytest.raises(LimitExceeded):
        run_to_end(version_of(("a", "b", "c", "d"), None, whole))
