"""The shared deployment, and the results in .results/twin."""

import os
import shutil
import subprocess
import time
from contextlib import ExitStack

import pytest

from tests.packages.machines import ROOT
from tests.packages.twin.deployment import deployment
from tests.packages.twin.experiment import Experiment
from tests.packages.twin.table import HEADER, Row

RESULTS = ROOT / ".results/twin"
_LINES = pytest.StashKey[list[str]]()


class SharedDeployment(ExitStack):
    """A deployment that serves one test after another, until a test leaves it broken or needs an earlier release."""

    _deployed = None

    def get(self, packages, logs, release):
        deb = None
        if release:
            self.close()
            subprocess.run([ROOT / ".ci/install", "released_deb"], env=os.environ | {"RELEASE": release}, check=True)
            (deb,) = ROOT.glob(f".tools/deb-{release}/*.deb")
        self._deployed = self._deployed or self.enter_context(deployment(packages, logs, deb))
        return self._deployed

    def close(self):
        self._deployed = None
        super().close()


@pytest.fixture(scope="session")
def shared_deployment():
    with SharedDeployment() as shared:
        yield shared


@pytest.fixture
def release():
    """The commit of the release with which the hosts start, in a test that has this parameter."""
    return ""


@pytest.fixture
def twin(request, packages, shared_deployment, release):
    name = request.node.callspec.id
    logs = RESULTS / name
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)
    lines = request.config.stash.setdefault(_LINES, [*HEADER])

    def report(row):
        lines.append(row.line(name))
        (RESULTS / "table.md").write_text("\n".join((*lines, "")))

    experiment = Experiment(shared_deployment.get(packages, logs, release), logs, report)
    started_s = time.time()
    yield experiment
    experiment.deployed.save_logs(logs, started_s - 1)
    if not experiment.is_repaired:
        report(Row(step="end", faults=["the test ended early, or the cluster did not repair itself"]))
    if release or not experiment.is_repaired:
        shared_deployment.close()


def pytest_terminal_summary(terminalreporter, config):
    for line in config.stash.get(_LINES, ()):
        terminalreporter.write_line(line)
