"""The pytest plugin that derives the random choices of each test from the run's seed and the test's ID."""

import os
import random
import sys
from contextlib import contextmanager

import hypothesis.core
import pytest
from hypothesis.internal.conjecture import providers
from trio._core import _run

from tests.support.host import seeds


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config):
    try:
        seed = str(seeds.run_seed())
    except ValueError as error:
        raise pytest.UsageError(str(error)) from None
    if os.environ.get("PYTHONHASHSEED") != seed:
        os.environ["PYTHONHASHSEED"] = seed
        # Python reads it only as it starts. xdist's workers inherit it, and a caller of `pytest.main` must set it.
        is_own_program = sys.argv[0].endswith(("/pytest", "/pytest/__main__.py"))
        if is_own_program and not config.getoption("numprocesses", None):
            config.pluginmanager.getplugin("capturemanager").stop_global_capturing()
            os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])
    seeds.install()
    # Hypothesis would also draw the constants of whichever modules are loaded. It has no setting for that.
    providers._get_local_constants = providers.Constants


def pytest_sessionstart(session):
    """Print the seed first, because a run that hangs prints no summary."""
    if reporter := session.config.pluginmanager.getplugin("terminalreporter"):
        reporter.write_line(f"{seeds.VARIABLE}={seeds.run_seed()}")


def pytest_terminal_summary(terminalreporter, exitstatus):
    if exitstatus == pytest.ExitCode.TESTS_FAILED:
        terminalreporter.write_line(f"To replay a test: {seeds.VARIABLE}={seeds.run_seed()} .venv/bin/pytest 'TEST_ID'")


@contextmanager
def _seeded(name):
    seed = f"{seeds.run_seed()}/{name}"
    earlier = random.getstate(), _run._r.getstate(), hypothesis.core.global_force_seed
    random.seed(seed)
    _run._r.seed(seed)  # the order in which Trio runs tasks
    hypothesis.core.global_force_seed = seed
    try:
        with seeds.scope(seed):
            yield
    finally:
        random.setstate(earlier[0])
        _run._r.setstate(earlier[1])
        hypothesis.core.global_force_seed = earlier[2]


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    with _seeded(collector.nodeid):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    with _seeded(f"{item.parent.nodeid}::{item.name}"):  # xdist may add a group's name to the item's own ID
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef, request):
    """Give a shared fixture the same values, whichever test needs it first."""
    if fixturedef.scope == "function":
        return (yield)
    with _seeded(f"{request.node.nodeid}/{fixturedef.argname}/{request.param_index}"):
        return (yield)
