"""The pytest plugin with which `released_tests` runs a release's tests. It must not import today's test helpers.

A case that corrected.toml lists runs like any other, and its result is inverted: it passes only if it fails.
"""

import os
import tomllib
from collections.abc import Generator
from functools import cache
from pathlib import Path

import pytest
from hypothesis import Phase, settings
from hypothesis.internal.conjecture import providers


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--corrected", type=Path, help="the list of the release's test cases that must fail")
    parser.addoption("--duplicates", type=Path, help="a file with the IDs of the tests that run elsewhere")


@cache
def corrected(path: Path) -> set[str]:
    """Return the node IDs in a corrected.toml."""
    entries = tomllib.loads(path.read_text()).get("corrected", [])
    if not all(entry.get("reason") for entry in entries):
        raise pytest.UsageError(f"an entry of {path} has no reason")
    return {f"tests/mesh/{test}" for entry in entries for test in entry["tests"]}


@cache
def _duplicates(config: pytest.Config) -> set[str]:
    return set(config.getoption("duplicates").read_text().split())


def pytest_configure() -> None:
    """Check only the type in `pytest.raises`: the wording of error messages is not part of the library's interface."""
    raises = pytest.raises
    pytest.raises = lambda *given, match=None, **named: raises(*given, **named)


def pytest_collection() -> None:
    """Do not shrink failing examples, which takes seconds for each corrected test."""
    settings.register_profile("released", settings(), phases=(Phase.explicit, Phase.generate))
    settings.load_profile("released")
    providers._get_local_constants = providers.Constants  # the examples would otherwise change with today's sources


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    return os.path.relpath(collection_path, config.rootpath) in _duplicates(config) or None


@pytest.hookimpl(tryfirst=True)
def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Name the cases for the fields of today's schemas by their paths. Their numbers change with each new field."""
    for mark in metafunc.definition.iter_markers("parametrize"):
        if mark.args[:1] == (("kind", "way", "shape"),):
            mark.kwargs["ids"] = [".".join((kind.name, *way)) for kind, way, _shape in mark.args[1]]


@pytest.hookimpl(tryfirst=True)  # before -k deselects any
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    items[:] = [item for item in items if item.nodeid.partition("[")[0] not in _duplicates(config)]
    path = config.getoption("corrected")
    unknown = corrected(path) - {item.nodeid for item in items}
    if unknown and config.args_source != pytest.Config.ArgsSource.ARGS:
        raise pytest.UsageError(*(f"{path} lists {one}, which is not the ID of one case" for one in sorted(unknown)))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, None, None]:
    path = item.config.getoption("corrected")
    if item.nodeid not in corrected(path):
        return (yield)
    try:
        yield
    except (Exception, pytest.fail.Exception) as error:
        item.add_report_section("call", "expected failure", repr(error))
    else:
        pytest.fail(f"this case passes, so remove it from {path}", pytrace=False)
