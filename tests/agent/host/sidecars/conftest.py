"""Fixtures for tests of what configures sidecars."""

import pytest

from tests.support.credentials.certificates import NOW_S
from tests.support.state.state_backend import StateBackend, WallClock


@pytest.fixture
async def backend():
    backend = StateBackend(WallClock(NOW_S))
    await backend.authority.ensure_root()
    return backend
