"""Runs each release's own `tests/mesh` against the current library: `make released` (ARGS go to pytest).

A test may fail only if `tests/released/COMMIT/corrected.toml` lists it with the reason. The wording of error messages
is not part of the library's interface, so `pytest.raises` checks only the type here.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

import pytest

from tests.tools.record_release import FORMAT_LEVELS, RELEASED, checkout

_LIST = "MESH_CORRECTED"  # the variable that passes the list's path to this module as a pytest plugin


def pytest_configure() -> None:
    raises = pytest.raises
    pytest.raises = lambda *given, match=None, **named: raises(*given, **named)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Deselect the listed tests. An entry names a file, a function, or one case of a function."""
    reasons = tomllib.loads(Path(os.environ[_LIST]).read_text())["corrected"]
    listed = {f"tests/mesh/{test}" for reason in reasons for test in reason["tests"]}
    items[:] = [
        item
        for item in items
        if listed.isdisjoint((item.nodeid, item.nodeid.partition("[")[0], item.nodeid.partition("::")[0]))
    ]


def run(commit: str, arguments: list[str]) -> int:
    """Run one release's tests, and return pytest's exit status."""
    with tempfile.TemporaryDirectory(prefix="mesh-released-") as folder:
        tree = shutil.copytree(checkout(commit), Path(folder, commit), symlinks=True)
        for package in ("mesh", "agent"):
            shutil.rmtree(tree / package)
            (tree / package).symlink_to(RELEASED.parents[1] / package)
        (tree / "released_plugin.py").write_text(
            f"import sys; sys.path.append({str(RELEASED.parents[1])!r})\n"
            "from tests.tools.released_tests import pytest_collection_modifyitems, pytest_configure\n"
        )
        command = [sys.executable, "-m", "pytest", "-p", "released_plugin", "-p", "no:cacheprovider"]
        # With CI set, Hypothesis generates the same examples on every run.
        environment = {**os.environ, "CI": "true", _LIST: str(RELEASED / commit / "corrected.toml")}
        print(f"== The tests of {commit}", flush=True)
        return subprocess.run([*command, *(arguments or ["tests/mesh"])], cwd=tree, env=environment).returncode


if __name__ == "__main__":
    sys.exit(max(run(commit, sys.argv[1:]) for commit in FORMAT_LEVELS))
