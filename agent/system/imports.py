"""Ways to reduce the CPU time of imports when a process starts."""

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, cast

# The packages whose imports may be deferred. Other libraries may rely on an import's side effects, or on its failure.
_DEFERRING: Final = sys.stdlib_module_names | {"agent", "certifi", "click", "h11", "httpx", "mesh", "msgspec", "rich"}
_YOUNG_OBJECTS_MAX: Final = 200_000  # more than the imports of any command create


def import_on_first_use() -> None:
    """Treat further module-level imports as `lazy`, until the process exits.

    This suits only a short command. A process that outlives an upgrade or drops its privileges might not find a module.
    """
    sys.set_lazy_imports_filter(lambda importer, *_: str(importer).partition(".")[0] in _DEFERRING)
    sys.set_lazy_imports("all")
    gc.set_threshold(_YOUNG_OBJECTS_MAX)  # `gc_paused` cannot cover imports that happen at any time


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
