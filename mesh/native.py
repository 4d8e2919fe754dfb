"""The choice between a Python function and its C version in `_native.c`.

pip builds the C module if the host has a C compiler. Without it, the Python functions run. They are also the
reference: tests/mesh/test_native.py compares both versions on generated input, under ASan and UBSan. Change both
together, and add a C function only where a profile of `make bench ARGS=realistic` shows a gain of 2 %.
"""

from collections.abc import Callable
from importlib import import_module
from importlib.util import find_spec
from typing import Any, cast

_NAME = "mesh._native"
_MODULE = import_module(_NAME) if find_spec(_NAME) else None


def c_function(name: str) -> Callable[..., Any] | None:
    """Return the C function with this name, or None if the C module is not installed."""
    return None if _MODULE is None else cast("Callable[..., Any]", getattr(_MODULE, name))


def native[FunctionT: Callable[..., object]](name: str, reference: FunctionT) -> FunctionT:
    """Return the C function with this name, or `reference` if the C module is not installed."""
    return cast("FunctionT", c_function(name) or reference)
