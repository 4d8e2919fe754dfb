"""Freed memory goes back to the system."""

import ctypes
import platform

import pytest

from agent.dataplane.memory import GROWTH_BYTES, FreedMemory, resident_bytes

PIECE_BYTES = 100_000  # below what malloc maps on its own


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc keeps what is freed")
def test_memory_is_released_after_a_flood_even_if_an_earlier_attempt_freed_none():
    ctypes.PyDLL(None).malloc_trim(0)  # what earlier tests have freed would be used again
    freed = FreedMemory()
    before = resident_bytes()
    flood = [b"x" * PIECE_BYTES for _ in range(5 * GROWTH_BYTES // PIECE_BYTES)]
    for _ in range(3):
        freed.give_back()
    assert resident_bytes() > before + 4 * GROWTH_BYTES
    kept = flood[::50]  # in between, as connections that stay are
    flood.clear()
    for _ in range(8):
        freed.give_back()
    assert resident_bytes() < before + GROWTH_BYTES
    assert len(kept) > 1
