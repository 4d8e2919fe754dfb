"""A pytest plugin that applies tests/expected_failures.toml, and reports its entries at the end of a run."""

import re
import tomllib
from collections.abc import Generator
from pathlib import Path

import msgspec
import pytest

FILE = Path(__file__).parents[2] / "expected_failures.toml"


class Failure(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    test: str
    error: str
    reason: str

    def matches(self, test_id: str) -> bool:
        return bool(re.fullmatch(".*".join(map(re.escape, self.test.split("*"))), test_id))


class Limit(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    subject: str
    reason: str
    bar_s: float
    tolerated_s: float
    last_figure: str

    def record(self, figure_s: float) -> None:
        """Record a measurement for the summary. The jobs that measure do not use xdist."""
        _worst_s[self] = max(figure_s, _worst_s.get(self, 0))


_LISTED = tomllib.loads(FILE.read_text())
FAILURES = msgspec.convert(_LISTED.get("failure", []), list[Failure])
LIMITS = msgspec.convert(_LISTED.get("limit", {}), dict[str, Limit])
_worst_s: dict[Limit, float] = {}


@pytest.hookimpl(wrapper=True, tryfirst=True)  # the outermost wrapper, so that CI does not take the result for a skip
def pytest_runtest_makereport(call: pytest.CallInfo[None]) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    entries = [entry for entry in FAILURES if entry.matches(report.nodeid)] if call.when == "call" else ()
    error = call.excinfo.value if call.excinfo else None
    for entry in entries:
        if report.passed:
            report.outcome, report.longrepr = "failed", f"This test passes now. Remove its entry from {FILE.name}."
        elif isinstance(error, AssertionError) and str(error).startswith(entry.error):
            report.outcome, report.wasxfail = "skipped", entry.reason
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    for report in terminalreporter.stats.get("xfailed", ()):
        terminalreporter.write_line(f"EXPECTED FAILURE {report.nodeid}: {report.wasxfail}")
    for limit, figure_s in _worst_s.items():
        result = "MISSED BAR" if figure_s > limit.bar_s else "MET IN THIS RUN"
        terminalreporter.write_line(f"{result} {limit.subject}: {figure_s:.1f} s, against {limit.bar_s:g} s")
