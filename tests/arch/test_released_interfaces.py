"""Scripts and manifests for a release find its commands, flags, routes and fields."""

import lzma

import pytest

from tests.tools.record_release import RELEASED, RELEASES
from tests.tools.released_interfaces import interfaces

# The codes of the findings that this release has removed, which the changelog lists. Empty this at each release.
REMOVED_FINDINGS: tuple[str, ...] = ()


@pytest.fixture(scope="module")
def current() -> set[str]:
    return set(interfaces())


@pytest.mark.slow
def test_every_command_flag_route_and_field_of_the_previous_release_is_there(current: set[str]) -> None:
    recorded = RELEASED / RELEASES[-1] / "interfaces.xz"
    released = set(lzma.decompress(recorded.read_bytes()).decode().splitlines())
    assert len(released) > 10_000
    assert sorted(released - current) == sorted(f"finding {code}" for code in REMOVED_FINDINGS)
