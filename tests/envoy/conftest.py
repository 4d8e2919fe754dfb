"""Fixtures for the trials that repeat end-to-end tests with Envoy."""

import pytest

from tests.envoy.harness import envoys


@pytest.fixture(scope="module")
def module_envoys(tmp_path_factory):
    with envoys(tmp_path_factory.mktemp("envoys")) as made:
        yield made


@pytest.fixture
def no_nacks(module_envoys):
    yield
    module_envoys.assert_no_nacks()
