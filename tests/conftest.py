"""Settings and hooks for all tests."""

import os
import sys
from collections.abc import Generator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

# Helpers are imported as `tests.support...`. The checkout comes last, so that an installed, compiled Mesh is tested.
sys.path.append(str(Path(__file__).parents[1]))

# On a busy machine an example may take any time; what must not take long is bounded by the tests themselves.
# The first draw in a new checkout also builds Hypothesis' caches, which counts toward `too_slow`.
settings.register_profile("mesh", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("mesh")

SLOW = ("browser", "e2e", "interop", "sim")  # they start programs or worlds, and take minutes a file


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(call: pytest.CallInfo[None]) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """CI has all that tests need: there one that is skipped has failed."""
    report = yield
    if report.skipped and call.excinfo is not None and "CI" in os.environ:
        report.outcome, report.longrepr = "failed", f"may not skip in CI: {call.excinfo.value}"
    return report


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Where several processes share the tests, the long files come first: none is left to one of them at the end."""
    if hasattr(config, "workerinput"):
        root = config.rootpath / "tests"
        items.sort(key=lambda item: item.path.relative_to(root).parts[0] not in SLOW)
