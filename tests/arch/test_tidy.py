"""Rules that no linter knows: the size of functions, leftovers, and what importing a module may cost."""

import ast
import re
import subprocess
import sys
import tomllib
from collections import Counter
from itertools import pairwise
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
SOURCES = sorted(path for part in ("mesh", "agent") for path in (ROOT / part).rglob("*.py"))

FUNCTION_LINES_MAX = 90
FOLDER_ENTRIES_MAX = 42


@pytest.fixture(scope="module")
def modules():
    """The facts that the tests check, by the path of each source file. Each file is parsed once."""
    names = {path: ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__") for path in SOURCES}
    known = set(names.values())
    return {str(path.relative_to(ROOT)): Module(name, path.read_text(), known) for path, name in names.items()}


class Module:
    def __init__(self, name, text, known):
        tree = ast.parse(text)
        nodes = list(ast.walk(tree))
        self.name, self.text = name, text
        self.docstring = ast.get_docstring(tree)
        self.imports = _imported(tree, known) - {name}
        self.attributes = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
        self.function_lines = [
            (node.name, node.end_lineno - node.lineno + 1)
            for node in nodes
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        ]


def test_no_function_is_too_long(modules):
    functions = [(path, name, lines) for path, module in modules.items() for name, lines in module.function_lines]
    assert [(path, name) for path, name, lines in functions if lines > FUNCTION_LINES_MAX] == []


def test_no_module_has_unfinished_work(modules):
    words = ("TODO", "FIXME", "XXX", "NotImplementedError")
    assert [(path, word) for path, module in modules.items() for word in words if word in module.text] == []


def test_no_test_is_expected_to_fail():
    marker = re.compile(r"\b(mark|pytest)\.xfail\b")
    assert [path for path in (ROOT / "tests").rglob("*.py") if marker.search(path.read_text())] == []


def test_every_module_has_a_docstring(modules):
    assert [path for path, module in modules.items() if not module.docstring] == []


@pytest.mark.parametrize(
    ("module", "unwanted"),
    [
        ("agent.cli.main, agent.cli.version", {"trio", "httpx", "rich", "msgspec", "cryptography"}),
        (
            "agent.app",
            {"opentelemetry", "rich", "click", "re2", "google", "mesh.envoy", "agent.envoy"},
        ),
        ("agent.app", {"agent.server.server", "agent.server.raft", "sqlite3"}),  # only a server needs these
        ("agent.dataplane.worker", {"opentelemetry", "rich", "click", "httpx", "re2"}),
    ],
)
def test_start_up_imports_only_what_it_needs(module: str, unwanted: set[str]) -> None:
    code = f"import sys, {module}; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, cwd=ROOT).stdout
    assert not unwanted & set(loaded.split())


# The loader itself spends the multiplier. The others are accepted for Consul's files; there is nothing behind them yet.
_SETTINGS_READ_BY_NOBODY_ELSE = {"raft_multiplier"}


def test_every_setting_has_an_effect(modules):
    values = ast.parse((ROOT / "agent/common/config/values.py").read_text())
    fields = [field for each in values.body if isinstance(each, ast.ClassDef) for field in each.body]
    settings = {
        field.target.id for field in fields if isinstance(field, ast.AnnAssign) and isinstance(field.target, ast.Name)
    }
    showing = ("agent/common/config", "agent/api/local/debug_config")  # to read and to show is no effect
    readers = [path for path in modules if path.startswith("agent/") and not path.startswith(showing)]
    readers.append("agent/common/config/values.py")  # what its own methods hand out
    read = {attribute for path in readers for attribute in modules[path].attributes}
    assert settings - read == _SETTINGS_READ_BY_NOBODY_ELSE


@pytest.mark.parametrize(("root", "contract"), [("agent", "layers of the agent"), ("mesh", "layers of the library")])
def test_every_module_is_in_a_layer(modules, root, contract):
    """import-linter can check that only for layers that are direct children of a package."""
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    (layers,) = (one["layers"] for one in contracts if one["name"].startswith(contract))
    listed = ("mesh.filters.", *(f"{root}.{name}." for layer in layers for name in layer.split()))
    names = [one.name for path, one in modules.items() if path.startswith(root) and not path.endswith("__init__.py")]
    assert [name for name in names if not f"{name}.".startswith(listed)] == []


def test_the_listing_of_every_folder_fits_on_a_screen():
    entries = {(folder, entry) for path in SOURCES for entry, folder in pairwise((path, *path.parents))}
    sizes = Counter(folder for folder, _ in entries)
    assert [folder for folder, size in sizes.items() if size > FOLDER_ENTRIES_MAX] == []


def test_there_are_no_import_cycles(modules):
    imports = {module.name: module.imports for module in modules.values()}
    while free := {name for name, wanted in imports.items() if not wanted & imports.keys()}:
        imports = {name: wanted for name, wanted in imports.items() if name not in free}
    assert not imports


def _imported(tree: ast.AST, modules: set[str]) -> set[str]:
    """What is imported as the module is, not when a function of it runs."""
    found: set[str] = set()
    for node in ast.iter_child_nodes(tree):
        if isinstance(node, ast.ImportFrom) and node.module:
            inner = {f"{node.module}.{alias.name}" for alias in node.names}
            found |= inner & modules or {node.module} & modules
        elif isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names} & modules
        elif not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            found |= _imported(node, modules)
    return found
