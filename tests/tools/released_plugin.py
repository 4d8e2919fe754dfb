"""The pytest plugin with which `released_tests` runs a release's tests. It must not import today's test helpers."""

import tomllib
from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--corrected", type=Path, help="the list of the release's tests that no longer pass")


def pytest_configure() -> None:
    """Check only the type in `pytest.raises`: the wording of error messages is not part of the library's interface."""
    raises = pytest.raises
    pytest.raises = lambda *given, match=None, **named: raises(*given, **named)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect the listed tests. An entry names a file, a function, or one case of a function."""
    reasons = tomllib.loads(config.getoption("corrected").read_text()).get("corrected", [])
    listed = {f"tests/mesh/{test}" for reason in reasons for test in reason["tests"]}
    items[:] = [
        item
        for item in items
        if listed.isdisjoint((item.nodeid, item.nodeid.partition("[")[0], item.nodeid.partition("::")[0]))
    ]
