"""Garbage collector tuning that keeps pauses short.

A full collection scans every object. With 10,000 blocking queries it takes 0.36 s, and it recurs whenever the heap
grows by a quarter. Reference counting frees nearly all objects anyway, so objects that survive one full collection are
frozen and skipped by later ones. A rare scan of the frozen objects does not grow with the state either, because its
numerous rows cannot form cycles and are declared with `gc=False`.

A cycle that outlives one collection, such as an exception and its frames, stays until that scan. Growth is therefore
measured in allocated blocks. Resident memory does not shrink after a scan, so each scan would raise the next threshold.

Python triggers a collection on the net growth in objects. If new objects replace old ones, as with thousands of
sleeping tasks, 100,000 of them can accumulate first. `Idle` collects earlier, while the event loop has no work.

Workers freeze nothing after startup. Their listeners, targets and TLS contexts are long-lived cycles that come and go,
and a scan of frozen objects would also copy the pages that they share. `GrowthCollector` runs their full collections.
"""

import gc
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count

import trio

THOROUGH_EVERY = 400  # one in this many full collections may scan frozen objects, to find old cycles
THOROUGH_GROWTH = 1.25  # but only if memory has grown by this factor since the last such scan
SPARING_GROWTH = 16.0  # the same while a long pause must be avoided; only a serious leak reaches it
SMALL_BLOCKS = 750_000  # an idle agent has 400,000, and scans them in 0.1 s
GROWTH_BLOCKS_MIN = 2000  # a few sidecars; less is not worth a collection
SMALL_GROWTH = 1.05  # the factor for a smaller process, whose pause is harmless
# With Python's defaults (700, 10, 10), a full collection scans up to 100,000 new objects, which takes 0.2 s on a busy
# host. Lower thresholds split the same work into shorter pauses.
_THRESHOLDS = 700, 5, 3
_NEVER = 2**31 - 1

LOOK_S = 0.5  # interval of idle collections; with 2,000 services each scans about 5,000 objects in 4 ms


_avoiding_pauses: list[Callable[[], bool]] = []  # the collector belongs to the process, and so does this


@contextmanager
def postpone_full_collections(is_critical: Callable[[], bool]) -> Iterator[None]:
    """While the context is open, postpone scans of frozen objects whenever `is_critical` returns True.

    With thousands of connections, such a scan takes long enough to cost a Raft leader its quorum.
    """
    _avoiding_pauses.append(is_critical)
    try:
        yield
    finally:
        _avoiding_pauses.remove(is_critical)


@contextmanager
def shorten_gc_pauses(memory: Callable[[], int] = sys.getallocatedblocks, *, offset: int = 0) -> Iterator[None]:
    """Shorten garbage collection pauses while the context is open.

    Objects that survive a full collection are frozen (`gc.freeze`), so that later collections skip them. Occasionally
    they are all scanned again, if the number of blocks that `memory()` reports has grown. `offset` shifts the schedule
    of those scans, so that servers which start together do not all pause together.
    """
    looks = count(1 + offset)
    known = 0  # the blocks after the last scan, or at the first check, when the process has started up
    is_scanning = False

    def set_survivors_aside(phase: str, info: dict[str, int]) -> None:
        nonlocal known, is_scanning
        if phase != "stop" or info["generation"] != 2:
            return
        if is_scanning:
            known, is_scanning = memory(), False
        if next(looks) % THOROUGH_EVERY == 0:
            blocks = memory()
            known = known or blocks
            is_scanning = blocks >= known * _growth(blocks)
        if is_scanning:
            gc.unfreeze()
        else:
            gc.freeze()

    former = gc.get_threshold()
    gc.set_threshold(*_THRESHOLDS)
    gc.freeze()
    gc.callbacks.append(set_survivors_aside)
    try:
        yield
    finally:
        gc.callbacks.remove(set_survivors_aside)
        gc.set_threshold(*former)
        gc.unfreeze()


def _growth(blocks: int) -> float:
    if blocks < SMALL_BLOCKS:
        return SMALL_GROWTH
    # Any thread may trigger a collection, but the callbacks read the event loop's state.
    may_ask = threading.current_thread() is threading.main_thread()
    is_sparing = any(not may_ask or is_critical() for is_critical in _avoiding_pauses)
    return SPARING_GROWTH if is_sparing else THOROUGH_GROWTH


@contextmanager
def postpone_old_objects() -> Iterator[None]:
    """While the context is open, leave the objects that survive two collections to a `GrowthCollector`."""
    former = gc.get_threshold()
    gc.set_threshold(*_THRESHOLDS[:2], _NEVER)
    try:
        yield
    finally:
        gc.set_threshold(*former)


class GrowthCollector:
    """A schedule of full collections that limits garbage to a quarter of the live memory, whatever its age.

    Only the blocks allocated since startup count, because a collection scans only those objects. A small process
    therefore collects often and briefly, and a large one rarely.
    """

    def __init__(self, memory: Callable[[], int] = sys.getallocatedblocks) -> None:
        self._memory = memory
        self._at_startup = memory()
        self._live = 0  # the further blocks after the last collection

    def collect_if_grown(self) -> None:
        """Run a full collection if memory has grown enough since the last one. Call this periodically."""
        if self._memory() - self._at_startup > max(self._live * THOROUGH_GROWTH, self._live + GROWTH_BLOCKS_MIN):
            gc.collect()
            self._live = self._memory() - self._at_startup


class Idle(trio.abc.Instrument):
    """A Trio instrument that collects garbage when the event loop is idle."""

    def __init__(self) -> None:
        self._next_at = 0.0

    def before_io_wait(self, timeout: float) -> None:
        """Collect garbage if the event loop is about to sleep, at most twice per second."""
        if timeout > 0 and time.monotonic() >= self._next_at:
            gc.collect()
            self._next_at = time.monotonic() + LOOK_S
