"""The list of expected failures excuses only the listed error, and has no stale entry."""

import os
import re
import subprocess
import sys

import pytest

from tests.support.host.expected_failures import FAILURES, FILE, LIMITS

TESTS = FILE.parent
CONFTEST = """
from tests.conftest import pytest_runtest_makereport
from tests.support.host import expected_failures as plugin

def pytest_configure(config):
    plugin.FAILURES[:] = [plugin.Failure(test="test_it.py::test_listed_*", error="known", reason="the cause")]
    config.pluginmanager.register(plugin)
"""
SOURCE = """
import pytest
from tests.support.host.expected_failures import Limit

@pytest.fixture
def broken(): assert False, "known"

def test_listed_error(): assert False, "known fault"
def test_listed_other_error(): assert False, "unknown fault"
def test_listed_exception(): raise OSError("known")
def test_listed_pass(): pass
def test_listed_skip(): pytest.skip("known")
def test_listed_setup(broken): pass
def test_unlisted(): assert False, "known"

def test_measured():
    for figure_s in (8, 3):
        Limit(subject="A delay", reason="", bar_s=5, tolerated_s=9, last_figure="").record(figure_s)
"""


@pytest.mark.slow
def test_only_the_listed_error_is_excused_and_the_summary_shows_each_missed_bar(tmp_path):
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_it.py").write_text(SOURCE)
    variables = {"CI": "true", "PYTHONPATH": str(TESTS.parent), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    environment = os.environ | variables | {"PYTEST_ADDOPTS": ""}
    done = subprocess.run(
        [sys.executable, "-m", "pytest"], cwd=tmp_path, env=environment, capture_output=True, text=True
    )
    failed = set(re.findall(r"(?:FAILED|ERROR) \S+::test_(?:listed_)?(\w+)", done.stdout))
    assert failed == {"other_error", "exception", "pass", "skip", "setup", "unlisted"}
    assert "This test passes now. Remove its entry" in done.stdout
    assert "EXPECTED FAILURE test_it.py::test_listed_error: the cause" in done.stdout
    assert "MISSED BAR A delay: 8.0 s, against 5 s" in done.stdout


def test_each_failure_names_an_existing_test():
    for entry in FAILURES:
        file, function = entry.test.partition("[")[0].split("::")
        assert f"def {function}(" in (TESTS.parent / file).read_text()


def test_each_limit_is_used_and_no_test_is_excused_outside_the_list():
    sources = "".join(path.read_text() for path in TESTS.rglob("*.py"))
    assert set(re.findall(r'\bLIMITS\["([\w-]+)"\]', sources)) >= LIMITS.keys()
    assert not re.search(r"(mark|pytest)\.xfail", sources)
