"""The parameter of the tests that run a release's agents beside today's."""

import pytest

from tests.tools.record_release import RELEASES

_FIRST, *_BETWEEN, _LAST = RELEASES
each_release = pytest.mark.parametrize(
    "release", [_FIRST, *(pytest.param(one, marks=pytest.mark.extended) for one in _BETWEEN), _LAST]
)
