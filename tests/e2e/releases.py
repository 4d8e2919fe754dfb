"""The parameters of the tests that open each release's data, or run the previous release's agents beside today's."""

import pytest

from tests.tools.record_release import RELEASES


def release_param(release: str, value: object = None, marks=()):
    """Return a test's parameter for a release, by default its commit. Plain `.ci/run` runs only the last release's."""
    extended = [pytest.mark.extended] * (release != RELEASES[-1])
    return pytest.param(value or release, id=release, marks=[*marks, *extended])


each_release = pytest.mark.parametrize("release", [release_param(release) for release in RELEASES])
each_upgrade = pytest.mark.parametrize("release", RELEASES[-1:])
