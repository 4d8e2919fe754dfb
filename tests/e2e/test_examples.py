"""The examples are run as their readers would run them."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.host.needs import needs

_VM = Path(__file__).parents[2] / "examples" / "vm"


def run_on_namespaces(example: Path, timeout_s: float) -> None:
    result = subprocess.run(
        [str(example / "on-namespaces")],
        env={**os.environ, "MESH": str(Path(sys.executable).with_name("mesh"))},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=timeout_s,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert "All checks passed" in result.stdout


@needs("ip", "curl", "bash", as_root=True)
def test_five_hosts_become_an_encrypted_mesh() -> None:
    run_on_namespaces(_VM, 180)


@needs("systemd-analyze")
@pytest.mark.parametrize(("template", "unit"), [("mesh", "mesh"), ("mesh-redirect@", "mesh-redirect@web")])
def test_the_systemd_units_are_valid(tmp_path: Path, template: str, unit: str) -> None:
    path = tmp_path / f"{unit}.service"
    path.write_text((_VM / f"{template}.service").read_text().replace("/opt/mesh/bin/mesh", sys.executable))
    result = subprocess.run(["systemd-analyze", "verify", str(path)], capture_output=True, text=True, timeout=60)
    assert result.returncode == 0, result.stderr
    assert "Unknown" not in result.stderr
