"""Runs each release's own `tests/mesh` against the current library: `make released` (ARGS go to pytest).

A case must fail if `tests/released/COMMIT/corrected.toml` lists it with the reason, and must pass otherwise. Without
ARGS, a test is left out if a later release has the same one, or today's `tests/mesh`, which `test` and `slow` run.
At the small size, only the last release then runs its costly search of the C module, and it omits its `extended` tests.
"""

import gc
import os
import shutil
import subprocess
import sys
import tempfile
import zlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.host import seeds, sizes
from tests.tools.record_release import RELEASED, RELEASES, ROOT, cached, extract
from tests.tools.released_duplicates import Checkout, duplicates
from tests.tools.released_plugin import corrected


def tests_of(commit: str) -> Path:
    """Return a release's files, with links to today's packages. The folder is kept, and with it the tests' bytecode."""

    def create(tree: Path) -> None:
        extract(commit, tree)
        for package in ("mesh", "agent"):
            shutil.rmtree(tree / package)
            (tree / package).symlink_to(ROOT / package)
        for name in (".git", ".tools"):  # some tests run the code of earlier releases
            (tree / name).symlink_to(ROOT / name)
        (tree / "released_plugin.py").symlink_to(ROOT / "tests/tools/released_plugin.py")
        (tree / "tests/__init__.py").touch()  # as a namespace package, `tests` would also find today's helpers

    return cached(f"{commit}-tests-{zlib.crc32(bytes(ROOT)):08x}", create)  # checkouts may share the cache


def run(commit: str, repeated: list[str], arguments: list[str]) -> bool:
    """Run one release's tests, except the `repeated` ones, and return whether they pass."""
    command = [sys.executable, "-m", "pytest", "-p", "released_plugin", "-p", "no:cacheprovider"]
    command += [f"--corrected={RELEASED / commit / 'corrected.toml'}", "--override-ini=testpaths=tests/mesh"]
    environment = {**os.environ, "CI": "true"}  # Hypothesis then generates the same examples on every run
    environment["PYTHONHASHSEED"] = str(seeds.DEFAULT)  # a listed case must fail in every run
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with tempfile.NamedTemporaryFile("w", buffering=1) as file:
        print(*repeated, file=file)
        command += [f"--duplicates={file.name}", *arguments]
        done = subprocess.run(command, cwd=tests_of(commit), env=environment, **output)
    print(f"== The tests of {commit}, without {len(repeated)} files and functions that run elsewhere")
    print(done.stdout, end="", flush=True)
    return done.returncode == 0 or (bool(repeated) and done.returncode == pytest.ExitCode.NO_TESTS_COLLECTED)


def main(arguments: list[str]) -> int:
    gc.disable()  # the syntax trees are millions of objects without cycles
    seen: set[str] = set()
    if not arguments:
        duplicates(Checkout(ROOT), seen)
    # One process for each release. xdist cannot run the first, whose test IDs contain memory addresses.
    with ThreadPoolExecutor() as pool:
        runs = []
        for commit in reversed(RELEASES):
            failing = corrected(RELEASED / commit / "corrected.toml")
            repeated = [] if arguments else duplicates(Checkout(tests_of(commit)), seen, failing)
            if not arguments and commit != RELEASES[-1] and not sizes.is_full():
                repeated.append("tests/mesh/test_native.py")
            is_reduced = commit == RELEASES[-1] and not (arguments or sizes.is_full())
            runs.append(pool.submit(run, commit, repeated, ["-m", "not extended"] if is_reduced else arguments))
    return 0 if all(one.result() for one in runs) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
