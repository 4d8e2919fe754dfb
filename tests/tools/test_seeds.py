"""A test's random choices depend on the run's seed, and not on the other tests of the run."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
OTHER = """
from agent.system.runtime import Runtime
from mesh import proxy_settings

def test_other(shared):
    Runtime().new_uuid()
"""
PROBE = """
import random, pytest, trio
from hypothesis import given, strategies
from agent.system.runtime import Runtime
from tests.support.agents.processes import AgentProcess

def note(*values):
    with open("choices", "a") as file:
        print(*map(ascii, values), sep="\\n", file=file)

async def test_scheduler():
    async def task(number):
        order.append(number)

    order = []
    async with trio.open_nursery() as nursery:
        for number in range(20):
            nursery.start_soon(task, number)
    note(order)

def test_values(shared):
    texts = []
    given(strategies.text())(lambda text: texts.append(text))()
    note(texts, shared, hash("text"), random.random(), Runtime().new_uuid(), Runtime().random_source("raft").random())

def test_agent(tmp_path):
    agent = AgentProcess("a", tmp_path, "-dev", is_durable=True)
    agent.start()
    try:
        agent.wait_ready()
        note((agent.data_dir / "node-id").read_text())
    finally:
        agent.kill()
"""
FIXTURE = """
import uuid, pytest

@pytest.fixture(scope="session")
def shared():
    return uuid.uuid4()
"""


@pytest.fixture
def run(tmp_path):
    (tmp_path / "tests/mesh").mkdir(parents=True)
    for name in ("pyproject.toml", "tests/conftest.py"):
        shutil.copy(ROOT / name, tmp_path / name)
    for name, source in (("test_other", OTHER), ("test_probe", PROBE), ("conftest", FIXTURE)):
        (tmp_path / f"tests/mesh/{name}.py").write_text(source)

    def run_pytest(seed, *arguments, status=0):
        (tmp_path / "choices").write_text("")
        variables = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "TEST_SEED": seed}
        command = [sys.executable, "-m", "pytest", *arguments]
        done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout + done.stderr, (tmp_path / "choices").read_text().splitlines()

    return run_pytest


def test_the_printed_seed_replays_a_test_alone_and_another_seed_changes_every_choice(run):
    output, in_suite = run("random", "-n1")
    seed = int(re.search(r"^TEST_SEED=(\d+)$", output, re.MULTILINE)[1])
    assert len(in_suite) == 8
    assert run(str(seed), "tests/mesh/test_probe.py")[1] == in_suite
    assert set(run(str(seed ^ 1), "tests/mesh/test_probe.py")[1]).isdisjoint(in_suite)


def test_an_invalid_seed_is_rejected(run):
    assert 'TEST_SEED is "-1"' in run("-1", status=pytest.ExitCode.USAGE_ERROR)[0]


def test_mesh_itself_ignores_the_seed():
    script = "from agent.system.runtime import Runtime as R; print(R().new_uuid(), R().random_source(1).random())"
    options = {"cwd": ROOT, "env": {"TEST_SEED": "1", "PYTHONHASHSEED": "1"}}
    first, second = (subprocess.check_output([sys.executable, "-c", script], **options).split() for _ in range(2))
    assert set(first).isdisjoint(second)
