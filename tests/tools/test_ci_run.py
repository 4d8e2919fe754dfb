"""`.ci/run`, `all`, `status` and `deflake`, in a repository that has the real scripts and three small jobs."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.agents.processes import is_alive, wait_until

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
JOBS = """
unset -f $(compgen -A function job_)
job_a() { echo a >>../started; }
job_b() { echo b >>../started; eval "${B:-}"; true; }
job_c() { echo c >>../started; }
part_d() { echo "d${TEST_SEED:-}" >>../started; echo "1 passed"; }
steps=(a b d)
"""
FAILS = "echo the reason; false"
FLAKY = """
import os, pathlib, subprocess

def test_flaky():
    assert os.environ["TEST_SEED"] == "random"
    runs = pathlib.Path("../started")
    runs.write_text(runs.read_text() + "run ")
    pathlib.Path("../load").write_bytes(subprocess.check_output(["pgrep", "--session=0", "--exact", "yes"]))
    assert runs.read_text().count("run") != int(os.environ["FAILS_AT"])
"""


class Repository:
    def __init__(self, folder: Path) -> None:
        self.root = folder / "repository"
        shutil.copytree(ROOT / ".ci", self.root / ".ci")
        shutil.copy(ROOT / ".gitignore", self.root)
        (self.root / ".ci/install").write_text("#!/bin/sh\n")
        (self.root / ".ci/run").write_text((ROOT / ".ci/run").read_text().replace("\nlist() ", f"{JOBS}list() "))
        self._environment = {"PATH": os.environ["PATH"], "HOME": str(folder), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        (folder / ".gitconfig").write_text("[user]\nname = Test\nemail = test@example.com\n")
        self.commit()

    def commit(self) -> None:
        script = "git init -q && git add . && git commit -q --allow-empty -m change && git rev-parse HEAD"
        self.head = subprocess.check_output(script, shell=True, cwd=self.root, env=self._environment, text=True).strip()

    def run(self, *arguments: str, **variables: str) -> tuple[int, list[str]]:
        """Return the status of `.ci/run`, and the jobs that it started."""
        (started := self.root.with_name("started")).write_text("")
        options = {"env": self._environment | variables, "start_new_session": True, "text": True}
        done = subprocess.run(
            ["env", "--default-signal", self.root / ".ci/run", *arguments], capture_output=True, **options
        )
        self.output = done.stdout + done.stderr
        return done.returncode, started.read_text().split()


@pytest.fixture
def ci(tmp_path):
    return Repository(tmp_path)


def test_all_continues_after_a_failure_and_keeps_its_log(ci):
    assert ci.run("all", B=FAILS) == (1, ["a", "b", "c"])
    assert f"Not passed at {ci.head[:8]}: b\n" in ci.output
    rows = [line.split("\t") for line in (ci.root / ".results/jobs.tsv").read_text().splitlines()]
    assert [row[:3] for row in rows] == [[ci.head, "a", "passed"], [ci.head, "b", "FAILED"], [ci.head, "c", "passed"]]
    assert all(row[3].isdigit() for row in rows)
    logs = {path: path.read_text() for path in ci.root.glob(".results/*.log")}
    assert logs == {ci.root / rows[1][4]: "the reason\n"}


def test_a_second_run_repeats_only_the_failed_job_and_still_shows_its_failure(ci):
    ci.run("all", B=FAILS)
    assert ci.run("status") == (1, [])
    assert ci.run("all") == (0, ["b"])
    assert ci.run("status") == (0, [])
    assert re.findall(r"^b +(\w+)", ci.output, re.MULTILINE) == ["FAILED", "passed"]


def test_a_plain_run_prints_its_steps_and_repeats_only_those_that_failed(ci):
    assert ci.run(B=FAILS) == (1, ["a", "b", "d"])
    assert {"the reason", "1 passed"} <= set(ci.output.splitlines())
    assert ci.run() == (0, ["b"])
    assert ci.run("all") == (0, ["c"])


def test_a_plain_run_checks_uncommitted_files_every_time_and_proves_nothing_for_the_commit(ci):
    (ci.root / "new.py").touch()
    assert ci.run() == (0, ["a", "b", "d"])
    assert ci.run(B=FAILS) == (1, ["a", "b", "d"])
    (ci.root / "new.py").unlink()
    assert ci.run() == (0, ["a", "b", "d"])


def test_a_run_with_a_random_seed_resumes_with_the_printed_one(ci):
    ci.run()
    result = ci.run(TEST_SEED="random", B=FAILS)
    (seed,) = set(re.findall(r"TEST_SEED=(\d+)", ci.output))
    assert result == (1, ["a", "b", f"d{seed}"])
    assert ci.run(TEST_SEED=seed) == (0, ["b"])


def test_an_interrupted_run_resumes(ci):
    assert ci.run("all", B="trap 'exit 2' INT; kill -INT 0") == (130, ["a", "b"])
    assert ci.run("all") == (0, ["b", "c"])
    assert "FAILED" not in ci.output


def test_a_result_counts_only_for_its_commit(ci):
    ci.run("all")
    earlier = ci.head
    ci.commit()
    assert ci.run("all", "c", "a") == (1, ["c", "a"])
    assert f"not run (passed at {earlier[:8]})" in ci.output


def test_uncommitted_files_have_not_passed(ci):
    ci.run("all")
    (ci.root / "new.py").touch()
    assert ci.run("status") == ci.run("all") == (2, [])
    assert "new.py" in ci.output


@pytest.mark.parametrize("change", ["touch new.py", "git commit --allow-empty -m other"])
def test_a_job_during_which_the_files_change_has_no_result(ci, change):
    assert ci.run("all", B=change) == (2, ["a", "b"])
    assert "\tb\t" not in (ci.root / ".results/jobs.tsv").read_text()


@pytest.mark.parametrize(
    ("arguments", "runs", "message"),
    [("all a other", "", 'no job "other"'), ("deflake", "", "Usage"), ("deflake test.py", "0", "Usage")],
)
def test_invalid_arguments_run_nothing(ci, arguments, runs, message):
    assert ci.run(*arguments.split(), RUNS=runs) == (2, [])
    assert message in ci.output


@pytest.mark.parametrize(("runs", "status", "message"), [(1, 0, "passed 1 of 1"), (3, 1, "failed in run 2 of 3")])
def test_deflake_repeats_a_test_under_load_until_it_fails(ci, runs, status, message):
    (ci.root / ".venv").symlink_to(sys.prefix)
    (ci.root / "test_it.py").write_text(FLAKY)
    assert ci.run("deflake", "test_it.py", RUNS=str(runs), LOAD="1", FAILS_AT="2") == (status, ["run"] * min(runs, 2))
    assert message in ci.output
    wait_until(lambda: not is_alive(int(ci.root.with_name("load").read_text())))
