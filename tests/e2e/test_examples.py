"""The examples are run as their readers would run them."""

import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.host.needs import needs

_UNITS = Path(__file__).parents[2] / "packaging" / "systemd"


@needs("systemd-analyze")
@pytest.mark.parametrize(
    ("template", "unit"),
    [("mesh", "mesh"), ("mesh-redirect@", "mesh-redirect@web"), ("mesh-workloads", "mesh-workloads")],
)
def test_the_systemd_units_are_valid(tmp_path: Path, template: str, unit: str) -> None:
    path = tmp_path / f"{unit}.service"
    path.write_text((_UNITS / f"{template}.service").read_text().replace("=mesh ", f"={sys.executable} "))
    result = subprocess.run(["systemd-analyze", "verify", str(path)], capture_output=True, text=True, timeout=60)
    assert result.returncode == 0, result.stderr
    assert "Unknown" not in result.stderr


@needs("systemd-analyze")
def test_a_data_directory_on_a_network_volume_causes_no_ordering_cycle(tmp_path: Path) -> None:
    for name in ("mesh.service", "mesh-auto-sidecars.path", "mesh-auto-sidecars.service"):
        (tmp_path / name).write_text((_UNITS / name).read_text().replace("=mesh ", f"={sys.executable} "))
    units = {
        "var-lib-mesh.mount": "[Mount]\nWhat=/dev/sdz\nWhere=/var/lib/mesh\nOptions=_netdev",
        "uplink.service": "[Unit]\nBefore=network-online.target\n[Service]\nExecStart=true",
        "boot.target": "[Unit]\nWants=basic.target uplink.service mesh.service",
    }
    for name, text in units.items():
        (tmp_path / name).write_text(text)
    command = "systemd-analyze", "verify", "--man=no", tmp_path / "boot.target"
    result = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (result.returncode, "cycle" in result.stderr) == (0, False), result.stderr


@pytest.mark.parametrize(
    ("state", "job", "removes"), [("running", "stop", True), ("running", "restart", False), ("stopping", "stop", False)]
)
def test_only_stopping_the_unit_removes_a_redirection(state: str, job: str, removes: bool) -> None:
    line = (_UNITS / "mesh-redirect@.service").read_text().partition("ExecStop=")[2].splitlines()[0]
    command = shlex.split(line.replace("$$", "$").replace("exec ", "echo ").replace("%n", "mesh-redirect@restart"))
    systemctl = f'systemctl() {{ [ $1 = list-jobs ] && echo "7 $2 {job} running" || echo {state}; }}; '
    command[2] = systemctl + command[2]
    assert ("-remove" in subprocess.check_output(command, text=True, timeout=60)) == removes
