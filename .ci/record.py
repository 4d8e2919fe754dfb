"""Runs jobs or steps for `.ci/run`, and records their durations and the inputs with which they have passed.

This runs before anything is installed, so it imports only the standard library.
"""

import csv
import math
import os
import runpy
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

sys.path.extend((".ci", "tests/tools"))  # `.ci/run` starts this in the checkout

from job_inputs import RESULTS_PAGE, SAVED_RESULTS, SIMULATIONS, Files
from results_page import page
from resume import PART_VARIABLE, Progress

RESULTS = Path(".results")
# A line for each run of a job. The key is the hash of the job's inputs, and the log is that of a failure.
RECORD = RESULTS / "jobs.tsv"
COLUMNS = ("key", "job", "result", "seconds", "log", "seed", "size", "commit", "arguments", "build", "version")
SAVED_COLUMNS = ("job", "size", "seconds", "result", "build", "commit", "seed", "version", "key")
UNCOUNTED = "-"  # the key of a result that does not count
CORES = len(os.sched_getaffinity(0))
ALONE = "timing"  # its tests need an idle machine
# Linux may divide the CPU between sessions first, so a background job also gets a session with the lowest priority.
IN_BACKGROUND = ("setsid", "nice", "-n19", "sh", "-c", 'echo 19 >/proc/self/autogroup; exec "$@"', "sh")
POLL_S = 0.1
TEARDOWN_S = 120.0  # for the fixtures of an interrupted job
LOG_LINES = 30
SEED, SIZE = os.environ["TEST_SEED"], os.environ["TEST_SIZE"]

_signals: list[int] = []


def _words(*command: str, **variables: str) -> list[str]:
    return subprocess.check_output(command, env=os.environ | variables, text=True).split()


def _build() -> str:
    """Return the kind of packages and images that this run's jobs use."""
    if os.environ.get("MESH_PACKAGES"):
        return "given"
    if os.environ.get("MESH_COMPILE", "1") != "1":
        return "uncompiled"
    return "compiled" if os.environ.get("MESH_OPTIMIZE") == "0" else "optimized"


def _version() -> str:
    """Return the release that this checkout is, or will become."""
    return runpy.run_path("agent/system/built.py")["VERSION"].partition(".dev")[0]


def _rows() -> list[dict[str, str]]:
    lines = RECORD.read_text().splitlines() if RECORD.exists() else []
    return [dict.fromkeys(COLUMNS, "") | dict(zip(COLUMNS, line.split("\t"), strict=False)) for line in lines]


def _saved() -> dict[tuple[str, str], dict[str, str]]:
    rows = csv.DictReader(Path(SAVED_RESULTS).read_text().splitlines(), delimiter="\t")
    return {(row["job"], row["size"]): row for row in rows}


def _signal_descendants(pid: int, number: int) -> None:
    """Signal a process before its descendants, so that it does not take their end for a failure."""
    children = subprocess.run(["pgrep", f"--parent={pid}"], capture_output=True, text=True).stdout.split()
    with suppress(ProcessLookupError):
        os.kill(pid, number)
    for child in children:
        _signal_descendants(int(child), number)


class Job:
    """A job with its current inputs. Without `files`, its result does not count and it does not resume."""

    def __init__(self, name: str, files: Files | None, arguments: Sequence[str] = ()) -> None:
        self.name, self._arguments, self._files = name, arguments, files
        self.key = files.key(name, os.environ) if files else UNCOUNTED
        self.progress = Progress(RESULTS.absolute() / "progress" / f"{name}-{self.key}")
        self.process: subprocess.Popen | None = None
        self.is_background = False
        self._part, self._is_timed, self._began_s, self._part_s = None, False, 0.0, 0

    def runs(self) -> list[dict[str, str]]:
        """Return the runs with these inputs. A simulation's result depends on no machine, so a saved one counts."""
        saved = _saved().values() if self.name in SIMULATIONS else ()
        own = [row for row in _rows() if (row["job"], row["key"]) == (self.name, self.key)]
        return own or [row | {"log": ""} for row in saved if (row["job"], row["key"]) == (self.name, self.key)]

    def has_passed(self) -> bool:
        """Return whether the latest run with these inputs has passed."""
        return [row["result"] for row in self.runs()[-1:]] == ["passed"] and not self.progress.failures()

    def start(self, command: str, *, has_log: bool, is_background: bool = False) -> None:
        """Start `.ci/run COMMAND JOB`. A pipe for its output would stay open for as long as any of its daemons runs."""
        self._is_timed, self.is_background = command != "prepare", is_background
        environment = {name: value for name, value in os.environ.items() if name != PART_VARIABLE}
        if self._files:
            self._part = self.progress.begin_part(self._files.stamp(self.name))
            environment[PART_VARIABLE] = str(self._part)
            if self._is_timed and self.progress.has_results():
                print(f"{self.name} resumes after {self.progress.seconds()} s.", file=sys.stderr)
        self._began_s, self._part_s = time.monotonic(), 0
        words = [*IN_BACKGROUND * is_background, ".ci/run", command, self.name, *self._arguments]
        if has_log:
            with self.progress.log.open("a") as log:
                self.process = subprocess.Popen(words, env=environment, stdout=log, stderr=log)
        else:
            self.process = subprocess.Popen(words, env=environment)

    def has_ended(self) -> bool:
        """Poll the process, and store this part's duration so that it outlives a SIGKILL."""
        if self._is_timed and (seconds := int(time.monotonic() - self._began_s)) != self._part_s:
            self._part_s = seconds
            if self._part and self.progress.folder.exists():
                self.progress.set_seconds(self._part, seconds)
        return self.process.poll() is not None

    def finish(self, *, prints_output: bool = False) -> int:
        """Record the result of the ended process, and return the job's status."""
        status = self.process.returncode or int(bool(self.progress.failures()))
        seconds = (self.progress.seconds() if self._part else self._part_s) if self._is_timed else 0
        log = self._take_log(is_kept=bool(status), prints_output=prints_output)
        if self._files and Files(Path()).key(self.name, os.environ) != self.key:
            print(f"The files of {self.name} changed during the run, so its result does not count.", file=sys.stderr)
            self.key = UNCOUNTED
        self._add_row("FAILED" if status else "passed", seconds, log)
        self.progress.forget_failures()
        if not status or self.key == UNCOUNTED or not self.progress.has_results():
            self.progress.remove()
        return status if status >= 0 else 128 - status

    def _take_log(self, *, is_kept: bool, prints_output: bool) -> str:
        if not self.progress.log.exists():
            return ""
        lines = self.progress.log.read_text(errors="replace").splitlines(keepends=True)
        if prints_output or is_kept:
            print(*(lines if prints_output else lines[-LOG_LINES:]), sep="", end="")
        if not is_kept:
            return ""
        descriptor, path = tempfile.mkstemp(".log", f"{self.name}-", RESULTS)
        os.close(descriptor)
        return os.path.relpath(self.progress.log.replace(path))

    def _add_row(self, result: str, seconds: int, log: str) -> None:
        describe = ["git", "describe", "--always", "--dirty", "--exclude=*"]
        commit = subprocess.run(describe, capture_output=True, text=True).stdout.strip()
        arguments = shlex.join(self._arguments).encode("unicode_escape").decode()
        with RECORD.open("a") as record:
            row = (self.key, self.name, result, seconds, log, SEED, SIZE, commit, arguments, _build(), _version())
            print(*row, sep="\t", file=record)
        settings = f"TEST_SEED={SEED} TEST_SIZE={SIZE}" + " MESH_COMPILE=0" * (_build() == "uncompiled")
        line = f"{self.name} took {seconds} s and {result} ({settings})."
        print(line, file=sys.stderr)
        with open(os.environ.get("GITHUB_STEP_SUMMARY") or os.devnull, "a") as summary:
            print(line, file=summary)


def _next_to_end(running: Sequence[Job]) -> Job:
    """Wait for one of the jobs. After a signal, exit without a result once all have ended."""
    while True:
        ended = [job for job in running if job.has_ended()]
        if _signals:
            _stop(running)
        if ended:
            return ended[0]
        time.sleep(POLL_S)


def _stop(running: Sequence[Job]) -> None:
    def signal_all(jobs: Iterable[Job], number: int) -> None:
        for job in jobs:
            if not job.has_ended():
                _signal_descendants(job.process.pid, number)

    if _signals[0] == signal.SIGTERM:
        signal_all(running, signal.SIGTERM)
    else:  # a terminal has sent SIGINT to all jobs in its session
        signal_all((job for job in running if job.is_background), signal.SIGINT)
    deadline_s = time.monotonic() + TEARDOWN_S
    while time.monotonic() < deadline_s and not all(job.has_ended() for job in running):
        time.sleep(POLL_S)
    signal_all(running, signal.SIGKILL)
    sys.exit(128 + _signals[0])


class Run:
    """One call of `.ci/run` or `.ci/run all`."""

    def __init__(self, *, prints_output: bool) -> None:
        self._prints_output, self._began_s = prints_output, time.monotonic()
        pairs = (word.split("=") for word in _words(".ci/run", "loads"))
        self._loads = {name: float(cores) for name, cores in pairs}

    def _load(self, job: Job) -> float:
        return min(self._loads.get(job.name, CORES), CORES)

    def _has_room(self, job: Job, running: Sequence[Job]) -> bool:
        if not self._load(job):
            return not any(other.is_background for other in running)
        return sum(map(self._load, (job, *running))) <= CORES

    def _start(self, job: Job, command: str, title: str) -> None:
        if _signals:
            _stop([])
        minutes, seconds = divmod(int(time.monotonic() - self._began_s), 60)
        print(f"== {minutes} min {seconds} s: {title} (output in {os.path.relpath(job.progress.log)})")
        job.start(command, has_log=True, is_background=command != "prepare" and not self._load(job))

    def prepare(self, job: Job) -> bool:
        """Install and build what a job needs, and return whether that has worked. Its duration is not the job's."""
        self._start(job, "prepare", f"preparing {job.name}")
        if _next_to_end([job]).process.returncode:
            job.finish()
            return False
        return True

    def run(self, jobs: Iterable[Job], command: str) -> None:
        """Start each job as soon as the cores have room for it, and none after the files of one have changed."""
        queue, running, has_changed = list(jobs), [], False
        while queue or running:
            for job in tuple(queue):
                if self._has_room(job, running):
                    queue.remove(job)
                    running.append(job)
                    self._start(job, command, job.name)
            running.remove(job := _next_to_end(running))
            job.finish(prints_output=self._prints_output)
            if job.key == UNCOUNTED:
                queue, has_changed = [], True
        if has_changed:
            sys.exit(2)


def _print_status(names: Iterable[str]) -> int:
    """Print every run with the current inputs, so that a pass hides no earlier failure."""
    files, missing = Files(Path()), []
    for job in (Job(name, files) for name in names):
        for row in job.runs():
            print(f"{job.name:17} {row['result']} {row['seconds']:>5} s  {row['log']}".rstrip())
        if job.progress.failures() or (job.progress.has_results() and not job.runs()):
            failures = "".join(f"\n{'':17} FAILED {failure}" for failure in job.progress.failures())
            print(f"{job.name:17} unfinished after {job.progress.seconds()} s{failures}")
        elif not job.runs():
            others = [row for row in _rows() if row["job"] == job.name and row["key"] != UNCOUNTED]
            last = f" ({others[-1]['result']} in {others[-1]['seconds']} s with other inputs)" if others else ""
            print(f"{job.name:17} not run{last}")
        if not job.has_passed():
            missing.append(job.name)
    if missing:
        print(f"Not passed with the current inputs: {' '.join(missing)}")
        return 1
    print("All of these have passed with the current inputs.")
    return 0


def _pending(names: Iterable[str]) -> list[Job]:
    files = Files(Path())
    return [job for name in dict.fromkeys(names) if not (job := Job(name, files)).has_passed()]


def _known_jobs() -> list[str]:
    return _words(".ci/run", "list", TEST_SIZE="full", MESH_COMPILE="1")


def _save() -> int:
    """Store each job's latest result for each size, and generate the manual's page from those."""
    saved, known = _saved(), _known_jobs()
    saved |= {(row["job"], row["size"]): row for row in _rows() if row["key"] != UNCOUNTED}
    rows = [row for (job, _), row in sorted(saved.items()) if job in known]
    lines = (SAVED_COLUMNS, *([row[name] for name in SAVED_COLUMNS] for row in rows))
    Path(SAVED_RESULTS).write_text("".join("\t".join(line) + "\n" for line in lines))
    Path(RESULTS_PAGE).write_text(page(_version(), known, rows))
    print(f"Commit {SAVED_RESULTS} and {RESULTS_PAGE}.")
    return 0


def status(*options: str) -> int:
    if options == ("--save",):
        return _save()
    if options:
        print("Usage: .ci/run status [--save]", file=sys.stderr)
        return 2
    return _print_status(_words(".ci/run", "list"))


def single(name: str, *arguments: str) -> int:
    """Run a job even if it has passed. Arguments may select some of its tests, so such a run does not count."""
    job = Job(name, Files(Path()) if not arguments and Path(".git").exists() else None, arguments)
    job.start("unrecorded", has_log=False)
    return _next_to_end([job]).finish()


def every_change(*steps: str) -> int:
    Run(prints_output=True).run(_pending(steps), "unrecorded")
    return _print_status(steps)


def run_all(*names: str) -> int:
    """Prepare all jobs, and then run them, the longest first."""
    known, listed = _known_jobs(), _words(".ci/run", "list")
    if unknown := [name for name in names if name not in known]:
        print(f'There is no job "{unknown[0]}". Choose from: {" ".join(known)}', file=sys.stderr)
        return 2
    saved = _saved()

    def remaining_s(job: Job) -> float:
        measured = saved.get((job.name, SIZE))
        return int(measured["seconds"]) - job.progress.seconds() if measured else math.inf

    run = Run(prints_output=False)
    jobs = [job for job in _pending(names or listed) if run.prepare(job)]
    jobs.sort(key=remaining_s, reverse=True)
    run.run((job for job in jobs if job.name != ALONE), "prepared")
    run.run((job for job in jobs if job.name == ALONE), "prepared")
    return _print_status(dict.fromkeys((*listed, *names)))


def main(command: str, *arguments: str) -> int:
    sys.stdout.reconfigure(line_buffering=True)
    RESULTS.mkdir(exist_ok=True)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda number, _: _signals.append(number))
    return {"all": run_all, "every_change": every_change, "single": single, "status": status}[command](*arguments)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
