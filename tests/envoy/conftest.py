"""Fixtures for the trials that repeat end-to-end tests with Envoy."""

import pytest

from tests.envoy.harness import EnvoyProxies, envoys
from tests.support.agents.processes import wait_until


@pytest.fixture(scope="module")
def module_envoys(tmp_path_factory):
    with envoys(tmp_path_factory.mktemp("envoys")) as made:
        yield made


@pytest.fixture
def no_nacks(module_envoys):
    yield
    module_envoys.assert_no_nacks()


@pytest.fixture(scope="module")
def proxies(request, tmp_path_factory):
    """Replace the end-to-end tests' fixture. Its parameter is the side, and a test's agents run for that side only."""
    with envoys(tmp_path_factory.mktemp(f"envoys-{request.param}")) as made:
        yield EnvoyProxies(made, request.param)


@pytest.fixture
def checked_proxies(proxies):
    """Check for NACKs after a test. Let its drains end, so that they close no connection of the next test."""
    yield
    running = proxies.envoys.running.values()
    assert running
    wait_until(lambda: not any(envoy.is_draining() for envoy in running))
    proxies.envoys.assert_no_nacks()
