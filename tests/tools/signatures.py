"""Prints the parameters of all public functions, classes and methods of the sources in the current folder, as JSON."""

import ast
import inspect
import json
import pkgutil
from collections.abc import Iterator
from pathlib import Path

_FUNCTIONS = ast.FunctionDef | ast.AsyncFunctionDef


def parameters(name: str) -> list[tuple[str, int, bool]]:
    """Return the name and kind of each named parameter of `module:attribute`, and whether it is required."""
    found = pkgutil.resolve_name(name)
    try:
        listed = inspect.signature(getattr(found, "callback", found)).parameters.values()  # Click wraps commands
    except (TypeError, ValueError):  # a property, or a class without a signature
        return []
    named = (one for one in listed if one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD))
    return [(one.name, one.kind, one.default is one.empty) for one in named]


def _public(body: list[ast.stmt]) -> Iterator[str]:
    for node in body:
        if isinstance(node, _FUNCTIONS | ast.ClassDef) and not node.name.startswith("_"):
            yield node.name
            if isinstance(node, ast.ClassDef):
                yield from (f"{node.name}.{name}" for name in _public(node.body))


def _names() -> Iterator[str]:
    for path in (*Path("mesh").rglob("*.py"), *Path("agent").rglob("*.py")):
        module = ".".join(path.with_suffix("").parts).removesuffix(".__init__")
        yield from (f"{module}:{name}" for name in _public(ast.parse(path.read_text()).body))


if __name__ == "__main__":
    print(json.dumps({name: parameters(name) for name in _names()}))
