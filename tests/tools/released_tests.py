"""Runs each release's own `tests/mesh` against the current library: `make released` (ARGS go to pytest).

A test may fail only if `tests/released/COMMIT/corrected.toml` lists it with the reason.
"""

import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.tools.record_release import FORMAT_LEVELS, RELEASED, cached, extract


def tests_of(commit: str) -> Path:
    """Return a release's files, with links to today's packages. The folder is kept, and with it the tests' bytecode."""

    def create(tree: Path) -> None:
        extract(commit, tree)
        for package in ("mesh", "agent"):
            shutil.rmtree(tree / package)
            (tree / package).symlink_to(f"../../../{package}")
        (tree / "released_plugin.py").symlink_to("../../../tests/tools/released_plugin.py")
        (tree / "tests/__init__.py").touch()  # as a namespace package, `tests` would also find today's helpers

    return cached(f"{commit}-tests", create)


def run(commit: str, arguments: list[str]) -> int:
    """Run one release's tests, and return pytest's exit status."""
    command = [sys.executable, "-m", "pytest", "-p", "released_plugin", "-p", "no:cacheprovider"]
    command += [f"--corrected={RELEASED / commit / 'corrected.toml'}", "--override-ini=testpaths=tests/mesh"]
    environment = {**os.environ, "CI": "true"}  # Hypothesis then generates the same examples on every run
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    done = subprocess.run([*command, *arguments], cwd=tests_of(commit), env=environment, **output)
    print(f"== The tests of {commit}\n{done.stdout}", end="", flush=True)
    return done.returncode


if __name__ == "__main__":
    # One process for each release. xdist cannot run the first, whose test IDs contain memory addresses.
    with ThreadPoolExecutor() as pool:
        sys.exit(any(list(pool.map(lambda commit: run(commit, sys.argv[1:]), FORMAT_LEVELS))))
