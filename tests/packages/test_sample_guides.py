"""The guides that call the sample application by name have the effect that they show, on a real Compose project."""

import pytest

from tests.manual.pages import SAMPLE_SETUP, all_examples
from tests.packages.sample_host import fresh_sample, sample_host
from tests.support.host.needs import needs_packages

pytestmark = [needs_packages, pytest.mark.turn(2, of=3)]


@pytest.fixture(scope="module")
def host():
    with sample_host() as started:
        yield started


@pytest.mark.parametrize("example", [found for found in all_examples() if found.setup == SAMPLE_SETUP], ids=str)
def test_the_example_runs_as_shown(host, example):
    with fresh_sample(host) as terminal:
        for step in example.steps:
            terminal.perform(step)
