"""Programs that use the library of a released version find everything where it was."""

import ast
import importlib
import operator
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.host.needs import needs_history
from tests.tools.record_release import LAST_FROZEN, RELEASED, RELEASES, checkout

pytestmark = pytest.mark.slow


def public_names(tree: ast.Module) -> Iterator[str]:
    for node in tree.body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield node.name
            for inner in node.body if isinstance(node, ast.ClassDef) and not node.name.startswith("_") else ():
                if isinstance(inner, ast.FunctionDef | ast.AsyncFunctionDef) and not inner.name.startswith("_"):
                    yield f"{node.name}.{inner.name}"
        elif isinstance(node, ast.Assign | ast.AnnAssign) and node.value is not None:
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            yield from (target.id for target in targets if isinstance(target, ast.Name))


def is_there(module: object, name: str) -> bool:
    try:
        operator.attrgetter(name)(module)
    except AttributeError:
        return False
    return True


def released_names(sources: Path) -> Iterator[tuple[str, str]]:
    """Yield the modules of a release with their public names. Methods count only in the library."""
    for package in ("mesh", "agent"):
        for path in sorted((sources / package).rglob("*.py")):
            module = ".".join(path.relative_to(sources).with_suffix("").parts).removesuffix(".__init__")
            for name in public_names(ast.parse(path.read_text())):
                is_type_variable = len(name) == 1
                if not name.startswith("_") and not is_type_variable and (package == "mesh" or "." not in name):
                    yield module, name


@needs_history
@pytest.mark.parametrize("release", RELEASES[: RELEASES.index(LAST_FROZEN) + 1])
def test_every_public_name_of_a_release_is_there(release: str) -> None:
    names = released_names(checkout(release))
    missing = [f"{module}.{name}" for module, name in names if not is_there(importlib.import_module(module), name)]
    assert missing == tomllib.loads((RELEASED / release / "corrected.toml").read_text()).get("removed", [])
