"""Fixtures of the end-to-end tests."""

import pytest

from tests.support.agents.proxies import Proxies


@pytest.fixture(scope="module")
def proxies():
    return Proxies()
