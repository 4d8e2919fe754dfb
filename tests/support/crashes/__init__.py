"""The check that no process of Mesh crashed, restarted or logged a traceback, unless the test asked for it.

Each harness registers its sources of evidence with `watch`. `plugin` reads what is new in them after each test, and a
runner without pytest calls `require_none`. A test announces a deliberate crash with `expect` or `allow`.
"""

import math
import re
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Protocol

import msgspec

SHOWN_MAX = 10

# A crash of the previous release fails a test too, because today's code may have caused it. Only these faults of its
# own are excused. Each has the release's commit, which is in its image's tag and its sources' path, and the error.
RELEASED_FAULTS: tuple[tuple[str, str], ...] = ()


class Crash(msgspec.Struct, frozen=True, kw_only=True):
    """A traceback, an exit or a restart."""

    source: str  # a log's path, `HOST UNIT`, or `NAMESPACE/POD/CONTAINER (IMAGE)`
    text: str
    last_lines: str = ""  # of the log before an exit; `expect` and `allow` do not search them

    def __str__(self) -> str:
        return f"{self.source}: {self.text}" + (f"\nIts log ends with:\n{self.last_lines}" if self.last_lines else "")


class Source(Protocol):
    """Evidence of crashes."""

    @property
    def is_active(self) -> bool:
        """False if the source need not be read after the current test."""

    def read(self) -> Iterable[Crash]:
        """Return the crashes since the previous call."""


class _Declaration(msgspec.Struct, kw_only=True):  # mutable: it counts its matches
    pattern: str
    source: str
    count_max: float
    is_required: bool
    count: int = 0

    def take(self, crash: Crash) -> bool:
        is_match = self.source in crash.source and re.search(self.pattern, crash.text) is not None
        if is_taken := is_match and self.count < self.count_max:
            self.count += 1
        return is_taken


_lock = threading.RLock()  # tests start and stop processes in threads
_sources: dict[int, Source] = {}
_unexpected: list[Crash] = []
_declarations: list[_Declaration] = []


def watch(source: Source) -> None:
    """Read a source after each test, for as long as it is active."""
    with _lock:
        _sources[id(source)] = source


def gather(source: Source) -> None:
    """Read a source now, because its evidence is about to vanish. The next check reports the result."""
    with _lock:
        _unexpected.extend(crash for crash in source.read() if not _is_excused(crash))


@contextmanager
def watching(source: Source) -> Iterator[None]:
    """Watch a source that exists only during the block."""
    watch(source)
    try:
        yield
    finally:
        with _lock:
            _sources.pop(id(source), None)
        gather(source)


def allow(pattern: str, *, source: str = "", count_max: float = math.inf) -> None:
    """Excuse the current test's later crashes whose text matches `pattern`, and whose source contains `source`."""
    _declare(_Declaration(pattern=pattern, source=source, count_max=count_max, is_required=False))


def expect(pattern: str, *, source: str = "", count_max: float = math.inf) -> None:
    """Do the same as `allow`, and also fail the test if no such crash occurs."""
    _declare(_Declaration(pattern=pattern, source=source, count_max=count_max, is_required=True))


def _declare(declaration: _Declaration) -> None:
    with _lock:
        _gather_all()  # or the kills of a teardown would excuse an earlier crash
        _declarations.append(declaration)


def _gather_all() -> None:
    for source in list(_sources.values()):
        gather(source)


def _is_excused(crash: Crash) -> bool:
    whole = str(crash)
    is_released_fault = any(commit in whole and error in whole for commit, error in RELEASED_FAULTS)
    return is_released_fault or any(declaration.take(crash) for declaration in _declarations)


def check(*, ends_test: bool) -> str:
    """Describe the undeclared crashes since the previous check, or return "". Declarations end with their test."""
    with _lock:
        inactive = [key for key, source in _sources.items() if ends_test and not source.is_active]
        _gather_all()
        problems = [f"Unexpected crash in {crash}" for crash in _unexpected]
        _unexpected.clear()
        if ends_test:
            missed = [declared for declared in _declarations if declared.is_required and not declared.count]
            problems += [f"No crash matched the expected {declared.pattern!r}" for declared in missed]
            _declarations.clear()
        for key in inactive:
            del _sources[key]
    more = [f"and {len(problems) - SHOWN_MAX} more"] if len(problems) > SHOWN_MAX else []
    return "\n\n".join(problems[:SHOWN_MAX] + more)


def require_none() -> None:
    """End a round of a runner like a test. Raises AssertionError after an undeclared crash."""
    if problems := check(ends_test=True):
        raise AssertionError(problems)
