"""A sorted set of strings with efficient prefix scans."""

import sys
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import filterfalse

# A full bucket is split in half, and an insert is one memmove within a bucket. Sizes from 500 to 4000 performed alike.
BUCKET_KEYS_MAX = 2000


class SortedKeys:
    """A set of strings sorted by code point.

    The strings are stored in sorted lists of bounded size (buckets), so an insert or removal shifts only one short
    list. Each bucket also records the highest Raft index of its keys, so that `highest` need not visit every key.
    """

    def __init__(self, keys: Iterable[str] = (), index_of: Callable[[str], int] = lambda _: 0) -> None:
        """Create the set. `index_of` returns the Raft index of a key's last change, for every key in the set."""
        given = list(keys)
        # Sorting a million keys at once would block other threads for a second or more. Instead, partition the keys by
        # a sample and sort each range separately.
        bounds = sorted(set(given[:: BUCKET_KEYS_MAX // 2]))
        ranges: list[list[str]] = [[] for _ in range(len(bounds) + 1)]
        for key in given:
            ranges[bisect_right(bounds, key)].append(key)
        self._buckets: list[list[str]] = []
        half = BUCKET_KEYS_MAX // 2
        for one in ranges:
            ordered = sorted(set(one))
            self._buckets.extend(ordered[at : at + half] for at in range(0, len(ordered), half))
        self._firsts = [bucket[0] for bucket in self._buckets]
        self._index_of = index_of
        self._highest = [max(map(index_of, bucket)) for bucket in self._buckets]  # 0: to be computed when needed

    def copy(self, index_of: Callable[[str], int]) -> SortedKeys:
        """Return an independent set with the same keys. `index_of` must return the same indexes."""
        other = SortedKeys((), index_of)
        other._buckets = [bucket.copy() for bucket in self._buckets]
        other._firsts, other._highest = self._firsts.copy(), self._highest.copy()
        return other

    def excerpt(self, prefix: str) -> SortedKeys:
        """Return an independent set of the keys that start with the prefix, without their Raft indexes."""
        other = SortedKeys()
        other._buckets = [self._buckets[at][start:end] for at, start, end in self._spans(prefix)]
        other._firsts, other._highest = [bucket[0] for bucket in other._buckets], [0] * len(other._buckets)
        return other

    def _bucket_at(self, key: str) -> int:
        """Return the position of the last bucket that starts at or before `key`, or else of the first bucket."""
        return (bisect_right(self._firsts, key) or 1) - 1

    def add(self, key: str, index: int = 0) -> None:
        """Insert a key that is not in the set yet. `index` is its Raft index, which must be the newest."""
        if not self._buckets:
            self._buckets, self._firsts, self._highest = [[key]], [key], [index]
            return
        at = self._bucket_at(key)
        bucket = self._buckets[at]
        insort(bucket, key)
        self._firsts[at], self._highest[at] = bucket[0], index
        if len(bucket) > BUCKET_KEYS_MAX:
            self._split(at)

    def add_all(self, keys: Sequence[str], index: int) -> None:
        """Insert a few hundred sorted keys that are not in the set yet. `index` must be the newest Raft index."""
        if keys and not self._buckets:
            self._buckets, self._firsts, self._highest = [[]], [keys[0]], [index]
        for at, part in self._by_bucket(keys):
            bucket = self._buckets[at]
            bucket += part
            bucket.sort()
            self._firsts[at], self._highest[at] = bucket[0], index
            if len(bucket) > BUCKET_KEYS_MAX:
                self._split(at)

    def touch(self, key: str, index: int) -> None:
        """Record that a key of the set has changed at `index`, which must be the newest Raft index."""
        self._highest[self._bucket_at(key)] = index

    def _split(self, at: int) -> None:
        bucket = self._buckets[at]
        halves = bucket[: len(bucket) // 2], bucket[len(bucket) // 2 :]
        self._buckets[at : at + 1] = halves
        self._firsts[at : at + 1] = [half[0] for half in halves]
        self._highest[at : at + 1] = [max(map(self._index_of, half)) for half in halves]

    def remove(self, key: str) -> None:
        """Remove a key. The caller must ensure that the key is in the set, and that `index_of` still knows it."""
        at = self._bucket_at(key)
        bucket = self._buckets[at]
        position = bisect_left(bucket, key)
        assert bucket[position] == key, f"{key!r} is not among the sorted keys"
        del bucket[position]
        if self._index_of(key) == self._highest[at]:
            self._highest[at] = 0
        self._shrunk(at)

    def remove_all(self, keys: Sequence[str]) -> None:
        """Remove sorted keys, all of which must be in the set."""
        for at, part in self._by_bucket(keys):
            self._buckets[at] = list(filterfalse(set(part).__contains__, self._buckets[at]))
            self._highest[at] = 0
            self._shrunk(at)

    def _shrunk(self, at: int) -> None:
        if self._buckets[at]:
            self._firsts[at] = self._buckets[at][0]
        else:
            del self._buckets[at], self._firsts[at], self._highest[at]

    def _by_bucket(self, keys: Sequence[str]) -> Iterator[tuple[int, Sequence[str]]]:
        """Group sorted keys by the position of their bucket, last first, so that buckets may be split or removed."""
        end = len(keys)
        while end:
            at = self._bucket_at(keys[end - 1])
            start = bisect_left(keys, self._firsts[at], 0, end) if at else 0
            yield at, keys[start:end]
            end = start

    def _spans(self, prefix: str) -> Iterator[tuple[int, int, int]]:
        """Yield the position of each bucket that has keys with the prefix, and the start and end of those keys."""
        if not self._buckets:
            return
        after = _after(prefix)
        first, last = self._bucket_at(prefix), len(self._buckets) - 1 if after is None else self._bucket_at(after)
        for at in range(first, last + 1):
            bucket = self._buckets[at]
            start = bisect_left(bucket, prefix) if at == first else 0
            end = bisect_left(bucket, after) if at == last and after is not None else len(bucket)
            if start < end:
                yield at, start, end

    def with_prefix(self, prefix: str) -> Iterator[str]:
        """Yield the keys that start with the prefix, in order. The set must not change during the iteration."""
        for at, start, end in self._spans(prefix):
            yield from self._buckets[at][start:end]

    def count(self, prefix: str) -> int:
        """Return the number of keys that start with the prefix."""
        return sum(end - start for _, start, end in self._spans(prefix))

    def highest(self, prefix: str) -> int:
        """Return the highest Raft index of the keys that start with the prefix, or 0 if there are none."""
        highest = 0
        for at, start, end in self._spans(prefix):
            bucket = self._buckets[at]
            if end - start < len(bucket):
                highest = max(highest, *map(self._index_of, bucket[start:end]))
            else:
                self._highest[at] = self._highest[at] or max(map(self._index_of, bucket))
                highest = max(highest, self._highest[at])
        return highest

    def names(self, prefix: str, separator: str) -> Iterator[str]:
        """Yield the keys with the prefix, each cut after the first separator that follows it, without duplicates.

        The keys in a folder are skipped, not visited. The set must not change during the iteration.
        """
        at, position = self._locate(prefix)
        while at < len(self._buckets):
            bucket = self._buckets[at]
            if position == len(bucket):
                at, position = at + 1, 0
                continue
            key = bucket[position]
            if not key.startswith(prefix):
                return
            end = key.find(separator, len(prefix))
            if end < 0:
                yield key
                position += 1
                continue
            folder = key[: end + len(separator)]
            yield folder
            after = _after(folder)
            if after is None:
                return
            at, position = self._locate(after)

    def _locate(self, key: str) -> tuple[int, int]:
        """Return the bucket in which `key` belongs, and its position there."""
        at = self._bucket_at(key)
        return at, bisect_left(self._buckets[at], key) if self._buckets else 0

    def shared_start(self, text: str) -> str:
        """Return the longest prefix of `text` that is also a prefix of some key."""
        if not self._buckets:
            return ""
        at = self._bucket_at(text)
        bucket = self._buckets[at]
        position = bisect_left(bucket, text)
        neighbours = [*bucket[max(position - 1, 0) : position + 1], *self._firsts[at + 1 : at + 2]]
        return text[: max(_shared_length(text, key) for key in neighbours)]

    def __iter__(self) -> Iterator[str]:
        for bucket in self._buckets:
            yield from bucket

    def __len__(self) -> int:
        return sum(map(len, self._buckets))


def _shared_length(one: str, other: str) -> int:
    """Return the length of the common prefix of two strings."""
    pairs = enumerate(zip(one, other, strict=False))
    return next((at for at, (left, right) in pairs if left != right), min(len(one), len(other)))


def _after(prefix: str) -> str | None:
    """Return the first string after all strings that start with the prefix, or None if there is none."""
    stem = prefix.rstrip(chr(sys.maxunicode))
    return stem[:-1] + chr(ord(stem[-1]) + 1) if stem else None
