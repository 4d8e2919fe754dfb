"""The web UI and the command line classify the same error rate in the same way."""

import re
from importlib.resources import files

import pytest

from agent.interfaces.analysis import traffic_metrics


@pytest.mark.parametrize("name", ["FAILURES_MIN", "WARNING_SHARE", "FAILING_SHARE"])
def test_the_web_ui_has_the_threshold_of_mesh_check(name):
    script = files("agent.interfaces.ui").joinpath("static/core/judge.js").read_text()
    assert re.findall(rf"const {name} = ([\d.]+);", script) == [str(getattr(traffic_metrics, name))]
