"""Writes the bytecode of every module below a folder: `python -X no_debug_ranges bytecode.py FOLDER`.

The agent cannot write bytecode, and files lose their dates in a package, so it is never checked against the sources.
It has no docstrings of modules and functions, which every process would keep in memory. `python -OO` would also remove
assertions, and the docstrings of classes, which describe the API's schemas.

Functions also lose their annotations. Python would compile those of each function into a further function, and a pod
would keep 15,000 of them. Classes keep theirs, which declare their fields.

The standard library's bytecode replaces its sources, which would only add their lines to tracebacks.
"""

import ast
import importlib.util
import marshal
import sys
from pathlib import Path

WITH_DOCSTRINGS = "/agent/cli/"  # they are the help of its commands
# The packages of resident processes. None of them acts on a function's annotations, as `singledispatch` would.
WITHOUT_ANNOTATIONS = {"agent", "click", "cryptography", "h11", "httpcore", "httpx", "mesh", "trio"}
_UNCHECKED_HASH = (1).to_bytes(4, "little")  # PEP 552


def _empty_docstrings(node: ast.Module | ast.stmt) -> None:
    if isinstance(node, ast.Module | ast.FunctionDef | ast.AsyncFunctionDef) and ast.get_docstring(node, clean=False):
        node.body[0].value.value = ""
    for statement in getattr(node, "body", ()):
        _empty_docstrings(statement)


def _remove_function_annotations(module: ast.Module) -> None:
    for node in ast.walk(module):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            node.returns = None
        elif isinstance(node, ast.arg):
            node.annotation = None


def bytecode(source: bytes, name: str) -> bytes:
    """Return the content of the `.pyc` file of the module whose path is `name`."""
    module = ast.parse(source, name)
    if WITH_DOCSTRINGS not in name:
        _empty_docstrings(module)
    if name.partition("/site-packages/")[2].partition("/")[0] in WITHOUT_ANNOTATIONS:
        _remove_function_annotations(module)
    code = compile(module, name, "exec", dont_inherit=True)
    return importlib.util.MAGIC_NUMBER + _UNCHECKED_HASH + importlib.util.source_hash(source) + marshal.dumps(code)


def main(folder: Path) -> None:
    for path in sorted(folder.rglob("*.py")):
        name = f"/{path.relative_to(folder.parent)}"
        is_standard = "/site-packages/" not in name
        cached = path.with_suffix(".pyc") if is_standard else Path(importlib.util.cache_from_source(str(path)))
        cached.parent.mkdir(exist_ok=True)
        cached.write_bytes(bytecode(path.read_bytes(), name))
        if is_standard:
            path.unlink()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
