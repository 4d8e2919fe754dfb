"""Context managers that reduce the CPU time of imports when a process starts."""

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import cast


@contextmanager
def gc_paused() -> Iterator[None]:
    """Pause the garbage collector, and then exempt all existing objects from later collections.

    Imports create many objects that live until exit, and almost no garbage.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        if was_enabled:
            gc.enable()


@contextmanager
def hidden_modules(*names: str) -> Iterator[None]:
    """Make imports of these modules raise ImportError, unless they are imported already.

    A library that imports an optional dependency in this context goes without it until the process exits.
    """
    modules = cast(dict[str, object], sys.modules)
    hidden = [name for name in names if name not in modules]
    modules.update(dict.fromkeys(hidden))  # None is the import system's marker for a missing module
    try:
        yield
    finally:
        for name in hidden:
            del modules[name]
