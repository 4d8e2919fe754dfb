"""`.ci/run`, `all`, `status` and `deflake`, in a repository that has the real scripts and a few small jobs."""

import os
import re
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from tests.support.agents.processes import is_alive, wait_until
from tests.tools.ci_repository import ROOT, Repository

pytestmark = [pytest.mark.slow, pytest.mark.extended]

JOBS = """
job_a() { needs for-a; echo a >>../started; }
job_b() { needs for-b; echo b >>../started; source ../b.sh; true; }
job_c() { needs "${NEEDED:-for-c}"; echo c >>../started; }
job_chaos-mutants() { needs; echo "night-$(sized 50)" >>../started; }
part_d() { echo "d$TEST_SEED" >>../started; echo "1 passed"; }
steps=(a b d)
"""
# Each job notes its start and its end. `long` runs until `short` has ended, and `search` until `busy` has.
WAITING_JOBS = """
play() {
    needs "$1"
    echo "+$1" >>../started
    timeout 60 sh -c "until $2; do sleep 0.05; done"
    echo "-$1" >>../started
}
job_busy() { play busy true; }
job_search() { nice >../nice; play search 'grep -qe -busy ../started'; }
job_long() { play long 'grep -qe -short ../started'; }
job_medium() { play medium 'grep -q +long ../started'; }
job_short() { play short true; }
job_timing() { play timing true; }
loads() { echo short="$HALF" medium="$HALF" long="$HALF" search=0; }
"""
SEARCH = "job_soak() { needs; echo soak >>../started; }\njob_other() { needs; echo other >>../started; }"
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


@pytest.fixture
def ci(tmp_path):
    return Repository(tmp_path, JOBS)


def test_all_continues_after_a_failure_and_keeps_its_log(ci):
    assert ci.run("all", b=FAILS) == (1, ["a", "b", "c"])
    assert "Not passed with the current inputs: b\n" in ci.output
    rows = ci.rows()
    assert [row[1:3] for row in rows] == [["a", "passed"], ["b", "FAILED"], ["c", "passed"]]
    assert all(row[3].isdigit() for row in rows)
    logs = {path: path.read_text() for path in ci.root.glob(".results/*.log")}
    assert logs == {ci.root / rows[1][4]: "the reason\n"}


def test_a_second_run_repeats_only_the_failed_job_and_still_shows_its_failure(ci):
    ci.run("all", b=FAILS)
    assert ci.run("status") == (1, [])
    assert ci.run("all") == (0, ["b"])
    assert ci.run("status") == (0, [])
    assert re.findall(r"^b +(\w+)", ci.output, re.MULTILINE) == ["FAILED", "passed"]


def test_a_plain_run_prints_its_steps_and_repeats_only_those_that_failed(ci):
    assert ci.run(b=FAILS) == (1, ["a", "b", "d1"])
    assert {"the reason", "1 passed"} <= set(ci.output.splitlines())
    assert ci.run() == (0, ["b"])
    assert ci.run("all") == (0, ["c"])


def test_a_run_with_a_random_seed_resumes_with_the_printed_one(ci):
    ci.run()
    result = ci.run(TEST_SEED="random", b=FAILS)
    (seed,) = set(re.findall(r"TEST_SEED=(\d+)", ci.output))
    assert result == (1, ["a", "b", f"d{seed}"])
    assert ci.run(TEST_SEED=seed) == (0, ["b"])


def test_an_interrupted_run_resumes(ci):
    assert ci.run("all", b="trap 'exit 2' INT; kill -INT 0") == (130, ["a", "b"])
    assert ci.run("all") == (0, ["b", "c"])
    assert "FAILED" not in ci.output


def test_a_result_counts_for_the_same_files_whether_they_are_committed_or_not(ci):
    ci.run("all")
    (ci.root / "new.py").touch()
    assert ci.run("all", "c", "a") == (1, ["c", "a"])
    assert re.search(r"b +not run \(passed in \d+ s with other inputs\)", ci.output)
    ci.commit()
    assert ci.run("all") == (0, ["b"])
    (ci.root / "new.py").unlink()
    assert ci.run("status") == (0, [])


def test_a_small_run_does_not_count_for_a_full_one(ci):
    assert ci.run("all") == (0, ["a", "b", "c"])
    assert ci.run("all", "chaos-mutants") == (0, ["night-5"])
    assert ci.run("all", TEST_SIZE="full") == (0, ["a", "b", "c", "night-50"])
    assert ci.run("all", TEST_SIZE="large") == (2, [])


def test_a_single_job_records_its_duration_and_counts_only_without_arguments(ci, tmp_path):
    assert ci.run("a", "-k", "two\nlines") == (0, ["a"])
    assert ci.run("b", b="sleep 1", GITHUB_STEP_SUMMARY=f"{tmp_path}/summary") == (0, ["b"])
    _, (_, _, _, seconds, *_) = ci.rows()
    assert int(seconds) >= 1
    assert f"b took {seconds} s and passed" in (tmp_path / "summary").read_text()
    assert ci.run("all") == (0, ["a", "c"])


def test_a_later_failure_voids_a_pass(ci):
    ci.run("all")
    assert ci.run("b", b="exit 5") == (5, ["b"])
    assert ci.run("all") == (0, ["b"])


@pytest.mark.parametrize(("command", "status"), [("all", 2), ("b", 0)])
def test_a_job_during_which_its_files_change_has_not_passed(ci, command, status):
    assert ci.run(command, b="touch new.py")[0] == status
    assert ci.rows()[-1][:2] == ["-", "b"]


def test_nothing_has_passed_if_the_inputs_cannot_be_read(ci):
    ci.run("all")
    assert ci.run("all", PYTHON="false") == ci.run("status", PYTHON="false") == (1, [])


def test_jobs_run_together_while_their_loads_fit_the_cores_and_timing_runs_alone(tmp_path):
    ci = Repository(tmp_path, WAITING_JOBS)
    ci.set_durations(short=1, busy=10, medium=20, long=300, search=5, timing=4000)
    status, events = ci.run("all", HALF=str(len(os.sched_getaffinity(0)) / 2))
    assert status == 0
    assert events[-3:] == ["-search", "+timing", "-timing"]
    assert (tmp_path / "nice").read_text() == "19\n"
    events = [event for event in events if event[1:] not in ("search", "timing")]
    assert set(events[:2]) == {"+long", "+medium"}
    assert events[2:] == ["-medium", "+short", "-short", "-long", "+busy", "-busy"]


def test_an_interrupt_ends_a_background_job(tmp_path):
    job = """job_search() { needs; echo $$ >../started; kill -INT $PPID; sleep 600; }\nloads() { echo search=0; }"""
    status, (process,) = Repository(tmp_path, job).run("all")
    assert status == 130
    assert not is_alive(int(process))


def test_only_a_search_keeps_its_saved_pass_on_another_machine(tmp_path):
    ci = Repository(tmp_path, SEARCH)
    (ci.root / "tests/tools/soak.py").touch()
    assert ci.run("all")[0] == ci.run("status", "--save")[0] == 0
    shutil.rmtree(ci.root / ".results")
    assert ci.run("all", MESH_COMPILE="0", PYTHONUNBUFFERED="1") == (0, ["other"])
    assert "soak" in ci.run("all", TEST_SEED="2")[1]
    (ci.root / "tests/tools/soak.py").write_text("# changed")
    assert "soak" in ci.run("all")[1]


def test_all_installs_for_every_job_before_the_first_starts_and_not_again(ci, tmp_path):
    assert ci.run("all", b="cp ../installed ../seen")[0] == 0
    assert (tmp_path / "seen").read_text() == (tmp_path / "installed").read_text() == "for-a\nfor-b\nfor-c\n"


def test_a_job_whose_installation_fails_has_failed_and_the_others_run(ci):
    assert ci.run("all", NEEDED="missing") == (1, ["a", "b"])
    assert [row[1:3] for row in ci.rows()] == [["c", "FAILED"], ["a", "passed"], ["b", "passed"]]


def test_preparing_a_real_job_installs_once_and_runs_nothing_else(tmp_path):
    ci = Repository(tmp_path)  # it has no tests, no Makefile and no .venv
    ci.run("list", TEST_SIZE="full")
    jobs = ci.output.split()
    assert {job: (ci.run("prepare", job)[0], ci.output) for job in jobs} == dict.fromkeys(jobs, (0, ""))
    calls = (tmp_path / "installed").read_text().splitlines()
    assert len(calls) == len(jobs)
    known = re.findall(r"^install_(\w+)\(\)", (ROOT / ".ci/install").read_text(), re.MULTILINE)
    assert set(" ".join(calls).split()) <= set(known)


def test_a_result_names_its_packages_and_counts_only_for_that_kind(ci):
    assert ci.run("all", MESH_COMPILE="0") == ci.run("all") == (0, ["a", "b", "c"])
    assert [row[9] for row in ci.rows()] == ["uncompiled"] * 3 + ["optimized"] * 3


def test_the_page_has_each_jobs_latest_whole_run_of_this_release(ci):
    ci.set_durations(c=70, removed=1)
    ci.run("b")
    ci.run("b", b="false")
    ci.run("a", "-k", "some")
    ci.run("all", "chaos-mutants")
    assert ci.run("status", "--save") == (0, [])
    saved = [line.split("\t") for line in (ci.root / ".ci/results.tsv").read_text().splitlines()[1:]]
    assert [(row[0], row[3]) for row in saved] == [("b", "FAILED"), ("c", "passed"), ("chaos-mutants", "passed")]
    page = (ci.root / "docs/reference/test-results.md").read_text()
    assert re.findall(r"^\| `([a-z-]+)` \| (\S+) \| small \| 1 \| optimized \| \d s \| `(.*)`", page, re.MULTILINE) == [
        ("b", "**Failed**", ci.rows()[1][7]),
        ("chaos-mutants", "Passed", ci.rows()[1][7]),
    ]
    assert "no result for this release: `a`, `c`." in page
    assert ci.run("all", "chaos-mutants")[1] == []


def test_the_archive_of_a_failure_has_the_results_and_the_logs_of_agents(ci, tmp_path):
    ci.run("b", b=FAILS)
    (folder := tmp_path / "pytest-of-root/pytest-0/cluster0").mkdir(parents=True)
    for name in ("server:1.log", "raft.db"):
        (folder / name).touch()
    subprocess.run([ci.root / ".ci/logs"], env=os.environ | {"TMPDIR": str(tmp_path)}, check=True)
    with tarfile.open(ci.root / "dist/logs.tar.gz") as archive:
        assert {Path(name).name for name in archive.getnames()} == {"jobs.tsv", "server:1.log"}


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
