"""The changelog has every release, with the steps for its predecessor's data. The test results are current."""

import csv
import re
import runpy
from itertools import pairwise
from pathlib import Path

import pytest

from agent.system.built import VERSION
from tests.tools.job_inputs import RESULTS_PAGE, SAVED_RESULTS
from tests.tools.record_release import RELEASES

ROOT = Path(__file__).parents[2]
_, *PARTS = re.split(r"^## (.*)\n", (ROOT / "CHANGELOG.md").read_text(), flags=re.MULTILINE)
NOTES = dict(zip(PARTS[::2], PARTS[1::2], strict=True))


def version_in(heading: str) -> str:
    return re.search(r"\d+\.\d+\.\d+", heading)[0]


def test_the_changelog_has_this_version_and_every_release():
    current, *released = NOTES
    assert VERSION.startswith(version_in(current))
    assert [re.search(r"commit `(\w+)`", heading)[1] for heading in reversed(released)] == list(RELEASES)


def test_this_version_begins_with_the_operators_steps_and_links_to_the_upgrade_guide():
    current, previous, *_ = NOTES
    assert re.findall(r"^### (.*)", NOTES[current], re.MULTILINE)[0] == "What you must do"
    assert f"upgrade.md#upgrade-from-{version_in(previous).replace('.', '')})" in NOTES[current]


@pytest.mark.parametrize(("heading", "earlier"), list(pairwise(NOTES))[1:], ids=version_in)
def test_a_release_keeps_the_steps_for_the_data_of_its_predecessor(heading, earlier):
    assert f"\n### Data of {version_in(earlier)}\n" in NOTES[heading]


def test_the_page_of_test_results_has_the_saved_results():
    jobs = sorted(re.findall(r"^job_([\w-]+)\(", (ROOT / ".ci/run").read_text(), re.MULTILINE))
    rows = list(csv.DictReader((ROOT / SAVED_RESULTS).read_text().splitlines(), delimiter="\t"))
    generate = runpy.run_path(str(ROOT / ".ci/results_page.py"))["page"]
    page = generate(version_in(VERSION), jobs, rows)
    assert (ROOT / RESULTS_PAGE).read_text() == page, "run `.ci/run status --save`"
