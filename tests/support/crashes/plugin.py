"""The pytest plugin that fails the test during which a process of Mesh crashed."""

from collections.abc import Generator

import pytest

from tests.support import crashes


def _fail_after_crash(*, ends_test: bool) -> Generator[None]:
    __tracebackhide__ = True
    try:
        yield
    except (Exception, pytest.fail.Exception) as error:
        if problems := crashes.check(ends_test=ends_test):
            raise AssertionError(problems) from error  # a crash is often the cause
        raise
    if problems := crashes.check(ends_test=ends_test):
        pytest.fail(problems, pytrace=False)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None]:
    """Check the test and the setup of its fixtures."""
    yield from _fail_after_crash(ends_test=False)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown() -> Generator[None]:
    """Check the teardown of the fixtures that end with this test."""
    yield from _fail_after_crash(ends_test=True)
