"""Fingerprints of test functions, with which `released_tests` runs a test that several releases share only once.

A fingerprint covers the code of a test, and of every helper, constant and fixture that it reaches. It omits comments,
docstrings, annotations of functions, and the names and places of helpers. An imported name of Mesh counts as the object
that it gives today, so computing a fingerprint also proves that the import still works. A test that reads files beside
it has no fingerprint.
"""

import ast
import hashlib
import importlib
import inspect
import tomllib
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path

_FUNCTIONS = ast.FunctionDef | ast.AsyncFunctionDef
_OPAQUE = {"__file__", "__name__", "globals", "eval", "exec", "import_module", "getfixturevalue"}
_TIERS = {"pytest.mark.slow", "pytest.mark.extended"}  # they only choose the job that runs a test
_ALWAYS = ""  # the name of a module's statements that affect all its tests

Reference = tuple[Path, str]  # a top-level name in a file of tests or helpers


class _Opaque(Exception):
    """The code depends on something that a fingerprint cannot cover."""


class Checkout:
    """The tests of one checkout."""

    def __init__(self, root: Path) -> None:
        options = tomllib.loads((root / "pyproject.toml").read_text())["tool"]["pytest"]["ini_options"]
        self._root = root
        self._search_path = [root, *(root / folder for folder in options.get("pythonpath", ()))]
        self._statements = cache(self._statements)
        self._describe = cache(self._describe)

    def fingerprints(self) -> Iterator[tuple[str, dict[str, str]]]:
        """Yield each file of tests/mesh with the fingerprint of each of its tests, which is "" if it has none."""
        for path in sorted(self._root.glob("tests/mesh/**/test_*.py")):
            folders = (folder for folder in path.parents if folder.is_relative_to(self._root / "tests/mesh"))
            shared = [(file, _ALWAYS) for folder in folders if (file := folder / "conftest.py").exists()]
            names = (name for name in self._statements(path) if name.startswith(("test", "Test")) or name == "*")
            found = {name: self._fingerprint([(path, name), *shared]) for name in names}
            yield path.relative_to(self._root).as_posix(), found

    def _statements(self, path: Path) -> dict[str, list[ast.stmt]]:
        return _statements_by_name(path.read_text())

    def _fingerprint(self, reached: list[Reference]) -> str:
        digest = hashlib.sha256()
        try:
            for reference in reached:  # grows
                code, used = self._describe(*reference)
                reached += (one for one in dict.fromkeys(used) if one not in reached)
                digest.update(repr((code, [reached.index(one) for one in used])).encode())
        except _Opaque:
            return ""
        return digest.hexdigest()

    def _describe(self, path: Path, name: str) -> tuple[str, list[Reference]]:
        """Return the code that defines a name, with a placeholder for each helper, and those helpers in order."""
        names, words, used = self._statements(path), [], []
        if name not in names:
            raise _Opaque

        def use(found: str | Reference) -> None:
            words.append(found if isinstance(found, str) else "helper")
            used.extend(() if isinstance(found, str) else (found,))

        def visit(node: object, local: set[str]) -> None:
            if isinstance(node, list):
                words.append(str(len(node)))
                for item in node:
                    visit(item, local)
            elif not isinstance(node, ast.AST):
                words.append(repr(node))
            elif _is_opaque(node):
                raise _Opaque
            elif isinstance(node, ast.Attribute) and (module := self._helper_module(path, node, local)):
                use(self._resolve(module, node.attr))
            elif isinstance(node, ast.Name | ast.arg):
                word = node.id if isinstance(node, ast.Name) else node.arg
                words.append(f"name {word}" if word in local or word not in names else "global")
                if word in names:
                    use(self._resolve(path, word))
            elif isinstance(node, ast.Import | ast.ImportFrom):
                for alias in node.names:
                    words.append(_bound_name(alias))
                    use(self._import(node, alias))
            else:
                words.append(type(node).__name__)
                visit(_children(node), local)

        for statement in names[name]:
            is_function = isinstance(statement, _FUNCTIONS)
            if not is_function or name == _ALWAYS:  # the name of a class or a fixture has an effect
                words.append(getattr(statement, "name", ""))
            visit(statement, _local_names(statement) if is_function or isinstance(statement, ast.ClassDef) else set())
        if name != _ALWAYS and names[_ALWAYS]:
            used.append((path, _ALWAYS))
        return hashlib.sha256(repr(words).encode()).hexdigest(), used

    def _helper_module(self, path: Path, node: ast.Attribute, local: set[str]) -> Path | None:
        """Return the file of `helpers` if the node reads `helpers.name`, after `from package import helpers`."""
        if not (isinstance(node.value, ast.Name) and isinstance(node.ctx, ast.Load)) or node.value.id in local:
            return None
        match self._statements(path).get(node.value.id):
            case [ast.ImportFrom(module=str(package), names=names)] if package.startswith("tests."):
                module = next(one.name for one in names if _bound_name(one) == node.value.id)
                file = self._root.joinpath(*package.split("."), f"{module}.py")
                return file if file.exists() else None
        return None

    def _resolve(self, path: Path, name: str) -> str | Reference:
        """Follow imports to the definition of a helper, or to the identity of anything else."""
        match self._statements(path).get(name):
            case [ast.Import() | ast.ImportFrom() as statement]:
                return self._import(statement, next(one for one in statement.names if _bound_name(one) == name))
        return path, name

    def _import(self, statement: ast.Import | ast.ImportFrom, alias: ast.alias) -> str | Reference:
        is_from = isinstance(statement, ast.ImportFrom)
        module = statement.module if is_from else alias.name
        if (is_from and statement.level) or alias.name == "*":
            raise _Opaque
        package = module.partition(".")[0]
        if package in ("mesh", "agent"):
            return _identity(module, alias.name if is_from else "")
        for folder in self._search_path:
            if is_from and (file := folder / f"{module.replace('.', '/')}.py").exists():
                return self._resolve(file, alias.name)
            if (folder / f"{package}.py").exists() or any((folder / package).glob("*.py")):
                raise _Opaque  # a whole module of helpers
        return f"{module}:{alias.name}"


@cache
def _identity(module: str, name: str) -> str:
    """Return a text that two imports from Mesh share only if they give the same value."""
    try:
        found = importlib.import_module(module)
        if name:
            found = getattr(found, name) if hasattr(found, name) else importlib.import_module(f"{module}.{name}")
    except Exception:  # the test must run, and report this
        raise _Opaque from None
    _KEPT.append(found)
    return found.__name__ if inspect.ismodule(found) else f"object {id(found)}"


_KEPT: list[object] = []  # keeps each `id` unique


def _is_opaque(node: ast.AST) -> bool:
    match node:
        case ast.Attribute(value=ast.Call(func=ast.Name(id="type")), attr="__name__"):
            return False  # a fingerprint has the names of classes
    return getattr(node, "id", getattr(node, "attr", None)) in _OPAQUE


def _bound_name(alias: ast.alias) -> str:
    return alias.asname or alias.name.partition(".")[0]


@cache
def _statements_by_name(source: str) -> dict[str, list[ast.stmt]]:
    """Return the top-level statements that define each name."""
    found: dict[str, list[ast.stmt]] = defaultdict(list, {_ALWAYS: []})
    for statement in _without_docstring(ast.parse(source).body):
        match statement:
            case ast.Import() | ast.ImportFrom():
                names = [_bound_name(alias) for alias in statement.names]
                names += [_ALWAYS] * ("*" in names)
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                is_fixture = any("fixture" in ast.unparse(one).partition("(")[0] for one in statement.decorator_list)
                names = [statement.name, *[_ALWAYS] * is_fixture]
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                names = [_ALWAYS if name == "pytestmark" else name]
            case ast.Assign(targets=[ast.Tuple(elts=parts)]) if all(isinstance(one, ast.Name) for one in parts):
                names = [one.id for one in parts]
            case _:  # such as `if` or `for`, which can also define names
                inner = (one.name for one in ast.walk(statement) if isinstance(one, _FUNCTIONS | ast.ClassDef))
                names = [_ALWAYS, *inner]
        for name in names:
            found[name].append(statement)
    return dict(found)


def _without_docstring(body: list[ast.stmt]) -> list[ast.stmt]:
    return [one for one in body if not (isinstance(one, ast.Expr) and isinstance(one.value, ast.Constant))]


def _local_names(statement: ast.stmt) -> set[str]:
    nodes = list(ast.walk(statement))
    stored = {one.id for one in nodes if isinstance(one, ast.Name) and isinstance(one.ctx, ast.Store)}
    return stored | {one.arg for one in nodes if isinstance(one, ast.arg)}


def _children(node: ast.AST) -> list[object]:
    """Return the fields of a node that affect a test's result."""
    fields = dict(ast.iter_fields(node))
    if isinstance(node, _FUNCTIONS | ast.ClassDef):
        fields |= {"body": _without_docstring(node.body), "returns": None, "name": node.name if node.col_offset else ""}
        fields["decorator_list"] = [mark for mark in node.decorator_list if ast.unparse(mark) not in _TIERS]
    if isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "raises":  # see `released_plugin`
        fields["keywords"] = [one for one in node.keywords if one.arg != "match"]
    return list(fields.values())


def duplicates(tests: Checkout, seen: set[str], corrected: Iterable[str] = ()) -> list[str]:
    """Return the node IDs of the files and tests whose fingerprints are in `seen`, and then add the others to it.

    `corrected` has the node IDs of the cases that must fail. Their tests always run, and replace no other test.
    """
    found, partial = [], {one.partition("[")[0] for one in corrected}
    running = set()
    for file, fingerprints in tests.fingerprints():
        whole = {name: one for name, one in fingerprints.items() if f"{file}::{name}" not in partial}
        repeated = [f"{file}::{name}" for name, one in whole.items() if one in seen]
        found += [file] if repeated and len(repeated) == len(fingerprints) else repeated
        running.update(whole.values())
    seen |= running - {""}
    return found
