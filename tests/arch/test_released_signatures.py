"""A call that fits a public function or class of 0.3.0 still fits it, and so does a subclass."""

import json
from inspect import Parameter
from pathlib import Path
from pkgutil import resolve_name

import pytest

from tests.support.host.needs import needs_history
from tests.tools import signatures
from tests.tools.record_release import LAST_FROZEN, run_in_release


def _problems(former: list, current: list) -> list[str]:
    def positional(parameters):
        return [name for name, kind, _ in parameters if kind <= Parameter.POSITIONAL_OR_KEYWORD]

    was_required, is_required = ({name: required for name, _, required in one} for one in (former, current))
    problems = [f"lost {name}" for name in was_required if name not in is_required]
    problems += [f"requires {name}" for name, required in is_required.items() if required > was_required.get(name, 0)]
    if positional(current)[: len(positional(former))] != positional(former):
        problems.append("changed the order of its arguments")
    return problems


@pytest.fixture(scope="module")
def released() -> dict[str, list]:
    """The parameters, uses and obligations of each public name."""
    found = json.loads(run_in_release(LAST_FROZEN, Path(signatures.__file__).read_text()))
    assert len(found) > 1000
    return found


@pytest.mark.slow
@needs_history
def test_released_signatures_still_work(released):
    problems = {name: _problems(former, signatures.parameters(name)) for name, (former, _, _) in released.items()}
    assert {name: found for name, found in problems.items() if found} == {}


@pytest.mark.slow
@needs_history
def test_released_classes_can_still_be_unpacked_and_subclassed(released):
    """A tuple's new field needs `unpacks_as`. A class's first field with a default must be keyword-only."""
    lost = {name: {*former} - {*signatures.uses(resolve_name(name))} for name, (_, former, _) in released.items()}
    assert {name: found for name, found in lost.items() if found} == {}


@pytest.mark.slow
@needs_history
def test_subclasses_of_released_classes_need_no_new_members(released):
    new = {name: {*signatures.obligations(resolve_name(name))} - {*former} for name, (_, _, former) in released.items()}
    assert {name: found for name, found in new.items() if found} == {}
