"""Agents replace workers whose code is not theirs, and no others."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from agent.system import worker_code as module
from agent.system.worker_code import store_digest, worker_code

ROOT = Path(__file__).parents[3]


@pytest.fixture
def tree(tmp_path, monkeypatch):
    for package in ("mesh/http", "agent/dataplane", "agent/system"):
        shutil.copytree(ROOT / package, tmp_path / package)
    monkeypatch.setattr(module, "_ROOT", tmp_path)
    monkeypatch.syspath_prepend(tmp_path / "site")
    (tmp_path / "site/mesh-0.2.0.dist-info").mkdir(parents=True)
    return tmp_path


@pytest.mark.parametrize("changed", ["mesh/http/h1.py", "agent/dataplane/new.py", "mesh/http/h1.cpython-313.so"])
def test_changed_code_has_another_digest(tree, changed):
    before = worker_code()
    assert worker_code() == before
    with (tree / changed).open("a") as file:
        file.write("\n")
    assert worker_code() != before


@pytest.mark.parametrize(("variable", "is_same"), [("OTEL_EXPORTER_OTLP_HEADERS", False), ("INVOCATION_ID", True)])
def test_of_the_environment_only_the_telemetry_settings_change_the_digest(monkeypatch, variable, is_same):
    before = worker_code()
    monkeypatch.setenv(variable, "a=b")
    assert (worker_code() == before) is is_same


@pytest.mark.slow
def test_the_digest_covers_all_code_that_a_worker_runs():
    show = (
        "import sys, agent.dataplane.worker; print(*(m.__file__ for n, m in sys.modules.items() if n[:6] == 'agent.'))"
    )
    loaded = subprocess.run([sys.executable, "-c", show], cwd=ROOT, capture_output=True, text=True, check=True).stdout
    files = {path for pattern in module._OURS for path in ROOT.glob(pattern)}
    assert {Path(path) for path in loaded.split()} <= files


def test_another_release_of_a_library_has_another_digest(tree):
    before = worker_code()
    (tree / "site/msgspec-99.dist-info").mkdir()
    assert worker_code() != before


def test_another_version_of_the_same_code_has_the_same_digest(tree):
    before = worker_code()
    (tree / "agent/system/built.py").write_text("VERSION = '9.9.9'")
    (tree / "site/mesh-0.2.0.dist-info").rename(tree / "site/mesh-9.9.9.dist-info")
    assert worker_code() == before


def test_a_package_has_the_same_digest_without_reading_a_source(tree):
    before = worker_code()
    store_digest()
    for source in tree.rglob("*.py"):
        source.unlink()
    assert worker_code() == before
    (tree / "site/msgspec-99.dist-info").mkdir()
    assert worker_code() != before
