"""Rules that no linter knows: sizes, leftovers, and what importing a module may cost."""

import ast
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SOURCES = sorted(path for part in ("mesh", "agent") for path in (ROOT / part).rglob("*.py"))

# About 400 lines is where to ask whether a module is two; nothing may grow past this.
MODULE_LINES_MAX = 600
FUNCTION_LINES_MAX = 90


def _name(path: Path) -> str:
    return str(path.relative_to(ROOT))


@pytest.mark.parametrize("path", SOURCES, ids=_name)
def test_no_module_outgrows_its_noun(path: Path) -> None:
    assert len(path.read_text().splitlines()) <= MODULE_LINES_MAX


@pytest.mark.parametrize("path", SOURCES, ids=_name)
def test_no_function_outgrows_a_screen(path: Path) -> None:
    functions = [
        node
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    ]
    too_long = {
        f.name: f.end_lineno - f.lineno + 1 for f in functions if f.end_lineno - f.lineno + 1 > FUNCTION_LINES_MAX
    }
    assert not too_long


@pytest.mark.parametrize("path", SOURCES, ids=_name)
def test_nothing_is_left_to_do_later(path: Path) -> None:
    text = path.read_text()
    assert not [word for word in ("TODO", "FIXME", "XXX", "NotImplementedError") if word in text]


@pytest.mark.parametrize("path", SOURCES, ids=_name)
def test_every_module_says_what_it_is(path: Path) -> None:
    assert ast.get_docstring(ast.parse(path.read_text()))


@pytest.mark.parametrize(
    ("module", "unwanted"),
    [
        ("agent.cli.main, agent.cli.version", {"trio", "httpx", "rich", "msgspec", "cryptography"}),
        ("agent.app", {"opentelemetry", "rich", "click", "re2", "google", "mesh.envoy", "mesh.xds", "agent.xds"}),
        ("agent.dataplane.worker", {"opentelemetry", "rich", "click", "httpx", "re2"}),
    ],
)
def test_start_up_imports_only_what_it_needs(module: str, unwanted: set[str]) -> None:
    code = f"import sys, {module}; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, cwd=ROOT).stdout
    assert not unwanted & set(loaded.split())


# The loader itself spends the multiplier. The others are accepted for Consul's files; there is nothing behind them yet.
_SETTINGS_READ_BY_NOBODY_ELSE = {"raft_multiplier"}


def test_every_setting_has_an_effect() -> None:
    values = ast.parse((ROOT / "agent/config/values.py").read_text())
    fields = [field for each in values.body if isinstance(each, ast.ClassDef) for field in each.body]
    settings = {
        field.target.id for field in fields if isinstance(field, ast.AnnAssign) and isinstance(field.target, ast.Name)
    }
    showing = ("agent/config", "agent/api/local/debug_config")  # to read and to show is no effect
    readers = [p for p in SOURCES if _name(p).startswith("agent/") and not _name(p).startswith(showing)]
    readers.append(ROOT / "agent/config/values.py")  # what its own methods hand out
    nodes = [node for path in readers for node in ast.walk(ast.parse(path.read_text()))]
    read = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
    assert settings - read == _SETTINGS_READ_BY_NOBODY_ELSE


def test_no_files_import_each_other_in_a_circle() -> None:
    names = {path: ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__") for path in SOURCES}
    modules = set(names.values())
    imports = {name: _imported(ast.parse(path.read_text()), modules) - {name} for path, name in names.items()}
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
