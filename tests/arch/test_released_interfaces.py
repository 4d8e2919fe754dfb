"""Scripts and manifests for a release find its commands, flags, routes and fields."""

import lzma
from pathlib import Path

import pytest

from tests.tools.record_release import RELEASED
from tests.tools.released_interfaces import interfaces


@pytest.fixture(scope="module")
def current() -> set[str]:
    return set(interfaces())


@pytest.mark.slow
@pytest.mark.parametrize("recorded", sorted(RELEASED.glob("*/interfaces.xz")), ids=lambda path: path.parent.name)
def test_every_command_flag_route_and_field_of_a_release_is_there(recorded: Path, current: set[str]) -> None:
    released = set(lzma.decompress(recorded.read_bytes()).decode().splitlines())
    assert len(released) > 10_000
    assert sorted(released - current) == []
