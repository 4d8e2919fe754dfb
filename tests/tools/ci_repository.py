"""A repository with the real scripts of CI, and a few small jobs in place of the real ones."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]


class Repository:
    def __init__(self, folder: Path, jobs: str = "") -> None:
        """`jobs` has shell functions. Without it, the repository has the real jobs."""
        self.root = folder / "repository"
        shutil.copytree(ROOT / ".ci", self.root / ".ci")
        shutil.copy(ROOT / ".gitignore", self.root)
        for path in ("agent/system/built.py", "tests/tools/job_inputs.py"):
            (self.root / path).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / path, self.root / path)
        (self.root / "docs/reference").mkdir(parents=True)
        (self.root / ".ci/install").write_text('#!/bin/sh\necho "$*" >>../installed\n[ "$*" != missing ]\n')
        self.set_durations()
        if jobs:
            script = (ROOT / ".ci/run").read_text()
            jobs = f"\nunset -f $(compgen -A function job_)\n{jobs}\nfunction_of() "
            (self.root / ".ci/run").write_text(script.replace("\nfunction_of() ", jobs))
        self._environment = {"PATH": os.environ["PATH"], "HOME": str(folder), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        self._environment["PYTHON"] = sys.executable
        (folder / ".gitconfig").write_text("[user]\nname = Test\nemail = test@example.com\n")
        self.commit()

    def commit(self) -> None:
        script = "git init -q && git add . && git commit -q --allow-empty -m change"
        subprocess.run(script, shell=True, cwd=self.root, env=self._environment, check=True)

    def set_durations(self, **seconds: int) -> None:
        """Save a pass of an earlier release for each job."""
        lines = ["job size seconds result build commit seed version key"]
        lines += (f"{job} small {seconds[job]} passed - - 1 0.1.0 -" for job in seconds)
        (self.root / ".ci/results.tsv").write_text("".join(f"{line}\n" for line in lines).replace(" ", "\t"))

    def rows(self) -> list[list[str]]:
        return [line.split("\t") for line in (self.root / ".results/jobs.tsv").read_text().splitlines()]

    def run(self, *arguments: str, b: str = "", **variables: str) -> tuple[int, list[str]]:
        """Return the status of `.ci/run`, and the jobs that it started. The job `b` runs the script `b`."""
        self.root.with_name("b.sh").write_text(b)
        (started := self.root.with_name("started")).write_text("")
        options = {"env": self._environment | variables, "start_new_session": True, "text": True}
        done = subprocess.run(
            ["env", "--default-signal", self.root / ".ci/run", *arguments], capture_output=True, **options
        )
        self.output = done.stdout + done.stderr
        return done.returncode, started.read_text().split()
