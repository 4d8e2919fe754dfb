"""With the project's pytest settings, a forgotten `await` fails its test, and a finalizer's exception does not."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

SOURCE = """
async def check():
    pass

async def test_statement():
    check()

async def test_assertion():
    assert check()

async def test_variable():
    result = check()

async def test_awaited():
    await check()

def test_finalizer():
    type("Leaked", (), {"__del__": lambda self: 1 / 0})()
"""


@pytest.mark.slow
def test_only_a_test_that_forgets_an_await_fails(tmp_path):
    (tmp_path / "test_it.py").write_text(SOURCE)
    settings = Path(__file__).parents[2] / "pyproject.toml"
    command = [sys.executable, "-m", "pytest", "-c", settings, "--rootdir=.", "--tb=no", "test_it.py"]
    printed = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True).stdout
    assert set(re.findall(r"FAILED \S+::test_(\w+)", printed)) == {"statement", "assertion", "variable"}
    assert "2 passed" in printed
