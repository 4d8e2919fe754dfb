"""A compiler that cannot make a module is found out before anything is compiled, and named with what it says."""

import runpy
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.fixture
def obstacle(monkeypatch, tmp_path):
    (tmp_path / "Python.h").touch()  # the host may lack Python's headers
    monkeypatch.setattr("sysconfig.get_path", lambda _: tmp_path)
    monkeypatch.delenv("MESH_COMPILE", raising=False)
    return runpy.run_path(str(ROOT / "packaging/hatch_build.py"))["_obstacle"]


@pytest.fixture
def compiler(tmp_path, monkeypatch):
    """A program that stands in for a C compiler, by the lines of its script."""

    def install(*lines):
        program = tmp_path / "stand-in"
        program.write_text("\n".join(["#!/bin/sh", *lines]))
        program.chmod(0o755)
        monkeypatch.setenv("CC", f"{program} -pipe")
        return f"{program} -pipe"

    return install


def test_a_working_compiler_passes_the_check(obstacle, compiler):
    compiler("exit 0")
    assert obstacle() == ""


def test_a_compiler_without_a_c_library_is_named_with_its_error(obstacle, compiler):
    name = compiler('echo "In file included from x.c" >&2', 'echo "fatal error: stdio.h: No such file" >&2', "exit 1")
    assert obstacle() == f"{name} fails: fatal error: stdio.h: No such file"


def test_a_compiler_that_fails_silently_is_named_with_its_status(obstacle, compiler):
    name = compiler("exit 3")
    assert obstacle() == f"{name} fails: status 3"
