"""Fixtures of the end-to-end tests."""

import pytest

from tests.support.proxies import Proxies


@pytest.fixture(scope="module")
def proxies():
    return Proxies()
