import gc
import threading
import weakref

import pytest

from agent.system.garbage import (
    SMALL_BLOCKS,
    THOROUGH_EVERY,
    THOROUGH_GROWTH,
    GrowthCollector,
    postpone_full_collections,
    postpone_old_objects,
    shorten_gc_pauses,
)
from mesh.model.catalog import Node, Proxy, Service, Upstream
from mesh.model.check import Check

pytestmark = pytest.mark.slow


class Knot:
    """An object that refers to itself, so that only the garbage collector frees it."""

    def __init__(self) -> None:
        self.itself = self


def test_young_garbage_is_collected_immediately_and_old_garbage_when_memory_grows():
    memory = SMALL_BLOCKS
    with shorten_gc_pauses(lambda: memory):
        old = Knot()
        gc.collect()
        of_new, of_old = weakref.ref(Knot()), weakref.ref(old)
        del old
        gc.collect()
        assert of_new() is None
        for _ in range(THOROUGH_EVERY + 1):
            gc.collect()
        assert of_old() is not None  # it had outlived a collection, and as yet it does no harm
        memory = int(memory * THOROUGH_GROWTH)
        for _ in range(THOROUGH_EVERY + 1):
            gc.collect()
        assert of_old() is None
    assert gc.get_freeze_count() == 0


def test_a_leader_postpones_the_scan_of_old_objects():
    memory, is_leader = SMALL_BLOCKS, True
    with shorten_gc_pauses(lambda: memory), postpone_full_collections(lambda: is_leader):
        old = Knot()
        for _ in range(THOROUGH_EVERY):
            gc.collect()
        of_old, memory = weakref.ref(old), 4 * memory
        del old
        for _ in range(THOROUGH_EVERY + 1):
            gc.collect()
        assert of_old() is not None
        is_leader = False
        for _ in range(THOROUGH_EVERY + 1):
            gc.collect()
        assert of_old() is None


def test_a_collection_in_another_thread_does_not_read_the_event_loops_state():
    callers = set()

    def collect():
        for _ in range(THOROUGH_EVERY):
            gc.collect()

    with shorten_gc_pauses(lambda: SMALL_BLOCKS), postpone_full_collections(lambda: callers.add(threading.get_ident())):
        (thread := threading.Thread(target=collect)).start()
        thread.join()
        collect()
    assert callers == {threading.get_ident()}


def test_old_garbage_in_a_small_leader_stays_bounded():
    knots, counts = weakref.WeakSet(), []
    with shorten_gc_pauses(lambda: 10_000 + len(knots)), postpone_full_collections(lambda: True):
        for _ in range(20 * THOROUGH_EVERY):
            knots.add(held := Knot())
            gc.collect()
            counts.append(len(knots))
    assert held in knots
    assert max(counts) <= 3 * THOROUGH_EVERY + 1


def test_a_worker_collects_garbage_of_any_age_once_its_own_memory_has_grown_by_a_quarter():
    memory = 300_000
    collector = GrowthCollector(lambda: memory)
    with postpone_old_objects():
        old, memory = Knot(), 400_000
        collector.collect_if_grown()
        of_old, memory = weakref.ref(old), 425_000
        del old
        collector.collect_if_grown()
        assert of_old() is not None
        memory += 1
        collector.collect_if_grown()
        assert of_old() is None


def test_catalog_rows_add_nothing_to_a_scan():
    proxy = Proxy("web", upstreams=(Upstream(destination_name="api", config={}),), config={})
    rows = Node("n", "10.0.0.1", meta={}), Service("web", "web", proxy=proxy), Check("n", "c", "c", service_tags=("a",))
    assert not any(map(gc.is_tracked, (*rows, proxy, *proxy.upstreams)))
