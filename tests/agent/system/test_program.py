"""Whatever lies in the folder where somebody works, the program runs its own modules."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from agent.system import program

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]


@pytest.fixture
def theirs(tmp_path):
    """A folder with modules of the same names as ours."""
    (tmp_path / "agent.py").write_text("raise SystemExit('somebody else's agent')")
    (tmp_path / "mesh").mkdir()
    (tmp_path / "mesh/__init__.py").write_text("vertices = []")
    return tmp_path


def run(command, folder, **environment):
    return subprocess.run(
        command, cwd=folder, env={**os.environ, **environment}, capture_output=True, text=True, check=False, timeout=60
    )


@pytest.mark.parametrize("path", ["", ".", "{folder}"])
def test_a_worker_starts_in_a_folder_with_other_packages_named_agent_and_mesh(theirs, path):
    command = program.command("agent.dataplane.worker", "--control")
    ended = run(command, theirs, PYTHONPATH=path.format(folder=theirs))
    assert ended.stderr == "unknown or incomplete option --control\n"


def test_a_child_process_runs_the_same_sources_as_its_parent(theirs):
    copy = theirs / "copy"
    for package in ("agent", "agent/system", "mesh"):
        (copy / package).mkdir(parents=True)
        (copy / package / "__init__.py").touch()
    (copy / "agent/system/program.py").write_text((ROOT / "agent/system/program.py").read_text())
    (copy / "agent/where.py").write_text("import sys, mesh, beside; print(mesh.__file__, *sys.argv[1:])")
    (copy / "beside.py").touch()  # as dependencies are, with `pip install --target`
    first = "from agent.system import program; import subprocess; subprocess.run(program.command('agent.where', 'a b'))"
    assert run([sys.executable, "-c", first], copy).stdout == f"{copy}/mesh/__init__.py a b\n"


def test_the_command_runs_where_pythonpath_leads_to_another_agent(theirs):
    start = "import sys, mesh_command; sys.argv = ['mesh', 'version']; mesh_command.main()"
    ended = run([sys.executable, "-P", "-c", start], theirs, PYTHONPATH=f"{theirs}{os.pathsep}{ROOT}")
    assert ended.stdout.startswith("Mesh v"), ended.stderr
