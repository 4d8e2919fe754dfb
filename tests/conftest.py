"""Settings and hooks for all tests."""

import gc
import os
import re
import sys
from collections.abc import Generator, Iterator
from functools import cache
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

TESTS = Path(__file__).parent

# Helpers are imported as `tests.support...`. The checkout comes last, so that an installed, compiled Mesh is tested.
sys.path.append(str(TESTS.parent))
# The programs that `.ci/install` provides.
os.environ["MESH_CONTEXT"] = str(TESTS / "no-context.json")  # a developer's own may name a real cluster
os.environ.pop("KUBERNETES_SERVICE_HOST", None)  # the tests' agents behave as on a host, also if CI runs in a pod
os.environ["PATH"] = f"{TESTS.parent / '.tools/bin'}{os.pathsep}{os.environ['PATH']}"

from tests.support.crashes import plugin as crash_plugin  # noqa: E402
from tests.support.host import resume_plugin, seed_plugin, size_plugin  # noqa: E402
from tests.support.host.clocks import simulated_clock  # noqa: E402
from tests.support.sidecars.cluster_defaults import opposite_setting  # noqa: E402

# Collected tests are millions of long-lived objects, which the default threshold would have scanned again and again.
gc.set_threshold(50_000)

# On a busy machine an example may take any time; what must not take long is bounded by the tests themselves.
# The first draw in a new checkout also builds Hypothesis' caches, which counts toward `too_slow`.
# The examples follow from the seed alone (`seed_plugin`).
settings.register_profile(
    "mesh", deadline=None, derandomize=False, database=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("mesh")

QUICK = "unit and not slow or e2e and smoke"
# The markers of the suites other than `unit`. Each is also a folder, except `examples`.
SUITES = frozenset(
    (
        "e2e",
        "interop",
        "browser",
        "gateways",
        "envoy",
        "datacenters",
        "migrate",
        "advice",
        "applications",
        "examples",
        "diagnosis",
        "k8s",
        "packages",
        "acceptance",
        "kernel",
    )
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--quick", action="store_true", help="collect and run only the tests of `make test`")
    resume_plugin.add_options(parser)


def pytest_configure(config: pytest.Config) -> None:
    if config.option.quick:
        config.option.markexpr = config.option.markexpr or QUICK
    resume_plugin.register(config)
    config.pluginmanager.register(seed_plugin)
    config.pluginmanager.register(size_plugin)
    config.pluginmanager.register(crash_plugin)


@pytest.fixture
def autojump_clock():
    """Return a simulated clock that jumps to the next deadline whenever the test is idle."""
    return simulated_clock()


@pytest.fixture
def mock_clock():
    """Return a simulated clock that only the test moves."""
    return simulated_clock(autojump=False)


def _follow_opposite_setting_marks(request: pytest.FixtureRequest) -> Iterator[None]:
    """Give the shared fixtures the settings that the marks `opposite_setting` name."""
    marks = list(request.node.iter_markers("opposite_setting"))
    assert all(mark.args and mark.kwargs.get("reason") for mark in marks), (
        "opposite_setting needs defaults and a reason"
    )
    with opposite_setting(*(key for mark in marks for key in mark.args)):
        yield


defaults_of_module = pytest.fixture(
    _follow_opposite_setting_marks, scope="module", autouse=True, name="defaults_of_module"
)
defaults_of_test = pytest.fixture(_follow_opposite_setting_marks, autouse=True, name="defaults_of_test")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(call: pytest.CallInfo[None]) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Fail a skipped test in CI, which installs everything that tests need."""
    report = yield
    if report.skipped and call.excinfo is not None and "CI" in os.environ:
        report.outcome, report.longrepr = "failed", f"may not skip in CI: {call.excinfo.value}"
    return report


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import what --quick would deselect completely."""
    if config.option.markexpr != QUICK:
        return None
    if collection_path.parent == TESTS:
        return collection_path.name in SUITES - {"e2e"} or None
    if not collection_path.match("test_*.py"):
        return None
    source = collection_path.read_text()
    if _folders(collection_path)[0] == "e2e":
        return "mark.smoke" not in source or None
    return bool(re.search(r"^pytestmark = \[?pytest\.mark\.(slow|examples)\b", source, re.MULTILINE)) or None


@cache
def _folders(path: Path) -> tuple[str, ...]:
    return path.relative_to(TESTS).parts[:-1]


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark a test with the suite of its folder, unless it names another suite."""
    folders = _folders(item.path)
    if SUITES.isdisjoint(marker.name for marker in item.iter_markers()):
        item.add_marker(folders[0] if folders[0] in SUITES else "unit")
    if "long" in folders:
        item.add_marker("long")
    if item.get_closest_marker("drill") and "drill" not in item.config.option.markexpr:
        item.add_marker("full_size")


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Let each xdist worker start at another part of a folder, and reuse the bytecode that the others wrote."""
    report = yield
    if isinstance(collector, pytest.Directory) and (worker := getattr(collector.config, "workerinput", None)):
        first = len(report.result) * int(worker["workerid"].removeprefix("gw")) // worker["workercount"]
        report.result = report.result[first:] + report.result[:first]
    return report


@pytest.hookimpl(tryfirst=True)  # before pytest groups the tests by their fixtures
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Start the files that take longest first, so that all xdist workers finish at about the same time."""
    if hasattr(config, "workerinput"):
        items.sort(key=lambda item: str(item.path), reverse=config.getoption("reverse"))  # the same in all workers
        items.sort(key=lambda item: _folders(item.path)[0] not in {*SUITES, "sim"})


def pytest_collection_finish() -> None:
    """Exempt the collected tests from garbage collection. Each full collection would take a second."""
    gc.freeze()


def pytest_xdist_auto_num_workers() -> int:
    """Use one more worker than there are CPUs for `-n auto`, because tests also wait."""
    return len(os.sched_getaffinity(0)) + 1
