"""Rules for the tests, the Makefile and CI, which keep every test and every job easy to find and to run alone."""

import json
import re
import subprocess
from pathlib import Path

import yaml

ROOT = Path(__file__).parents[2]
TARGETS_MAX = 20


def _files_matching(pattern):
    found = (path for path in (ROOT / "tests").rglob("*.py") if re.search(pattern, path.read_text(), re.MULTILINE))
    return sorted(path.relative_to(ROOT) for path in found)


def _output(*command):
    return subprocess.check_output(command, cwd=ROOT, text=True)


def test_pytest_finds_every_file_with_tests():
    assert [path for path in _files_matching(r"^(async )?def test_") if not path.name.startswith("test_")] == []


def test_no_test_file_is_imported():
    assert _files_matching(r"^\s*(from|import) tests\.[\w.]*(\.test_| import (\([^)]*|.*)\btest_)") == []


def test_simulated_time_comes_from_the_shared_clock():
    assert _files_matching(r"MockClock\(|autojump_threshold\s= (?!0$)") == [Path("tests/support/host/clocks.py")]


def test_make_help_shows_every_target():
    targets = re.findall(r"^([^\s#.][^\s:]*):(?!=)", (ROOT / "Makefile").read_text(), re.MULTILINE)
    assert re.findall(r"^  make (\S+)", _output("make", "help"), re.MULTILINE) == targets
    assert len(targets) <= TARGETS_MAX


def test_every_job_is_documented_and_the_workflow_names_only_those():
    jobs = set(_output("env", "TEST_SIZE=full", ".ci/run", "list").split())
    workflow = yaml.safe_load((ROOT / ".github/workflows/push.yml").read_text())
    assert {job for call in workflow["jobs"].values() for job in json.loads(call["with"]["jobs"])} - jobs == {"tree"}
    assert jobs <= set(re.findall(r"`([\w-]+)`", (ROOT / ".ci/README.md").read_text()))


def test_the_map_of_the_proxy_names_each_of_its_modules():
    words = set(re.findall(r"\w+", (ROOT / "mesh/proxy/__init__.py").read_text()))
    assert {path.stem for path in (ROOT / "mesh/proxy").glob("[a-z]*")} - words == set()
