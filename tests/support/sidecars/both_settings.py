"""The mark for a test of both values of a mesh-wide setting."""

import pytest


def in_both_settings(*keys: str) -> pytest.MarkDecorator:
    """Run a test with the defaults of these settings, and with their opposites. `is_default` says which."""
    opposite = pytest.mark.opposite_setting(*keys, reason="the test also runs with the default")
    return pytest.mark.parametrize(
        "is_default", [pytest.param(True, id="default"), pytest.param(False, id="opposite", marks=opposite)]
    )
