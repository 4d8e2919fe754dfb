"""Strict comparison of values, used to detect writes that change nothing."""

import msgspec

# Sorted map keys, and one encoding per type: True, 1 and 1.0 are equal in Python but not the same configuration, and
# a NaN, which is not equal to itself, must not make every rewrite of its entry a change.
_CANONICAL = msgspec.msgpack.Encoder(order="deterministic")


def canonical(value: object) -> bytes:
    """Encode a value so that equal values give equal bytes, regardless of the order of map keys."""
    return _CANONICAL.encode(value)


def strictly_equal(one: object, other: object) -> bool:
    """Return whether two values are strictly equal. Unlike with `==`, 1, 1.0 and True all differ."""
    return _CANONICAL.encode(one) == _CANONICAL.encode(other)
