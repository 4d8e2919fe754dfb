"""A case of a release that is listed as corrected runs, must fail, and takes no other case with it."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

SOURCE = """
import pytest

@pytest.mark.parametrize("case", ["fails-listed", "fails", "passes-listed", "passes"])
def test_it(case):
    assert case.startswith("passes")

def test_rejection():
    with pytest.raises(ValueError):
        pass
"""


def run(folder: Path, *listed: str) -> subprocess.CompletedProcess[str]:
    (folder / "tests/mesh").mkdir(parents=True)
    (folder / "tests/mesh/test_a.py").write_text(SOURCE)
    (folder / "corrected.toml").write_text(f"[[corrected]]\nreason = 'Why.'\ntests = {list(listed)}")
    options = [
        "-rA",
        "-p",
        "released_plugin",
        "--rootdir=.",
        "--corrected=corrected.toml",
        f"--duplicates={os.devnull}",
    ]
    variables = {"PYTHONPATH": str(Path(__file__).parent), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", *options]
    return subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True)


def test_only_the_results_of_listed_cases_are_inverted(tmp_path):
    listed = "test_it[fails-listed]", "test_it[passes-listed]", "test_rejection"
    printed = run(tmp_path, *(f"test_a.py::{one}" for one in listed)).stdout
    assert "2 failed, 3 passed" in printed
    for case in ("fails", "passes-listed"):
        assert f"FAILED tests/mesh/test_a.py::test_it[{case}]" in printed


def test_an_entry_that_is_not_one_case_is_rejected(tmp_path):
    listed = "test_a.py", "test_a.py::test_it", "test_a.py::test_it[gone]"
    done = run(tmp_path, *listed)
    assert done.returncode == pytest.ExitCode.USAGE_ERROR
    assert all(f"lists tests/mesh/{one}, which" in done.stderr for one in listed)
