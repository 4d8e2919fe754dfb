"""The files and commands of the README and the manual have the effect that the pages show. Run by `make examples`."""

import pytest

from tests.manual.pages import File, all_examples
from tests.manual.setups import SETUPS
from tests.support.host.namespaces import needs_namespaces

pytestmark = [pytest.mark.examples, needs_namespaces]


# `make envoy` runs the page about Nomad, and then checks more.
@pytest.mark.parametrize("example", [one for one in all_examples() if one.setup != "nomad"], ids=str)
def test_the_example_runs_as_shown(example, tmp_path_factory):
    with SETUPS[example.setup](tmp_path_factory.mktemp("m")) as shells:  # a short path, for Unix sockets
        for step in example.steps:
            if isinstance(step, File):
                shells[step.host].save(step)
            else:
                shells[step.host].follow(step)
