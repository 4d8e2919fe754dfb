"""A call that fits a public function or class of the last release still fits it."""

import json
from inspect import Parameter
from pathlib import Path

import pytest

from tests.tools import signatures
from tests.tools.record_release import RELEASES, run_in_release


def _problems(former: list, current: list) -> list[str]:
    def positional(parameters):
        return [name for name, kind, _ in parameters if kind <= Parameter.POSITIONAL_OR_KEYWORD]

    was_required, is_required = ({name: required for name, _, required in one} for one in (former, current))
    problems = [f"lost {name}" for name in was_required if name not in is_required]
    problems += [f"requires {name}" for name, required in is_required.items() if required > was_required.get(name, 0)]
    if positional(current)[: len(positional(former))] != positional(former):
        problems.append("changed the order of its arguments")
    return problems


@pytest.mark.slow
def test_released_signatures_still_work():
    script = Path(signatures.__file__).read_text()
    output = run_in_release(RELEASES[-1], script)
    released = json.loads(output)
    assert len(released) > 1000
    problems = {name: _problems(former, signatures.parameters(name)) for name, former in released.items()}
    assert {name: found for name, found in problems.items() if found} == {}
